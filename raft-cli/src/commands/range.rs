//! The `range` command, and the listing of keys that `get`, `ls` and `delete --dry-run` share.

use std::ffi::OsString;

use bytes::Bytes;
use clap::Args;
use raft_kv_client::Range;
use raft_kv_client::api::{KeyRange, KeyValue};
use serde_json::{Value, json};

use crate::arg_parsers::{key_range, no_match_hint, parse_revision, prefix_hint};
use crate::context::Context;
use crate::failure::{Failure, Outcome};
use crate::output::{DisplayKey, kv_json, kv_json_without_value, print_note};

/// List keys and values
///
/// Print one line per key: the key, a tab and the value, in byte order. All keys are from one
/// revision, even if clients write meanwhile. Without arguments, list all keys.
#[derive(Args, Debug)]
#[command(after_help = "\
Example:
  raft-cli range                      all keys
  raft-cli range --prefix app/        keys that start with app/
  raft-cli range a c                  from a to c, without c
  raft-cli range --from m --keys-only --limit 10")]
pub(crate) struct RangeArgs {
    /// Key to read, or the start of the range if END is given
    pub(crate) key: Option<OsString>,
    /// End of the range, exclusive
    end: Option<OsString>,
    /// List the keys that start with PREFIX
    #[arg(long, value_name = "PREFIX", conflicts_with_all = ["key", "from"])]
    prefix: Option<OsString>,
    /// List KEY and all keys after it
    #[arg(long, value_name = "KEY", conflicts_with = "key")]
    from: Option<OsString>,
    #[command(flatten)]
    pub(super) options: ListOptions,
}

/// How to read and print a list of keys.
#[derive(Args, Debug, Default)]
pub(super) struct ListOptions {
    /// List at most N keys
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Print no values
    #[arg(long)]
    keys_only: bool,
    /// Print only the number of keys
    #[arg(long, alias = "count-only", conflicts_with_all = ["limit", "keys_only", "reverse"])]
    count: bool,
    /// List in reverse order
    #[arg(long)]
    reverse: bool,
    /// Read the data as it was at this revision
    #[arg(long, value_name = "REVISION", value_parser = parse_revision)]
    pub(super) rev: Option<u64>,
    /// Allow a stale (serializable) read from any node, which needs no leader
    #[arg(long)]
    pub(super) stale: bool,
}

impl ListOptions {
    /// The options for listing keys without their values.
    pub(super) fn without_values() -> ListOptions {
        ListOptions {
            keys_only: true,
            ..ListOptions::default()
        }
    }

    /// Whether an option is set that applies only to lists of keys.
    pub(super) fn has_list_option(&self) -> bool {
        self.limit.is_some() || self.keys_only || self.count || self.reverse
    }
}

impl RangeArgs {
    /// Whether no argument selects keys.
    pub(super) fn selects_all(&self) -> bool {
        self.key.is_none() && self.prefix.is_none() && self.from.is_none()
    }

    /// The keys that the arguments select.
    pub(super) fn keys(&self) -> Result<KeyRange, Failure> {
        let bytes = |key: &OsString| Bytes::copy_from_slice(key.as_encoded_bytes());
        match (&self.key, &self.end, &self.from) {
            (Some(key), Some(end), _) => key_range(bytes(key), Some(bytes(end))),
            (Some(key), None, _) if key.is_empty() => {
                let failure = Failure::usage("a key must not be empty");
                Err(failure
                    .hint("check that your variable is set; `raft-cli range` lists every key"))
            }
            (Some(key), None, _) => Ok(KeyRange::Key(bytes(key))),
            (None, _, Some(from)) => key_range(bytes(from), None),
            (None, _, None) => Ok(KeyRange::Prefix(
                self.prefix.as_ref().map(bytes).unwrap_or_default(),
            )),
        }
    }
}

pub(super) async fn range(context: &mut Context, args: RangeArgs) -> Outcome {
    list_keys(context, args.keys()?, &args.options).await?;
    Ok(())
}

/// Prints the keys of a range, and returns their number. Says why there are none, if that may
/// surprise the user.
pub(super) async fn list_keys(
    context: &mut Context,
    keys: KeyRange,
    options: &ListOptions,
) -> Result<u64, Failure> {
    let count = print_pages(context, keys.clone(), options).await?;
    if count > 0 {
        return Ok(count);
    }

    context.output.flush()?;
    if let Some(hint) = no_match_hint(&keys) {
        print_note(hint);
    } else if let KeyRange::Key(key) = &keys {
        let hint = prefix_hint(key);
        print_note(format_args!("there is no key {}; {hint}", DisplayKey(key)));
    }
    Ok(0)
}

/// Prints a range, and returns the number of its keys. A large range is read in several pages.
async fn print_pages(
    context: &mut Context,
    keys: KeyRange,
    options: &ListOptions,
) -> Result<u64, Failure> {
    let (mut page, mut rest) = range_request(context, options, keys).first_page().await?;
    // The first page has the number of all keys.
    let count = page.count;
    let revision = page.header.revision;

    let mut listed: Vec<Value> = Vec::new();
    loop {
        for kv in &page.kvs {
            if context.output.is_json() {
                listed.push(listed_json(kv, options.keys_only));
            } else if options.keys_only {
                context.output.write_key_fields(&[&kv.key])?;
            } else {
                context.output.write_fields(&[&kv.key, &kv.value])?;
            }
        }

        let Some(range) = rest else { break };
        (page, rest) = range.first_page().await?;
    }

    if context.output.is_json() {
        let more = page.more && !options.count;
        let object = json!({ "kvs": listed, "count": count, "more": more, "revision": revision });
        context.output.write_json(&object)?;
    } else if options.count {
        context.output.write_line(count)?;
    }
    Ok(count)
}

fn range_request(context: &Context, options: &ListOptions, keys: KeyRange) -> Range {
    // Each page gets the full timeout, because the output may go to a slow reader such as a pager.
    let client = context.client_without_deadline();
    let mut range = client.range(keys).limit(options.limit.unwrap_or(0));
    if let Some(revision) = options.rev {
        range = range.at(revision);
    }
    if options.keys_only {
        range = range.keys_only();
    }
    if options.count {
        range = range.count_only();
    }
    if options.reverse {
        range = range.reverse();
    }
    if options.stale {
        range = range.stale();
    }
    range
}

fn listed_json(kv: &KeyValue, keys_only: bool) -> Value {
    if keys_only {
        kv_json_without_value(kv)
    } else {
        kv_json(kv)
    }
}
