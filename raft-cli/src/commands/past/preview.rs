//! Prints what a revert or a sync will change, and what it has changed.

use raft_kv_client::api::Revision;
use serde_json::json;

use super::comparison::{Difference, Values};
use super::plan::{Counts, Plan, is_skipped};
use crate::failure::{Failure, Outcome};
use crate::output::Output;

/// How many keys of each action the preview lists at a terminal, without --dry-run.
const LISTED_MAX: u64 = 10;

/// Prints differences, and collects them in a plan.
pub(super) struct Preview<'a> {
    output: &'a mut Output,
    values: Values,
    plan: Plan,
    unlisted: u64,
}

impl Preview<'_> {
    /// Creates an empty preview. `piped` is the format of values if the output is not a terminal.
    /// Omitted values are also omitted at a terminal.
    pub(super) fn new(output: &mut Output, is_dry_run: bool, piped: Values) -> Preview<'_> {
        let values = if !output.is_terminal() || output.is_json() || piped == Values::Omitted {
            piped
        } else if is_dry_run {
            Values::Reviewable
        } else {
            Values::Shortened
        };
        Preview {
            output,
            values,
            plan: Plan::new(),
            unlisted: 0,
        }
    }

    pub(super) fn add(&mut self, difference: &Difference) -> Outcome {
        // Each action has its own limit, so that many creations do not hide one deletion.
        if self.plan.add(difference)? > LISTED_MAX && self.values == Values::Shortened {
            self.unlisted += 1;
            return Ok(());
        }

        let print = |output: &mut Output| {
            if is_skipped(difference) {
                difference.print(output, "skip", Values::Omitted)
            } else {
                difference.print(output, difference.action(), self.values)
            }
        };
        match self.values {
            Values::Whole => print(self.output)?,
            // Escape the output, or a file's name or content could hide or forge other lines.
            _ => self.output.escaped(print)?,
        }
        Ok(())
    }

    pub(super) fn finish(self) -> Result<Plan, Failure> {
        if self.unlisted > 0 {
            let unlisted = self.unlisted;
            self.output
                .line(format!("… and {unlisted} more; --dry-run lists all"))?;
        }
        self.output.flush()?;
        Ok(self.plan)
    }
}

pub(super) fn nothing_changed(mut failure: Failure) -> Failure {
    failure.message = format!("nothing was changed: {}", failure.message);
    failure
}

/// The result of a revert or a sync, which is the last line of its output.
pub(super) struct Summary {
    /// The name of the change: "revert" or "sync".
    pub(super) action: &'static str,
    pub(super) counts: Counts,
    pub(super) previewed: Revision,
    pub(super) is_dry_run: bool,
    pub(super) is_undoable: bool,
}

impl Summary {
    pub(super) fn print_written(
        &self,
        output: &mut Output,
        revision: Revision,
        undo: &str,
    ) -> Outcome {
        let mut text = format!("OK {revision}");
        if self.counts.skipped > 0 {
            text += &format!(", {} skipped", self.counts.skipped);
        }
        if self.is_undoable {
            let except = if self.counts.unleased > 0 {
                ", except for keys that had a lease"
            } else {
                ""
            };
            text += &format!("; to undo this {}{except}: {undo}", self.action);
        }
        self.print(output, &text, Some(revision))
    }

    /// Prints the summary as `text`, or as JSON. `revision` is the revision of the last write, if
    /// any.
    pub(super) fn print(
        &self,
        output: &mut Output,
        text: &str,
        revision: Option<Revision>,
    ) -> Outcome {
        let json = json!({
            "type": "result",
            "created": self.counts.created,
            "changed": self.counts.changed,
            "deleted": self.counts.deleted,
            "skipped": self.counts.skipped,
            "transactions": self.counts.transactions,
            "dry_run": self.is_dry_run,
            "undoable": self.is_undoable,
            "preview_revision": self.previewed,
            "revision": revision,
        });
        Ok(output.result(text, &json)?)
    }
}
