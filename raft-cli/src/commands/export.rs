//! `export`. [`key_file`] specifies its output.

use std::ffi::OsString;

use bytes::Bytes;
use clap::Args;
use indicatif::ProgressBar;
use raft_kv_client::Range;
use raft_kv_client::api::{KeyRange, Revision};

use crate::context::Context;
use crate::failure::{Exit, Failure, Outcome};
use crate::{key_file, progress};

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
    #[arg(long, value_name = "PREFIX")]
    prefix: Option<OsString>,
    /// Read the data as it was at this revision
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(u64).range(1..))]
    rev: Option<Revision>,
    /// Read from any node; the data may be old, but no leader is needed
    #[arg(long)]
    stale: bool,
}

pub(super) async fn export(context: &mut Context, args: ExportArgs) -> Outcome {
    let prefix = Bytes::from(args.prefix.unwrap_or_default().into_encoded_bytes());
    let mut rest = KeyRange::Prefix(prefix.clone());

    // Ask before printing anything, so that an early failure leaves no output.
    let counted = request(context, rest.clone(), args.rev.unwrap_or(0), args.stale);
    let counted = counted.count_only().await?;
    let revision = args.rev.unwrap_or(counted.header.revision);
    let header = key_file::header_line(revision, &prefix);
    context.output.raw(header.as_bytes())?;

    // A bar between the lines of the export would garble both.
    let bar = if context.output.is_terminal() {
        ProgressBar::hidden()
    } else {
        progress::keys("exporting", counted.count)
    };

    let mut count = 0;
    loop {
        let part = request(context, rest.clone(), revision, args.stale).await;
        let part = part.map_err(|error| incomplete(error.into()))?;

        for kv in &part.kvs {
            context.output.raw(key_file::record_line(kv).as_bytes())?;
        }
        count += part.kvs.len() as u64;
        bar.set_position(count);

        match part.kvs.last() {
            Some(last) if part.more => rest = rest.after(&last.key, false),
            _ => break,
        }
    }

    let trailer = key_file::trailer_line(count);
    Ok(context.output.raw(trailer.as_bytes())?)
}

/// A request for keys at a revision, or for the newest with 0. Each request gets the full time,
/// because the output may go to a slow reader.
fn request(context: &Context, keys: KeyRange, revision: Revision, stale: bool) -> Range {
    let range = context.patient_client().range(keys).at(revision);
    if stale { range.stale() } else { range }
}

/// The failure of an export that has printed its first line.
fn incomplete(mut failure: Failure) -> Failure {
    failure.message = format!("the export is incomplete: {}", failure.message);
    if failure.exit == Exit::Compacted {
        return failure.hint("the history was compacted meanwhile; export again, without --rev");
    }
    failure
}
