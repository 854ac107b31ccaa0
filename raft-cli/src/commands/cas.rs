//! The `cas` command: compare-and-swap on the value of a key.

use std::ffi::OsString;

use bytes::Bytes;
use clap::Args;
use raft_kv_client::WriteError;

use super::put::print_written;
use crate::context::Context;
use crate::failure::{Conditions, Outcome};
use crate::values::{LockCondition, name};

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
    #[arg(value_parser = name())]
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
    let new = context.new_value(args.new, args.literal)?;
    let key = Bytes::from(args.key.into_encoded_bytes());
    let old = Bytes::from(args.old.into_encoded_bytes());
    let conditions = Conditions {
        value: Some(old.clone()),
        lock: args.lock.if_lock,
        ..Conditions::default()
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

    // In JSON, the error object has the current value.
    if let WriteError::ConditionFailed {
        current: Some(current),
        ..
    } = &error
        // If the keys differ, `current` is the lock's key, whose value must not be printed.
        && current.key == key
        && !context.output.is_json()
    {
        // A closed output must not hide that the condition is false.
        let _ = context.output.value(&current.value);
    }
    Err(conditions.failure(&key, error))
}
