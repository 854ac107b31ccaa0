//! `check`.

use clap::Args;
use raft_kv_client::{Comparison, ComparisonError};
use serde_json::{Value, json};

use super::check_files::{FileArgs, check_files};
use super::status::no_answer;
use crate::context::Context;
use crate::failure::{Exit, FORMING_HINT, Failure, Outcome};

/// Check that all members have the same data, or that their files are intact
///
/// All members hash their data after the same log entry. Exit with status 10 if the hashes
/// differ.
///
/// With --files, each member reads all its files instead, at up to 64 MiB/s, and repairs the
/// damaged ones. Exit with status 10 if damage is left, and with 6 if a member was not checked.
#[derive(Args, Debug)]
#[command(after_help = "\
Example:
  raft-cli check || echo 'data differs'
  raft-cli check --files --node 2")]
pub(crate) struct CheckArgs {
    /// Read all files of the members, and repair damaged ones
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
            _ => "wait until all members have caught up; see LAG in `raft-cli status`",
        };
        Failure::new(Exit::Unavailable, error.to_string()).hint(hint)
    }
}

/// The failure if the hashes are not all the same.
fn difference(compared: &Comparison) -> Option<Failure> {
    if compared.is_equal() {
        return None;
    }

    let hashes: Vec<String> = compared
        .hashes
        .iter()
        .map(|(id, hash)| format!("node {id}: {hash:016x}"))
        .collect();
    let message = format!(
        "the members' states differ after entry {} ({}): this should never happen",
        compared.at,
        hashes.join(", ")
    );
    let failure = Failure::new(Exit::Unhealthy, message);
    Some(failure.hint(
        "stop writing, keep all data directories unchanged and report a bug; a member that differs from the majority can be replaced. If you \
         replicate your own state machine, its `apply` may not be deterministic. If it is a database, that of the \
         member may be damaged: stop the node, move its directory `database` away, and start it",
    ))
}

fn print(context: &mut Context, compared: &Comparison) -> Outcome {
    let difference = difference(compared);
    let Comparison {
        at,
        hashes,
        not_compared,
    } = compared;
    let output = &mut context.output;

    if output.is_json() {
        let members: Vec<Value> = hashes
            .iter()
            .map(|(id, hash)| json!({ "id": id, "hash": format!("{hash:016x}") }))
            .collect();
        output.json(&json!({
            "equal": difference.is_none(),
            "index": at,
            "members": members,
            "not_compared": not_compared,
        }))?;
        // The object already says that the data differs.
        return difference.map_or(Ok(()), |failure| Err(failure.answered()));
    }

    if let Some(failure) = difference {
        return Err(failure);
    }

    let rest = match not_compared {
        0 => String::new(),
        missing => format!("; {missing} could not be asked"),
    };
    match hashes.as_slice() {
        // One hash is always equal to itself, which must not sound like a successful check.
        [(id, _)] => output.line(format_args!(
            "node {id} is the only member; there is nothing to compare"
        ))?,
        _ => output.line(format_args!(
            "{} members have the same state after entry {at}{rest}",
            hashes.len()
        ))?,
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Known fault F-O12.
    #[test]
    fn a_difference_is_status_10_and_names_each_hash() {
        let compared = |hashes: [(u64, u64); 3]| Comparison {
            at: 512,
            hashes: hashes.to_vec(),
            not_compared: 0,
        };
        assert!(difference(&compared([(1, 8), (2, 8), (3, 8)])).is_none());
        let failure = difference(&compared([(1, 8), (2, 8), (3, 5)])).unwrap();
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
