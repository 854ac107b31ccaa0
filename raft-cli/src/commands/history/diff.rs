//! The `diff` command: compares keys at two revisions, or with a file.

use std::path::{Path, PathBuf};

use clap::{ArgGroup, Args};
use raft_kv_client::api::{KeyRange, Revision};

use super::key_comparison::{KeyStream, KeyStreamComparison, ValueFormat};
use super::key_selection::KeySelection;
use super::sorted_file_keys::SortedInput;
use super::{check_revision_exists, newest_revision};
use crate::arg_parsers::parse_revision;
use crate::context::Context;
use crate::failure::{Exit, Failure, Outcome};
use crate::output::{DisplayKey, print_note};

/// Compare keys at two revisions, or with a file
///
/// Print what has happened between the old state (--from or --file) and the new one (--to, or now).
/// Each key that differs has one line, in byte order, with tabs between the fields:
///
///   create  KEY  NEW-VALUE
///   change  KEY  OLD-VALUE  NEW-VALUE
///   delete  KEY  OLD-VALUE
///
/// At a terminal, a text with several lines follows its key as a unified diff.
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
    pub(crate) selection: KeySelection,
    /// Take the old state from this revision
    #[arg(long, alias = "rev", value_name = "REVISION", value_parser = parse_revision)]
    from: Option<Revision>,
    /// Take the old state from a directory, or a file that `export` wrote; - for standard input
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Take the new state from this revision [default: the newest]
    #[arg(long, value_name = "REVISION", value_parser = parse_revision)]
    to: Option<Revision>,
    /// Print no values
    #[arg(long)]
    keys_only: bool,
    /// Print unified diffs even if the output is not a terminal
    #[arg(short, long, conflicts_with = "keys_only")]
    unified: bool,
    /// Exit with status 4 if there are differences
    #[arg(long)]
    exit_code: bool,
}

pub(crate) async fn diff(context: &mut Context, args: DiffArgs) -> Outcome {
    let values = if args.keys_only {
        ValueFormat::Omitted
    } else if args.unified || context.output.is_terminal() {
        ValueFormat::Reviewable
    } else {
        ValueFormat::Whole
    };

    let mut comparison = open_comparison(context, &args).await?;
    let mut count: u64 = 0;
    let mut printed = Ok(());
    while printed.is_ok()
        && let Some(difference) = comparison.next_difference().await?
    {
        // Skip a key that differs only in its lease.
        if difference.old != difference.new {
            printed = difference.print(&mut context.output, difference.action_name(), values);
            count += 1;
        }
    }

    if count == 0 {
        args.selection.print_hint_for_no_match();
    }

    // Report differences before the result of printing, because a closed pipe would count as
    // success.
    if args.exit_code && count > 0 {
        return Err(Failure::new(Exit::ConditionFailed, "the keys differ").without_json_error());
    }
    Ok(printed?)
}

/// Opens the two states that the arguments name.
async fn open_comparison(
    context: &Context,
    args: &DiffArgs,
) -> Result<KeyStreamComparison, Failure> {
    let keys = args.selection.keys();
    // Read the file before the cluster's newest revision, which a slow pipe would leave outdated.
    let file = match &args.file {
        Some(path) => Some(read_file(context, path, &keys)?),
        None => None,
    };

    let client = context.client_without_deadline();
    let newest = newest_revision(&client, &keys).await?;
    let from = args.from.unwrap_or(newest);
    let to = args.to.unwrap_or(newest);
    check_revision_exists(from.max(to), newest)?;

    let old = file.unwrap_or_else(|| KeyStream::at_revision(&client, &keys, from));
    Ok(KeyStreamComparison::new(
        old,
        KeyStream::at_revision(&client, &keys, to),
    ))
}

/// Reads the selected keys of a file or directory.
fn read_file(context: &Context, path: &Path, keys: &KeyRange) -> Result<KeyStream, Failure> {
    let input = SortedInput::read(context, path, keys)?;
    if let Some(prefix) = input.narrower_prefix(keys) {
        let prefix = DisplayKey(prefix);
        print_note(format!(
            "the export has only keys that start with {prefix}, so all others count as created"
        ));
    }
    Ok(KeyStream::Spooled(input.records))
}
