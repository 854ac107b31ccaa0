//! `delete --yes` for more keys than one command can delete.

use raft_kv_api::{KeyRange, counted};
use raft_kv_client::Client;

use super::DeletionResult;
use crate::context::Context;
use crate::failure::Failure;
use crate::output::print_note;
use crate::paging_and_batching::DELETION_STEP_KEYS;

/// Deletes `keys` in ascending order, with one revision for each step. No step returns to the range
/// of an earlier one, so a key stays if another client creates it again after its deletion.
pub(super) async fn delete_in_steps(
    context: &Context,
    keys: &KeyRange,
) -> Result<DeletionResult, Failure> {
    print_note("there are too many keys for one request, so they are deleted in several steps");

    let client = context.client_without_deadline();
    let mut deleted = DeletionResult {
        is_split: true,
        ..DeletionResult::default()
    };
    let mut remaining = Some(keys.clone());
    while let Some(keys) = remaining {
        let step = delete_first_keys(&client, keys, &mut deleted).await;
        remaining = step.map_err(|mut failure| {
            let count = counted(deleted.count, "key");
            failure.message = format!("stopped after at least {count}: {}", failure.message);
            failure.with_keys_written(deleted.count)
        })?;
    }
    Ok(deleted)
}

/// Deletes the first keys of a range, and adds them to `total`. Returns the rest of the range, if
/// there is one.
async fn delete_first_keys(
    client: &Client,
    keys: KeyRange,
    total: &mut DeletionResult,
) -> Result<Option<KeyRange>, Failure> {
    let first_keys = client.range(keys.clone()).keys_only();
    let listed = first_keys.limit(DELETION_STEP_KEYS as u64).await?;
    let (step, rest) = match listed.kvs.get(DELETION_STEP_KEYS - 1) {
        Some(last) => {
            let rest = keys.after(&last.key, false);
            (KeyRange::between(keys.start(), rest.start()), Some(rest))
        }
        None => (keys, None),
    };

    let deleted = client.delete(step).await?;
    total.count += deleted.count;
    total.revision = deleted.revision;
    Ok(rest)
}
