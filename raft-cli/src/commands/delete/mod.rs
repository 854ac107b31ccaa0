//! The `delete` command: deletes a key, a prefix or all keys.

mod in_steps;
mod preview;

use std::ffi::OsString;

use bytes::Bytes;
use clap::Args;
use raft_kv_api::{KeyRange, KeyValue, Rejection, Revision, counted};
use raft_kv_client::{WriteError, WriteRejection};
use serde_json::json;

use self::in_steps::delete_in_steps;
use self::preview::DeletionPreview;
use super::history::history_capacity::{HistoryCapacity, history_bytes};
use super::range::{ListOptions, list_keys};
use crate::arg_parsers::{LockCondition, print_no_match_hint};
use crate::confirm::{can_ask, confirm};
use crate::context::Context;
use crate::failure::{Failure, Outcome, WriteConditions};
use crate::output::{DisplayKey, add_json_field, kv_json, print_note};
use crate::paging_and_batching::RangePages;

/// Delete keys, and print how many were deleted
///
/// At a terminal, --prefix and --all show the first keys and ask for confirmation. If another
/// client changes the keys meanwhile, exit with status 4.
#[derive(Args, Debug)]
#[command(
    visible_aliases = ["del", "rm"],
    after_help = "\
Example:
  raft-cli delete greeting                   one key
  raft-cli delete --prefix tmp/ --dry-run    list the keys that start with tmp/
  raft-cli delete --prefix tmp/              delete them"
)]
pub(crate) struct DeleteArgs {
    /// Key
    pub(crate) key: Option<OsString>,
    /// Delete the keys that start with PREFIX
    #[arg(long, value_name = "PREFIX", conflicts_with = "key")]
    prefix: Option<OsString>,
    /// Delete every key
    #[arg(long)]
    all: bool,
    /// Only list the keys that would be deleted
    #[arg(long, conflicts_with_all = ["if_rev", "if_lock"])]
    pub(super) dry_run: bool,
    /// Do not ask for confirmation. This also agrees to delete in several steps, which is not
    /// atomic, if there are too many keys for one request
    #[arg(short, long)]
    yes: bool,
    /// Fail unless the key was last changed at this revision
    #[arg(long, value_name = "REVISION", allow_negative_numbers = true, conflicts_with_all = ["prefix", "all"])]
    if_rev: Option<u64>,
    #[command(flatten)]
    lock: LockCondition,
    /// Print the previous value too; with -o json, also if a condition does not hold
    #[arg(long, alias = "prev-kv")]
    prev: bool,
}

impl DeleteArgs {
    fn conditions(&self) -> WriteConditions {
        WriteConditions {
            revision: self.if_rev,
            lock: self.lock.if_lock.clone(),
            reports_value: self.prev,
            ..WriteConditions::default()
        }
    }

    /// Whether the deletion must be a single command, however many keys it covers.
    fn is_atomic(&self) -> bool {
        self.prev || self.if_rev.is_some() || self.lock.if_lock.is_some()
    }

    /// The keys to delete. A forgotten argument or an unset variable must never select all of them.
    fn keys(&self) -> Result<KeyRange, Failure> {
        let given = self.key.as_ref().or(self.prefix.as_ref());
        let name = given.map(|name| Bytes::copy_from_slice(name.as_encoded_bytes()));

        match name {
            Some(name) if self.all && !name.is_empty() => Err(Failure::usage(
                "--all cannot be combined with a KEY or a PREFIX",
            )),
            _ if self.all => Ok(KeyRange::Prefix(Bytes::new())),
            None => Err(Failure::usage(
                "KEY is missing; to delete every key, use --all",
            )),
            Some(name) if name.is_empty() && self.prefix.is_some() => {
                Err(Failure::usage("an empty prefix selects every key")
                    .hint("check that your variable is set; to delete every key, use --all"))
            }
            Some(name) if name.is_empty() => Err(Failure::usage("a key must not be empty")),
            Some(name) if self.prefix.is_some() => Ok(KeyRange::Prefix(name)),
            Some(name) => Ok(KeyRange::Key(name)),
        }
    }
}

/// The result of one deletion, or the sum of several.
#[derive(Default)]
struct DeletionResult {
    count: u64,
    revision: Revision,
    previous: Vec<KeyValue>,
    /// Whether the deletion has taken several revisions.
    is_split: bool,
}

pub(super) async fn delete(context: &mut Context, args: DeleteArgs) -> Outcome {
    let keys = args.keys()?;
    let is_undoable = match keys {
        KeyRange::Prefix(_) => is_undoable_or_warn(context, &keys).await?,
        _ => false,
    };
    if args.dry_run {
        return dry_run(context, keys, args.prev).await;
    }

    let mut preview = None;
    if let KeyRange::Prefix(prefix) = &keys
        && can_ask()
    {
        preview = DeletionPreview::read(context, &keys, is_undoable).await?;
        if preview.is_none() && !args.yes {
            let question = format!("Delete all keys that start with {}?", DisplayKey(prefix));
            confirm(context, &question)?;
        }
    }

    context.restart_deadline();
    let deleted = match &preview {
        Some(preview) if !args.yes => {
            preview.ask_for_confirmation(context, &args)?;
            preview.delete(context, &args).await?
        }
        _ => send_deletion(context, &keys, &args).await?,
    };

    print_deleted(context, &deleted, args.prev)?;

    context.output.flush()?;
    if deleted.count == 0 {
        print_no_match_hint(&keys);
    }
    if let Some(preview) = preview {
        preview.print_undo_hint(context, &deleted).await;
    }
    Ok(())
}

/// Returns whether the deleted keys are known to fit into the history, so that `revert` can restore
/// them. Otherwise prints a warning.
async fn is_undoable_or_warn(context: &mut Context, keys: &KeyRange) -> Result<bool, Failure> {
    let capacity = HistoryCapacity::read(context).await?;
    if capacity.history_bytes_upper_bound(u64::MAX) <= capacity.bytes {
        return Ok(true);
    }

    let bytes = estimate_history_bytes(context, keys, &capacity);
    Ok(capacity
        .measure_change_or_warn(context.global.timeout, bytes)
        .await)
}

/// Estimates the bytes that deleting `keys` would add to the history, just precisely enough for a
/// comparison with `capacity`.
async fn estimate_history_bytes(
    context: &Context,
    keys: &KeyRange,
    capacity: &HistoryCapacity,
) -> Result<u64, Failure> {
    let range = || context.client_without_deadline().range(keys.clone());
    let bound = capacity.history_bytes_upper_bound(range().count_only().await?.count);
    if bound <= capacity.bytes {
        return Ok(bound);
    }

    let mut pages = RangePages::new(range());
    let mut bytes = 0;
    while bytes <= capacity.bytes
        && let Some(page) = pages.next_page().await?
    {
        for kv in page.kvs {
            bytes += history_bytes(kv.key.len(), kv.value.len());
        }
    }
    Ok(bytes)
}

async fn dry_run(context: &mut Context, keys: KeyRange, with_values: bool) -> Outcome {
    let options = if with_values {
        ListOptions::default()
    } else {
        ListOptions::without_values()
    };
    let count = list_keys(context, keys, &options).await?;

    context.output.flush()?;
    print_note(format_args!("{} would be deleted", counted(count, "key")));
    Ok(())
}

async fn send_deletion(
    context: &Context,
    keys: &KeyRange,
    args: &DeleteArgs,
) -> Result<DeletionResult, Failure> {
    let key = args.key.clone().unwrap_or_default().into_encoded_bytes();
    let conditions = args.conditions();
    let mut delete = context.client().delete(keys.clone());
    if let Some(revision) = args.if_rev {
        delete = delete.if_revision(key.clone(), revision);
    }
    if args.prev {
        delete = delete.previous();
    }
    if let Some(condition) = conditions.lock() {
        delete = delete.only_if(condition);
    }

    let deleted = match delete.await {
        Err(WriteError::Rejected(WriteRejection::Store(Rejection::TooManyDeleted)))
            if args.yes && !args.is_atomic() =>
        {
            return delete_in_steps(context, keys).await;
        }
        result => result.map_err(|error| conditions.failure(&key, error))?,
    };
    Ok(DeletionResult {
        count: deleted.count,
        revision: deleted.revision,
        previous: deleted.previous,
        is_split: false,
    })
}

fn print_deleted(context: &mut Context, deleted: &DeletionResult, with_previous: bool) -> Outcome {
    let output = &mut context.output;
    if output.is_json() {
        let mut object = json!({ "deleted": deleted.count, "revision": deleted.revision });
        if with_previous {
            let previous = deleted.previous.iter().map(kv_json).collect();
            add_json_field(&mut object, "previous", previous);
        }
        output.write_json(&object)?;
    } else {
        output.write_line(deleted.count)?;
        for kv in &deleted.previous {
            output.write_fields(&[&kv.key, &kv.value])?;
        }
    }
    Ok(())
}
