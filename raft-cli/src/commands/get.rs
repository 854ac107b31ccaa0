//! `get`.

use std::ffi::OsString;

use bytes::Bytes;
use clap::Args;
use serde_json::json;

use crate::context::Context;
use crate::failure::{Exit, Failure, Outcome};
use crate::output::{DisplayKey, add, bytes_json, kv_json};
use crate::values::name;

/// Print the value of a key
#[derive(Args, Debug)]
#[command(after_help = "\
Example:
  raft-cli get greeting
  raft-cli get -n config > config.toml               save the exact bytes")]
pub(crate) struct GetArgs {
    /// Key
    #[arg(value_parser = name())]
    pub(crate) key: OsString,
    /// Print no newline after the value
    #[arg(short, long)]
    no_newline: bool,
    /// Read the data as it was at this revision
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(u64).range(1..))]
    rev: Option<u64>,
    /// Read from any node; the data may be old, but no leader is needed
    #[arg(long)]
    stale: bool,
}

pub(super) async fn get(context: &mut Context, args: GetArgs) -> Outcome {
    let key = Bytes::from(args.key.into_encoded_bytes());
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
        // In JSON, the answer already says that there is no such key.
        return Err(Failure::new(Exit::NotFound, message).answered());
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
