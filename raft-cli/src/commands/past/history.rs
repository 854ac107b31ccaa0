//! `history`.

use clap::Args;
use raft_kv_client::api::{Event, Revision};
use raft_kv_client::{Update, WatchError};
use serde_json::json;

use super::replay::Replay;
use super::selection::Selection;
use super::{check_exists, check_order, newest_revision, revision};
use crate::commands::watch::print_event;
use crate::context::Context;
use crate::failure::{Failure, Outcome};
use crate::output::{Output, note};

/// How often to look for the oldest revision. It moves on while a busy node discards history.
const START_ATTEMPTS_MAX: u32 = 10;

/// List the past changes of keys, to find out when something happened
///
/// Print one line per change, oldest first: the revision, `put` or `delete`, the key and the value.
/// A revision is the number of a change. The store records no time of day.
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
    pub(crate) selection: Selection,
    /// Start at this revision [default: the oldest]
    #[arg(long, visible_alias = "rev", value_name = "REVISION", value_parser = revision())]
    from: Option<Revision>,
    /// End with this revision [default: the newest]
    #[arg(long, value_name = "REVISION", value_parser = revision())]
    to: Option<Revision>,
    /// Print one line per revision, with the numbers of keys that it put and deleted
    #[arg(long)]
    summary: bool,
    /// Include the previous value (JSON only)
    #[arg(long, conflicts_with = "summary")]
    prev: bool,
}

pub(crate) async fn history(context: &mut Context, args: HistoryArgs) -> Outcome {
    check_order(args.from, args.to)?;
    let newest = newest_revision(&context.client(), &args.selection.keys()).await?;
    let last = args.to.unwrap_or(newest);
    check_exists(last.max(args.from.unwrap_or(0)), newest)?;

    let (mut replay, first, mut next) = start(context, &args, last).await?;
    if args.from.is_none() && first > 1 {
        note(format!("the history before revision {first} is compacted"));
    }

    let mut summary = Summary::default();
    let mut last_change = None;
    let mut last_deletion = None;
    while let Some(update) = next {
        if args.summary {
            summary.add(&mut context.output, &update)?;
        } else {
            for event in &update.events {
                print_event(context, update.revision, event, args.prev)?;
            }
        }

        last_change = Some(update.revision);
        let is_deletion = |event| matches!(event, &Event::Deleted { .. });
        if update.events.iter().any(is_deletion) {
            last_deletion = last_change;
        }
        next = replay.next().await.map_err(failure)?;
    }

    context.output.flush()?;
    let selection = &args.selection;
    // A deletion is the most likely mistake, also if other writes have followed.
    match last_deletion.or(last_change) {
        None => {
            note(format!("no changes in revisions {first} to {last}"));
            selection.note_no_match();
        }
        // It is easy to name the revision of the mistake instead of the one before it.
        Some(revision) if revision > first && context.output.is_terminal() => note(format!(
            "to undo revision {revision} and any later ones: raft-cli revert {selection} --to {}",
            revision - 1
        )),
        Some(_) => {}
    }
    Ok(())
}

/// Starts at `--from`, or at the oldest revision. Returns that revision and the first changes.
async fn start(
    context: &Context,
    args: &HistoryArgs,
    last: Revision,
) -> Result<(Replay, Revision, Option<Update>), Failure> {
    let client = context.patient_client();
    let keys = args.selection.keys();
    let mut first = args.from.unwrap_or(1);
    let mut attempts = 1;

    loop {
        let mut replay = Replay::start(&client, &keys, first, last, args.prev).await?;
        match replay.next().await {
            Ok(update) => return Ok((replay, first, update)),
            // Only this error tells the oldest revision.
            Err(WatchError::Compacted { oldest })
                if args.from.is_none() && oldest <= last && attempts < START_ATTEMPTS_MAX =>
            {
                first = oldest;
                attempts += 1;
            }
            Err(error) => return Err(failure(error)),
        }
    }
}

fn failure(error: WatchError) -> Failure {
    let WatchError::Compacted { oldest } = error else {
        return error.into();
    };

    let mut failure = Failure::from(error).hint(format!("use --from {oldest} or a later revision"));
    failure.message = format!("the history before revision {oldest} is compacted");
    failure
}

/// Counts the changes of one revision, which may come in several updates.
#[derive(Default)]
struct Summary {
    put: u64,
    deleted: u64,
}

impl Summary {
    /// Counts an update, and prints the line of its revision if that is complete.
    fn add(&mut self, output: &mut Output, update: &Update) -> Outcome {
        for event in &update.events {
            match event {
                Event::Put { .. } => self.put += 1,
                Event::Deleted { .. } => self.deleted += 1,
            }
        }
        if !update.complete {
            return Ok(());
        }

        let Summary { put, deleted } = std::mem::take(self);
        let revision = update.revision;
        let text = format!("{revision}\t{put} put\t{deleted} deleted");
        let json = json!({ "revision": revision, "put": put, "deleted": deleted });
        Ok(output.result(text, &json)?)
    }
}
