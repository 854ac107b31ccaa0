//! `import --sync`: makes a prefix equal to a file or a directory.
//!
//! It works like `revert`, but takes its target from the input, and writes only one transaction.

use bytes::Bytes;
use raft_kv_api::bytes_text;
use raft_kv_client::api::{KeyRange, Revision, Step};
use raft_kv_command_line::quoting::quote;

use super::guarded_writer::GuardedWriter;
use super::history_capacity::HistoryCapacity;
use super::key_comparison::{KeyStream, KeyStreamComparison, ValueFormat};
use super::planned_transactions::{
    PlanCounts, TRANSACTION_BYTES_MAX, TRANSACTION_KEYS_MAX, WritePlan,
};
use super::preview::{ChangeSummary, Preview, nothing_changed_failure};
use super::sorted_file_keys::SortedInput;
use super::value_options::ValueOptions;
use super::{check_revision_exists, newest_revision};
use crate::arg_parsers::{check_prefix_ends_with_separator, prefix_option};
use crate::confirm::require_yes;
use crate::context::Context;
use crate::failure::{Exit, Failure, Outcome};
use crate::ignored_keys::IgnoredKeys;
use crate::import_source::Source;
use crate::output::{DisplayKey, print_note};
use crate::paging_and_batching::nest_in_transactions;

const NO_RENAMING_HINT: &str =
    "--prefix selects among the keys of a file, and does not rename them";

/// The arguments of `import` that matter for a sync.
pub(crate) struct SyncRequest<'a> {
    pub(crate) input: Source<'a>,
    pub(crate) prefix: Bytes,
    pub(crate) is_confirmed: bool,
    pub(crate) is_dry_run: bool,
    pub(crate) values: ValueOptions,
    pub(crate) if_unchanged_since: Option<Revision>,
}

pub(crate) async fn sync(context: &mut Context, request: SyncRequest<'_>) -> Outcome {
    let keys = KeyRange::Prefix(request.prefix.clone());
    let outcome = sync_keys(context, &request, keys.clone()).await;
    if request.is_dry_run {
        return outcome;
    }
    outcome.map_err(|failure| failure.with_read_write_grant_hint(&keys))
}

async fn sync_keys(context: &mut Context, request: &SyncRequest<'_>, keys: KeyRange) -> Outcome {
    // Read the input before the cluster's newest revision, which a slow pipe would leave outdated.
    let (target, ignored) = read_desired_state(context, request, &keys)?;

    let client = context.client_without_deadline();
    let preview_revision = newest_revision(&client, &keys).await?;
    let approved = request.if_unchanged_since.unwrap_or(preview_revision);
    check_revision_exists(approved, preview_revision)?;
    let mut writer = GuardedWriter::new(client.clone(), keys.clone(), approved);
    writer
        .check_unchanged_until(preview_revision)
        .await
        .map_err(nothing_changed_failure)?;

    let comparison = KeyStreamComparison::new(
        KeyStream::at_revision(&client, &keys, preview_revision),
        target,
    );
    // Treat a closed pipe as an error, because a CI pipeline would take success for "no drift".
    let plan = preview_sync(context, request, comparison, &ignored)
        .await
        .map_err(|failure| failure.broken_pipe_as_error("nothing was changed"))?;
    let counts = plan.counts();
    check_fits_one_transaction(counts)?;

    let mut summary = ChangeSummary {
        action: "sync",
        counts,
        preview_revision,
        is_dry_run: request.is_dry_run,
        is_undoable: true,
    };
    if counts.keys_to_write() == 0 {
        return summary.print(&mut context.output, "nothing to change", None);
    }

    let capacity = HistoryCapacity::read(context).await?;
    summary.is_undoable = capacity.change_fits_or_warn(counts.history_bytes);
    if request.is_dry_run {
        return report_drift(context, request, &summary);
    }
    if !request.is_confirmed {
        let prefix = DisplayKey(&request.prefix);
        require_yes(context, &format!("Sync {prefix}: {counts}?"))?;
    }

    write_plan_atomically(context, &mut writer, plan).await?;
    let undo = request
        .values
        .revert_command(context, &keys, preview_revision);
    summary.print_written(&mut context.output, writer.last_write_revision(), &undo)
}

/// Reads the input, and the keys that Git ignores in it. Fails if a sync with it would delete keys
/// by mistake.
fn read_desired_state(
    context: &Context,
    request: &SyncRequest<'_>,
    keys: &KeyRange,
) -> Result<(KeyStream, IgnoredKeys), Failure> {
    check_prefix_ends_with_separator(&request.prefix)?;
    let input = SortedInput::read(context, request.input, &request.prefix)?;
    let prefix = DisplayKey(&request.prefix);

    if input.coverage.has_list_of_unknown_range {
        let failure = Failure::usage("the input is a list of keys that may be incomplete");
        return Err(failure.hint("use the output of `export`, or a directory"));
    }
    if let Some(exported) = input.narrower_prefix(&request.prefix) {
        let message = format!(
            "the export has only keys that start with {}, so all other keys under {prefix} would be deleted",
            DisplayKey(exported)
        );
        // Suggest the export's prefix only if it lies within the selected keys. Otherwise the sync
        // would overwrite keys that the user has not named.
        let hint = if keys.contains(exported) {
            format!("use {}", prefix_option(exported))
        } else {
            NO_RENAMING_HINT.to_owned()
        };
        return Err(Failure::usage(message).hint(hint));
    }
    if input.unleased_count == 0 {
        let message = format!("the input has no key under {prefix}, so nothing was changed");
        if input.unselected_count > 0 {
            return Err(Failure::usage(message).hint(NO_RENAMING_HINT));
        }
        let option = prefix_option(&request.prefix);
        return Err(Failure::usage(message).hint(format!(
            "to delete all keys there, also those with a lease, run `raft-cli delete {option}`"
        )));
    }

    if input.unselected_count > 0 {
        let count = input.unselected_count;
        print_note(format_args!(
            "keys of the input that do not start with {prefix} are ignored: {count}"
        ));
    }
    Ok((KeyStream::Spooled(input.records), input.coverage.ignored))
}

/// Prints what would change, and returns it as a plan.
async fn preview_sync(
    context: &mut Context,
    request: &SyncRequest<'_>,
    mut comparison: KeyStreamComparison,
    ignored: &IgnoredKeys,
) -> Result<WritePlan, Failure> {
    // Print requested values as diffs even without a terminal, because people read such logs.
    let piped = ValueFormat::Reviewable;
    let mut preview = Preview::new(
        &mut context.output,
        request.values,
        request.is_dry_run,
        request.is_confirmed,
        piped,
    );
    while let Some(difference) = comparison.next_difference().await? {
        // Fail if an input key exists with a lease. Skipping the key would report success without
        // writing its value.
        if difference.old_has_lease && difference.new.is_some() && !difference.new_has_lease {
            let key = DisplayKey(&difference.key);
            let message =
                format!("nothing was changed: key {key} of the input exists with a lease");
            return Err(Failure::new(Exit::Rejected, message)
                .hint("delete that key, or remove it from the input"));
        }
        // Neither deleting the key nor leaving it is safe: its file may be generated, or a secret.
        if !difference.old_has_lease && ignored.contains(&difference.key) {
            let key = DisplayKey(&difference.key);
            let message =
                format!("nothing was changed: key {key} exists, but Git ignores its file");
            return Err(Failure::usage(message)
                .hint("delete the key, or include its file with a line `!NAME` in .gitignore"));
        }
        preview.add(&difference)?;
    }

    let plan = preview.finish()?;
    if plan.counts().skipped > 0 {
        print_note("skipped keys have a lease, here or in the input; they stay as they are");
    }
    Ok(plan)
}

/// Fails if the changes do not fit into one revision.
fn check_fits_one_transaction(counts: PlanCounts) -> Outcome {
    if counts.transactions <= 1 {
        return Ok(());
    }

    let bytes = bytes_text(TRANSACTION_BYTES_MAX as u64);
    let message = format!(
        "nothing was changed: one revision takes at most {TRANSACTION_KEYS_MAX} changed keys with {bytes}, and this would {counts}"
    );
    let hint = "sync a part at a time: a subdirectory with its own prefix, or a file with a \
                longer --prefix";
    Err(Failure::new(Exit::Rejected, message).hint(hint))
}

/// Prints the summary of a dry run that has found differences, and fails with exit status 4.
fn report_drift(
    context: &mut Context,
    request: &SyncRequest<'_>,
    summary: &ChangeSummary,
) -> Outcome {
    let mut options = format!(
        "--sync --yes --if-unchanged-since {}{}",
        summary.preview_revision,
        request.values.for_hint()
    );
    if request.input.is_exact {
        options += " --exact";
    }
    let command = context.suggested_command(
        "import",
        &KeyRange::Prefix(request.prefix.clone()),
        &options,
    );
    let hint = format!(
        "to apply the same input, unless the keys change first: {command} -- {}",
        quote(request.input.path)
    );

    // Ignore a write error, so that the exit status still reports the differences.
    let _ = summary.print(
        &mut context.output,
        &format!("would {}", summary.counts),
        None,
    );
    let failure = Failure::new(Exit::ConditionFailed, "the keys differ from the input");
    Err(failure.hint(hint).without_json_error())
}

async fn write_plan_atomically(
    context: &Context,
    writer: &mut GuardedWriter,
    plan: WritePlan,
) -> Outcome {
    let steps = plan
        .into_transactions()?
        .next_transaction()?
        .unwrap_or_default();
    let groups: Vec<Step> = nest_in_transactions(&steps).collect();

    let write = async { writer.write(&groups).await.map(drop) };
    match context.interrupt.run_writes_until_interrupted(write).await {
        Ok(()) => Ok(()),
        Err(failure) if failure.exit == Exit::Unknown => Err(failure
            .hint("all changes were made, or none; run it again without --if-unchanged-since")),
        Err(failure) => Err(nothing_changed_failure(failure)),
    }
}
