//! The `check` command: detects replica divergence by comparing the members' state hashes.

use clap::Args;
use raft_kv_client::{AdminError, Comparison, ComparisonError};
use serde_json::{Value, json};

use super::check_files::{FileArgs, check_files};
use super::status::no_answer;
use crate::context::Context;
use crate::failure::{Exit, FORMING_HINT, Failure, Outcome};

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
    #[command(flatten)]
    of_files: FileArgs,
}

pub(super) async fn check(context: &mut Context, args: &CheckArgs) -> Outcome {
    if args.files {
        return check_files(context, &args.of_files).await;
    }

    let compared = context.client().compare_states().await?;
    print(context, &compared)
}

impl From<ComparisonError> for Failure {
    fn from(error: ComparisonError) -> Failure {
        let hint = match &error {
            ComparisonError::NoAnswer(overview) => {
                let failure = no_answer(overview);
                return match overview.forming().next() {
                    Some(_) => failure.hint(FORMING_HINT),
                    None => failure,
                };
            }
            ComparisonError::OnlyOne(_) => "`raft-cli status` shows what is wrong with the others",
            ComparisonError::NotStarted(refused @ AdminError::Refused(_)) => {
                return refused.clone().into();
            }
            ComparisonError::NoCommonEntry => {
                "a large state needs a longer --timeout; for a member that is behind, see LAG in `raft-cli status`"
            }
            _ => "`raft-cli status` shows every member",
        };
        Failure::new(Exit::Unavailable, error.to_string()).hint(hint)
    }
}

/// The hint after replica divergence. It does not recommend the majority's data, because a member
/// may have copied its state from another.
const DIFFERENCE_HINT: &str = "stop writing, and keep a copy of all data directories. Members that agree may have copied the same \
    fault, so find out which data is right before you replace any: see \"Replica divergence\" in docs/operations/troubleshooting.md";

/// Returns a failure if the replicas have diverged, or if a member could not be compared.
fn failure(compared: &Comparison) -> Option<Failure> {
    if compared.has_difference() {
        return Some(Failure::new(Exit::Unhealthy, differences(compared)).hint(DIFFERENCE_HINT));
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

fn differences(compared: &Comparison) -> String {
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

fn print(context: &mut Context, compared: &Comparison) -> Outcome {
    let failure = failure(compared);
    let Comparison {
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
        output.json(&json!({
            "equal": failure.is_none(),
            "index": at,
            "members": members,
            "not_compared": not_compared,
            "reported": Vec::from_iter(reported.iter().map(|problem| &problem.text)),
        }))?;
        // The JSON object already says what is wrong.
        return failure.map_or(Ok(()), |failure| Err(failure.answered()));
    }

    if let Some(failure) = failure {
        return Err(failure);
    }

    match hashes.as_slice() {
        // One hash is always equal to itself, which must not sound like a successful check.
        [(id, _)] => output.line(format_args!(
            "node {id} is the only member; there is nothing to compare"
        ))?,
        _ => output.line(format_args!(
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
    fn a_member_that_was_not_compared_is_status_6() {
        let mut compared = Comparison::default();
        compared.hashes = vec![(1, 8), (2, 8)];
        compared.not_compared = 1;
        assert_eq!(failure(&compared).unwrap().exit as u8, 6);
    }

    /// Covers the known fault F-O12: replica divergence must be reported with each member's hash.
    #[test]
    fn a_difference_is_status_10_and_names_each_hash() {
        let compared = |hashes: [(u64, u64); 3]| {
            let mut compared = Comparison::default();
            compared.at = 512;
            compared.hashes = hashes.to_vec();
            compared
        };
        assert!(failure(&compared([(1, 8), (2, 8), (3, 8)])).is_none());
        let failure = failure(&compared([(1, 8), (2, 8), (3, 5)])).unwrap();
        assert_eq!(failure.exit as u8, 10);
        for part in [
            "after entry 512",
            "node 2: 0000000000000008",
            "node 3: 0000000000000005",
        ] {
            assert!(failure.message.contains(part), "{failure:?}");
        }
    }
}
