//! `delete`.

use std::ffi::OsString;

use bytes::Bytes;
use clap::Args;
use raft_kv_client::api::KeyRange;
use serde_json::json;

use crate::context::Context;
use crate::failure::{Conditions, Failure, Outcome};
use crate::output::{add, kv_json};
use crate::values::LockCondition;

/// Delete keys, and print how many
///
/// More than 100,000 keys are deleted in several steps, so others can see a part of them meanwhile.
/// With --prev or --if-lock, the command fails instead, and deletes nothing.
#[derive(Args, Debug)]
#[command(
    visible_aliases = ["del", "rm"],
    after_help = "Example:\n  raft-cli delete --prefix tmp/"
)]
pub(crate) struct DeleteArgs {
    /// Key
    key: Option<OsString>,
    /// Treat KEY as a prefix; to delete everything, use --all
    #[arg(long)]
    prefix: bool,
    /// Delete every key
    #[arg(long)]
    all: bool,
    /// Fail unless the key was last changed at this revision
    #[arg(long, value_name = "REVISION", allow_negative_numbers = true, conflicts_with_all = ["prefix", "all"])]
    if_rev: Option<u64>,
    #[command(flatten)]
    lock: LockCondition,
    /// Print the previous value too
    #[arg(long)]
    prev: bool,
}

pub(super) async fn delete(context: &mut Context, args: DeleteArgs) -> Outcome {
    // A forgotten argument must never delete everything.
    if args.key.is_none() && !args.all {
        return Err(Failure::usage(
            "KEY is missing; to delete every key, use --all",
        ));
    }

    let key = Bytes::from(args.key.unwrap_or_default().into_encoded_bytes());
    if args.all && !key.is_empty() {
        return Err(Failure::usage("--all cannot be combined with a KEY"));
    }
    // An empty prefix is usually a mistake: the variable of a script is not set.
    if args.prefix && key.is_empty() && !args.all {
        return Err(Failure::usage("an empty prefix selects every key")
            .hint("check that your variable is set; to delete every key, use --all"));
    }
    if key.is_empty() && !args.all {
        return Err(Failure::usage("a key must not be empty"));
    }

    let keys = if args.prefix || args.all {
        KeyRange::Prefix(key.clone())
    } else {
        KeyRange::Key(key.clone())
    };
    let conditions = Conditions {
        revision: args.if_rev,
        lock: args.lock.if_lock,
        ..Conditions::default()
    };

    let client = context.client();
    // One command can delete only a limited number of keys, so `delete_all` may send several.
    // Conditions and --prev need a single one.
    let is_atomic = args.prev || args.if_rev.is_some() || conditions.lock.is_some();
    let deleted = if is_atomic {
        let mut delete = client.delete(keys);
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
        client.delete_all(keys).await
    };
    let deleted = deleted.map_err(|error| conditions.failure(&key, error))?;

    let output = &mut context.output;
    if output.is_json() {
        let mut answer = json!({ "deleted": deleted.count, "revision": deleted.revision });
        if args.prev {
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
