//! The `put` command: sets a key, optionally with conditions or a lease.

use std::ffi::OsString;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use raft_kv_client::api::LeaseId;
use raft_kv_client::{Lease, Put, Written};
use serde_json::{Value, json};

use super::lease::{
    add_lease_fields, clean_up_after_failed_write, grant_for_write, is_no_such_lease,
    lease_not_found,
};
use crate::arg_parsers::{
    LockCondition, format_lease_id, non_empty_name_parser, parse_nonzero_lease_id, parse_ttl,
};
use crate::context::Context;
use crate::failure::{Outcome, WriteConditions};
use crate::input_files::ValueSource;
use crate::output::{add_json_field, kv_json};

/// Set a key
///
/// This also replaces the key's lease. Without --lease or --ttl, the key has none afterwards, so it
/// no longer expires.
#[derive(Args, Debug)]
#[command(
    visible_alias = "set",
    after_help = "\
Example:
  raft-cli put config --file config.toml --if-rev 12
  raft-cli put workers/7 10.0.0.7 --ttl 30s          also print the lease
  raft-cli put --literal -- title \"$TEXT\"            store any text, also - or @home"
)]
pub(crate) struct PutArgs {
    /// Key
    #[arg(value_parser = non_empty_name_parser())]
    key: OsString,
    /// Value, or - to read standard input. A value that starts with @ needs --file or --literal
    #[arg(allow_negative_numbers = true)]
    value: OsString,
    #[command(flatten)]
    source: ValueSource,
    /// Print the previous value too; with -o json, also if a condition does not hold
    #[arg(long, alias = "prev-kv")]
    prev: bool,
    /// Fail if the key exists
    #[arg(long)]
    if_absent: bool,
    /// Fail unless the key was last changed at this revision; 0 means it does not exist
    #[arg(long, value_name = "REVISION", allow_negative_numbers = true)]
    if_rev: Option<u64>,
    /// Fail unless the key has this value
    #[arg(long, value_name = "VALUE", allow_negative_numbers = true)]
    if_value: Option<OsString>,
    #[command(flatten)]
    lock: LockCondition,
    /// Attach the key to this lease, so that it is deleted when the lease expires or is revoked
    #[arg(long, value_name = "ID", value_parser = parse_nonzero_lease_id)]
    lease: Option<LeaseId>,
    /// Delete the key after this time, such as 30s (minimum 1s), unless its lease is renewed
    #[arg(long, value_name = "TIME", value_parser = parse_ttl, conflicts_with = "lease")]
    ttl: Option<Duration>,
}

pub(super) async fn put(context: &mut Context, args: PutArgs) -> Outcome {
    // Read the value before creating the request, because reading standard input restarts the time
    // limit.
    let value = args.source.read(context, args.value)?;
    let key = Bytes::from(args.key.into_encoded_bytes());
    let conditions = WriteConditions {
        must_be_absent: args.if_absent,
        revision: args.if_rev,
        value: args.if_value.map(|value| value.into_encoded_bytes().into()),
        lock: args.lock.if_lock,
        reports_value: args.prev,
    };

    let mut put: Put = context.client().put(key.clone(), value);
    if conditions.must_be_absent {
        put = put.if_absent();
    }
    if let Some(revision) = conditions.revision {
        put = put.if_revision(revision);
    }
    if let Some(value) = &conditions.value {
        put = put.if_value(value.clone());
    }
    if let Some(condition) = conditions.lock() {
        put = put.only_if(condition);
    }
    if args.prev {
        put = put.previous();
    }

    // Grant the lease last, so that an unreadable value leaves no lease behind.
    let lease = match args.ttl {
        Some(ttl) => Some(grant_for_write(context, ttl).await?),
        None => None,
    };
    if let Some(lease) = lease.as_ref().map(Lease::id).or(args.lease) {
        put = put.lease_id(lease);
    }

    match put.await {
        Ok(written) => print_written(context, &written, args.prev, lease),
        Err(error) => {
            clean_up_after_failed_write(context, lease, &error).await;
            Err(match args.lease {
                Some(id) if is_no_such_lease(&error) => lease_not_found(id),
                _ => conditions.failure(&key, error),
            })
        }
    }
}

/// Prints the revision of a write. `lease` is the new lease of `--ttl`, whose id a script needs to
/// renew it.
pub(super) fn print_written(
    context: &mut Context,
    written: &Written,
    with_previous: bool,
    lease: Option<Lease>,
) -> Outcome {
    let lease = lease.map(|lease| (lease.ttl(), lease.id()));
    let output = &mut context.output;

    if output.is_json() {
        let mut object = json!({ "revision": written.revision });
        if with_previous {
            let previous = written.previous.as_ref().map_or(Value::Null, kv_json);
            add_json_field(&mut object, "previous", previous);
        }
        if let Some((ttl, id)) = lease {
            add_lease_fields(&mut object, id, ttl);
        }
        output.write_json(&object)?;
        return Ok(());
    }

    match lease {
        Some((_, id)) => {
            let id = format_lease_id(id);
            output.write_line(format_args!("OK {} lease {id}", written.revision))?;
        }
        None => output.write_line(format_args!("OK {}", written.revision))?,
    }
    if let Some(kv) = &written.previous {
        output.write_value(&kv.value)?;
    }
    Ok(())
}
