//! The `ls` command: lists keys without their values.

use std::ffi::OsString;

use clap::Args;
use raft_kv_client::api::KeyRange;

use super::range::{ListOptions, list_keys};
use crate::context::Context;
use crate::failure::Outcome;

/// List keys without their values
#[derive(Args, Debug)]
#[command(
    visible_alias = "list",
    after_help = "\
Example:
  raft-cli ls                         all keys
  raft-cli ls app/                    keys that start with app/
  raft-cli range --prefix app/        the same keys, with values"
)]
pub(crate) struct LsArgs {
    /// List only the keys that start with PREFIX
    #[arg(value_name = "PREFIX")]
    pub(crate) start: Option<OsString>,
    /// Alternative to the argument PREFIX
    #[arg(long, value_name = "PREFIX", conflicts_with = "start")]
    prefix: Option<OsString>,
}

pub(super) async fn ls(context: &mut Context, args: LsArgs) -> Outcome {
    let prefix = args.prefix.or(args.start).unwrap_or_default();
    let keys = KeyRange::Prefix(prefix.into_encoded_bytes().into());
    list_keys(context, keys, &ListOptions::without_values()).await?;
    Ok(())
}
