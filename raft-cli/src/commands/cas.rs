//! The `cas` command: compare-and-swap on the value of a key.

use std::ffi::OsString;

use bytes::Bytes;
use clap::Args;

use super::put::print_written;
use crate::arg_parsers::{LockCondition, non_empty_name_parser};
use crate::context::Context;
use crate::failure::{Outcome, WriteConditions};
use crate::input_files::ValueSource;

/// Compare and swap: set a key if it has the value OLD
///
/// If the key has a different value, exit with status 4. A successful swap detaches the key from
/// its lease.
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
    /// New value, or - to read standard input. A value that starts with @ needs --file or --literal
    #[arg(allow_negative_numbers = true)]
    new: OsString,
    #[command(flatten)]
    source: ValueSource,
    #[command(flatten)]
    lock: LockCondition,
}

pub(super) async fn cas(context: &mut Context, args: CasArgs) -> Outcome {
    let new = args.source.read(context, args.new)?;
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
    match swap.await {
        Ok(written) => print_written(context, &written, false, None),
        Err(error) => Err(conditions.failure(&key, error)),
    }
}
