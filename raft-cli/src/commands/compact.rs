//! The `compact` command: discards the history before a revision.

use clap::Args;
use serde_json::json;

use crate::context::Context;
use crate::failure::Outcome;

/// Discard history older than a revision
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  raft-cli compact 1200")]
pub(crate) struct CompactArgs {
    /// Oldest revision to keep
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    revision: u64,
}

pub(super) async fn compact(context: &mut Context, args: CompactArgs) -> Outcome {
    let oldest = context.client().compact(args.revision).await?.oldest;
    let json = json!({ "oldest": oldest });
    Ok(context.output.write_result(format!("OK {oldest}"), &json)?)
}
