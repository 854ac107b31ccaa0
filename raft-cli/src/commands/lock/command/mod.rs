//! Runs a command while a lock is held.
//!
//! There are three processes:
//!
//! ```text
//! holder (raft-cli lock ...)  acquires the lock, renews its lease and forwards signals;
//!  |                          releases the lock when all processes of the command are gone
//!  +- watchdog (raft-cli)     ends the command before the lock can be lost
//!      +- command             leads its own process group
//! ```
//!
//! While a process that the command has started runs, the lock is held, by the holder's clock. This also
//! holds in these cases:
//!
//! - **The holder is stopped or disconnected.** The watchdog learns of no renewal, and ends the
//!   command in time.
//! - **The holder is killed.** Its socket closes, and the watchdog ends the command at once.
//! - **The watchdog is killed.** The kernel kills the command. The holder kills its other
//!   processes. On systems other than Linux, the command survives, and the lock is not released.
//! - **All are stopped, or the machine is suspended.** Each of them first checks the clock when it
//!   continues.
//!
//! There are two exceptions: daemons, which `descendants` defines, and a watchdog that is stopped
//! or killed together with the holder.
//!
//! `deadlines` says when to end a command. `messages` is the protocol between the holder and the
//! watchdog. `holder` and `signals` run in the first process. `watchdog` is the second one, and
//! `launch` starts both lower processes.

mod deadlines;
mod descendants;
mod holder;
mod launch;
mod messages;
mod processes;
mod signals;
mod watchdog;

use std::ffi::OsString;
use std::mem;
use std::pin::pin;
use std::process::ExitCode;
use std::time::Duration;

use raft_kv_client::Lock;
use tokio::sync::watch;
use tokio::time::sleep;

use self::deadlines::Uptime;
use self::holder::{CommandEnd, CommandSpec, EndReason, HeldUntil};
use self::launch::{LAUNCHER_ARG, WATCHDOG_ARG};
pub(super) use self::signals::Signals;
use super::{
    EXIT_FAILED, ExitResult, LockRequest, abandon_lost_lock, exit_on_next_signal,
    exit_status_of_signal, io_failure, lost_lock_failure,
};
use crate::context::Context;
use crate::failure::{Exit, Failure, Outcome};
use crate::system;

/// The longest time between two checks for a renewal.
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Fails if this system cannot run a command under a lock.
pub(super) fn check_supported() -> Outcome {
    Ok(())
}

/// Runs as the watchdog or the launcher, if `arguments` ask for one. Returns its exit status.
pub(crate) fn run_helper(arguments: impl Iterator<Item = OsString>) -> Option<ExitCode> {
    let argv: Vec<OsString> = arguments.skip(1).collect();
    let (helper, rest) = argv.split_first()?;
    if helper == WATCHDOG_ARG {
        Some(watchdog::run(rest))
    } else if helper == LAUNCHER_ARG {
        let (parent, command) = rest.split_first()?;
        Some(launch::execute(parent, command))
    } else {
        None
    }
}

impl LockRequest {
    /// Runs the command, and releases the lock when all of its processes are gone.
    pub(super) async fn run_command(
        &self,
        context: &mut Context,
        lock: Lock,
        mut early_signals: Signals,
    ) -> ExitResult {
        let signals =
            Signals::catch_forwarded().map_err(|error| io_failure("catch signals", error))?;
        // Release the lock and exit if a signal has already arrived. Later signals go to `signals`.
        if let Some(signal) = early_signals.try_next() {
            lock.release().await?;
            return Ok(exit_status_of_signal(signal));
        }
        drop(early_signals);

        let task = CommandSpec {
            argv: &self.hold.command,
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

        let CommandEnd {
            reason,
            are_processes_gone,
        } = match end {
            Ok(end) => end,
            Err(error) => {
                lock.release().await?;
                return Err(io_failure("start the watchdog of the command", error));
            }
        };

        let released = match (are_processes_gone, reason) {
            // Do not release the lock while a process may still run. The lock ends when its lease
            // expires.
            (false, _) => {
                mem::forget(lock);
                Ok(())
            }
            (true, EndReason::LockLost) => {
                abandon_lost_lock(lock).await;
                Ok(())
            }
            (true, _) => lock.release().await.map(drop),
        };

        exit_on_next_signal(context);
        if !are_processes_gone {
            let message =
                "some processes of the command could not be stopped, so the lock is not released";
            let failure = Failure::new(Exit::Other, message)
                .without_json_error()
                .hint(
                    "the lock becomes free when its lease expires, even if they are still running",
                );
            failure.print(&mut context.output)?;
        }

        let fate = if are_processes_gone {
            "so the command was stopped"
        } else {
            "and the command may still be running"
        };
        match reason {
            EndReason::Exited(status) => {
                // Only print a failed release, and keep the command's exit status. The lease will
                // expire.
                if let Err(error) = released {
                    Failure::from(error)
                        .without_json_error()
                        .print(&mut context.output)?;
                }
                Ok(status.code())
            }
            EndReason::LockLost => Err(lost_lock_failure(
                context,
                &format!("the lock was lost, {fate}"),
            )),
            EndReason::WatchdogKilled => Err(Failure::new(
                Exit::Other,
                format!("the command's watchdog was killed, {fate}"),
            )),
            // The watchdog has already printed the error.
            EndReason::NotStarted => Ok(EXIT_FAILED),
        }
    }

    /// The environment variables that tell the command about its lock and the cluster.
    fn environment(&self, lock: &Lock, context: &Context) -> Vec<(&'static str, OsString)> {
        let mut environment = context.cluster_env_vars();

        let name = self.name.clone();
        let key = system::os_string(lock.key().into());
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

fn held_until(lock: &Lock) -> HeldUntil {
    // Read the clock first. If the process is stopped between the two lines, the result is too
    // early and not too late.
    let now = Uptime::now();
    let remaining = lock.remaining();
    (!remaining.is_zero()).then(|| now.plus(remaining))
}

/// Publishes the lock's new expiry after every renewal, until the lock is lost.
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
            // Also poll, because `renewed` misses a renewal that came before it was called.
            () = sleep(RENEWAL_CHECK_INTERVAL) => {}
        }
    }
    renewals.send_replace(None);
}
