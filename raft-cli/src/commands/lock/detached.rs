//! `lock --lease`: a lock that outlives this process.

use raft_kv_client::LockError;
use raft_kv_client::api::LeaseId;
use raft_kv_command_line::quoting::quote;
use serde_json::json;

use super::{ExitResult, LockRequest, Signals, exit_on_next_signal, io_failure};
use crate::arg_parsers::{args_end_with_double_hyphen, format_lease_id};
use crate::commands::lease;
use crate::context::{Context, exit_status_of_signal};
use crate::failure::{Exit, Failure};
use crate::output::{bytes_json, print_note};

impl LockRequest {
    /// Waits for the lock, and prints its token. If a signal arrives first, leaves the queue.
    pub(super) async fn acquire_detached(
        &self,
        context: &mut Context,
        lease: LeaseId,
    ) -> ExitResult {
        if args_end_with_double_hyphen() {
            return Err(Failure::usage("--lease takes no command"));
        }

        let mut signals = Signals::catch_terminating(false)
            .map_err(|error| io_failure("catch signals", error))?;
        let mut interrupt = None;
        let interruption = async {
            interrupt = Some(signals.next().await);
            // Let a second signal end the process, without waiting until the lock's key is deleted.
            exit_on_next_signal(context);
        };
        let acquire = self
            .acquire_request(context)
            .detached_id(lease)
            .acquire_unless(interruption);
        let result = self.wait_with_notices(context, acquire).await;

        let interrupt = interrupt.or_else(|| signals.try_next());
        exit_on_next_signal(context);
        match (result, interrupt) {
            (Ok(held), _) => {
                let printed = self.print_token(&mut context.output, &held.key, held.token, lease);
                printed.map_err(|error| {
                    Failure::from(error).broken_pipe_as_error("the lock is held")
                })?;

                // Exit with the signal's status, so that the calling script does not go on as if it
                // had not been stopped.
                if interrupt.is_some() {
                    print_note(
                        "the signal came too late, so the lock is held; --release releases it",
                    );
                }
                Ok(interrupt.map_or(0, exit_status_of_signal))
            }
            (Err(LockError::GivenUp), Some(signal)) => Ok(exit_status_of_signal(signal)),
            (Err(error), _) => Err(self.detached_failure(error, lease)),
        }
    }

    /// Releases the lock, or leaves its queue. Succeeds also if there is nothing to release.
    pub(super) async fn release_detached(
        &self,
        context: &mut Context,
        lease: LeaseId,
    ) -> ExitResult {
        let client = context.client();
        let released = client
            .release_detached(self.name_bytes(), lease)
            .await
            .map_err(|error| self.detached_failure(error, lease))?;

        let text = if released { "released" } else { "not held" };
        let json = json!({
            "name": bytes_json(&self.name_bytes()),
            "lease": format_lease_id(lease),
            "released": released,
        });
        context.output.write_result(text, &json)?;
        context.output.flush()?;
        Ok(0)
    }

    fn detached_failure(&self, error: LockError, lease: LeaseId) -> Failure {
        match error {
            LockError::NoSuchLease => lease::lease_not_found(lease)
                .hint("it may have expired; `raft-cli lease grant 30m` creates one"),
            LockError::Unknown(_) => {
                let name = quote(&self.name);
                let lease = format_lease_id(lease);
                Failure::new(Exit::Unknown, error.to_string()).hint(format!(
                    "repeat this command, or run `raft-cli lock {name} --lease {lease} --release`"
                ))
            }
            error => self.lock_failure(error),
        }
    }
}
