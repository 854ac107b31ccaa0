//! The `watch` command: prints changes as they happen. It runs until it is interrupted; --timeout
//! applies to the start.

use std::ffi::OsString;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use raft_kv_client::api::{Event, KeyRange, KeyValue};
use raft_kv_client::{Client, ReadError, Watch};
use raft_kv_command_line::quoting::quote;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::watch_exec::{self, ChangeBatch};
use crate::arg_parsers::{
    args_end_with_double_hyphen, key_range, parse_revision, print_no_match_hint,
};
use crate::context::Context;
use crate::failure::{Failure, Outcome};
use crate::output::{
    DisplayKey, add_json_field, bytes_json, kv_json, print_note, print_note_at_terminal,
};
use crate::paging_and_batching::RangePages;
use crate::value_diff::TextChange;

/// Bounds on the interval at which a watch checks that the cluster responds. Within them, the
/// interval is --timeout.
const OUTAGE_CHECK_INTERVAL_MIN: Duration = Duration::from_secs(1);
const OUTAGE_CHECK_INTERVAL_MAX: Duration = Duration::from_secs(10);

/// The hint for a forgotten `--`: `watch config ./reload` names a range of keys.
const MISSING_SEPARATOR_HINT: &str = "to run a command, put -- before it";
const RESTART_INITIAL_HINT: &str = "run the same command again; it starts with the current values";

/// Print changes as they happen
///
/// Print one line per change: the revision, `put` or `delete`, the key and the value. No change is
/// missed or repeated when nodes fail. If the changes have been compacted, exit with status 8.
/// --timeout applies only to starting the watch. At a terminal, a text with several lines is shown
/// as a unified diff.
///
/// With COMMAND, run it for each change instead, one at a time. COMMAND gets the environment
/// variables RAFT_WATCH_TYPE, RAFT_WATCH_KEY and RAFT_WATCH_REVISION. Its standard input has the
/// new value, or is empty after a deletion. Calls of raft-cli within COMMAND use the same cluster.
/// If COMMAND fails, exit with status 1, and say how to resume. RAFT_WATCH_KEY has \xNN escapes if
/// the key is not UTF-8 or has a zero byte.
///
/// With --batch, run COMMAND once for each revision, however many keys its transaction has changed.
/// COMMAND gets RAFT_WATCH_REVISION, and the changes on standard input, as `-o json` prints them.
/// --initial then runs it once for all existing keys, and --count counts the runs.
#[derive(Args, Debug)]
#[command(after_help = "\
Example:
  raft-cli watch config                      changes of one key, from now on
  raft-cli watch --prefix app/ --rev 17      all changes since revision 17
  raft-cli -o json watch job --count 1       the next change
  raft-cli watch config -- ./reload          run a program for each change
  raft-cli watch --prefix app/ --batch -- ./reload     run it once for each transaction")]
pub(crate) struct WatchArgs {
    /// Key
    #[arg(required_unless_present_any = ["prefix", "all", "command"])]
    pub(crate) key: Option<OsString>,
    /// Watch all keys from KEY up to this one, exclusive
    end: Option<OsString>,
    /// Watch the keys that start with PREFIX
    #[arg(long, value_name = "PREFIX", conflicts_with = "key")]
    prefix: Option<OsString>,
    /// Watch every key
    #[arg(long, conflicts_with_all = ["key", "prefix"])]
    all: bool,
    /// Start at this revision [default: now]
    #[arg(long, value_name = "REVISION", value_parser = parse_revision)]
    rev: Option<u64>,
    /// Skip the first N changes of the revision given by --rev
    #[arg(long, value_name = "N", requires = "rev", conflicts_with = "initial")]
    skip: Option<u64>,
    /// Start with a put for each key that exists now
    #[arg(long, conflicts_with = "rev")]
    initial: bool,
    /// Exit after N changes
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// Include the previous value; needs -o json
    #[arg(long, alias = "prev-kv")]
    prev: bool,
    /// Run COMMAND once for each transaction, instead of once for each key
    #[arg(long, conflicts_with = "skip")]
    batch: bool,
    /// Command to run for each change, with its arguments
    #[arg(last = true)]
    command: Vec<OsString>,
}

impl WatchArgs {
    /// Whether the first word after `--` is the key. A key that starts with a hyphen can only come
    /// there, and no executable has such a name.
    fn is_key_after_double_hyphen(&self) -> bool {
        let has_keys = self.key.is_some() || self.prefix.is_some() || self.all;
        let first = self.command.first();
        !has_keys && first.is_some_and(|word| word.as_encoded_bytes().starts_with(b"-"))
    }

    pub(super) fn has_command(&self) -> bool {
        self.command.len() > usize::from(self.is_key_after_double_hyphen())
    }

    /// Adds a hint to the failure of COMMAND: the command line that resumes the watch with the
    /// given start options, for the `remaining` changes.
    fn with_resume_hint(
        &self,
        failure: Failure,
        context: &Context,
        keys: &KeyRange,
        mut start: String,
        remaining: u64,
    ) -> Failure {
        if self.command.is_empty() {
            return failure;
        }
        // The failed change may have been corrected since, and would only fail again.
        if self.initial {
            return failure.hint(RESTART_INITIAL_HINT);
        }

        if self.count.is_some() {
            start += &format!(" --count {remaining}");
        }
        let mut words = vec![context.suggested_command("watch", keys, &start)];
        // If the key starts with a hyphen, the command line already has `--` before it.
        if !matches!(keys, KeyRange::Key(key) if key.starts_with(b"-")) {
            words.push("--".into());
        }
        words.extend(self.command.iter().map(quote));
        failure.hint(format!("to continue: {}", words.join(" ")))
    }

    /// Takes the keys to watch out of the arguments.
    fn take_keys(&mut self) -> Result<KeyRange, Failure> {
        let bytes = |key: OsString| Bytes::from(key.into_encoded_bytes());
        if self.all {
            return Ok(KeyRange::Prefix(Bytes::new()));
        }
        if let Some(prefix) = self.prefix.take() {
            return Ok(KeyRange::Prefix(bytes(prefix)));
        }

        if self.is_key_after_double_hyphen() {
            self.key = Some(self.command.remove(0));
        }

        match (self.key.take().map(bytes), self.end.take()) {
            (None, _) => Err(Failure::usage("KEY is missing")
                .hint("name it before the command: watch KEY -- COMMAND")),
            (Some(key), Some(end)) => key_range(key, Some(bytes(end)))
                .map_err(|failure| failure.hint(MISSING_SEPARATOR_HINT)),
            (Some(key), None) if key.is_empty() => {
                Err(Failure::usage("a key must not be empty").hint("to watch every key, use --all"))
            }
            (Some(key), None) => Ok(KeyRange::Key(key)),
        }
    }
}

pub(super) async fn watch(context: &mut Context, mut args: WatchArgs) -> Outcome {
    let keys = args.take_keys()?;
    check_command(context, &args)?;
    check_prev_option(context, args.prev)?;

    // Warn now about a key that looks like a prefix, because a watch of the wrong keys stays
    // silent.
    print_no_match_hint(&keys);
    if let KeyRange::Range(from, Some(to)) = &keys
        && args.command.is_empty()
    {
        let from = DisplayKey(from);
        let to = DisplayKey(to);
        print_note_at_terminal(format!(
            "watching the keys from {from} up to {to}; {MISSING_SEPARATOR_HINT}"
        ));
    }

    let mut remaining = args.count.unwrap_or(u64::MAX);
    if args.batch {
        return follow_batches(context, args, keys, remaining).await;
    }
    if args.initial {
        let mut pages = RangePages::new(context.client_without_deadline().range(keys.clone()));
        while let Some(page) = pages.next_page().await? {
            // Start the watch right after the revision of this listing, which all pages share.
            args.rev.get_or_insert(page.header.revision + 1);

            for kv in page.kvs {
                let revision = kv.mod_revision;
                let event = Event::Put { kv, previous: None };
                let delivered = deliver_event(context, &args, revision, &event).await;
                delivered.map_err(|failure| failure.hint(RESTART_INITIAL_HINT))?;

                remaining -= 1;
                if remaining == 0 {
                    return Ok(());
                }
            }
        }
    }

    follow_changes(context, &args, keys, remaining).await
}

/// Delivers the next `remaining` changes.
async fn follow_changes(
    context: &mut Context,
    args: &WatchArgs,
    keys: KeyRange,
    mut remaining: u64,
) -> Outcome {
    let mut watch = start_watch(context, args, &keys).await?;
    let mut outages = OutageReporter::new(context);
    // Counts the changes of one revision, which may come in several updates.
    let mut seen_in_revision = 0;
    loop {
        // A process that reads from a pipe must see each change at once.
        context.output.flush()?;
        let update = outages.report_outages_during(watch.next()).await?;
        let revision = update.revision;

        for event in &update.events {
            let is_skipped =
                args.rev == Some(revision) && seen_in_revision < args.skip.unwrap_or(0);
            if !is_skipped {
                if let Err(failure) = deliver_event(context, args, revision, event).await {
                    let start = format!("--rev {revision} --skip {seen_in_revision}");
                    return Err(args.with_resume_hint(failure, context, &keys, start, remaining));
                }
                remaining -= 1;
            }
            if remaining == 0 {
                return Ok(());
            }
            seen_in_revision += 1;
        }
        if update.complete {
            seen_in_revision = 0;
        }
    }
}

/// Runs the command for the existing keys if that is wanted, and then for each revision, until it
/// has run `remaining` times.
async fn follow_batches(
    context: &mut Context,
    mut args: WatchArgs,
    keys: KeyRange,
    mut remaining: u64,
) -> Outcome {
    if args.initial {
        let mut batch = ChangeBatch::new()?;
        let mut pages = RangePages::new(context.client_without_deadline().range(keys.clone()));
        let mut revision = 0;
        while let Some(page) = pages.next_page().await? {
            // Start the watch right after the revision of this listing, which all pages share.
            revision = *args.rev.get_or_insert(page.header.revision + 1) - 1;
            for kv in page.kvs {
                batch.add(&event_json(
                    kv.mod_revision,
                    &Event::Put { kv, previous: None },
                    false,
                ))?;
            }
        }

        let ran = batch.run(context, &args.command, revision).await;
        ran.map_err(|failure| failure.hint(RESTART_INITIAL_HINT))?;
        remaining -= 1;
        if remaining == 0 {
            return Ok(());
        }
    }

    let mut watch = start_watch(context, &args, &keys).await?;
    let mut outages = OutageReporter::new(context);
    for remaining in (1..=remaining).rev() {
        let mut batch = ChangeBatch::new()?;
        let revision = loop {
            let update = outages.report_outages_during(watch.next()).await?;
            for event in &update.events {
                batch.add(&event_json(update.revision, event, false))?;
            }
            if update.complete {
                break update.revision;
            }
        };

        if let Err(failure) = batch.run(context, &args.command, revision).await {
            let start = format!("--batch --rev {revision}");
            return Err(args.with_resume_hint(failure, context, &keys, start, remaining));
        }
    }
    Ok(())
}

/// Starts the watch, and says so at a terminal.
async fn start_watch(
    context: &mut Context,
    args: &WatchArgs,
    keys: &KeyRange,
) -> Result<Watch, Failure> {
    let mut watch = context.client_without_deadline().watch(keys.clone());
    if let Some(revision) = args.rev {
        watch = watch.from(revision);
    }
    let shows_diffs = context.output.is_terminal() && args.command.is_empty();
    if args.prev || shows_diffs {
        watch = watch.previous();
    }
    let watch = watch.await?;

    context.output.flush()?;
    print_note_at_terminal(format_args!("waiting for changes of {keys}"));
    Ok(watch)
}

/// Runs the command for a change, or prints it.
async fn deliver_event(
    context: &mut Context,
    args: &WatchArgs,
    revision: u64,
    event: &Event,
) -> Outcome {
    if args.command.is_empty() {
        print_event(context, revision, event, args.prev)
    } else {
        watch_exec::run_for_event(context, &args.command, revision, event).await
    }
}

fn check_command(context: &Context, args: &WatchArgs) -> Outcome {
    let Some(executable) = args.command.first() else {
        if args_end_with_double_hyphen() {
            return Err(Failure::usage("there is no command after `--`")
                .hint("check that your variable is set"));
        }
        if args.batch {
            return Err(Failure::usage("--batch needs a command").hint(MISSING_SEPARATOR_HINT));
        }
        return Ok(());
    };

    // Reject COMMAND in the shell, whose input may come from a process that must not run programs.
    if context.is_shell {
        return Err(Failure::usage(
            "the shell cannot run a command; run `raft-cli watch`",
        ));
    }
    if args.prev {
        return Err(Failure::usage(
            "a command does not get the previous value; leave out --prev",
        ));
    }
    // Check the executable now: the first change may come days later, when nobody sees the error.
    watch_exec::check_executable_exists(executable)
}

/// Fails if --prev would have no effect.
pub(super) fn check_prev_option(context: &Context, with_previous: bool) -> Outcome {
    if with_previous && !context.output.is_json() {
        return Err(Failure::usage("only JSON has the previous values").hint("add -o json"));
    }
    Ok(())
}

pub(super) fn print_event(
    context: &mut Context,
    revision: u64,
    event: &Event,
    with_previous: bool,
) -> Outcome {
    let output = &mut context.output;
    if output.is_json() {
        return Ok(output.write_json(&event_json(revision, event, with_previous))?);
    }

    let revision_text = revision.to_string();
    let revision = revision_text.as_bytes();
    match (event, text_change(event)) {
        (Event::Deleted { previous }, _) => {
            output.write_fields(&[revision, b"delete", &previous.key])?;
        }
        (Event::Put { kv, .. }, Some(change)) if output.is_terminal() => {
            output.write_fields(&[revision, b"put", &kv.key])?;
            change.print(output, &kv.key)?;
        }
        (Event::Put { kv, .. }, _) => {
            output.write_fields(&[revision, b"put", &kv.key, &kv.value])?;
        }
    }
    Ok(())
}

/// The change that a put makes to a text with several lines. None if the old value is compacted.
pub(super) fn text_change(event: &Event) -> Option<TextChange<'_>> {
    let Event::Put { kv, previous } = event else {
        return None;
    };
    if previous.as_ref().is_some_and(KeyValue::is_compacted) {
        return None;
    }
    TextChange::between(previous.as_ref().map(|kv| &kv.value[..]), Some(&kv.value))
}

pub(super) fn event_json(revision: u64, event: &Event, with_previous: bool) -> Value {
    let (kind, mut object, previous) = match event {
        Event::Put { kv, previous } => ("put", kv_json(kv), previous.as_ref()),
        // Print only the key of a deletion. The deleted value and revisions go into `previous`.
        Event::Deleted { previous } => (
            "delete",
            json!({ "key": bytes_json(&previous.key) }),
            Some(previous),
        ),
    };

    add_json_field(&mut object, "type", json!(kind));
    add_json_field(&mut object, "revision", json!(revision));
    if with_previous {
        let previous = previous.filter(|previous| !previous.is_compacted());
        add_json_field(
            &mut object,
            "previous",
            previous.map_or(Value::Null, kv_json),
        );
    }
    object
}

/// Reports on standard error when the cluster stops responding, and when it responds again. Without
/// that, a cluster that is down looks like one in which nothing changes.
pub(super) struct OutageReporter {
    client: Client,
    interval: Duration,
    is_reachable: bool,
}

impl OutageReporter {
    pub(super) fn new(context: &Context) -> OutageReporter {
        let interval = context
            .global
            .timeout
            .clamp(OUTAGE_CHECK_INTERVAL_MIN, OUTAGE_CHECK_INTERVAL_MAX);
        OutageReporter {
            client: context.client().timeout(interval),
            interval,
            is_reachable: true,
        }
    }

    /// Waits for `next`, and reports outages meanwhile.
    pub(super) async fn report_outages_during<T>(&mut self, next: impl Future<Output = T>) -> T {
        let mut next = pin!(next);
        loop {
            let check = async {
                sleep(self.interval).await;
                self.client.confirm_quorum().await
            };
            let (output, outage) = tokio::select! {
                // Prefer a change to a simultaneous failed check, because a change proves that the
                // cluster responds.
                biased;
                next = &mut next => (Some(next), None),
                read = check => match read {
                    Err(ReadError::Unavailable(reason)) => (None, Some(reason)),
                    _ => (None, None),
                },
            };

            // Report only when the cluster becomes reachable or unreachable, not after each check.
            let is_reachable = outage.is_none();
            if is_reachable != self.is_reachable {
                self.is_reachable = is_reachable;
                match outage {
                    Some(reason) => print_note(format_args!("waiting for the cluster: {reason}")),
                    None => print_note("the cluster answers again"),
                }
            }

            if let Some(output) = output {
                return output;
            }
        }
    }
}
