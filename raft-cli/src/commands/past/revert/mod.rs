//! `revert`.
//!
//! It compares the newest revision with the target, and prints the differences as a preview. They
//! become a [`Plan`], which is all that is written later. The [`Writer`] writes the plan only while
//! nobody else has changed the keys since the revision of the preview.

mod plan;
mod writer;

use clap::Args;
use indicatif::ProgressBar;
use raft_kv_client::api::Revision;
use serde_json::json;

use self::plan::{Counts, Plan, Transactions};
use self::writer::Writer;
use super::comparison::{Comparison, Difference, State, Values};
use super::selection::Selection;
use super::{check_exists, newest_revision};
use crate::confirm::{can_ask, confirm};
use crate::context::Context;
use crate::failure::{Exit, Failure, Outcome};
use crate::output::{Output, note};
use crate::progress;
use crate::values::revision;

/// How many keys of each action the preview lists at a terminal, without --dry-run.
const LISTED_MAX: u64 = 10;

/// Undo a mistake: bring keys back as they were at an earlier revision
///
/// Create the keys that were deleted since, restore changed values, and delete keys that are new.
/// Find the revision of the mistake with `history`, and give the one before it to --to. A revert is
/// an ordinary write, so it can be undone too.
///
/// Show the changes first, and ask. If somebody changes the keys after this preview, exit with
/// status 4. If the revision is compacted, exit with status 8. Skip keys that have a lease, now or
/// at that revision, so that no lock comes back or is taken away.
///
/// Up to 10,000 changed keys and 1.5 MiB are written atomically. More take several transactions,
/// and the preview says so. If these are interrupted, revert to the same revision again.
#[derive(Args, Debug)]
#[command(aliases = ["undo", "rollback"], after_help = "\
Example:
  raft-cli history --prefix app/ --summary    shows that revision 17 deleted the keys
  raft-cli revert --prefix app/ --to 16       brings them back
  raft-cli revert config --to 16 --yes        one key, without a question

To bring back only the deleted keys, and keep all later writes:
  raft-cli export --prefix app/ --rev 16 | raft-cli import --skip-existing")]
pub(crate) struct RevertArgs {
    #[command(flatten)]
    pub(crate) selection: Selection,
    /// Go back to the state right after this revision; `history` lists them
    #[arg(long, alias = "rev", value_name = "REVISION", value_parser = revision)]
    to: Revision,
    /// Do not ask
    #[arg(short, long)]
    yes: bool,
    /// List all changes, but do not make them
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Fail if the keys have changed after this revision, such as that of a dry run
    #[arg(long, value_name = "REVISION", value_parser = revision)]
    if_unchanged_since: Option<Revision>,
}

pub(crate) async fn revert(context: &mut Context, args: RevertArgs) -> Outcome {
    // An empty prefix is usually a mistake: the variable of a script is not set.
    if args.selection.is_empty_prefix() {
        return Err(Failure::usage("an empty prefix selects every key")
            .hint("check that your variable is set; to revert every key, use --all"));
    }

    let keys = args.selection.keys();
    let client = context.patient_client();
    let previewed = newest_revision(&client, &keys).await?;
    check_exists(args.to.max(args.if_unchanged_since.unwrap_or(0)), previewed)?;

    let mut writer = Writer::new(client, keys, args.if_unchanged_since.unwrap_or(previewed));
    let checked = writer.check_unchanged_until(previewed).await;
    checked.map_err(nothing_changed)?;

    let plan = preview(context, &args, previewed).await;
    let plan = plan.map_err(|failure| preview_failure(failure, &args))?;
    let counts = plan.counts();
    explain(&args, counts, previewed);
    if counts.written() == 0 && counts.skipped == 0 {
        explain_no_difference(context, &args, previewed).await?;
    }
    if args.dry_run || counts.written() == 0 {
        return print_result(&mut context.output, &args, counts, previewed, None);
    }

    // Otherwise, a missing right could stop the revert half way.
    if counts.transactions > 1 {
        writer.check_rights().await?;
    }
    if !args.yes {
        ask(context, &args, counts)?;
    }

    let mut transactions = plan.into_transactions()?;
    let progress = progress_bar(counts);
    let writes = write(&mut writer, &mut transactions, &progress);
    let written = context.interrupt.or_stop(writes).await;
    progress.finish_and_clear();
    if let Err(failure) = written {
        let hint = continuation_hint(context, &args, previewed);
        return Err(write_failure(failure, counts, writer.written(), hint));
    }

    let revision = Some(writer.revision());
    print_result(&mut context.output, &args, counts, previewed, revision)
}

/// Prints what would change, and returns it as a plan.
async fn preview(
    context: &mut Context,
    args: &RevertArgs,
    previewed: Revision,
) -> Result<Plan, Failure> {
    let client = context.patient_client();
    let keys = args.selection.keys();
    let mut comparison = Comparison::new(
        State::at(&client, &keys, previewed),
        State::at(&client, &keys, args.to),
    );

    let output = &mut context.output;
    let is_brief = output.is_terminal() && !output.is_json() && !args.dry_run;
    let mut plan = Plan::new();
    let mut unlisted: u64 = 0;
    while let Some(difference) = comparison.next().await? {
        // Each action has its own limit, so that many creations do not hide one deletion.
        if plan.add(&difference)? > LISTED_MAX && is_brief {
            unlisted += 1;
        } else {
            print_difference(output, &difference, is_brief)?;
        }
    }

    if unlisted > 0 {
        output.line(format!("… and {unlisted} more; --dry-run lists all"))?;
    }
    output.flush()?;
    Ok(plan)
}

fn print_difference(output: &mut Output, difference: &Difference, is_brief: bool) -> Outcome {
    let (action, values) = if difference.has_lease {
        ("skip", Values::Omitted)
    } else if is_brief {
        (difference.action(), Values::Shortened)
    } else {
        (difference.action(), Values::Whole)
    };
    Ok(difference.print(output, action, values)?)
}

fn preview_failure(failure: Failure, args: &RevertArgs) -> Failure {
    // `revert --yes | head` must not report success.
    if failure.is_broken_pipe() && !args.dry_run {
        let message = "the output was closed during the preview; nothing was changed";
        return Failure::new(Exit::Other, message).hint("send the output to a file");
    }
    if failure.exit == Exit::Compacted {
        return failure.hint("older values are only in backups and exports; see `import --help`");
    }
    failure
}

/// Says what the list of the preview does not show.
fn explain(args: &RevertArgs, counts: Counts, previewed: Revision) {
    if counts.skipped > 0 {
        note(
            "skipped keys have a lease, or had one at that revision; to keep a key from expiring, `put` it without one",
        );
    }
    if counts.created > 0 && counts.changed + counts.deleted > 0 {
        note("this also undoes later writes; to bring back only the deleted keys, see --help");
    }
    if counts.transactions > 1 {
        note(format!(
            "this is not atomic: it takes {} transactions, and others can see the states in between; if it is interrupted, run it again to continue",
            counts.transactions
        ));
    }
    if counts.written() > 0 && args.dry_run {
        note(format!(
            "to make exactly these changes, replace --dry-run by --yes --if-unchanged-since {previewed}"
        ));
    }
}

/// Says what the user may have mistyped: the revision, or the keys.
async fn explain_no_difference(
    context: &Context,
    args: &RevertArgs,
    previewed: Revision,
) -> Outcome {
    let selection = &args.selection;
    let to = args.to;
    let request = context.patient_client().range(selection.keys());

    if request.at(previewed).count_only().await?.count > 0 {
        note(format!(
            "nothing differs from revision {to}; to undo a revision, name the one before it"
        ));
    } else {
        note(format!(
            "there is no such key, now or at revision {to}; `history {selection} --summary` shows whether there ever was"
        ));
        selection.note_no_match();
    }
    Ok(())
}

fn ask(context: &mut Context, args: &RevertArgs, counts: Counts) -> Outcome {
    if !can_ask() {
        let message = "nothing was changed, because there is no terminal to ask at";
        return Err(Failure::usage(message).hint("add --yes to make these changes"));
    }
    confirm(
        context,
        &format!("Revert to revision {}: {counts}?", args.to),
    )
}

/// A bar for standard error, if that is a terminal and the revert takes a while.
fn progress_bar(counts: Counts) -> ProgressBar {
    if counts.transactions > 1 {
        progress::keys("writing", counts.written())
    } else {
        ProgressBar::hidden()
    }
}

async fn write(
    writer: &mut Writer,
    transactions: &mut Transactions,
    progress: &ProgressBar,
) -> Outcome {
    while let Some(steps) = transactions.read()? {
        writer.write(&steps).await?;
        progress.set_position(writer.written());
    }
    Ok(())
}

/// Adds to a failure how far the revert has come, and how to go on.
fn write_failure(mut failure: Failure, counts: Counts, written: u64, hint: String) -> Failure {
    if written == 0 && failure.exit != Exit::Unknown {
        return nothing_changed(failure);
    }

    // The transaction without an answer may have been applied too.
    let at_least = if failure.exit == Exit::Unknown {
        "at least "
    } else {
        ""
    };
    let total = counts.written();
    failure.message = format!(
        "stopped after {at_least}{written} of {total} keys: {}",
        failure.message
    );
    failure.after_writing(written).hint(hint)
}

/// The command has neither --yes nor --if-unchanged-since. With the first, the user would not see
/// what others have written. The second would fail at the writes of this revert.
fn continuation_hint(context: &Context, args: &RevertArgs, previewed: Revision) -> String {
    let revert = context.command_line(&format!("revert {} --to {}", args.selection, args.to));
    format!(
        "continue with `{revert}`, or go back with --to {previewed}; both also undo what others have written since"
    )
}

fn nothing_changed(mut failure: Failure) -> Failure {
    failure.message = format!("nothing was changed: {}", failure.message);
    failure
}

/// Prints the last line. `revision` is that of the last write, if there was one.
fn print_result(
    output: &mut Output,
    args: &RevertArgs,
    counts: Counts,
    previewed: Revision,
    revision: Option<Revision>,
) -> Outcome {
    let text = match revision {
        Some(revision) => format!("OK {revision}; to undo this revert, use --to {previewed}"),
        None if counts.written() == 0 => "nothing to revert".to_owned(),
        None => format!("would {counts}"),
    };
    let json = json!({
        "type": "result",
        "created": counts.created,
        "changed": counts.changed,
        "deleted": counts.deleted,
        "skipped": counts.skipped,
        "transactions": counts.transactions,
        "dry_run": args.dry_run,
        "preview_revision": previewed,
        "revision": revision,
    });
    Ok(output.result(text, &json)?)
}
