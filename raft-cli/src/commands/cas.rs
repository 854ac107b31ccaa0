//! The `cas` command: compare-and-swap on the value of a key.

use std::ffi::OsString;

use bytes::Bytes;
use clap::Args;
use raft_kv_client::WriteError;

use super::put::print_written;
use crate::arg_parsers::{LockCondition, non_empty_name_parser};
use crate::context::Context;
use crate::failure::{Outcome, WriteConditions};

/// Compare and swap: set a key if it has the value OLD
///
/// If the key has a different value, print that value and exit with status 4. A successful swap
/// detaches the key from its lease.
#[derive(Args, Debug)]
// `put --if-value` does the same. This command stays for existing scripts.
#[command(
    hide = true,
    after_help = "Example:\n  raft-cli cas owner nobody alice"
)]
pub(crate) struct CasArgs {
    /// Key
    #[arg(value_parser = non_empty_name_parser())]
    key: OsString,
    /// Expected value
    #[arg(allow_negative_numbers = true)]
    old: OsString,
    /// New value; use @FILE to read a file, or - to read standard input
    #[arg(allow_negative_numbers = true)]
    new: OsString,
    /// Store NEW as it is, even if it starts with @ or is -
    #[arg(long)]
    literal: bool,
    #[command(flatten)]
    lock: LockCondition,
}

pub(super) async fn cas(context: &mut Context, args: CasArgs) -> Outcome {
    let new = context.read_value_to_store(args.new, args.literal)?;
    let key = Bytes::from(args.key.into_encoded_bytes());
    let old = Bytes::from(args.old.into_encoded_bytes());
    let conditions = WriteConditions {
        value: Some(old.clone()),
        lock: args.lock.if_lock,
        ..WriteConditions::default()
    };

    let client = context.client();
    let mut swap = client.compare_and_swap(key.clone(), old, new);
    if let Some(condition) = conditions.lock() {
        swap = swap.only_if(condition);
    }
    let error = match swap.await {
        Ok(written) => return print_written(context, &written, false, None),
        Err(error) => error,
    };

    // Print the key's current value in text mode only. In JSON, the error object has the value.
    if let WriteError::ConditionFailed {
        current: Some(current),
        ..
    } = &error
        // If the keys differ, `current` is the lock's key, whose value must not be printed.
        && current.key == key
        && !context.output.is_json()
    {
        // Ignore a write error, so that the exit status still reports the failed condition.
        let _ = context.output.write_value(&current.value);
    }
    Err(conditions.failure(&key, error))
}
