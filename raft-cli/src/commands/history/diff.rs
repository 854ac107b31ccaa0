//! The `diff` command: compares keys at two revisions.

use clap::Args;
use raft_kv_client::api::Revision;

use super::key_comparison::{KeyStreamComparison, ValueFormat};
use super::key_selection::KeySelection;
use super::value_options::ValueOptions;
use super::{check_revision_exists, newest_revision};
use crate::arg_parsers::parse_revision;
use crate::context::Context;
use crate::failure::{Exit, Failure, Outcome};

/// Compare keys at two revisions
///
/// Print what has happened between the old state (--from) and the new one (--to, or now).
/// Each key that differs has one line, in byte order, with tabs between the fields:
///
///   create  KEY  NEW-VALUE
///   change  KEY  OLD-VALUE  NEW-VALUE
///   delete  KEY  OLD-VALUE
///
/// At a terminal, a text with several lines follows its key as a unified diff. Without a
/// terminal, the values are left out unless you add --values.
///
/// Leases are not compared. To compare keys with a file, use
/// `import FILE --prefix PREFIX --sync --dry-run`.
#[derive(Args, Debug)]
#[command(
    verbatim_doc_comment,
    after_help = "\
Example:
  raft-cli diff --prefix app/ --from 16            what has changed since revision 16?
  raft-cli diff --prefix app/ --from 16 --to 17    what did revision 17 change?"
)]
pub(crate) struct DiffArgs {
    #[command(flatten)]
    pub(crate) selection: KeySelection,
    /// Take the old state from this revision
    #[arg(long, alias = "rev", value_name = "REVISION", value_parser = parse_revision)]
    from: Revision,
    /// Take the new state from this revision [default: the newest]
    #[arg(long, value_name = "REVISION", value_parser = parse_revision)]
    to: Option<Revision>,
    #[command(flatten)]
    values: ValueOptions,
    /// Print values, and texts as unified diffs, even if the output is not a terminal
    #[arg(short, long, conflicts_with = "keys_only")]
    unified: bool,
    /// Exit with status 4 if there are differences
    #[arg(long)]
    exit_code: bool,
}

pub(crate) async fn diff(context: &mut Context, args: DiffArgs) -> Outcome {
    let values = if !args.unified && !args.values.prints_values(&context.output) {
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
    let client = context.client_without_deadline();
    let newest = newest_revision(&client, &keys).await?;
    let to = args.to.unwrap_or(newest);
    check_revision_exists(args.from.max(to), newest)?;

    KeyStreamComparison::of_revisions(&client, &keys, args.from, to).await
}
