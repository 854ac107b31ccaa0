//! `watch`. It runs until it is interrupted; --timeout applies to the start.

use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use raft_kv_client::api::{Event, KeyRange};
use raft_kv_client::{Client, ReadError};
use raft_kv_command_line::quoting::quote;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::watch_command;
use crate::context::Context;
use crate::failure::{Failure, Outcome};
use crate::many_keys::Pages;
use crate::output::{DisplayKey, add, bytes_json, kv_json, note};
use crate::values::{ends_with_separator, key_range, note_no_match, revision};

/// Limits on the time between two checks whether the cluster answers. Within them, it is --timeout.
const CHECK_INTERVAL_MIN: Duration = Duration::from_secs(1);
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(10);

/// For `watch config ./reload`, which names a range of keys.
const COMMAND_HINT: &str = "to run a command, put -- before it";
const INITIAL_HINT: &str = "run the same command again; it starts with the first key";

/// Print changes as they happen
///
/// Print one line per change: the revision, `put` or `delete`, the key and the value. No change is
/// missed or repeated when nodes fail. If the changes have been compacted, exit with status 8.
/// --timeout applies only to starting the watch.
///
/// With COMMAND, run it for each change instead, one at a time. COMMAND gets the environment
/// variables RAFT_WATCH_TYPE, RAFT_WATCH_KEY and RAFT_WATCH_REVISION. Its standard input has the
/// new value, or is empty after a deletion. Calls of raft-cli within COMMAND use the same cluster.
/// If COMMAND fails, exit with status 1.
#[derive(Args, Debug)]
#[command(after_help = "\
Example:
  raft-cli watch config                      changes of one key, from now on
  raft-cli watch --prefix app/ --rev 17      all changes since revision 17
  raft-cli -o json watch job --count 1       the next change
  raft-cli watch config -- ./reload          run a program for each change")]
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
    #[arg(long, value_name = "REVISION", value_parser = revision)]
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
    #[arg(long)]
    prev: bool,
    /// Command to run for each change, with its arguments
    #[arg(last = true)]
    command: Vec<OsString>,
}

impl WatchArgs {
    /// A key that starts with a hyphen can only come after `--`. No program has such a name.
    fn is_key_in_command(&self) -> bool {
        let has_keys = self.key.is_some() || self.prefix.is_some() || self.all;
        let first = self.command.first();
        !has_keys && first.is_some_and(|word| word.as_encoded_bytes().starts_with(b"-"))
    }

    pub(super) fn has_command(&self) -> bool {
        self.command.len() > usize::from(self.is_key_in_command())
    }

    /// Adds to the failure of COMMAND how to watch from `start` on, for the `remaining` changes.
    fn with_continuation(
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

        if self.count.is_some() {
            start += &format!(" --count {remaining}");
        }
        let mut words = vec![context.command_line("watch", keys, &start)];
        // Such a key has the separator before it.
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

        if self.is_key_in_command() {
            self.key = Some(self.command.remove(0));
        }

        match (self.key.take().map(bytes), self.end.take()) {
            (None, _) => Err(Failure::usage("KEY is missing")
                .hint("name it before the command: watch KEY -- COMMAND")),
            (Some(key), Some(end)) => {
                key_range(key, Some(bytes(end))).map_err(|failure| failure.hint(COMMAND_HINT))
            }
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
    check_previous(context, args.prev)?;

    // A watch of the wrong keys is silent, so the user would wait in vain.
    note_no_match(&keys);
    if let KeyRange::Range(from, Some(to)) = &keys
        && args.command.is_empty()
        && io::stderr().is_terminal()
    {
        let from = DisplayKey(from);
        let to = DisplayKey(to);
        note(format!(
            "watching the keys from {from} up to {to}; {COMMAND_HINT}"
        ));
    }

    let mut remaining = args.count.unwrap_or(u64::MAX);
    if args.initial {
        let mut pages = Pages::new(context.patient_client().range(keys.clone()));
        while let Some(page) = pages.next().await? {
            // All pages show the revision of the first.
            args.rev.get_or_insert(page.header.revision + 1);

            for kv in page.kvs {
                let revision = kv.mod_revision;
                let event = Event::Put { kv, previous: None };
                let delivered = deliver(context, &args, revision, &event).await;
                delivered.map_err(|failure| failure.hint(INITIAL_HINT))?;

                remaining -= 1;
                if remaining == 0 {
                    return Ok(());
                }
            }
        }
    }

    follow(context, &args, keys, remaining).await
}

/// Delivers the next `remaining` changes.
async fn follow(
    context: &mut Context,
    args: &WatchArgs,
    keys: KeyRange,
    mut remaining: u64,
) -> Outcome {
    let mut watch = context.patient_client().watch(keys.clone());
    if let Some(revision) = args.rev {
        watch = watch.from(revision);
    }
    if args.prev {
        watch = watch.previous();
    }
    let mut watch = watch.await?;

    let mut outages = OutageReporter::new(context);
    // Counts the changes of one revision, which may come in several updates.
    let mut done = 0;
    loop {
        // A program that reads from a pipe must see each change at once.
        context.output.flush()?;
        let update = outages.report_until(watch.next()).await?;
        let revision = update.revision;

        for event in &update.events {
            let is_skipped = args.rev == Some(revision) && done < args.skip.unwrap_or(0);
            if !is_skipped {
                if let Err(failure) = deliver(context, args, revision, event).await {
                    let start = format!("--rev {revision} --skip {done}");
                    return Err(args.with_continuation(failure, context, &keys, start, remaining));
                }
                remaining -= 1;
            }
            if remaining == 0 {
                return Ok(());
            }
            done += 1;
        }
        if update.complete {
            done = 0;
        }
    }
}

/// Runs the command for a change, or prints it.
async fn deliver(context: &mut Context, args: &WatchArgs, revision: u64, event: &Event) -> Outcome {
    match args.command.split_first() {
        Some((program, arguments)) => {
            watch_command::run(context, program, arguments, revision, event).await
        }
        None => print_event(context, revision, event, args.prev),
    }
}

fn check_command(context: &Context, args: &WatchArgs) -> Outcome {
    let Some(program) = args.command.first() else {
        if ends_with_separator() {
            return Err(Failure::usage("there is no command after `--`")
                .hint("check that your variable is set"));
        }
        return Ok(());
    };

    // The lines of the shell may come from another program, which must not start programs here.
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
    // The first change may come days later, when nobody sees the error.
    watch_command::check_exists(program)
}

/// Fails if --prev would have no effect.
pub(super) fn check_previous(context: &Context, with_previous: bool) -> Outcome {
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
    let (kind, kv, previous) = match event {
        Event::Put { kv, previous } => ("put", kv, previous.as_ref()),
        // The deleted key-value is also the previous one.
        Event::Deleted { previous } => ("delete", previous, Some(previous)),
    };

    let output = &mut context.output;
    if output.is_json() {
        let mut answer = match event {
            Event::Put { kv, .. } => kv_json(kv),
            // The other fields are those of the deleted key, and belong to `previous`.
            _ => json!({ "key": bytes_json(&kv.key) }),
        };
        add(&mut answer, "type", json!(kind));
        add(&mut answer, "revision", json!(revision));
        if with_previous {
            let previous = previous.filter(|previous| !previous.is_compacted());
            let previous = previous.map_or(Value::Null, kv_json);
            add(&mut answer, "previous", previous);
        }
        output.json(&answer)?;
        return Ok(());
    }

    let revision = revision.to_string();
    let change = [revision.as_bytes(), kind.as_bytes(), &kv.key];
    match event {
        Event::Put { kv, .. } => output.fields(&[&change[..], &[&kv.value]].concat())?,
        _ => output.fields(&change)?,
    }
    Ok(())
}

/// Reports on standard error when the cluster stops answering, and when it answers again. Without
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
            .clamp(CHECK_INTERVAL_MIN, CHECK_INTERVAL_MAX);
        OutageReporter {
            client: context.client().timeout(interval),
            interval,
            is_reachable: true,
        }
    }

    /// Waits for `next`, and reports outages meanwhile.
    pub(super) async fn report_until<T>(&mut self, next: impl Future<Output = T>) -> T {
        let mut next = pin!(next);
        loop {
            let check = async {
                sleep(self.interval).await;
                self.client.confirm().await
            };
            let (done, outage) = tokio::select! {
                // A change proves that the cluster answers, even if a check has failed at the same
                // time.
                biased;
                next = &mut next => (Some(next), None),
                read = check => match read {
                    Err(ReadError::Unavailable(why)) => (None, Some(why)),
                    _ => (None, None),
                },
            };

            // Only changes are reported, and not each check.
            let is_reachable = outage.is_none();
            if is_reachable != self.is_reachable {
                self.is_reachable = is_reachable;
                match outage {
                    Some(why) => note(format_args!("waiting for the cluster: {why}")),
                    None => note("the cluster answers again"),
                }
            }

            if let Some(done) = done {
                return done;
            }
        }
    }
}
