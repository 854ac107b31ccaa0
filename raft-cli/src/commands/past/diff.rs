//! `diff`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use clap::{ArgGroup, Args};
use raft_kv_client::api::{KeyRange, Put, Revision};

use super::comparison::{Comparison, State, Values};
use super::selection::Selection;
use super::{check_exists, newest_revision};
use crate::context::Context;
use crate::failure::{Exit, Failure, Outcome};
use crate::key_file;
use crate::key_source;
use crate::output::{DisplayKey, note};
use crate::spool::{Spool, SpoolReader};
use crate::values::revision;

/// Limit on the memory for sorting a file whose keys are not in order.
const SORTED_BYTES_MAX: usize = 64 << 20;
/// The approximate memory for sorting a key, without the key and its value.
const SORTED_OVERHEAD_BYTES: usize = 160;

/// Compare keys at two revisions, or with a file
///
/// Print what has happened between the old state (--from or --file) and the new one (--to, or now).
/// Each key that differs has one line, in byte order, with tabs between the fields:
///
///   create  KEY  NEW-VALUE
///   change  KEY  OLD-VALUE  NEW-VALUE
///   delete  KEY  OLD-VALUE
///
/// Leases are not compared. With --file, select only keys that the export covered, because all
/// other keys would be reported as created.
#[derive(Args, Debug)]
#[command(
    verbatim_doc_comment,
    group = ArgGroup::new("old").required(true).args(["from", "file"]),
    after_help = "\
Example:
  raft-cli diff --prefix app/ --from 16            what has changed since revision 16?
  raft-cli diff --prefix app/ --from 16 --to 17    what did revision 17 change?
  raft-cli diff --prefix app/ --file app.jsonl     what has changed since this export?"
)]
pub(crate) struct DiffArgs {
    #[command(flatten)]
    pub(crate) selection: Selection,
    /// Take the old state from this revision
    #[arg(long, alias = "rev", value_name = "REVISION", value_parser = revision)]
    from: Option<Revision>,
    /// Take the old state from a file that `export` wrote; - for standard input
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Take the new state from this revision [default: the newest]
    #[arg(long, value_name = "REVISION", value_parser = revision)]
    to: Option<Revision>,
    /// Print no values
    #[arg(long)]
    keys_only: bool,
    /// Exit with status 4 if there are differences
    #[arg(long)]
    exit_code: bool,
}

pub(crate) async fn diff(context: &mut Context, args: DiffArgs) -> Outcome {
    let values = if args.keys_only {
        Values::Omitted
    } else {
        Values::Whole
    };

    let mut comparison = compare(context, &args).await?;
    let mut count: u64 = 0;
    let mut printed = Ok(());
    while printed.is_ok()
        && let Some(difference) = comparison.next().await?
    {
        // Otherwise, only the lease differs.
        if difference.old != difference.new {
            printed = difference.print(&mut context.output, difference.action(), values);
            count += 1;
        }
    }

    if count == 0 {
        args.selection.note_no_match();
    }

    // Before the result of printing, because a closed pipe would count as success.
    if args.exit_code && count > 0 {
        return Err(Failure::new(Exit::ConditionFailed, "the keys differ").answered());
    }
    Ok(printed?)
}

/// Opens the two states that the arguments name.
async fn compare(context: &Context, args: &DiffArgs) -> Result<Comparison, Failure> {
    let keys = args.selection.keys();
    // The file comes first, because a pipe may be slow, and the newest state should be recent.
    let file = match &args.file {
        Some(path) => Some(read_sorted(context, path, &keys)?),
        None => None,
    };

    let client = context.patient_client();
    let newest = newest_revision(&client, &keys).await?;
    let from = args.from.unwrap_or(newest);
    let to = args.to.unwrap_or(newest);
    check_exists(from.max(to), newest)?;

    let old = file.map_or_else(|| State::at(&client, &keys, from), State::Spooled);
    Ok(Comparison::new(old, State::at(&client, &keys, to)))
}

/// Reads the selected keys of a file. An export is sorted already, so it can have any size.
fn read_sorted(
    context: &Context,
    path: &Path,
    keys: &KeyRange,
) -> Result<SpoolReader<Put>, Failure> {
    let mut spool = Spool::new();
    let mut previous_key = Bytes::new();
    let mut is_sorted = true;
    let mut bytes = 0;

    let exported = key_source::read(context, path, |record| {
        if !keys.contains(&record.key) {
            return Ok(());
        }
        is_sorted &= previous_key < record.key;
        previous_key = record.key.clone();
        bytes += record.key.len() + record.value.len() + SORTED_OVERHEAD_BYTES;
        spool.push(&Put::new(record.key, record.value))
    })?;

    if let Some(prefix) = exported
        && !is_within(keys, &prefix)
    {
        let prefix = DisplayKey(&prefix);
        note(format!(
            "the export has only keys that start with {prefix}, so all others count as created"
        ));
    }

    let records = spool.into_reader()?;
    if is_sorted {
        return Ok(records);
    }
    if bytes > SORTED_BYTES_MAX {
        let message = "the keys of the file are not in byte order, and too many to sort";
        return Err(Failure::new(Exit::Refused, message)
            .hint("compare fewer keys at a time, with a longer --prefix"));
    }
    sort(records)
}

/// Whether all selected keys start with a prefix.
fn is_within(keys: &KeyRange, prefix: &[u8]) -> bool {
    matches!(keys, KeyRange::Key(start) | KeyRange::Prefix(start) if start.starts_with(prefix))
}

/// Sorts records by key. Fails if a key occurs twice, as `import` does.
fn sort(mut records: SpoolReader<Put>) -> Result<SpoolReader<Put>, Failure> {
    let mut values = BTreeMap::new();
    while let Some(record) = records.read()? {
        if values.insert(record.key.clone(), record.value).is_some() {
            return Err(key_file::repeated(&record.key));
        }
    }

    let mut sorted = Spool::new();
    for (key, value) in values {
        sorted.push(&Put::new(key, value))?;
    }
    sorted.into_reader()
}
