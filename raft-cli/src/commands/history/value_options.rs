//! The options that decide whether a list of changes has the values.

use clap::Args;
use raft_kv_client::api::{KeyRange, Revision};

use crate::confirm::can_ask;
use crate::context::Context;
use crate::output::Output;

/// Values may be secrets, and output without a terminal often ends in the log of a pipeline. So
/// they are printed only at a terminal, unless the user decides otherwise.
#[derive(Args, Debug, Clone, Copy)]
pub(crate) struct ValueOptions {
    /// Print values even if the output may end in a log
    #[arg(long)]
    values: bool,
    /// Print no values, even at a terminal
    #[arg(long, conflicts_with = "values")]
    keys_only: bool,
}

impl ValueOptions {
    pub(super) fn prints_values(self, output: &Output) -> bool {
        self.values || (output.is_terminal() && !self.keys_only)
    }

    /// Whether a preview has the values. Many CI systems give a job a terminal, so only a question
    /// shows that a person reads it. `is_unasked` is true with `--yes` and for a dry run.
    pub(super) fn previews_values(self, output: &Output, is_unasked: bool) -> bool {
        self.values || (self.prints_values(output) && !is_unasked && can_ask())
    }

    /// The option to append to a suggested command, so that it prints no more than this one.
    pub(super) fn for_hint(self) -> &'static str {
        if self.keys_only { " --keys-only" } else { "" }
    }

    /// Suggests the command that reverts `keys` to the revision `to`.
    pub(super) fn revert_command(self, context: &Context, keys: &KeyRange, to: Revision) -> String {
        context.suggested_command("revert", keys, &format!("--to {to}{}", self.for_hint()))
    }
}
