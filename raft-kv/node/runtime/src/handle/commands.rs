//! Proposes the commands of the application that embeds a node.
//!
//! An ordinary command goes through the node's client, which retries it in a session until a leader
//! has applied it. A command that is tied to a term goes to this node's loop, which appends it only
//! while the node leads in that term. Such a command is appended at most once, so it needs no
//! session.

use bytes::Bytes;
use raft_core::Term;
use raft_node_client::machine::{Ask, End};
use raft_node_client::{Cause, Failure};
use raft_node_machine::EntryReply;
use raft_node_protocol::{Command, Custom, Never, Opaque, Reply, at_most, wire};
use raft_node_replica::{NotApplied, WriteFailure};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout_at};

use super::{Handle, PAUSE};
use crate::any_service::AnyRules;
use crate::clients::requests::{ClientWrite, LoopRequest};
use crate::clients::response::not_applied;
use crate::config::COMMAND_BYTES_MAX;
use crate::control::NodeError;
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
        let Some(_open) = node.lifecycle.begin_command() else {
            return Err(self.control.refuse_command().await);
        };

        // The leader checks the size too. But once an attempt has had no response, the client
        // cannot rule out that the command was applied.
        at_most("the request", command.len(), COMMAND_BYTES_MAX).map_err(NodeError::Refused)?;

        // The futures of the rare cases are boxed, which keeps the future of each command small.
        let deadline = self.deadline();
        if node.view.borrow().version < version {
            Box::pin(self.wait_for_version(version, deadline)).await?;
        }

        let command = Custom { version, command };
        let output = match self.leader_term {
            Some(term) => Box::pin(self.propose_in_term(term, command, deadline)).await,
            None => output_of(node.client.until(deadline).ask(Ask::Write(command)).await),
        };
        match output {
            Ok(output) => Ok(output),
            Err(error) => Err(self.control.fail_command(error).await),
        }
    }

    /// Waits until the cluster version has reached `version`.
    async fn wait_for_version(&self, version: u16, deadline: Instant) -> Result<(), NodeError> {
        let mut view = self.control.watch_cluster();
        let mut is_stopping = self.control.node.lifecycle.watch_stop();
        let raised = async {
            tokio::select! {
                raised = view.wait_for(|view| view.version >= version) => raised.is_ok(),
                _ = is_stopping.wait_for(|is_stopping| *is_stopping) => false,
            }
        };
        match timeout_at(deadline, raised).await {
            Ok(true) => return Ok(()),
            Ok(false) => return Err(self.control.refuse_command().await),
            Err(_) => {}
        }

        // The wait has timed out. Find out which member blocks the version upgrade.
        let mut why = format!("the command needs version {version}");
        let overview = self.control.client().overview().await;
        if let Some(leader) = overview.leader() {
            why += &format!(", and {} is in force", leader.cluster_version);
        }
        if let Some((_, reason)) = overview.held_back() {
            why += &format!(": {reason}");
        }
        Err(NodeError::NotApplied(why))
    }

    /// Proposes a command that is tied to `term`, and retries while the node loop is busy.
    async fn propose_in_term(
        &self,
        term: Term,
        command: Custom,
        deadline: Instant,
    ) -> Result<Bytes, NodeError> {
        let payload = self.admit_in_term(term, command)?;

        loop {
            let why = match self.try_in_term(term, payload.clone(), deadline).await {
                Ok(output) => return Ok(output),
                Err(WriteFailure::NotApplied(why)) => why,
                Err(WriteFailure::Unknown) => {
                    let why = "this node has lost its leadership, or had no answer in time";
                    return Err(NodeError::Unknown(why.into()));
                }
            };

            match why {
                NotApplied::NotLeader { .. } | NotApplied::Stopping => {
                    return Err(NodeError::NotLeader(term));
                }
                NotApplied::Refused(_) | NotApplied::TooLarge => {
                    return Err(NodeError::Refused(not_applied(why)));
                }
                _ if Instant::now() + PAUSE >= deadline => {
                    return Err(NodeError::NotApplied(why.to_string()));
                }
                _ => sleep(PAUSE).await,
            }
        }
    }

    /// Validates a command as a client connection would, and encodes it for the log.
    fn admit_in_term(&self, term: Term, command: Custom) -> Result<Bytes, NodeError> {
        // Admission rules exist only while the node loop runs.
        let rules = self
            .link
            .clients
            .rules()
            .ok_or(NodeError::NotLeader(term))?;
        rules
            .validate_custom(&command)
            .map_err(NodeError::Refused)?;

        let payload = wire::encode_command(&Command::without_session(command));
        at_most("the request", payload.len(), COMMAND_BYTES_MAX).map_err(NodeError::Refused)?;
        Ok(payload)
    }

    async fn try_in_term(
        &self,
        term: Term,
        payload: Bytes,
        deadline: Instant,
    ) -> Result<Bytes, WriteFailure> {
        let (waiter, outcome) = oneshot::channel();
        let write = (payload, ClientWrite::Process(waiter));
        let request = LoopRequest::WriteInTerm { term, write };
        match timeout_at(deadline, self.link.requests.send(request)).await {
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

fn output_of(end: End<Opaque>) -> Result<Bytes, NodeError> {
    match end {
        End::Replied {
            reply: Reply::Command(output),
            ..
        } => Ok(output),
        End::Replied { .. } => Err(NodeError::Unknown(Cause::<Never>::Protocol.to_string())),
        End::NotApplied(Failure {
            cause: Cause::Refused(why),
            ..
        }) => Err(NodeError::Refused(why)),
        End::NotApplied(why) => Err(NodeError::NotApplied(why.to_string())),
        End::Unknown(why) => Err(NodeError::Unknown(why.to_string())),
    }
}
