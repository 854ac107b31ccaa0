//! `lock`: holds a lock, alone or while a command runs. `elect` uses it too.
//!
//! With a command, there are three processes:
//!
//! ```text
//! holder (raft-cli lock ...)  acquires the lock, renews its lease and forwards signals;
//!  |                          releases the lock when all processes of the command are gone
//!  +- watchdog (raft-cli)     ends the command before the lock can be lost
//!      +- command             leads its own process group
//! ```
//!
//! While a process of the command's group runs, the lock is held, by the holder's clock. This also
//! holds in these cases:
//!
//! - **The holder is stopped or disconnected.** The watchdog learns of no renewal, and ends the
//!   command in time.
//! - **The holder is killed.** Its socket closes, and the watchdog ends the command at once.
//! - **The watchdog is killed.** The kernel kills the command. The holder kills the other processes
//!   of the group. On systems other than Linux, the command survives, and the lock is not released.
//! - **All are stopped, or the machine is suspended.** Each of them first checks the clock when it
//!   continues.
//! - **The command is another `raft-cli lock`.** Its own command is in another process group. Its
//!   watchdog kills that at once when its holder is killed.
//!
//! There are two exceptions: processes that left the group, and a watchdog that is stopped or
//! killed together with the holder.
//!
//! `deadlines` says when to end a command. `messages` are exchanged between the holder and the
//! watchdog. `holder` and `signals` run in the first process. `watchdog` is the second one, and
//! `launch` starts both lower processes.

mod deadlines;
mod holder;
mod launch;
mod messages;
mod process_group;
mod signals;
mod watchdog;

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::pin::pin;
use std::process::ExitCode;
use std::time::Duration;
use std::{io, mem};

use bytes::Bytes;
use clap::Args;
use raft_kv_client::{Acquire, Lock, LockError};
use rustix::system::uname;
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use self::deadlines::Moment;
use self::holder::{End, EndReason, HeldUntil, Task};
use self::launch::{AT_ONCE, FAILED, LAUNCHER, NOT_ACQUIRED, WATCHDOG};
use self::process_group::Status;
use self::signals::Signals;
use crate::context::Context;
use crate::failure::{Exit, Failure, refused_write};
use crate::output::{Output, add, bytes_json};
use crate::values::{duration, format_lease_id, name, ttl};

/// The longest time between two checks for a renewal.
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How long the process may take to end the lease of a lost lock.
const ABANDON_TIMEOUT: Duration = Duration::from_secs(1);

/// Hold a lock while a command runs
///
/// Waiting clients get the lock in the order in which they asked. Without COMMAND, print the
/// fencing token and hold the lock until SIGINT (Ctrl-C), SIGTERM or SIGHUP.
///
/// COMMAND finds the lock in the variables RAFT_LOCK_NAME, RAFT_LOCK_KEY and RAFT_LOCK_TOKEN,
/// and the cluster in RAFT_ENDPOINTS, RAFT_TLS_DIR, RAFT_TOKEN_FILE and RAFT_TUNNEL. Signals are
/// forwarded to it. When it exits, raft-cli stops the processes that it started, then releases
/// the lock.
///
/// If the lock might be lost, COMMAND and its children get SIGTERM and then SIGKILL before
/// another client can get the lock. This works even if raft-cli itself is stopped or killed. It
/// cannot reach processes that left the process group (daemons, setsid) or a machine that is
/// suspended. To be safe against those, pass the token with every write: `raft-cli put
/// --if-lock KEY:TOKEN`.
///
/// The lock is the key NAME/LEASE, as with `etcdctl lock`. All keys under NAME/ belong to the
/// lock. Do not use NAME/... for other keys, or as the name of another lock or election.
///
/// --timeout limits how long the cluster may take to answer. --wait limits how long to wait for
/// the lock.
#[derive(Args, Debug)]
#[command(after_help = "\
Exit status without COMMAND: as for other commands, and
  4    another client holds the lock (--try)
  5    timed out waiting for the lock (--wait)
Exit status with COMMAND: that of the command, 128+N if signal N ended it, or
  124  the lock was not acquired (--try, --wait)
  125  raft-cli failed, or the lock was lost
  126  the command could not be run
  127  the command was not found

Example:
  raft-cli lock reports --try -- ./report.sh
  raft-cli lock deploy --ttl 30s --wait 5m -- sh -c 'raft-cli put version 7 --if-lock \"$RAFT_LOCK_KEY:$RAFT_LOCK_TOKEN\"'")]
pub(crate) struct LockArgs {
    /// Name of the lock
    #[arg(value_parser = name())]
    name: OsString,
    #[command(flatten)]
    hold: HoldArgs,
}

/// Options for acquiring and holding a lock.
#[derive(Args, Debug)]
pub(super) struct HoldArgs {
    /// Lease TTL: how long the lock outlives a dead holder (minimum 1s)
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = ttl)]
    ttl: Duration,
    /// Give up at once if another client holds the lock
    #[arg(long = "try", conflicts_with = "wait")]
    try_once: bool,
    /// Give up after waiting this long, such as 30s or 5m [default: wait forever]
    #[arg(long, value_name = "TIME", value_parser = duration)]
    wait: Option<Duration>,
    /// Command to run, with its arguments
    #[arg(last = true)]
    command: Vec<OsString>,
}

/// Runs a helper process, if `arguments` are those of one. Returns its exit status.
pub(crate) fn run_helper(arguments: impl Iterator<Item = OsString>) -> Option<ExitCode> {
    let words: Vec<OsString> = arguments.skip(1).collect();
    let (helper, rest) = words.split_first()?;
    if helper == WATCHDOG {
        let (at_end, command) = rest.split_first()?;
        Some(watchdog::run(command, at_end == AT_ONCE))
    } else if helper == LAUNCHER {
        let (parent, command) = rest.split_first()?;
        Some(launch::execute(parent, command))
    } else {
        None
    }
}

/// The exit status of the process, or a failure to report.
pub(super) type ExitResult = Result<u8, Failure>;

/// The lock to hold, or the election to lead.
pub(super) struct Request {
    pub(super) name: OsString,
    /// The value to publish. None for a lock.
    pub(super) value: Option<OsString>,
    pub(super) hold: HoldArgs,
}

pub(crate) async fn lock(context: &mut Context, args: LockArgs) -> ExitResult {
    let LockArgs { name, hold } = args;
    let value = None;
    Request { name, value, hold }.run(context).await
}

impl Request {
    /// Acquires the lock, and holds it.
    pub(super) async fn run(self, context: &mut Context) -> ExitResult {
        let has_command = !self.hold.command.is_empty();
        // Without this check, a script whose variable is not set would hold the lock forever.
        let last_argument = std::env::args_os().next_back();
        if !has_command && last_argument.is_some_and(|last| last == "--") {
            return Err(Failure::usage("there is no command after `--`")
                .hint("check that your variable is set; to hold the lock without a command, leave out `--`"));
        }

        // Caught before the request, because a killed process keeps its place until the lease
        // expires.
        let acquired = match Signals::ending(has_command) {
            Ok(mut signals) => {
                let acquired = self.acquire(context, &mut signals).await;
                acquired.map(|acquired| (acquired, signals))
            }
            Err(error) => Err(cannot("catch signals", error)),
        };

        match acquired {
            Ok((Acquired::Interrupted(status), _)) => Ok(status),
            Ok((Acquired::Lock(lock), signals)) if has_command => {
                match self.run_command(context, lock, signals).await {
                    Ok(status) => Ok(status),
                    Err(failure) => report_failure(context, failure, FAILED),
                }
            }
            Ok((Acquired::Lock(lock), signals)) => {
                self.hold_until_signal(context, lock, signals).await
            }
            // The exit status normally belongs to the command, so failures of `lock` use the
            // statuses that `timeout` reserves.
            Err(failure) if has_command => {
                let status = match failure.exit {
                    Exit::ConditionFailed | Exit::TimedOut => NOT_ACQUIRED,
                    _ => FAILED,
                };
                report_failure(context, failure, status)
            }
            Err(failure) => {
                end_at_signals(context);
                Err(failure)
            }
        }
    }

    /// Waits for the lock. If a signal arrives first, leaves the queue.
    async fn acquire(&self, context: &Context, signals: &mut Signals) -> Result<Acquired, Failure> {
        let bytes = |word: &OsString| Bytes::from(word.clone().into_vec());
        let mut acquire: Acquire = context
            .patient_client()
            .lock(bytes(&self.name))
            .ttl(self.hold.ttl);
        // Clients that find the lock taken show this value.
        acquire = acquire.value(match &self.value {
            Some(value) => bytes(value),
            None => describe_holder().into(),
        });
        if let Some(wait) = self.hold.wait {
            acquire = acquire.wait(wait);
        }
        if self.hold.try_once {
            acquire = acquire.try_once();
        }

        let mut interrupt = None;
        // A dropped future would leave the queue in a background task, which may not finish before
        // the process ends. `acquire_unless` waits for that.
        let interruption = async { interrupt = Some(signals.next().await) };
        let result = acquire.acquire_unless(interruption).await;
        match (result, interrupt) {
            (Ok(lock), _) => Ok(Acquired::Lock(lock)),
            (Err(LockError::GivenUp), Some(signal)) => {
                Ok(Acquired::Interrupted(status_of_signal(signal)))
            }
            (Err(error), _) => Err(error.into()),
        }
    }

    /// Prints the token, and holds the lock until a signal arrives.
    async fn hold_until_signal(
        &self,
        context: &mut Context,
        lock: Lock,
        mut signals: Signals,
    ) -> ExitResult {
        // Without its token, the lock is of no use.
        if let Err(error) = self.print(&mut context.output, &lock) {
            lock.release().await?;
            return Err(error.into());
        }

        tokio::select! {
            () = lock.lost() => {
                abandon(lock).await;
                Err(lost(context, "the lock was lost; another client may hold it now"))
            }
            _ = signals.next() => tokio::select! {
                released = lock.release() => Ok(released.map(|_| 0)?),
                // The user does not want to wait until the lock is released.
                second = signals.next() => Ok(status_of_signal(second)),
            },
        }
    }

    fn print(&self, output: &mut Output, lock: &Lock) -> io::Result<()> {
        if output.is_json() {
            let mut held = json!({
                "name": bytes_json(lock.name()),
                "key": bytes_json(&lock.key()),
                "token": lock.token(),
                "lease": format_lease_id(lock.lease().id()),
            });
            if let Some(value) = &self.value {
                add(&mut held, "value", bytes_json(value.as_encoded_bytes()));
            }
            output.json(&held)?;
        } else {
            output.line(lock.token())?;
        }
        // A script may wait for the token, while this process continues to hold the lock.
        output.flush()
    }

    /// Runs the command, and releases the lock when all of its processes are gone.
    async fn run_command(
        &self,
        context: &mut Context,
        lock: Lock,
        mut early_signals: Signals,
    ) -> ExitResult {
        let signals = Signals::forwarded().map_err(|error| cannot("catch signals", error))?;
        // Signals that arrive from now on are also in `signals`, so none is missed.
        if let Some(signal) = early_signals.arrived() {
            lock.release().await?;
            return Ok(status_of_signal(signal));
        }
        drop(early_signals);

        let task = Task {
            words: &self.hold.command,
            environment: self.environment(&lock, context),
            ttl: self.hold.ttl,
        };
        let (renewals, until) = watch::channel(held_until(&lock));
        let end = {
            let mut run = pin!(holder::run(task, until, signals));
            tokio::select! {
                end = &mut run => end,
                // The lock is lost, so the watchdog ends the command now.
                () = report_renewals(&lock, &renewals) => run.await,
            }
        };

        let End { reason, gone } = match end {
            Ok(end) => end,
            Err(error) => {
                lock.release().await?;
                return Err(cannot("start the watchdog of the command", error));
            }
        };

        let released = match (gone, reason) {
            // A process may still run, so the lock is held until its lease expires.
            (false, _) => {
                mem::forget(lock);
                Ok(())
            }
            (true, EndReason::LockLost) => {
                abandon(lock).await;
                Ok(())
            }
            (true, _) => lock.release().await.map(drop),
        };

        end_at_signals(context);
        if !gone {
            let message =
                "some processes of the command could not be stopped, so the lock is not released";
            let failure = Failure::new(Exit::Other, message).answered().hint(
                "the lock becomes free when its lease expires, even if they are still running",
            );
            failure.print(&mut context.output)?;
        }

        match reason {
            EndReason::Exited(status) => {
                // The command has succeeded, even if the lock is only free when its lease expires.
                if let Err(error) = released {
                    Failure::from(error).answered().print(&mut context.output)?;
                }
                Ok(status)
            }
            EndReason::LockLost => Err(lost(
                context,
                "the lock was lost, so the command was stopped",
            )),
            EndReason::WatchdogKilled => Err(Failure::new(
                Exit::Other,
                "the command's watchdog was killed, so the command was killed too",
            )),
            // The watchdog has reported why.
            EndReason::NotStarted => Ok(FAILED),
        }
    }

    /// The additional environment variables of the command.
    fn environment(&self, lock: &Lock, context: &Context) -> Vec<(&'static str, OsString)> {
        // The members may have changed while this process waited for the lock.
        let mut endpoints = context.global.endpoints.clone();
        let mut known = context.client().known_addresses();
        known.retain(|address| !endpoints.contains(address));
        endpoints.append(&mut known);

        // With these variables, a `raft-cli` in the command uses the same cluster.
        let mut environment = vec![("RAFT_ENDPOINTS", endpoints.join(",").into())];
        if let Some(command) = &context.global.tunnel {
            environment.push(("RAFT_TUNNEL", command.into()));
        }
        let files = [
            ("RAFT_TLS_DIR", &context.global.tls_dir),
            ("RAFT_TOKEN_FILE", &context.global.token_file),
        ];
        for (name, path) in files {
            if let Some(path) = path {
                // The command may change its directory.
                let path = std::path::absolute(path).unwrap_or_else(|_| path.clone());
                environment.push((name, path.into()));
            }
        }

        let name = self.name.clone();
        let key = OsString::from_vec(lock.key().into());
        let token = lock.token().to_string().into();
        environment.extend(match &self.value {
            None => vec![
                ("RAFT_LOCK_NAME", name),
                ("RAFT_LOCK_KEY", key),
                ("RAFT_LOCK_TOKEN", token),
            ],
            Some(value) => vec![
                ("RAFT_ELECTION_NAME", name),
                ("RAFT_ELECTION_VALUE", value.clone()),
                ("RAFT_ELECTION_KEY", key),
                ("RAFT_ELECTION_TOKEN", token),
            ],
        });
        environment
    }
}

/// Ends the lease of a lost lock. If only the lock's key was deleted, the lease is still alive, and
/// so are other keys that are bound to it. If the cluster does not answer soon, the lease expires.
async fn abandon(lock: Lock) {
    let _ = timeout(ABANDON_TIMEOUT, lock.release()).await;
}

/// The failure of a lost lock. Says why, if this client knows that.
fn lost(context: &Context, message: &str) -> Failure {
    match context.client().reason_to_stop() {
        Some(cause) => {
            let mut failure = Failure::unavailable(&cause.into());
            failure.message = format!("{message}: {}", failure.message);
            failure
        }
        None => Failure::new(Exit::Other, message),
    }
}

fn cannot(what: &str, error: io::Error) -> Failure {
    Failure::new(Exit::Other, format!("cannot {what}: {error}"))
}

/// Tells other clients who holds the lock: the machine and the process.
fn describe_holder() -> String {
    let host = uname();
    format!(
        "{}:{}",
        host.nodename().to_string_lossy(),
        std::process::id()
    )
}

/// The result of waiting for a lock.
enum Acquired {
    Lock(Lock),
    /// A signal arrived first. This is the exit status.
    Interrupted(u8),
}

/// The exit status of a process that a signal ended, as a shell reports it.
fn status_of_signal(signal: i32) -> u8 {
    Status::Signaled(signal).code()
}

fn held_until(lock: &Lock) -> HeldUntil {
    // Read the clock first. If the process is stopped between the two lines, the result is too
    // early and not too late.
    let now = Moment::now();
    let remaining = lock.remaining();
    (!remaining.is_zero()).then(|| now.plus(remaining))
}

/// Reports every renewal, until the lock is lost.
async fn report_renewals(lock: &Lock, renewals: &watch::Sender<HeldUntil>) {
    let mut last = None;
    while !lock.is_lost() {
        let until = held_until(lock);
        if until.is_some_and(|until| last.is_none_or(|last| until > last)) {
            last = until;
            renewals.send_replace(until);
        }
        tokio::select! {
            () = lock.renewed() => {}
            // `renewed` misses a renewal that came before it was called.
            () = sleep(RENEWAL_CHECK_INTERVAL) => {}
        }
    }
    renewals.send_replace(None);
}

/// Lets signals end this process again. The caught ones are no longer handled, and writing the last
/// error may block until somebody reads standard error.
fn end_at_signals(context: &Context) {
    // If this fails, SIGKILL still works.
    let _ = context.interrupt.handle_signals();
}

/// Reports a failure only on standard error, because standard output belongs to the command.
fn report_failure(context: &mut Context, failure: Failure, status: u8) -> ExitResult {
    end_at_signals(context);
    failure.answered().print(&mut context.output)?;
    Ok(status)
}

impl From<LockError> for Failure {
    fn from(error: LockError) -> Failure {
        let message = error.to_string();
        match error {
            LockError::Taken { holder } => {
                let message = match std::str::from_utf8(&holder.value) {
                    Ok(name) if !name.is_empty() => {
                        let token = holder.create_revision;
                        format!("the lock is held by {name}, with token {token}")
                    }
                    _ => message,
                };
                Failure::new(Exit::ConditionFailed, message)
            }
            LockError::TimedOut => Failure::new(Exit::TimedOut, message),
            LockError::Blocked { .. } => Failure::new(Exit::Other, message)
                .hint("delete the key if nobody needs it, or choose another name for the lock"),
            LockError::Refused(refusal) => refused_write(&refusal),
            LockError::Unavailable(failure) => Failure::unavailable(&failure),
            _ => Failure::new(Exit::Other, message),
        }
    }
}
