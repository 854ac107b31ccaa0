//! `range`.

use std::ffi::OsString;

use bytes::Bytes;
use clap::Args;
use raft_kv_client::api::{KeyRange, KeyValue};
use raft_kv_client::{Listed, ReadError};
use serde_json::{Value, json};

use crate::context::Context;
use crate::failure::Outcome;
use crate::output::kv_json;
use crate::values::key_range;

/// List keys and values
///
/// Print one line per key: the key, a tab and the value, in byte order. A long list is read in
/// parts; each part is consistent, but writes may happen in between.
#[derive(Args, Debug, Default)]
#[command(after_help = "\
Example:
  raft-cli range                      all keys
  raft-cli range a c                  from a to c, without c
  raft-cli range --prefix app/ --keys-only --limit 10")]
pub(crate) struct RangeArgs {
    /// First key [default: all keys]
    pub(crate) from: Option<OsString>,
    /// End of the range, exclusive
    pub(crate) to: Option<OsString>,
    /// List only keys that start with PREFIX
    #[arg(long, value_name = "PREFIX", conflicts_with_all = ["from", "to"])]
    prefix: Option<OsString>,
    /// List at most N keys
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Print no values
    #[arg(long)]
    keys_only: bool,
    /// Print only the number of keys
    #[arg(long, conflicts_with_all = ["limit", "keys_only", "reverse"])]
    count: bool,
    /// List in reverse order
    #[arg(long)]
    reverse: bool,
    /// Read the data as it was at this revision
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(u64).range(1..))]
    rev: Option<u64>,
    /// Read from any node; the data may be old, but no leader is needed
    #[arg(long)]
    stale: bool,
}

impl RangeArgs {
    /// Lists only the keys that start with a prefix, or all keys.
    pub(super) fn keys(prefix: Option<OsString>) -> RangeArgs {
        RangeArgs {
            prefix,
            keys_only: true,
            ..RangeArgs::default()
        }
    }
}

pub(super) async fn range(context: &mut Context, args: RangeArgs) -> Outcome {
    let bytes = |key: &OsString| Bytes::from(key.clone().into_encoded_bytes());
    // The keys that are not listed yet. One reply may not have space for all of them.
    let mut rest = match (&args.prefix, &args.from, &args.to) {
        (Some(prefix), ..) => KeyRange::Prefix(bytes(prefix)),
        (None, None, _) => KeyRange::Prefix(Bytes::new()),
        (None, Some(from), to) => key_range(bytes(from), to.as_ref().map(bytes))?,
    };

    let mut limit = args.limit;
    let mut listed: Vec<Value> = Vec::new();
    let mut count = None;
    let mut revision = 0;
    let more = loop {
        // Each request gets the full time, because the output may go to a slow reader such as a
        // pager.
        context.restart_deadline();
        let part = request(context, &args, rest.clone(), limit).await?;

        // The first answer has the number of all keys.
        count.get_or_insert(part.count);
        // With --stale, another node may answer, whose data is older.
        revision = revision.max(part.header.revision);

        for kv in &part.kvs {
            if context.output.is_json() {
                listed.push(listed_json(kv, args.keys_only));
            } else if args.keys_only {
                context.output.fields(&[&kv.key])?;
            } else {
                context.output.fields(&[&kv.key, &kv.value])?;
            }
        }

        // --limit applies to all parts together.
        limit = limit.map(|limit| limit.saturating_sub(part.kvs.len() as u64));
        match part.kvs.last() {
            Some(last) if part.more && limit != Some(0) => {
                rest = rest.after(&last.key, args.reverse);
            }
            _ => break part.more,
        }
    };

    let count = count.unwrap_or(0);
    if context.output.is_json() {
        let more = more && !args.count;
        let answer = json!({ "kvs": listed, "count": count, "more": more, "revision": revision });
        context.output.json(&answer)?;
    } else if args.count {
        context.output.line(count)?;
    }
    Ok(())
}

/// Requests the next part of a list.
async fn request(
    context: &Context,
    args: &RangeArgs,
    keys: KeyRange,
    limit: Option<u64>,
) -> Result<Listed, ReadError> {
    let mut range = context.client().range(keys).limit(limit.unwrap_or(0));
    if let Some(revision) = args.rev {
        range = range.at(revision);
    }
    if args.keys_only {
        range = range.keys_only();
    }
    if args.count {
        range = range.count_only();
    }
    if args.reverse {
        range = range.reverse();
    }
    if args.stale {
        range = range.stale();
    }
    range.await
}

fn listed_json(kv: &KeyValue, keys_only: bool) -> Value {
    let mut value = kv_json(kv);
    if keys_only && let Some(fields) = value.as_object_mut() {
        fields.remove("value");
    }
    value
}
