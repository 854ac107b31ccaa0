//! The `check` command: detects replica divergence by comparing the members' state hashes.

use clap::Args;
use raft_kv_client::{AdminError, DivergenceCheckError, DivergenceReport};
use serde_json::{Value, json};

use super::scrub::{ScrubArgs, scrub};
use super::status::no_response_failure;
use crate::context::Context;
use crate::failure::{BOOTSTRAP_HINT, Exit, Failure, Outcome};

/// Check for replica divergence, or scrub files for corruption
///
/// All members hash their data after the same log entry. Exit with status 10 if the hashes
/// differ or a member reports different outputs, and with 6 if a member could not be compared.
///
/// With --files, each member reads all its files instead, at up to 64 MiB/s, and repairs corrupt
/// files. Exit with status 10 if corruption remains, and with 6 if a member was not checked.
#[derive(Args, Debug)]
#[command(after_help = "\
Example:
  raft-cli check || echo 'data differs'
  raft-cli check --files --node 2")]
pub(crate) struct CheckArgs {
    /// Scrub the files of the members, and repair corruption
    #[arg(long)]
    files: bool,
    /// Resume writes although the members differ and no majority agrees; this repairs nothing
    #[arg(long, conflicts_with = "files")]
    accept_divergence: bool,
    #[command(flatten)]
    of_files: ScrubArgs,
}

pub(super) async fn check(context: &mut Context, args: &CheckArgs) -> Outcome {
    context.choose_cluster().await?;
    if args.files {
        return scrub(context, &args.of_files).await;
    }

    if args.accept_divergence {
        return accept_divergence(context).await;
    }

    let compared = context.client().compare_states().await?;
    print_divergence_check(context, &compared)
}

async fn accept_divergence(context: &mut Context) -> Outcome {
    context.client().accept_divergence().await?;

    if context.output.is_json() {
        context.output.write_json(&json!({ "accepted": true }))?;
    } else {
        context.output.write_line(format_args!(
            "writes resume, and no difference between these members stops them until they have agreed again; nothing was repaired"
        ))?;
    }
    Ok(())
}

impl From<DivergenceCheckError> for Failure {
    fn from(error: DivergenceCheckError) -> Failure {
        let hint = match &error {
            DivergenceCheckError::NoResponse(overview) => {
                let failure = no_response_failure(overview);
                return match overview.forming_nodes().next() {
                    Some(_) => failure.hint(BOOTSTRAP_HINT),
                    None => failure,
                };
            }
            DivergenceCheckError::OnlyOne(_) => {
                "`raft-cli status` shows what is wrong with the others"
            }
            DivergenceCheckError::NotStarted(rejected @ AdminError::Rejected(_)) => {
                return rejected.clone().into();
            }
            DivergenceCheckError::NoCommonEntry => {
                "a large state needs a longer --timeout; for a member that is behind, see LAG in `raft-cli status`"
            }
            _ => "`raft-cli status` shows every member",
        };
        Failure::new(Exit::Unavailable, error.to_string()).hint(hint)
    }
}

/// The hint after replica divergence. It does not recommend the majority's data, because a member
/// may have copied its state from another.
const DIVERGENCE_HINT: &str = "keep a copy of all data directories. Members that agree may have copied the same \
    fault, so find out which data is right before you replace any: see \"Replica divergence\" in docs/operations/troubleshooting.md";

/// Returns a failure if the replicas have diverged, or if a member could not be compared.
fn divergence_check_failure(compared: &DivergenceReport) -> Option<Failure> {
    if compared.has_difference() {
        return Some(
            Failure::new(Exit::Unhealthy, describe_divergence(compared)).hint(DIVERGENCE_HINT),
        );
    }
    if compared.not_compared == 0 {
        return None;
    }

    let message = format!(
        "{} members have the same state after entry {}, but {} did not answer and could not be compared",
        compared.hashes.len(),
        compared.at,
        compared.not_compared
    );
    Some(Failure::new(Exit::Unavailable, message).hint("`raft-cli status` shows every member"))
}

fn describe_divergence(compared: &DivergenceReport) -> String {
    let mut lines = Vec::new();
    if !compared.has_equal_states() {
        let hashes: Vec<_> = compared
            .hashes
            .iter()
            .map(|(id, hash)| format!("node {id}: {hash:016x}"))
            .collect();
        lines.push(format!(
            "the members' states differ after entry {} ({})",
            compared.at,
            hashes.join(", ")
        ));
    }

    lines.extend(compared.reported.iter().map(|problem| problem.text.clone()));
    lines.join("; ")
}

fn print_divergence_check(context: &mut Context, compared: &DivergenceReport) -> Outcome {
    let failure = divergence_check_failure(compared);
    let DivergenceReport {
        at,
        hashes,
        not_compared,
        reported,
        ..
    } = compared;
    let output = &mut context.output;

    if output.is_json() {
        let members: Vec<Value> = hashes
            .iter()
            .map(|(id, hash)| json!({ "id": id, "hash": format!("{hash:016x}") }))
            .collect();
        output.write_json(&json!({
            "equal": failure.is_none(),
            "index": at,
            "members": members,
            "not_compared": not_compared,
            "reported": Vec::from_iter(reported.iter().map(|problem| &problem.text)),
        }))?;
        // Print no separate JSON error, because the report above already describes the failure.
        return failure.map_or(Ok(()), |failure| Err(failure.without_json_error()));
    }

    if let Some(failure) = failure {
        return Err(failure);
    }

    match hashes.as_slice() {
        // With a single member, say that nothing was compared, instead of reporting equal hashes.
        [(id, _)] => output.write_line(format_args!(
            "node {id} is the only member; there is nothing to compare"
        ))?,
        _ => output.write_line(format_args!(
            "{} members have the same state after entry {at}",
            hashes.len()
        ))?,
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_exits_with_6_if_a_member_was_not_compared() {
        let mut compared = DivergenceReport::default();
        compared.hashes = vec![(1, 8), (2, 8)];
        compared.not_compared = 1;
        assert_eq!(divergence_check_failure(&compared).unwrap().exit as u8, 6);
    }

    /// Replica divergence must be reported with each member's hash.
    #[test]
    fn divergence_exits_with_10_and_names_each_hash() {
        let compared = |hashes: [(u64, u64); 3]| {
            let mut compared = DivergenceReport::default();
            compared.at = 512;
            compared.hashes = hashes.to_vec();
            compared
        };
        assert!(divergence_check_failure(&compared([(1, 8), (2, 8), (3, 8)])).is_none());
        let failure = divergence_check_failure(&compared([(1, 8), (2, 8), (3, 5)])).unwrap();
        assert_eq!(failure.exit as u8, 10);
        for expected in [
            "after entry 512",
            "node 2: 0000000000000008",
            "node 3: 0000000000000005",
        ] {
            assert!(failure.message.contains(expected), "{failure:?}");
        }
    }
}
