//! Enables authentication in a new cluster with TLS, before any client can use it.
//!
//! The first leader proposes an ordinary `SetAccess` before all commands of clients, so the log
//! replays in the same way with every release. Until a node has applied that command, its
//! connections already enforce the same document.

use std::sync::Arc;

use raft_core::{LogId, RoleName, Term};
use raft_kv_api::access::ADMIN;
use raft_kv_api::{Access, Command, Kv, Operation, SetAccess, wire};
use raft_kv_state::access::AccessRules;
use raft_node_machine::EntryReply;
use raft_node_replica::{NodeView, WriteFailure};
use raft_node_runtime::{Write, WriteWaiter};
use tokio::sync::oneshot;

/// The access document of a new cluster, on its way into the log.
pub(crate) struct InitialAccess {
    /// The rules that connections enforce meanwhile.
    pub(crate) rules: Arc<AccessRules>,
    proposal: Option<Proposal>,
}

struct Proposal {
    term: Term,
    outcome: oneshot::Receiver<Result<(LogId, EntryReply), WriteFailure>>,
}

impl InitialAccess {
    pub(crate) fn new() -> Self {
        Self {
            rules: Arc::new(AccessRules::for_new_cluster()),
            proposal: None,
        }
    }

    /// On the leader, puts the command at the front of `batch`, unless it is on its way.
    pub(crate) fn propose(&mut self, batch: &mut Vec<Write<Kv>>, view: &NodeView) {
        let is_on_its_way = self
            .proposal
            .as_ref()
            .is_some_and(|proposal| proposal.term == view.term && proposal.outcome.is_empty());
        if view.role != RoleName::Leader || is_on_its_way {
            return;
        }

        // The command expects version 0, so a second copy in the log changes nothing.
        let operation = Operation::SetAccess(SetAccess::new(0, &Access::for_new_cluster()));
        let command = wire::encode_command(&Command {
            principal: ADMIN.into(),
            ..Command::without_session(operation)
        });
        let (waiter, outcome) = oneshot::channel();
        batch.insert(0, (command, WriteWaiter::Internal(waiter)));
        self.proposal = Some(Proposal {
            term: view.term,
            outcome,
        });
    }
}
