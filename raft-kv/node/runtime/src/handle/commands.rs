//! Proposes the commands of the application that embeds a node.
//!
//! An ordinary command goes through the node's client, which retries it in a session until a leader
//! has applied it. A command that is tied to a term goes to this node's loop, which appends it only
//! while the node leads in that term. Such a command is appended at most once, so it needs no
//! session.

use bytes::Bytes;
use raft_core::Term;
use raft_node_client::machine::{RequestOutcome, Submission};
use raft_node_client::{Cause, Failure};
use raft_node_machine::EntryReply;
use raft_node_protocol::{Command, Never, Opaque, OpaqueCommand, Reply, check_size_limit, wire};
use raft_node_replica::{NotApplied, WriteFailure};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout_at};

use super::{Handle, RETRY_DELAY};
use crate::any_service::AnyRules;
use crate::clients::node_loop_requests::{LoopRequest, WriteWaiter};
use crate::clients::response::not_applied_error;
use crate::config::COMMAND_BYTES_MAX;
use crate::node_control::NodeError;
use crate::service::Service;

impl<S: Service<Rules = AnyRules>> Handle<S> {
    /// Returns a handle whose commands reach the log only while this node leads in `term`.
    #[must_use]
    pub fn as_leader(&self, term: Term) -> Self {
        Self {
            leader_term: Some(term),
            ..self.clone()
        }
    }

    /// Replicates a command that was introduced in `version`, and returns its output. First waits
    /// until the cluster version has reached `version`.
    pub async fn propose_for(&self, version: u16, command: Bytes) -> Result<Bytes, NodeError> {
        let node = &self.control.node;
        let Some(_in_flight) = node.lifecycle.begin_command() else {
            return Err(self.control.stopping_error().await);
        };

        // Check the size before sending, for a definite rejection. The leader checks it too, but
        // once an attempt has had no response, the client cannot rule out that the command was
        // applied.
        check_size_limit("the request", command.len(), COMMAND_BYTES_MAX)
            .map_err(NodeError::Rejected)?;

        // The futures of the rare cases are boxed, which keeps the future of each command small.
        let deadline = self.deadline();
        if node.view.borrow().version < version {
            Box::pin(self.wait_for_version(version, deadline)).await?;
        }

        let command = OpaqueCommand { version, command };
        let output = match self.leader_term {
            Some(term) => Box::pin(self.propose_in_term(term, command, deadline)).await,
            None => command_output(
                node.client
                    .until(deadline)
                    .submit(Submission::Write(command))
                    .await,
            ),
        };
        match output {
            Ok(output) => Ok(output),
            Err(error) => Err(self.control.with_exit_reason(error).await),
        }
    }

    /// Waits until the cluster version has reached `version`.
    async fn wait_for_version(&self, version: u16, deadline: Instant) -> Result<(), NodeError> {
        let mut view = self.control.watch_cluster();
        let mut is_stopping = self.control.node.lifecycle.watch_stop();
        let upgraded = async {
            tokio::select! {
                upgraded = view.wait_for(|view| view.version >= version) => upgraded.is_ok(),
                _ = is_stopping.wait_for(|is_stopping| *is_stopping) => false,
            }
        };
        match timeout_at(deadline, upgraded).await {
            Ok(true) => return Ok(()),
            Ok(false) => return Err(self.control.stopping_error().await),
            Err(_) => {}
        }

        // The wait has timed out. Find out which member blocks the version upgrade.
        let mut message = format!("the command needs version {version}");
        let overview = self.control.client().overview().await;
        if let Some(leader) = overview.leader() {
            message += &format!(", and {} is in force", leader.cluster_version);
        }
        if let Some((_, reason)) = overview.blocked_upgrade() {
            message += &format!(": {reason}");
        }
        Err(NodeError::NotApplied(message))
    }

    /// Proposes a command that is tied to `term`, and retries while the node loop is busy.
    async fn propose_in_term(
        &self,
        term: Term,
        command: OpaqueCommand,
        deadline: Instant,
    ) -> Result<Bytes, NodeError> {
        let payload = self.admit_in_term(term, command)?;

        loop {
            let reason = match self
                .try_propose_in_term(term, payload.clone(), deadline)
                .await
            {
                Ok(output) => return Ok(output),
                Err(WriteFailure::NotApplied(reason)) => reason,
                Err(WriteFailure::Unknown) => {
                    let reason = "this node has lost its leadership, or had no answer in time";
                    return Err(NodeError::Unknown(reason.into()));
                }
            };

            match reason {
                NotApplied::NotLeader { .. } | NotApplied::Stopping => {
                    return Err(NodeError::NotLeader(term));
                }
                NotApplied::Rejected(_) | NotApplied::Conflict(_) | NotApplied::TooLarge => {
                    return Err(NodeError::Rejected(not_applied_error(reason)));
                }
                _ if Instant::now() + RETRY_DELAY >= deadline => {
                    return Err(NodeError::NotApplied(reason.to_string()));
                }
                _ => sleep(RETRY_DELAY).await,
            }
        }
    }

    /// Validates a command as a client connection would, and encodes it for the log.
    fn admit_in_term(&self, term: Term, command: OpaqueCommand) -> Result<Bytes, NodeError> {
        // Admission rules exist only while the node loop runs.
        let rules = self
            .channels
            .clients
            .rules()
            .ok_or(NodeError::NotLeader(term))?;
        rules
            .validate_custom_command(&command)
            .map_err(NodeError::Rejected)?;

        let payload = wire::encode_command(&Command::without_session(command));
        check_size_limit("the request", payload.len(), COMMAND_BYTES_MAX)
            .map_err(NodeError::Rejected)?;
        Ok(payload)
    }

    async fn try_propose_in_term(
        &self,
        term: Term,
        payload: Bytes,
        deadline: Instant,
    ) -> Result<Bytes, WriteFailure> {
        let (waiter, outcome) = oneshot::channel();
        let write = (payload, WriteWaiter::Internal(waiter));
        let request = LoopRequest::WriteInTerm { term, write };
        match timeout_at(deadline, self.channels.requests.send(request)).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) => return Err(WriteFailure::NotApplied(NotApplied::Stopping)),
            Err(_) => return Err(WriteFailure::NotApplied(NotApplied::Busy)),
        }

        let Ok(Ok(outcome)) = timeout_at(deadline, outcome).await else {
            return Err(WriteFailure::Unknown);
        };
        match outcome? {
            (_, EntryReply::Machine(output)) => Ok(output.whole()),
            (_, EntryReply::Session(_)) => unreachable!("the command has no session"),
        }
    }
}

fn command_output(end: RequestOutcome<Opaque>) -> Result<Bytes, NodeError> {
    match end {
        RequestOutcome::Replied {
            reply: Reply::Command(output),
            ..
        } => Ok(output),
        RequestOutcome::Replied { .. } => {
            Err(NodeError::Unknown(Cause::<Never>::Protocol.to_string()))
        }
        RequestOutcome::NotApplied(Failure {
            cause: Cause::Rejected(reason),
            ..
        }) => Err(NodeError::Rejected(reason)),
        RequestOutcome::NotApplied(reason) => Err(NodeError::NotApplied(reason.to_string())),
        RequestOutcome::Unknown(reason) => Err(NodeError::Unknown(reason.to_string())),
    }
}
