//! `get`.

use std::ffi::OsString;

use bytes::Bytes;
use clap::Args;
use raft_kv_client::api::KeyRange;
use serde_json::json;

use super::range::{ListOptions, list};
use crate::context::Context;
use crate::failure::{Exit, Failure, Outcome};
use crate::output::{DisplayKey, add, bytes_json, kv_json};
use crate::values::{name, no_match_hint, revision};

/// Print the value of a key
#[derive(Args, Debug)]
#[command(after_help = "\
Example:
  raft-cli get greeting
  raft-cli get -n config > config.toml               save the exact bytes
  raft-cli get --prefix app/                         several keys, with their values")]
pub(crate) struct GetArgs {
    /// Key
    #[arg(value_parser = name(), required_unless_present = "prefix")]
    pub(crate) key: Option<OsString>,
    /// List the keys that start with PREFIX and their values, as `range` does
    #[arg(long, value_name = "PREFIX", conflicts_with_all = ["key", "no_newline"])]
    prefix: Option<OsString>,
    /// Print no newline after the value
    #[arg(short, long)]
    no_newline: bool,
    /// Read the data as it was at this revision
    #[arg(long, value_name = "REVISION", value_parser = revision)]
    rev: Option<u64>,
    /// Allow a stale (serializable) read from any node, which needs no leader
    #[arg(long)]
    stale: bool,
}

pub(super) async fn get(context: &mut Context, args: GetArgs) -> Outcome {
    if args.no_newline && context.output.is_json() {
        return Err(Failure::usage("--no-newline has no effect on JSON"));
    }
    if let Some(prefix) = args.prefix {
        let keys = KeyRange::Prefix(prefix.into_encoded_bytes().into());
        list(context, keys, &ListOptions::values(args.rev, args.stale)).await?;
        return Ok(());
    }

    let key = Bytes::from(args.key.unwrap_or_default().into_encoded_bytes());
    let mut get = context.client().get(key.clone());
    if args.stale {
        get = get.stale();
    }
    if let Some(revision) = args.rev {
        get = get.at(revision);
    }
    let found = get.await?;

    let revision = found.header.revision;
    let output = &mut context.output;
    let Some(kv) = found.kv else {
        if output.is_json() {
            let answer = json!({ "found": false, "key": bytes_json(&key), "revision": revision });
            output.json(&answer)?;
        }
        let message = format!("there is no key {}", DisplayKey(&key));
        let mut failure = Failure::new(Exit::NotFound, message);
        failure.hint = no_match_hint(&KeyRange::Key(key)).map(Into::into);
        // In JSON, the answer already says that there is no such key.
        return Err(failure.answered());
    };

    if output.is_json() {
        let mut answer = kv_json(&kv);
        add(&mut answer, "found", json!(true));
        add(&mut answer, "revision", json!(revision));
        output.json(&answer)?;
    } else if args.no_newline {
        output.text(&kv.value)?;
    } else {
        output.value(&kv.value)?;
    }
    Ok(())
}
