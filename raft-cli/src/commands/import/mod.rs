//! The `import` command. It has three steps, and only the last one changes the cluster:
//!
//! 1. It reads and checks the whole input, and keeps its records.
//! 2. It compares the records with the cluster, if a conflict would stop it.
//! 3. It writes the records, with one transaction for each batch.
//!
//! It never writes a key that already has the right value, so repeating the command resumes a
//! failed import. `import --sync` works differently: see [`sync()`].

mod batch;
mod input;

use std::ffi::OsString;
use std::path::PathBuf;

use bytes::Bytes;
use clap::{Arg, Args};
use futures_util::StreamExt;
use futures_util::future::try_join_all;
use futures_util::stream::{self, FuturesUnordered};
use raft_kv_api::{KeyRange, Revision, counted};
use raft_kv_client::Client;
use serde_json::{Value, json};

use self::batch::{KeyState, KeyValuePair};
use self::input::{Input, InputBuilder};
use super::history::history_capacity::{HistoryCapacity, history_bytes, is_compacted};
use super::history::import_sync::{SyncRequest, sync};
use super::history::value_options::ValueOptions;
use crate::arg_parsers::{optional_prefix_parser, parse_revision, print_no_match_hint};
use crate::context::Context;
use crate::export_format;
use crate::failure::{Exit, Failure, Outcome};
use crate::import_source::{self, Source};
use crate::output::{DisplayKey, print_note};
use crate::progress;

/// The maximum number of old values that are read at the same time.
const CONCURRENT_READS_MAX: usize = 32;
const CONFLICT_HINT: &str = "--overwrite replaces such keys, and --skip-existing keeps them";

/// Import keys from a file or a directory, or make a prefix equal to it
///
/// A file is the output of `export`, `consul kv export` or `etcdctl get -w json`. The JSON of
/// `range`, `get` and `delete --prev` works too, and so do lines such as {"key": "a", "value": "1"}.
///
/// In a directory, each file is a value, and its key is PREFIX and its path. A file with one line
/// of text (UTF-8 without control characters other than tabs) loses its byte order mark and its
/// line ending. Every other file is stored exactly. Names that begin with .git are skipped, and so
/// is what Git's ignore rules match, even if committed or outside a checkout. A symbolic link is an
/// error, because a commit could point it at a secret. So is an empty directory, which is usually a
/// submodule that was not checked out.
///
/// The whole input is checked first. Nothing is written if it is empty, invalid or truncated,
/// repeats a key, or has a key that exists with another value or a lease (exit status 4). No key is
/// deleted. Keys that had a lease are skipped, so that old locks are not recreated; to import one,
/// remove its field `lease`. Input above 8 MiB is buffered in a private file in $TMPDIR, which takes
/// memory if that is a tmpfs.
///
/// Each revision gets up to 768 keys or 1 MiB, so a larger import is not atomic. If it fails midway,
/// run it again: it skips the keys that already have the right value, so it needs read permission
/// too. --timeout applies to each request, not to the whole command.
///
/// With --sync, show the differences, ask for confirmation, and then create, change and delete keys
/// in one revision. Up to 10,000 keys with 1.5 MiB may differ; load more without --sync. Exit with
/// status 4 if a dry run finds differences, or if the prefix changes after the preview. Keys with a
/// lease stay as they are; if the input has a value for one, exit with status 9. Likely mistakes
/// change nothing: an input without a key under PREFIX, an export of a longer prefix, a PREFIX that
/// ends within a word, and an ignored file whose key exists. A file that is not sorted by key may
/// have 64 MiB.
#[derive(Args, Debug)]
#[command(mut_args = only_with_sync)]
#[command(after_help = "\
Example:
  raft-cli import app.jsonl
  raft-cli import app.jsonl --overwrite --dry-run      count what would change
  gzip -dc all.jsonl.gz | raft-cli import --prefix app/
  consul kv export app/ | raft-cli import
  raft-cli import config/ --prefix app/ --sync         make app/ equal to the directory")]
pub(crate) struct ImportArgs {
    /// File or directory to read, or - for standard input
    #[arg(default_value = "-")]
    file: PathBuf,
    /// Import only keys that start with PREFIX; for a directory, put PREFIX before each path
    #[arg(long, value_name = "PREFIX", value_parser = optional_prefix_parser())]
    prefix: Option<OsString>,
    /// Replace keys that exist with another value or with a lease, and name the revision that has
    /// their old values
    #[arg(long)]
    overwrite: bool,
    /// Keep keys that exist with another value
    #[arg(long, conflicts_with = "overwrite")]
    skip_existing: bool,
    /// Make the prefix equal to the input atomically, and delete its other keys
    #[arg(long, requires = "prefix", conflicts_with_all = ["overwrite", "skip_existing"])]
    sync: bool,
    /// Check the input and report the changes, but write nothing
    #[arg(long)]
    pub(super) dry_run: bool,
    /// With --sync: do not ask for confirmation
    #[arg(short, long, requires = "sync", conflicts_with_all = ["overwrite", "skip_existing"])]
    yes: bool,
    /// Store all bytes of a directory's files, even of those with a single line
    #[arg(long)]
    exact: bool,
    #[command(flatten)]
    values: ValueOptions,
    /// With --sync: fail if the prefix has changed after this revision, such as that of a dry run
    #[arg(
        long,
        value_name = "REVISION",
        value_parser = parse_revision,
        requires = "sync",
        conflicts_with_all = ["overwrite", "skip_existing"]
    )]
    if_unchanged_since: Option<Revision>,
}

/// Restricts the [`ValueOptions`] to `--sync`, the only kind of import that lists its changes.
fn only_with_sync(option: Arg) -> Arg {
    if !["values", "keys_only"].contains(&option.get_id().as_str()) {
        return option;
    }

    let help = option
        .get_help()
        .map(ToString::to_string)
        .unwrap_or_default();
    option
        .help(format!("With --sync: {}", help.to_lowercase()))
        .requires("sync")
        .conflicts_with_all(["overwrite", "skip_existing"])
}

/// What to do with a key that exists with another value, or with a lease.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OnConflict {
    Fail,
    Overwrite,
    Skip,
}

impl ImportArgs {
    fn source(&self) -> Source<'_> {
        Source {
            path: &self.file,
            is_exact: self.exact,
        }
    }

    fn prefix(&self) -> Bytes {
        self.prefix
            .clone()
            .unwrap_or_default()
            .into_encoded_bytes()
            .into()
    }

    fn on_conflict(&self) -> OnConflict {
        if self.overwrite {
            OnConflict::Overwrite
        } else if self.skip_existing {
            OnConflict::Skip
        } else {
            OnConflict::Fail
        }
    }
}

pub(super) async fn import(context: &mut Context, args: ImportArgs) -> Outcome {
    if args.sync {
        let request = SyncRequest {
            input: args.source(),
            prefix: args.prefix(),
            is_confirmed: args.yes,
            is_dry_run: args.dry_run,
            values: args.values,
            if_unchanged_since: args.if_unchanged_since,
        };
        return sync(context, request).await;
    }

    let outcome = import_keys(context, &args).await;
    if args.dry_run || args.prefix.is_none() {
        return outcome;
    }
    outcome.map_err(|failure| failure.with_read_write_grant_hint(&KeyRange::Prefix(args.prefix())))
}

async fn import_keys(context: &mut Context, args: &ImportArgs) -> Outcome {
    let (mut input, leased) = read_input(context, args)?;
    let client = context.client_without_deadline();
    let on_conflict = args.on_conflict();

    let previewed = if args.dry_run || on_conflict == OnConflict::Fail {
        Some(count_changes(&client, &mut input, on_conflict).await?)
    } else {
        None
    };
    let mut is_undoable = false;
    if args.overwrite {
        let capacity = HistoryCapacity::read(context).await?;
        let bytes = estimate_history_bytes(&client, &mut input, &capacity);
        is_undoable = capacity
            .measure_change_or_warn(context.global.timeout, bytes)
            .await;
    }

    let counts = match previewed {
        Some(counts) if args.dry_run || counts.unchanged == counts.total_keys() => counts,
        _ => write_records(context, &mut input, on_conflict, is_undoable).await?,
    };

    let text = counts.text(leased, args.dry_run);
    let json = counts.json(leased, args.dry_run);
    Ok(context.output.write_result(text, &json)?)
}

/// Reads and checks the whole input. Also returns how many keys were skipped because they had a
/// lease.
fn read_input(context: &Context, args: &ImportArgs) -> Result<(Input, u64), Failure> {
    let prefix = args.prefix();
    let mut builder = InputBuilder::new();
    let mut leased = 0;
    let mut first_leased = None;

    import_source::read(context, args.source(), &prefix, |record| {
        if !record.key.starts_with(&prefix) {
            return Ok(());
        }
        if record.lease != 0 {
            leased += 1;
            first_leased.get_or_insert(record.key);
            return Ok(());
        }
        builder.push(record.key, record.value)
    })?;

    let mut input = builder.finish()?;
    if !prefix.is_empty() && input.count() + leased == 0 {
        print_note(format!(
            "no key of the input starts with {}",
            DisplayKey(&prefix)
        ));
        print_no_match_hint(&KeyRange::Prefix(prefix));
    }

    if let Some(key) = input.find_duplicate_key()? {
        return Err(export_format::duplicate_key_failure(&key));
    }
    if let Some(key) = first_leased {
        let key = DisplayKey(&key);
        print_note(format!("keys that had a lease are skipped, such as {key}"));
    }
    Ok((input, leased))
}

/// Counts the keys that an import would create, change or keep. Fails on a conflict that would stop
/// the import.
async fn count_changes(
    client: &Client,
    input: &mut Input,
    on_conflict: OnConflict,
) -> Result<ImportCounts, Failure> {
    let bar = progress::bar_for_keys("comparing", input.count());
    let mut counts = ImportCounts::default();
    let mut first_conflict = None;

    let mut batches = input.batches()?;
    while let Some(group) = batches.next_concurrent_batches()? {
        let states = try_join_all(
            group
                .iter()
                .map(|pairs| batch::compare_with_cluster(client, pairs)),
        )
        .await?;
        for (pair, state) in group.iter().flatten().zip(states.concat()) {
            counts.add(state, on_conflict);
            if state == KeyState::Different {
                first_conflict.get_or_insert_with(|| pair.key.clone());
            }
        }
        bar.set_position(counts.total_keys());
    }

    match first_conflict {
        Some(key) if on_conflict == OnConflict::Fail => Err(conflict_failure(&key, counts.kept)),
        _ => Ok(counts),
    }
}

/// Estimates the bytes that --overwrite would add to the history, just precisely enough for a
/// comparison with `capacity`.
async fn estimate_history_bytes(
    client: &Client,
    input: &mut Input,
    capacity: &HistoryCapacity,
) -> Result<u64, Failure> {
    let bound = input.history_bytes() + capacity.history_bytes_upper_bound(input.count());
    if bound <= capacity.bytes {
        return Ok(bound);
    }

    let mut bytes = 0;
    let mut batches = input.batches()?;
    while bytes <= capacity.bytes
        && let Some(group) = batches.next_concurrent_batches()?
    {
        let states = try_join_all(
            group
                .iter()
                .map(|pairs| batch::compare_with_cluster(client, pairs)),
        )
        .await?;
        let mut reads = Vec::new();
        for (pair, state) in group.iter().flatten().zip(states.concat()) {
            if state != KeyState::Same {
                bytes += history_bytes(pair.key.len(), pair.value.len());
            }
            if state == KeyState::Different {
                reads.push(client.get(pair.key.clone()).send());
            }
        }

        let mut replaced = stream::iter(reads).buffer_unordered(CONCURRENT_READS_MAX);
        while let Some(reply) = replaced.next().await {
            bytes += match reply {
                Ok(reply) => reply
                    .kv
                    .map_or(0, |kv| history_bytes(kv.key.len(), kv.value.len())),
                // Assume the largest size for an unreadable value, which the import may be meant to
                // replace.
                Err(_) => capacity.history_bytes_upper_bound(1),
            };
        }
    }
    Ok(bytes)
}

/// The failure of an import that has found `count` conflicts before it wrote anything.
fn conflict_failure(first_key: &[u8], count: u64) -> Failure {
    let key = DisplayKey(first_key);
    let keys = match count {
        1 => format!("key {key} exists"),
        _ => format!("{count} keys, such as {key}, exist"),
    };

    let message = format!("{keys} with another value or with a lease; nothing was imported");
    Failure::new(Exit::ConditionFailed, message).hint(CONFLICT_HINT)
}

/// Writes all records. A failure says how far the import has come.
async fn write_records(
    context: &Context,
    input: &mut Input,
    on_conflict: OnConflict,
    is_undoable: bool,
) -> Result<ImportCounts, Failure> {
    let client = context.client_without_deadline();
    let total = input.count();
    let bar = progress::bar_for_keys("writing", total);
    let mut counts = ImportCounts::default();

    let write_batches = async {
        // The first write runs alone, so that the revision before it has all old values.
        let mut batches = input.batches()?;
        while counts.written_keys() == 0
            && let Some(pairs) = batches.next_batch()?
        {
            write_batch(&client, pairs, on_conflict, &mut counts).await?;
            bar.set_position(counts.total_keys());
        }

        while let Some(group) = batches.next_concurrent_batches()? {
            write_batches_concurrently(&client, group, on_conflict, &mut counts).await?;
            bar.set_position(counts.total_keys());
        }
        Ok(())
    };

    let written = context
        .interrupt
        .run_writes_until_interrupted(write_batches)
        .await;

    if let Some(revision) = counts.revision_before
        && (!is_undoable || is_compacted(context, revision).await)
    {
        counts.revision_before = None;
    }
    match written {
        Ok(()) => Ok(counts),
        Err(failure) => Err(partial_import_failure(failure, &counts, total)),
    }
}

/// Writes a group of batches concurrently. Adds the results of all of them to `counts`, even if one
/// fails.
async fn write_batches_concurrently(
    client: &Client,
    group: Vec<Vec<KeyValuePair>>,
    on_conflict: OnConflict,
    counts: &mut ImportCounts,
) -> Outcome {
    let revision_before = counts.revision_before;
    let write = async |pairs| {
        let mut batch_counts = ImportCounts {
            revision_before,
            ..ImportCounts::default()
        };
        let outcome = write_batch(client, pairs, on_conflict, &mut batch_counts).await;
        (batch_counts, outcome)
    };

    let mut writes: FuturesUnordered<_> = group.into_iter().map(&write).collect();
    let mut outcome = Ok(());
    while let Some((batch_counts, batch_outcome)) = writes.next().await {
        counts.merge(&batch_counts);
        outcome = outcome.and(batch_outcome);
    }
    outcome
}

async fn write_batch(
    client: &Client,
    pairs: Vec<KeyValuePair>,
    on_conflict: OnConflict,
    counts: &mut ImportCounts,
) -> Outcome {
    match on_conflict {
        OnConflict::Overwrite => overwrite_batch(client, pairs, counts).await,
        _ => create_missing_keys(client, pairs, on_conflict, counts).await,
    }
}

/// Writes the keys of a batch that are missing or different.
async fn overwrite_batch(
    client: &Client,
    pairs: Vec<KeyValuePair>,
    counts: &mut ImportCounts,
) -> Outcome {
    let states = batch::compare_with_cluster(client, &pairs).await?;
    let changes: Vec<KeyValuePair> = pairs
        .into_iter()
        .zip(&states)
        .filter(|(_, state)| **state != KeyState::Same)
        .map(|(pair, _)| pair)
        .collect();

    // Read the revision before the first write now, because that write's response may get lost.
    let is_first_write = counts.revision_before.is_none();
    if is_first_write && let Some(pair) = changes.first() {
        let read = client.range(KeyRange::Key(pair.key.clone())).count_only();
        counts.revision_before = Some(read.await?.header.revision);
    }

    let revision = batch::put(client, changes).await?;
    if is_first_write {
        counts.revision_before = revision.map(|revision| revision.saturating_sub(1));
    }

    for state in states {
        counts.add(state, OnConflict::Overwrite);
    }
    Ok(())
}

/// Writes the keys of a batch that are missing.
async fn create_missing_keys(
    client: &Client,
    pairs: Vec<KeyValuePair>,
    on_conflict: OnConflict,
    counts: &mut ImportCounts,
) -> Outcome {
    let existing = batch::put_if_absent(client, &pairs).await?;
    counts.created += (pairs.len() - existing.len()) as u64;

    let states = batch::compare_with_cluster(client, &existing).await?;
    for (pair, state) in existing.iter().zip(states) {
        if state == KeyState::Same {
            counts.unchanged += 1;
        } else if on_conflict == OnConflict::Skip {
            counts.kept += 1;
        } else {
            // Report a concurrent write: the key did not conflict when the import compared it.
            let message = format!("another client has written key {}", DisplayKey(&pair.key));
            return Err(Failure::new(Exit::ConditionFailed, message).hint(CONFLICT_HINT));
        }
    }
    Ok(())
}

/// Adds to a failure how far the import of `total` keys has come.
fn partial_import_failure(mut failure: Failure, counts: &ImportCounts, total: u64) -> Failure {
    failure.message = format!(
        "the import stopped after {} of {}: {}",
        counts.total_keys(),
        counted(total, "key"),
        failure.message
    );

    // Name the revision now, because a repeated import reports only the revision before its own
    // writes.
    if let Some(revision) = counts.revision_before {
        failure.message += &format!("; the values from before this run are at revision {revision}");
    }

    let failure = failure.with_keys_written(counts.written_keys());
    if failure.exit == Exit::Unknown {
        return failure.hint("run the same command again to continue");
    }
    failure
}

/// The number of imported keys, by outcome.
#[derive(Default)]
struct ImportCounts {
    created: u64,
    changed: u64,
    /// The number of keys that already had the value of the input.
    unchanged: u64,
    /// The number of conflicting keys that were left with their existing value.
    kept: u64,
    /// With --overwrite, the last revision before the first write. It has the old values.
    revision_before: Option<Revision>,
}

impl ImportCounts {
    fn add(&mut self, state: KeyState, on_conflict: OnConflict) {
        match state {
            KeyState::Missing => self.created += 1,
            KeyState::Same => self.unchanged += 1,
            KeyState::Different if on_conflict == OnConflict::Overwrite => self.changed += 1,
            KeyState::Different => self.kept += 1,
        }
    }

    fn merge(&mut self, other: &Self) {
        self.created += other.created;
        self.changed += other.changed;
        self.unchanged += other.unchanged;
        self.kept += other.kept;
    }

    fn written_keys(&self) -> u64 {
        self.created + self.changed
    }

    fn total_keys(&self) -> u64 {
        self.written_keys() + self.unchanged + self.kept
    }

    fn text(&self, leased: u64, is_dry_run: bool) -> String {
        let mut text = format!("{} created", counted(self.created, "key"));
        for (count, label) in [
            (self.changed, "changed"),
            (self.unchanged, "unchanged"),
            (self.kept, "kept with another value"),
            (leased, "skipped because of a lease"),
        ] {
            if count > 0 {
                text += &format!(", {count} {label}");
            }
        }

        if let Some(revision) = self.revision_before.filter(|_| self.changed > 0) {
            text += &format!(
                "; the values from before this run are at revision {revision}, see `revert --help`"
            );
        }
        if is_dry_run {
            text += " (dry run; nothing was written)";
        }
        text
    }

    fn json(&self, leased: u64, is_dry_run: bool) -> Value {
        json!({
            "created": self.created,
            "changed": self.changed,
            "unchanged": self.unchanged,
            "kept": self.kept,
            "skipped": leased,
            "revision_before": self.revision_before,
            "dry_run": is_dry_run,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_import_that_has_written_keys_does_not_exit_as_unavailable() {
        let exit = |created| {
            let counts = ImportCounts {
                created,
                unchanged: 3,
                ..ImportCounts::default()
            };
            partial_import_failure(Failure::new(Exit::Unavailable, ""), &counts, 9).exit
        };
        assert_eq!(exit(0), Exit::Unavailable);
        assert_eq!(exit(1), Exit::Unknown);
    }

    #[test]
    fn an_import_that_stops_names_the_revision_with_the_old_values() {
        let counts = ImportCounts {
            changed: 1,
            revision_before: Some(100),
            ..ImportCounts::default()
        };
        let failure = partial_import_failure(Failure::new(Exit::Unknown, "no answer"), &counts, 9);
        assert!(failure.message.ends_with("are at revision 100"));
    }
}
