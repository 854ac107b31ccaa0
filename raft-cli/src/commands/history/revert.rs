//! The `revert` command: rolls keys back to an earlier revision.
//!
//! It compares the newest revision with the target, and prints the differences as a preview. They
//! become a [`WritePlan`], which is all that is written later. The [`GuardedWriter`] writes the
//! plan only while nobody else has changed the keys since the revision of the preview.

use clap::Args;
use indicatif::ProgressBar;
use raft_kv_client::api::{Revision, Step};

use super::guarded_writer::GuardedWriter;
use super::history_capacity::{HistoryCapacity, is_compacted};
use super::key_comparison::{KeyStreamComparison, ValueFormat};
use super::key_selection::KeySelection;
use super::planned_transactions::{PlanCounts, TransactionReader, WritePlan};
use super::preview::{ChangeSummary, Preview, nothing_changed_failure};
use super::value_options::ValueOptions;
use super::{check_revision_exists, newest_revision};
use crate::arg_parsers::parse_revision;
use crate::confirm::require_yes;
use crate::context::Context;
use crate::failure::{Exit, Failure, Outcome};
use crate::output::print_note;
use crate::paging_and_batching::nest_in_transactions;
use crate::progress;

/// Undo changes: roll keys back to an earlier revision
///
/// Create the keys that were deleted since, restore changed values, and delete keys that are new.
/// Find the revision of the mistake with `history`, and give the one before it to --to. A revert is
/// an ordinary write, so it can be undone too, unless it is too large for the history.
///
/// Show a preview, and ask for confirmation. Without a terminal and --yes, exit with status 2. If
/// another client changes the keys after the preview, exit with status 4; stop a program that writes
/// there all the time, or choose a longer prefix. If the revision is compacted, exit with status 8.
/// You need permission to read the selected keys, and to write those that differ.
///
/// Skip keys that had a lease at that revision, and new keys with a lease, so that no lock is
/// recreated or released. If KEY is such a key, exit with status 9. A key that has only got its
/// lease since is reverted and loses the lease, which a second revert cannot undo.
///
/// Up to 10,000 changed keys and 1.5 MiB are written atomically. A larger revert takes several
/// transactions in key order, and the preview says so. Other clients can see its intermediate
/// states. It needs write permission for all selected keys, and stops if another client changes
/// one. To resume, revert to the same revision without --yes and --if-unchanged-since, and check
/// the preview for the writes of others.
#[derive(Args, Debug)]
#[command(aliases = ["undo", "rollback"], after_help = "\
Example:
  raft-cli history --prefix app/ --summary    shows that revision 17 deleted the keys
  raft-cli revert --prefix app/ --to 16       brings them back
  raft-cli revert config --to 16 --yes        one key, without confirmation

To bring back only the deleted keys, and keep all later writes:
  raft-cli export --prefix app/ --rev 16 | raft-cli import --skip-existing")]
pub(crate) struct RevertArgs {
    #[command(flatten)]
    pub(crate) selection: KeySelection,
    /// Go back to the state right after this revision; `history` lists them
    #[arg(long, alias = "rev", value_name = "REVISION", value_parser = parse_revision)]
    to: Revision,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    /// List all changes, but do not make them
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Fail if the keys have changed after this revision, such as the revision of a dry run
    #[arg(long, value_name = "REVISION", value_parser = parse_revision)]
    if_unchanged_since: Option<Revision>,
    #[command(flatten)]
    values: ValueOptions,
}

pub(crate) async fn revert(context: &mut Context, args: RevertArgs) -> Outcome {
    let outcome = revert_keys(context, &args).await;
    if args.dry_run {
        return outcome;
    }
    outcome.map_err(|failure| failure.with_read_write_grant_hint(&args.selection.keys()))
}

async fn revert_keys(context: &mut Context, args: &RevertArgs) -> Outcome {
    // Reject an empty prefix, which usually comes from an unset variable in a script.
    if args.selection.is_empty_prefix() {
        return Err(Failure::usage("an empty prefix selects every key")
            .hint("check that your variable is set; to revert every key, use --all"));
    }

    let keys = args.selection.keys();
    let client = context.client_without_deadline();
    let preview_revision = newest_revision(&client, &keys).await?;
    check_revision_exists(
        args.to.max(args.if_unchanged_since.unwrap_or(0)),
        preview_revision,
    )?;

    let mut writer = GuardedWriter::new(
        client,
        keys.clone(),
        args.if_unchanged_since.unwrap_or(preview_revision),
    );
    writer
        .check_unchanged_until(preview_revision)
        .await
        .map_err(nothing_changed_failure)?;

    let plan = preview_revert(context, args, preview_revision)
        .await
        .map_err(|failure| preview_failure(failure, args))?;
    let counts = plan.counts();
    print_side_effect_notes(context, args, counts, preview_revision);
    let mut summary = ChangeSummary {
        action: "revert",
        is_undoable: true,
        counts,
        preview_revision,
        is_dry_run: args.dry_run,
    };
    if counts.keys_to_write() == 0 {
        return report_nothing_reverted(context, args, &summary).await;
    }

    let capacity = HistoryCapacity::read(context).await?;
    summary.is_undoable = capacity.change_fits_or_warn(counts.history_bytes)
        && counts.losing_lease < counts.keys_to_write();
    if args.dry_run {
        return summary.print(&mut context.output, &format!("would {counts}"), None);
    }

    // Check permissions first, so that a missing one cannot stop the revert halfway.
    if counts.transactions > 1 {
        writer.check_write_permission().await?;
    }
    if !args.yes {
        require_yes(
            context,
            &format!("Revert to revision {}: {counts}?", args.to),
        )?;
    }

    apply_plan(context, args, writer, plan, summary).await
}

/// Writes the plan, and prints how to undo the revert or, after a failure, how to resume it.
async fn apply_plan(
    context: &mut Context,
    args: &RevertArgs,
    mut writer: GuardedWriter,
    plan: WritePlan,
    mut summary: ChangeSummary,
) -> Outcome {
    let mut transactions = plan.into_transactions()?;
    let progress = progress_bar(summary.counts);
    let mut written = 0;
    let writes = write_transactions(&mut writer, &mut transactions, &progress, &mut written);
    let outcome = context.interrupt.run_writes_until_interrupted(writes).await;
    progress.finish_and_clear();

    summary.is_undoable &= !is_compacted(context, summary.preview_revision).await;
    let undo =
        args.values
            .revert_command(context, &args.selection.keys(), summary.preview_revision);
    match outcome {
        Ok(()) => summary.print_written(&mut context.output, writer.last_write_revision(), &undo),
        Err(failure) if written == 0 && failure.exit != Exit::Unknown => {
            Err(nothing_changed_failure(failure))
        }
        Err(failure) => {
            if summary.is_undoable {
                print_note(format!("to go back: {undo}"));
            }
            let hint = resume_hint(context, args).await;
            Err(partial_revert_failure(
                failure,
                summary.counts,
                written,
                hint,
            ))
        }
    }
}

async fn report_nothing_reverted(
    context: &mut Context,
    args: &RevertArgs,
    summary: &ChangeSummary,
) -> Outcome {
    let skipped = summary.counts.skipped;
    if skipped > 0 && args.selection.key.is_some() {
        return Err(Failure::new(
            Exit::Rejected,
            "nothing was reverted: the key could be a lock",
        ));
    }
    // Succeed if only possible lock keys differ, so that a revert of a prefix can be repeated.
    if skipped > 0 {
        let text = format!("nothing was reverted, {skipped} skipped");
        return summary.print(&mut context.output, &text, None);
    }

    explain_no_difference(context, args, summary.preview_revision).await?;
    summary.print(&mut context.output, "nothing to revert", None)
}

/// Prints what would change, and returns it as a plan.
async fn preview_revert(
    context: &mut Context,
    args: &RevertArgs,
    preview_revision: Revision,
) -> Result<WritePlan, Failure> {
    let client = context.client_without_deadline();
    let keys = args.selection.keys();
    let mut comparison =
        KeyStreamComparison::of_revisions(&client, &keys, preview_revision, args.to).await?;

    let mut preview = Preview::new(
        &mut context.output,
        args.values,
        args.dry_run,
        args.yes,
        ValueFormat::Whole,
    );
    while let Some(difference) = comparison.next_difference().await? {
        preview.add(&difference)?;
    }
    preview.finish()
}

fn preview_failure(failure: Failure, args: &RevertArgs) -> Failure {
    // Treat a closed pipe as an error, so that `revert --yes | head` does not report success.
    if failure.is_broken_pipe() && !args.dry_run {
        return failure.broken_pipe_as_error("nothing was changed");
    }
    if failure.exit == Exit::Compacted {
        return failure.hint("older values are only in backups and exports; see `import --help`");
    }
    failure
}

/// Prints notes on effects that the preview does not show, such as lost leases or atomicity.
fn print_side_effect_notes(
    context: &Context,
    args: &RevertArgs,
    counts: PlanCounts,
    preview_revision: Revision,
) {
    if counts.skipped > 0 {
        print_note(
            "skipped keys have a lease, or had one at that revision; `put` or `delete` changes them",
        );
    }
    if counts.losing_lease > 0 {
        print_note(
            "this takes keys off their leases, and another revert cannot undo the changes of these keys",
        );
    }
    if counts.created > 0 && counts.changed + counts.deleted > 0 {
        print_note(
            "this also undoes later writes; to bring back only the deleted keys, see --help",
        );
    }
    if counts.transactions > 1 {
        print_note(format!(
            "this is not atomic: it takes {} transactions, and others can see the states in between",
            counts.transactions
        ));
    }
    if counts.keys_to_write() > 0 && args.dry_run {
        let options = format!(
            "--to {} --yes --if-unchanged-since {preview_revision}{}",
            args.to,
            args.values.for_hint()
        );
        let revert = context.suggested_command("revert", &args.selection.keys(), &options);
        print_note(format!("to make exactly these changes: {revert}"));
    }
}

/// Explains a revert without differences, by what the user may have mistyped: the revision, or the
/// keys.
async fn explain_no_difference(
    context: &Context,
    args: &RevertArgs,
    preview_revision: Revision,
) -> Outcome {
    let selection = &args.selection;
    let to = args.to;
    let request = context.client_without_deadline().range(selection.keys());

    if request.at(preview_revision).count_only().await?.count > 0 {
        print_note(format!(
            "nothing differs from revision {to}; to undo a revision, name the one before it"
        ));
    } else {
        let history = context.suggested_command("history", &selection.keys(), "--summary");
        print_note(format!(
            "there is no such key, now or at revision {to}; to see whether there ever was: {history}"
        ));
        selection.print_hint_for_no_match();
    }
    Ok(())
}

/// Creates the progress bar of a revert. It is hidden unless the revert takes several transactions.
fn progress_bar(counts: PlanCounts) -> ProgressBar {
    if counts.transactions > 1 {
        progress::bar_for_keys("writing", counts.keys_to_write())
    } else {
        ProgressBar::hidden()
    }
}

/// Writes the transactions, and counts their keys in `written`.
async fn write_transactions(
    writer: &mut GuardedWriter,
    transactions: &mut TransactionReader,
    progress: &ProgressBar,
    written: &mut u64,
) -> Outcome {
    while let Some(steps) = transactions.next_transaction()? {
        let groups: Vec<Step> = nest_in_transactions(&steps).collect();
        writer.write(&groups).await?;
        *written += steps.len() as u64;
        progress.set_position(*written);
    }
    Ok(())
}

/// Adds to a failure how far the revert has come, and how to go on.
fn partial_revert_failure(
    mut failure: Failure,
    counts: PlanCounts,
    written: u64,
    hint: String,
) -> Failure {
    // Say "at least" if the last transaction's outcome is unknown, because it may have been
    // applied.
    let at_least = if failure.exit == Exit::Unknown {
        "at least "
    } else {
        ""
    };
    let total = counts.keys_to_write();
    failure.message = format!(
        "stopped after {at_least}{written} of {total} keys: {}",
        failure.message
    );
    failure.with_keys_written(written).hint(hint)
}

/// Builds the hint for resuming a failed revert. The suggested command omits --yes, so that the
/// user sees what others have written, and --if-unchanged-since, which this revert's own writes
/// would violate.
async fn resume_hint(context: &Context, args: &RevertArgs) -> String {
    let to = args.to;
    if is_compacted(context, to).await {
        return format!(
            "revision {to} has left the history; the rest is only in backups and exports"
        );
    }

    let revert = args
        .values
        .revert_command(context, &args.selection.keys(), to);
    format!("to continue, and also undo what others have written since: {revert}")
}
