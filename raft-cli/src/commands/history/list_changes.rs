//! The `history` command: lists the past changes of keys.

use std::num::NonZeroU64;

use bytes::Bytes;
use clap::Args;
use raft_kv_client::api::{Event, Revision};
use raft_kv_client::{Update, WatchError};
use serde_json::json;

use super::key_selection::KeySelection;
use super::replay::Replay;
use super::revert_hints::RevertCandidates;
use super::value_options::ValueOptions;
use super::{check_revision_exists, check_revision_order, newest_revision};
use crate::arg_parsers::parse_revision;
use crate::commands::watch::{check_prev_option, event_json, print_event, text_change};
use crate::context::Context;
use crate::failure::{Failure, Outcome};
use crate::output::{Output, bytes_json, print_note};
use crate::value_diff::excerpt_at_first_difference;

/// The most attempts to start at the oldest revision, which advances while a busy node compacts its
/// history.
const REPLAY_START_ATTEMPTS_MAX: u32 = 10;

/// List the past changes of keys, each with its revision
///
/// Print one line per change, oldest first: the revision, `put` or `delete`, the key and the value.
/// The history has no timestamps; use the audit log for those. At a terminal, a text with several
/// lines is shown as a unified diff, and other long values are shortened. `get KEY --rev REVISION`
/// prints a whole value. Without a terminal, the values are left out unless you add --values.
///
/// The history goes back to the last compaction. To undo revision 17 and all later ones, use
/// `revert --to 16`.
#[derive(Args, Debug)]
#[command(after_help = "\
Example:
  raft-cli history config                    all changes of one key
  raft-cli history --prefix app/ --summary   when were keys under app/ put or deleted?
  raft-cli history --all --from 17 --to 17   what did revision 17 do?")]
pub(crate) struct HistoryArgs {
    #[command(flatten)]
    pub(crate) selection: KeySelection,
    /// Start at this revision [default: the oldest]
    #[arg(long, visible_alias = "rev", value_name = "REVISION", value_parser = parse_revision)]
    from: Option<Revision>,
    /// End with this revision [default: the newest]
    #[arg(long, value_name = "REVISION", value_parser = parse_revision)]
    to: Option<Revision>,
    /// Stop after N revisions that have changed the keys
    #[arg(long, value_name = "N")]
    limit: Option<NonZeroU64>,
    /// Print one line per revision: how many keys it put and deleted, and the first of them
    #[arg(long)]
    summary: bool,
    /// Print the values, and the previous values too; needs -o json
    #[arg(long, alias = "prev-kv", conflicts_with_all = ["summary", "keys_only"])]
    prev: bool,
    #[command(flatten)]
    values: ValueOptions,
}

pub(crate) async fn history(context: &mut Context, args: HistoryArgs) -> Outcome {
    check_revision_order(args.from, args.to)?;
    check_prev_option(context, args.prev)?;

    let newest = newest_revision(&context.client(), &args.selection.keys()).await?;
    let last = args.to.unwrap_or(newest);
    check_revision_exists(last.max(args.from.unwrap_or(0)), newest)?;

    let (mut replay, first, mut next) = start_replay(context, &args, last).await?;
    if args.from.is_none() && first > 1 {
        print_note(format!("the history before revision {first} is compacted"));
    }

    let mut summary = RevisionSummary::default();
    let mut revert_candidates = RevertCandidates::default();
    let mut listed = 0;
    while let Some(update) = next {
        if args.limit.is_some_and(|limit| listed == limit.get()) {
            context.output.flush()?;
            let revision = update.revision;
            print_note(format!(
                "there are more changes; continue with --from {revision}"
            ));
            return Ok(());
        }

        if args.summary {
            summary.add(&mut context.output, &update)?;
        } else if args.prev || args.values.prints_values(&context.output) {
            print_changes(context, &update, args.prev)?;
        } else {
            print_changed_keys(&mut context.output, &update)?;
        }

        listed += u64::from(update.complete);
        for event in &update.events {
            revert_candidates.add(update.revision, event);
        }
        next = replay.next_update().await.map_err(replay_failure)?;
    }

    context.output.flush()?;
    if listed == 0 {
        print_note(format!("no changes in revisions {first} to {last}"));
        args.selection.print_hint_for_no_match();
    } else if context.output.is_terminal() {
        revert_candidates.print_revert_hints(context, &args.selection, args.values, first);
    }
    Ok(())
}

fn print_changes(context: &mut Context, update: &Update, with_previous: bool) -> Outcome {
    let is_brief = context.output.is_terminal() && !context.output.is_json();

    for event in &update.events {
        match event {
            Event::Put { kv, previous } if is_brief && text_change(event).is_none() => {
                let revision = update.revision.to_string();
                let value = excerpt_at_first_difference(
                    &kv.value,
                    previous.as_ref().map(|kv| &kv.value[..]),
                );
                context
                    .output
                    .write_fields(&[revision.as_bytes(), b"put", &kv.key, &value])?;
            }
            _ => print_event(context, update.revision, event, with_previous)?,
        }
    }
    Ok(())
}

fn print_changed_keys(output: &mut Output, update: &Update) -> Outcome {
    let revision = update.revision;
    for event in &update.events {
        let (kind, key) = match event {
            Event::Put { kv, .. } => ("put", &kv.key),
            Event::Deleted { previous } => ("delete", &previous.key),
        };
        if output.is_json() {
            let mut json = event_json(revision, event, false);
            if let Some(fields) = json.as_object_mut() {
                fields.remove("value");
            }
            output.write_json(&json)?;
        } else {
            output.write_key_fields(&[revision.to_string().as_bytes(), kind.as_bytes(), key])?;
        }
    }
    Ok(())
}

/// Starts the replay at `--from`, or at the oldest revision. Returns that revision and the first
/// changes.
async fn start_replay(
    context: &Context,
    args: &HistoryArgs,
    last: Revision,
) -> Result<(Replay, Revision, Option<Update>), Failure> {
    let client = context.client_without_deadline();
    let keys = args.selection.keys();
    let mut first = args.from.unwrap_or(1);
    let mut attempts = 1;
    // Request previous values at a terminal too: diffs need them, and revert hints need their
    // leases.
    let with_previous = args.prev || context.output.is_terminal();

    loop {
        let mut replay = Replay::start(&client, &keys, first, last, with_previous).await?;
        match replay.next_update().await {
            Ok(update) => return Ok((replay, first, update)),
            // Retry from the oldest available revision, which only the compaction error reveals.
            Err(WatchError::Compacted { oldest })
                if args.from.is_none()
                    && oldest <= last
                    && attempts < REPLAY_START_ATTEMPTS_MAX =>
            {
                first = oldest;
                attempts += 1;
            }
            Err(error) => return Err(replay_failure(error)),
        }
    }
}

fn replay_failure(error: WatchError) -> Failure {
    let WatchError::Compacted { oldest } = error else {
        return error.into();
    };

    let mut failure = Failure::from(error).hint(format!(
        "use --from {oldest} or a later revision, and no earlier --to"
    ));
    failure.message = format!("the history before revision {oldest} is compacted");
    failure
}

/// Counts the changes of one revision, which may come in several updates.
#[derive(Default)]
struct RevisionSummary {
    put: u64,
    deleted: u64,
    first_key: Bytes,
}

impl RevisionSummary {
    /// Counts an update, and prints the line of its revision if that is complete.
    fn add(&mut self, output: &mut Output, update: &Update) -> Outcome {
        for event in &update.events {
            let (count, kv) = match event {
                Event::Put { kv, .. } => (&mut self.put, kv),
                Event::Deleted { previous } => (&mut self.deleted, previous),
            };
            *count += 1;

            if self.first_key.is_empty() {
                self.first_key = kv.key.clone();
            }
        }
        if !update.complete {
            return Ok(());
        }

        let RevisionSummary {
            put,
            deleted,
            first_key,
        } = std::mem::take(self);
        let revision = update.revision;
        if output.is_json() {
            let json = json!({
                "revision": revision,
                "put": put,
                "deleted": deleted,
                "first_key": bytes_json(&first_key),
            });
            return Ok(output.write_json(&json)?);
        }

        output.write_text(format!("{revision}\t{put} put\t{deleted} deleted\t"))?;
        let others = if put + deleted > 1 { " …" } else { "" };
        let keys = [&first_key, others.as_bytes()].concat();
        Ok(output.write_key_fields(&[&keys])?)
    }
}
