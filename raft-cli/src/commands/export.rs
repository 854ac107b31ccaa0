//! The `export` command: prints keys and values in the format of [`export_format`].

use std::ffi::OsString;

use bytes::Bytes;
use clap::Args;
use indicatif::ProgressBar;
use raft_kv_client::api::{KeyRange, Revision};
use raft_kv_client::{Client, Range};

use crate::arg_parsers::{optional_prefix_parser, parse_revision, print_no_match_hint};
use crate::context::Context;
use crate::failure::{Exit, Failure, Outcome};
use crate::output::print_note;
use crate::paging_and_batching::RangePages;
use crate::{export_format, progress};

/// Print keys and values as JSON lines, for `import`
///
/// All keys are from one revision, even if clients write meanwhile. The first line names that
/// revision. The last line counts the keys, so that `import` notices a truncated file. --timeout
/// applies to each request, not to the whole command.
///
/// An export has no history, leases or users. For a backup of the cluster, use `snapshot save`.
#[derive(Args, Debug)]
#[command(after_help = "\
Example:
  raft-cli export --prefix app/ > app.jsonl
  raft-cli export | raft-cli --endpoints 10.0.0.9:7101 import      copy to another cluster")]
pub(crate) struct ExportArgs {
    /// Export only keys that start with PREFIX [default: all keys]
    #[arg(long, value_name = "PREFIX", value_parser = optional_prefix_parser())]
    prefix: Option<OsString>,
    /// Export every key, which is the default
    #[arg(long, conflicts_with = "prefix")]
    all: bool,
    /// Read the data as it was at this revision
    #[arg(long, value_name = "REVISION", value_parser = parse_revision)]
    rev: Option<Revision>,
    /// Allow a stale (serializable) read from any node, which needs no leader
    #[arg(long)]
    stale: bool,
}

pub(super) async fn export(context: &mut Context, args: ExportArgs) -> Outcome {
    let prefix = Bytes::from(args.prefix.unwrap_or_default().into_encoded_bytes());
    let keys = KeyRange::Prefix(prefix.clone());
    // Each request gets the full timeout, because the output may go to a slow reader.
    let client = context.client_without_deadline();

    // Count the keys before printing anything, so that an early failure leaves no output.
    let counted = range_request(&client, keys.clone(), args.rev.unwrap_or(0), args.stale)
        .count_only()
        .await?;
    let revision = args.rev.unwrap_or(counted.header.revision);
    let header = export_format::header_line(revision, &prefix);
    context.output.write_raw(header.as_bytes())?;

    // Hide the progress bar if the export goes to the terminal, where they would garble each other.
    let bar = if context.output.is_terminal() {
        ProgressBar::hidden()
    } else {
        progress::bar_for_keys("exporting", counted.count)
    };

    let mut count = 0;
    let mut pages = RangePages::new(range_request(&client, keys.clone(), revision, args.stale));
    while let Some(page) = pages.next_page().await.map_err(incomplete_export_failure)? {
        for kv in &page.kvs {
            context
                .output
                .write_raw(export_format::record_line(kv).as_bytes())?;
        }
        count += page.kvs.len() as u64;
        bar.set_position(count);
    }

    let trailer = export_format::trailer_line(count);
    context.output.write_raw(trailer.as_bytes())?;

    // Warn about an empty export, which the user could mistake for a copy of the keys.
    if count == 0 {
        context.output.flush()?;
        print_note("the export has no keys");
        print_no_match_hint(&keys);
    }
    Ok(())
}

/// Builds the request for `keys` at `revision`. Revision 0 means the newest.
fn range_request(client: &Client, keys: KeyRange, revision: Revision, stale: bool) -> Range {
    let range = client.range(keys).at(revision);
    if stale { range.stale() } else { range }
}

/// Adds to a failure that the export, whose header is already printed, is incomplete.
fn incomplete_export_failure(mut failure: Failure) -> Failure {
    failure.message = format!("the export is incomplete: {}", failure.message);
    if failure.exit == Exit::Compacted {
        return failure.hint("the history was compacted meanwhile; export again, without --rev");
    }
    failure
}
