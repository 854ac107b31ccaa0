//! Prints what a revert or a sync will change, and what it has changed.

use raft_kv_client::api::Revision;
use serde_json::json;

use super::key_comparison::{Difference, ValueFormat};
use super::planned_transactions::{PlanCounts, WritePlan, is_skipped_as_possible_lock};
use super::value_options::ValueOptions;
use crate::failure::{Failure, Outcome};
use crate::output::Output;

/// How many keys of each action the preview lists at a terminal, without --dry-run.
const LISTED_KEYS_MAX: u64 = 10;

/// Prints differences, and collects them in a plan.
pub(super) struct Preview<'a> {
    output: &'a mut Output,
    values: ValueFormat,
    plan: WritePlan,
    unlisted_count: u64,
}

impl Preview<'_> {
    /// Creates an empty preview. `piped` is the format of values that were requested although the
    /// output is not a terminal.
    pub(super) fn new(
        output: &mut Output,
        options: ValueOptions,
        is_dry_run: bool,
        is_confirmed: bool,
        piped: ValueFormat,
    ) -> Preview<'_> {
        let values = if !options.previews_values(output, is_dry_run || is_confirmed) {
            ValueFormat::Omitted
        } else if !output.is_terminal() || output.is_json() {
            piped
        } else if is_dry_run {
            ValueFormat::Reviewable
        } else {
            ValueFormat::Shortened
        };
        Preview {
            output,
            values,
            plan: WritePlan::new(),
            unlisted_count: 0,
        }
    }

    pub(super) fn add(&mut self, difference: &Difference) -> Outcome {
        // Limit the listed keys per action, so that many creations do not hide one deletion.
        if self.plan.add(difference)? > LISTED_KEYS_MAX && self.values == ValueFormat::Shortened {
            self.unlisted_count += 1;
            return Ok(());
        }

        let print = |output: &mut Output| {
            if is_skipped_as_possible_lock(difference) {
                difference.print(output, "skip", ValueFormat::Omitted)
            } else {
                difference.print(output, difference.action_name(), self.values)
            }
        };
        match self.values {
            ValueFormat::Whole => print(self.output)?,
            // Escape the output, or a file's name or content could hide or forge other lines.
            _ => self.output.with_escaping(print)?,
        }
        Ok(())
    }

    pub(super) fn finish(self) -> Result<WritePlan, Failure> {
        if self.unlisted_count > 0 {
            let unlisted = self.unlisted_count;
            self.output.write_line(format!(
                "… and {unlisted} more; --dry-run --values lists all"
            ))?;
        }
        self.output.flush()?;
        Ok(self.plan)
    }
}

pub(super) fn nothing_changed_failure(mut failure: Failure) -> Failure {
    failure.message = format!("nothing was changed: {}", failure.message);
    failure
}

/// The result of a revert or a sync, which is the last line of its output.
pub(super) struct ChangeSummary {
    /// The name of the change: "revert" or "sync".
    pub(super) action: &'static str,
    pub(super) counts: PlanCounts,
    pub(super) preview_revision: Revision,
    pub(super) is_dry_run: bool,
    pub(super) is_undoable: bool,
}

impl ChangeSummary {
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
            let except = if self.counts.losing_lease > 0 {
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
            "preview_revision": self.preview_revision,
            "revision": revision,
        });
        Ok(output.write_result(text, &json)?)
    }
}
