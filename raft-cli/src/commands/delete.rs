//! `delete`.

use std::ffi::OsString;
use std::io::{self, Write};

use bytes::Bytes;
use clap::Args;
use raft_kv_api::{DELETED_MAX, counted, escape};
use raft_kv_client::api::KeyRange;
use raft_kv_client::{Deleted, ReadError};
use serde_json::json;

use super::range::{ListOptions, list};
use crate::confirm::{can_ask, confirm};
use crate::context::Context;
use crate::failure::{Conditions, Failure, Outcome};
use crate::output::{DisplayKey, add, kv_json, note};
use crate::values::{LockCondition, note_no_match, prefix_arguments};

/// How many keys are shown before the question.
const PREVIEW_KEYS: u64 = 5;

/// Delete keys, and print how many
///
/// At a terminal, --prefix and --all show the first keys, and ask before they delete them.
///
/// More than 100,000 keys are deleted in several steps, so others can see a part of them meanwhile.
/// With --prev or --if-lock, the command fails instead, and deletes nothing.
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
    /// Do not ask
    #[arg(short, long)]
    yes: bool,
    /// Fail unless the key was last changed at this revision
    #[arg(long, value_name = "REVISION", allow_negative_numbers = true, conflicts_with_all = ["prefix", "all"])]
    if_rev: Option<u64>,
    #[command(flatten)]
    lock: LockCondition,
    /// Print the previous value too
    #[arg(long)]
    prev: bool,
}

impl DeleteArgs {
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

pub(super) async fn delete(context: &mut Context, args: DeleteArgs) -> Outcome {
    let keys = args.keys()?;
    if args.dry_run {
        return dry_run(context, keys, args.prev).await;
    }

    if let KeyRange::Prefix(prefix) = &keys
        && !args.yes
        && can_ask()
    {
        ask(context, prefix).await?;
    }

    let deleted = send(context, &keys, &args).await?;
    print_deleted(context, &deleted, args.prev)?;

    context.output.flush()?;
    if deleted.count == 0 {
        note_no_match(&keys);
    }
    if can_ask()
        && let Some(command) = undo_command(context, &keys, &deleted)
    {
        note(format_args!("to bring the keys back: {command}"));
    }
    Ok(())
}

/// The command that undoes the deletion of a prefix. None if that took several revisions.
fn undo_command(context: &Context, keys: &KeyRange, deleted: &Deleted) -> Option<String> {
    let KeyRange::Prefix(prefix) = keys else {
        return None;
    };
    if deleted.count == 0 || deleted.count > DELETED_MAX as u64 {
        return None;
    }

    let selection = prefix_arguments(str::from_utf8(prefix).ok()?);
    let before = deleted.revision.saturating_sub(1);
    Some(context.command_line(&format!("revert {selection} --to {before}")))
}

async fn dry_run(context: &mut Context, keys: KeyRange, with_values: bool) -> Outcome {
    let options = if with_values {
        ListOptions::default()
    } else {
        ListOptions::keys()
    };
    let count = list(context, keys, &options).await?;

    context.output.flush()?;
    note(format_args!("{} would be deleted", counted(count, "key")));
    Ok(())
}

/// Shows the first keys of a prefix, and fails unless the user agrees to delete all of them.
async fn ask(context: &mut Context, prefix: &Bytes) -> Outcome {
    let request = context.client().range(KeyRange::Prefix(prefix.clone()));
    let first = match request.keys_only().limit(PREVIEW_KEYS).await {
        Ok(first) => first,
        // A user may have the right to delete keys, but not to read them.
        Err(ReadError::Refused(_)) => {
            let question = format!("Delete all keys that start with {}?", DisplayKey(prefix));
            return confirm(context, &question);
        }
        Err(error) => return Err(error.into()),
    };
    if first.count == 0 {
        return Ok(());
    }

    for kv in &first.kvs {
        writeln!(io::stderr(), "  {}", escape(&kv.key))?;
    }
    let others = first.count.saturating_sub(first.kvs.len() as u64);
    if others > 0 {
        writeln!(io::stderr(), "  and {others} more")?;
    }

    let question = format!("Delete {}?", counted(first.count, "key"));
    confirm(context, &question)
}

async fn send(context: &Context, keys: &KeyRange, args: &DeleteArgs) -> Result<Deleted, Failure> {
    let key = args.key.clone().unwrap_or_default().into_encoded_bytes();
    let conditions = Conditions {
        revision: args.if_rev,
        lock: args.lock.if_lock.clone(),
        ..Conditions::default()
    };

    let client = context.client();
    // One command can delete only a limited number of keys, so `delete_all` may send several.
    // Conditions and --prev need a single one.
    let is_atomic = args.prev || args.if_rev.is_some() || conditions.lock.is_some();
    let deleted = if is_atomic {
        let mut delete = client.delete(keys.clone());
        if let Some(revision) = args.if_rev {
            delete = delete.if_revision(key.clone(), revision);
        }
        if args.prev {
            delete = delete.previous();
        }
        if let Some(condition) = conditions.lock() {
            delete = delete.only_if(condition);
        }
        delete.await
    } else {
        client.delete_all(keys.clone()).await
    };
    deleted.map_err(|error| conditions.failure(&key, error))
}

fn print_deleted(context: &mut Context, deleted: &Deleted, with_previous: bool) -> Outcome {
    let output = &mut context.output;
    if output.is_json() {
        let mut answer = json!({ "deleted": deleted.count, "revision": deleted.revision });
        if with_previous {
            let previous = deleted.previous.iter().map(kv_json).collect();
            add(&mut answer, "previous", previous);
        }
        output.json(&answer)?;
    } else {
        output.line(deleted.count)?;
        for kv in &deleted.previous {
            output.fields(&[&kv.key, &kv.value])?;
        }
    }
    Ok(())
}
