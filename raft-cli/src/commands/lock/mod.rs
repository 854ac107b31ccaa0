//! The `lock` command: holds a lock until a signal arrives, or while a command runs. `elect` uses
//! it too.
//!
//! `command` runs a command under the lock, and catches signals. Windows has `no_command.rs` in its
//! place. `detached` implements `--lease`, and `wait_notices` says who holds the lock.

#[cfg_attr(windows, path = "no_command.rs")]
mod command;
mod detached;
mod wait_notices;

use std::ffi::OsString;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use clap::builder::RangedU64ValueParser;
use raft_kv_client::advanced;
use raft_kv_client::api::{KeyValue, LeaseId, Token};
use raft_kv_client::{Acquire, Lock, LockError, raw};
use raft_kv_command_line::quoting::quote;
use serde_json::json;
use time::OffsetDateTime;
use tokio::time::{Instant, timeout};

use self::command::Signals;
pub(crate) use self::command::run_helper;
use crate::arg_parsers::{
    args_end_with_double_hyphen, format_lease_id, format_time, non_empty_name_parser,
    parse_nonzero_duration, parse_nonzero_lease_id, parse_ttl,
};
use crate::context::{Context, exit_status_of_signal};
use crate::failure::{Exit, Failure, rejected_write_failure};
use crate::output::{Output, add_json_field, bytes_json};
use crate::system;

/// The exit status if the lock for a command was not acquired. `timeout` uses the same status.
const EXIT_NOT_ACQUIRED: u8 = 124;
/// The exit status if raft-cli itself fails while it runs a command, as with `env` and `timeout`.
const EXIT_FAILED: u8 = 125;

/// How long the process may take to revoke the lease of a lost lock.
const LOST_LEASE_REVOKE_TIMEOUT: Duration = Duration::from_secs(1);

/// Hold a distributed lock or semaphore while a command runs
///
/// Waiting clients get the lock in the order in which they asked. A lock is not reentrant. Without
/// COMMAND, print the fencing token and hold the lock until SIGINT (Ctrl-C), SIGTERM or SIGHUP.
///
/// With --limit N, up to N clients hold the lock at the same time. All of them must give the same
/// N.
///
/// With --lease ID, wait for the lock, print the token and exit. The lock stays held until
/// --release, or until the lease ends; `raft-cli lease keep-alive ID` renews it. NAME and ID
/// identify the holder, so it is safe to repeat either step, and each host needs its own lease.
///
/// The environment variables RAFT_LOCK_NAME, RAFT_LOCK_KEY and RAFT_LOCK_TOKEN describe the lock to
/// COMMAND. RAFT_ENDPOINTS, RAFT_TLS_DIR, RAFT_TOKEN_FILE and RAFT_TUNNEL tell it how to reach the
/// cluster. Signals are forwarded to COMMAND. When it exits, raft-cli stops its remaining
/// processes, then releases the lock.
///
/// If the lock might be lost, COMMAND and its children get SIGTERM and then SIGKILL before another
/// client can acquire the lock. This works even if raft-cli itself is stopped or killed. It does
/// not work for daemons, such as those of `setsid`, for processes of another user, or on a suspended
/// machine. To be safe in these cases, pass the fencing token with every write:
/// `raft-cli put --if-lock KEY:TOKEN`.
///
/// The lock is the key NAME/LEASE, as with `etcdctl lock`. All keys under NAME/ belong to the lock,
/// so it needs the permission rw:NAME/*. Do not use NAME/... for other keys, or as the name of
/// another lock or election. `raft-cli locks` shows who holds a lock, and who waits for it.
///
/// --timeout limits how long the cluster may take to answer. --wait limits how long to wait for
/// the lock.
#[derive(Args, Debug)]
#[command(after_help = "\
Exit status without COMMAND: as for other commands, and
  1    the lock expired, or was removed, while it was held
  3    the lease ended, or the key was deleted, while waiting
  4    another client holds the lock (--try)
  5    timed out waiting for the lock (--wait)
  9    other clients use another --limit
Exit status with COMMAND: that of the command, 128+N if signal N ended it, or
  124  the lock was not acquired (--try, --wait)
  125  raft-cli failed, or the lock was lost
  126  the command could not be run
  127  the command was not found

Example:
  raft-cli lock reports --try -- ./report.sh
  raft-cli lock migrations --limit 3 -- ./migrate.sh
  id=$(raft-cli lease grant 30m) && raft-cli lock deploy --lease $id
  raft-cli lock deploy --lease $id --release
  raft-cli lock deploy --ttl 30s --wait 5m -- sh -c 'raft-cli put version 7 --if-lock \"$RAFT_LOCK_KEY:$RAFT_LOCK_TOKEN\"'")]
pub(crate) struct LockArgs {
    /// Name of the lock
    #[arg(value_parser = non_empty_name_parser())]
    name: OsString,
    /// Let up to N clients hold the lock at the same time, as a semaphore (maximum 200)
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = limit_parser())]
    limit: usize,
    /// Keep the lock after exiting, for as long as this lease from `lease grant` lives
    #[arg(
        long,
        value_name = "ID",
        value_parser = parse_nonzero_lease_id,
        conflicts_with_all = ["ttl", "command"]
    )]
    lease: Option<LeaseId>,
    /// Release the lock of --lease, if that holds it or waits for it; the lease lives on
    #[arg(long, requires = "lease", conflicts_with_all = ["ttl", "command", "try_once", "wait"])]
    pub(crate) release: bool,
    #[command(flatten)]
    hold: HoldArgs,
}

fn limit_parser() -> RangedU64ValueParser<usize> {
    RangedU64ValueParser::new().range(1..=raw::lock_queue::LIMIT_MAX as u64)
}

/// Options for acquiring and holding a lock.
#[derive(Args, Debug)]
pub(super) struct HoldArgs {
    /// Lease TTL: how long the lock outlives a dead holder (minimum 1s)
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_ttl)]
    ttl: Duration,
    /// Give up at once if another client holds the lock
    #[arg(long = "try", conflicts_with = "wait")]
    try_once: bool,
    /// Give up after waiting this long, such as 30s or 5m [default: wait forever]
    #[arg(long, value_name = "TIME", value_parser = parse_nonzero_duration)]
    wait: Option<Duration>,
    /// Command to run, with its arguments
    #[arg(last = true)]
    command: Vec<OsString>,
}

/// The exit status of the process, or a failure to report.
pub(super) type ExitResult = Result<u8, Failure>;

/// The lock to hold, or the election to lead.
pub(super) struct LockRequest {
    pub(super) name: OsString,
    /// The value that the leader of an election publishes. None for a lock.
    pub(super) value: Option<OsString>,
    /// The maximum number of clients that may hold the lock at the same time.
    pub(super) limit: usize,
    pub(super) hold: HoldArgs,
}

pub(crate) async fn lock(context: &mut Context, args: LockArgs) -> ExitResult {
    let request = LockRequest {
        name: args.name,
        value: None,
        limit: args.limit,
        hold: args.hold,
    };
    match args.lease {
        Some(lease) if args.release => request.release_detached(context, lease).await,
        Some(lease) => request.acquire_detached(context, lease).await,
        None => request.run(context).await,
    }
}

impl LockRequest {
    /// Acquires the lock, and holds it.
    pub(super) async fn run(self, context: &mut Context) -> ExitResult {
        let has_command = !self.hold.command.is_empty();
        if has_command && let Err(failure) = command::check_supported() {
            return report_failure(context, failure, EXIT_FAILED);
        }

        // Reject `--` without a command, or a script with an unset variable would hold the lock
        // forever.
        if !has_command && args_end_with_double_hyphen() {
            return Err(Failure::usage("there is no command after `--`")
                .hint("check that your variable is set; to hold the lock without a command, leave out `--`"));
        }

        // Catch signals before the request, because a killed process keeps its position in the
        // queue until its lease expires.
        let acquired = match Signals::catch_terminating(has_command) {
            Ok(mut signals) => {
                let acquired = self.acquire(context, &mut signals).await;
                acquired.map(|acquired| (acquired, signals))
            }
            Err(error) => Err(io_failure("catch signals", error)),
        };

        match acquired {
            Ok((AcquireOutcome::Interrupted(status), _)) => Ok(status),
            Ok((AcquireOutcome::Lock(lock), signals)) if has_command => {
                match self.run_command(context, *lock, signals).await {
                    Ok(status) => Ok(status),
                    Err(failure) => report_failure(context, failure, EXIT_FAILED),
                }
            }
            Ok((AcquireOutcome::Lock(lock), signals)) => {
                self.hold_until_signal(context, *lock, signals).await
            }
            // The exit status normally belongs to the command, so failures of `lock` use the
            // statuses that `timeout` reserves.
            Err(failure) if has_command => {
                let status = match failure.exit {
                    Exit::ConditionFailed | Exit::TimedOut => EXIT_NOT_ACQUIRED,
                    _ => EXIT_FAILED,
                };
                report_failure(context, failure, status)
            }
            Err(failure) => {
                exit_on_next_signal(context);
                Err(failure)
            }
        }
    }

    fn name_bytes(&self) -> Bytes {
        Bytes::copy_from_slice(self.name.as_encoded_bytes())
    }

    /// Builds the client library's request to acquire the lock.
    fn acquire_request(&self, context: &Context) -> Acquire {
        // Choose the value of the lock's key, which other clients show when they find the lock
        // taken.
        let value = match &self.value {
            Some(value) => value.clone().into_encoded_bytes(),
            None => describe_holder().into_bytes(),
        };
        let mut acquire = context
            .client_without_deadline()
            .lock(self.name_bytes())
            .limit(self.limit)
            .ttl(self.hold.ttl)
            .value(value);
        if let Some(wait) = self.hold.wait {
            acquire = acquire.wait(wait);
        }
        if self.hold.try_once {
            acquire = acquire.try_once();
        }
        acquire
    }

    /// Waits for the lock. If a signal arrives first, leaves the queue.
    async fn acquire(
        &self,
        context: &Context,
        signals: &mut Signals,
    ) -> Result<AcquireOutcome, Failure> {
        let mut interrupt = None;
        // A dropped future would leave the queue in a background task, which may not finish before
        // the process ends. `acquire_unless` waits for that.
        let interruption = async { interrupt = Some(signals.next().await) };
        let acquire = self.acquire_request(context).acquire_unless(interruption);
        let result = self.wait_with_notices(context, acquire).await;
        match (result, interrupt) {
            (Ok(lock), _) => Ok(AcquireOutcome::Lock(Box::new(lock))),
            (Err(LockError::GivenUp), Some(signal)) => {
                Ok(AcquireOutcome::Interrupted(exit_status_of_signal(signal)))
            }
            (Err(error), _) => Err(self.lock_failure(error)),
        }
    }

    /// Explains why the lock was not acquired or released.
    fn lock_failure(&self, error: LockError) -> Failure {
        let message = error.to_string();
        match error {
            LockError::Taken { holder } => {
                Failure::new(Exit::ConditionFailed, self.held_by_message(&holder))
            }
            LockError::OtherLimit { limit } => self.limit_mismatch_failure(limit),
            LockError::TimedOut => Failure::new(Exit::TimedOut, message).hint(format!(
                "`raft-cli locks {}` shows who holds it",
                quote(&self.name)
            )),
            LockError::Lost => Failure::new(Exit::NotFound, message),
            LockError::Blocked { .. } => Failure::new(Exit::Other, message)
                .hint("choose a name that no other keys begin with, such as locks/NAME; or delete the key if nobody needs it"),
            // Suggest a grant for the lock's whole queue, because the denied key differs in each
            // attempt.
            LockError::Rejected(rejection) => rejected_write_failure(&rejection)
                .with_read_write_grant_hint(&raw::lock_queue::queue_range(&self.name_bytes())),
            LockError::Unavailable(failure) => Failure::unavailable(&failure),
            _ => Failure::new(Exit::Other, message),
        }
    }

    fn limit_mismatch_failure(&self, limit: usize) -> Failure {
        let locks_hint = format!("`raft-cli locks {}` shows them", quote(&self.name));
        // Word the limit 1 separately: it may come from a single etcd client, queued behind many
        // clients with the right limit.
        if limit == 1 {
            let message = format!(
                "other clients hold or wait for this lock with the limit 1, not {}",
                self.limit
            );
            return Failure::new(Exit::Rejected, message)
                .hint(format!("try again when they are done; {locks_hint}"));
        }

        let message = format!(
            "other clients use this lock with the limit {limit}, not {}",
            self.limit
        );
        let advice = match self.value {
            Some(_) => "choose another name for the election".to_owned(),
            None => format!("use --limit {limit}, or wait until they are done"),
        };
        Failure::new(Exit::Rejected, message).hint(format!("{advice}; {locks_hint}"))
    }

    /// Says who holds the lock, given the oldest key of its queue.
    fn held_by_message(&self, holder: &KeyValue) -> String {
        let token = holder.create_revision;
        let holder_name = match str::from_utf8(&holder.value) {
            Ok(holder_name) if !holder_name.is_empty() => holder_name,
            _ => "another client",
        };
        match self.limit {
            1 => format!("the lock is held by {holder_name}, with token {token}"),
            limit => format!(
                "all {limit} slots are held, the oldest by {holder_name}, with token {token}"
            ),
        }
    }

    /// Prints the token, and holds the lock until a signal arrives.
    async fn hold_until_signal(
        &self,
        context: &mut Context,
        lock: Lock,
        mut signals: Signals,
    ) -> ExitResult {
        // Release the lock if its fencing token cannot be printed, because the lock is then of no
        // use.
        let output = &mut context.output;
        if let Err(error) = self.print_token(output, &lock.key(), lock.token(), lock.lease().id()) {
            lock.release().await?;
            return Err(Failure::from(error).broken_pipe_as_error("the lock is released"));
        }
        self.print_lock_held_note();

        tokio::select! {
            loss = wait_until_lost(&lock) => {
                // Revoke the lease only if the lock was removed. After an expiry, the cluster is
                // probably unreachable, and the request would delay the exit.
                if loss == LockLoss::Removed {
                    abandon_lost_lock(lock).await;
                }
                Err(lost_lock_failure(context, "the lock was lost; another client may hold it now"))
            }
            _ = signals.next() => tokio::select! {
                released = lock.release() => Ok(released.map(|_| 0)?),
                // On a second signal, exit without waiting for the release of the lock.
                second = signals.next() => Ok(exit_status_of_signal(second)),
            },
        }
    }

    fn print_token(
        &self,
        output: &mut Output,
        key: &[u8],
        token: Token,
        lease: LeaseId,
    ) -> io::Result<()> {
        if output.is_json() {
            let mut held = json!({
                "name": bytes_json(&self.name_bytes()),
                "key": bytes_json(key),
                "token": token,
                "lease": format_lease_id(lease),
            });
            if let Some(value) = &self.value {
                add_json_field(&mut held, "value", bytes_json(value.as_encoded_bytes()));
            }
            output.write_json(&held)?;
        } else {
            output.write_line(token)?;
        }
        // Flush now, because a script may wait for the token while this process holds the lock.
        output.flush()
    }
}

/// How a lock was lost.
#[derive(PartialEq)]
enum LockLoss {
    /// The lock's key was deleted, or its lease was revoked.
    Removed,
    /// The lock's lease has expired without a renewal.
    Expired,
}

async fn wait_until_lost(lock: &Lock) -> LockLoss {
    let mut expiry = Instant::now() + lock.remaining();
    while !lock.is_lost() {
        expiry = expiry.max(Instant::now() + lock.remaining());
        lock.renewed().await;
    }

    if Instant::now() < expiry {
        LockLoss::Removed
    } else {
        LockLoss::Expired
    }
}

/// Revokes the lease of a lost lock. If only the lock's key was deleted, the lease is still alive,
/// and so are other keys that are bound to it. If the cluster does not respond soon, the lease
/// expires.
async fn abandon_lost_lock(lock: Lock) {
    let _ = timeout(LOST_LEASE_REVOKE_TIMEOUT, lock.release()).await;
}

/// Builds the failure for a lost lock, with the cause if this client knows it.
fn lost_lock_failure(context: &Context, message: &str) -> Failure {
    let client = context.client();
    if raw::are_credentials_rejected(&client) {
        let reason = "the cluster no longer accepts the token or the certificate of this client";
        return Failure::new(Exit::Rejected, format!("{message}: {reason}"));
    }

    match advanced::permanent_failure(&client) {
        Some(cause) => {
            let mut failure = Failure::unavailable(&cause.into());
            failure.message = format!("{message}: {}", failure.message);
            failure
        }
        None => Failure::new(Exit::Other, message),
    }
}

fn io_failure(action: &str, error: io::Error) -> Failure {
    Failure::new(Exit::Other, format!("cannot {action}: {error}"))
}

/// Builds the value of a lock's key, which tells other clients who asked for the lock, and when.
fn describe_holder() -> String {
    let host = system::host_name();
    let process = std::process::id();
    let user = system::user_name();
    let now = format_time(OffsetDateTime::now_utc());
    format!("{host}:{process} ({user}, asked at {now})")
}

/// The result of waiting for a lock.
enum AcquireOutcome {
    Lock(Box<Lock>),
    /// A signal arrived before the lock was acquired. The field is the exit status.
    Interrupted(u8),
}

/// Lets signals end this process again. Nothing polls the caught signals any more, and writing the
/// last error may block until somebody reads standard error.
fn exit_on_next_signal(context: &Context) {
    // If the handlers cannot be installed, SIGKILL still works.
    let _ = context.interrupt.handle_signals();
}

/// Reports a failure only on standard error, because standard output belongs to the command.
fn report_failure(context: &mut Context, failure: Failure, status: u8) -> ExitResult {
    exit_on_next_signal(context);
    failure.without_json_error().print(&mut context.output)?;
    Ok(status)
}
