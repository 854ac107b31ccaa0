//! `Outbox`: the queue to which the components of a replica add their actions.

use std::collections::VecDeque;

use raft_core::{Envelope, NodeId};

use crate::{Action, Backend, Notice, PeerMessage, WorkerJob};

/// The queue of actions for the node loop. A component constrains only the associated types that it
/// uses.
pub(crate) trait Outbox {
    type Backend: Backend;
    /// The caller's handle for a pending write.
    type WriteWaiter;
    /// The caller's handle for a pending read.
    type ReadWaiter;

    fn push(&mut self, action: Action<Self::Backend, Self::WriteWaiter, Self::ReadWaiter>);

    fn send(&mut self, to: NodeId, message: PeerMessage) {
        self.push(Action::Send { to, message });
    }

    fn send_envelope(&mut self, envelope: Envelope) {
        self.send(envelope.to.node, PeerMessage::Raft(envelope));
    }

    fn start_job(&mut self, job: WorkerJob<Self::Backend>) {
        self.push(Action::RunJob(job));
    }

    fn notify(&mut self, notice: Notice) {
        self.push(Action::Notice(notice));
    }
}

impl<B: Backend, W, R> Outbox for VecDeque<Action<B, W, R>> {
    type Backend = B;
    type WriteWaiter = W;
    type ReadWaiter = R;

    fn push(&mut self, action: Action<B, W, R>) {
        self.push_back(action);
    }
}
