//! The commands that use the history of the store: `history`, `diff`, `revert` and `import --sync`.
//!
//! They share these modules:
//!
//! - `key_selection` has the arguments that select keys.
//! - `value_options` has the arguments that decide whether values are printed.
//! - `replay` reads the changes between two revisions.
//! - `changed_keys` reads the keys that these changes name.
//! - `key_comparison` finds the differences between two states.
//! - `sorted_file_keys` reads a state from a file or a directory.
//! - `planned_transactions` has the writes that turn one state into another; `preview` prints them.
//! - `revert_hints` guesses which revisions the user wants to undo.
//! - `history_capacity` finds out whether a change can be undone, also for `delete` and `import`.
//! - `guarded_writer` writes only if the keys are unchanged since a preview, also for `delete`.

mod changed_keys;
pub(super) mod diff;
pub(super) mod guarded_writer;
pub(super) mod history_capacity;
pub(super) mod import_sync;
mod key_comparison;
mod key_selection;
pub(super) mod list_changes;
mod planned_transactions;
mod preview;
mod replay;
pub(super) mod revert;
mod revert_hints;
mod sorted_file_keys;
pub(super) mod value_options;

use raft_kv_client::api::{KeyRange, Revision, RevisionError};
use raft_kv_client::{Client, ReadError};

use crate::failure::{Failure, Outcome};

/// Reads the newest revision of the store. Fails if the user may not read the keys.
async fn newest_revision(client: &Client, keys: &KeyRange) -> Result<Revision, Failure> {
    let listed = client.range(keys.clone()).count_only().await?;
    Ok(listed.header.revision)
}

/// Fails if a revision does not exist yet.
fn check_revision_exists(revision: Revision, newest: Revision) -> Outcome {
    if revision > newest {
        return Err(ReadError::Revision(RevisionError::Future { newest }).into());
    }
    Ok(())
}

/// Fails if a span of revisions ends before it starts.
fn check_revision_order(from: Option<Revision>, to: Option<Revision>) -> Outcome {
    match (from, to) {
        (Some(from), Some(to)) if from > to => {
            let failure = Failure::usage(format!("--from {from} is after --to {to}"));
            Err(failure.hint(format!("use --from {to} --to {from}")))
        }
        _ => Ok(()),
    }
}
