//! Where the parts of a replica put their actions.

use std::collections::VecDeque;

use raft_core::{Envelope, NodeId};

use crate::{Action, Notice, PeerMessage, Storage, WorkerJob};

/// The queue of actions. A part names only those of its types that it uses.
pub(crate) trait Outbox {
    type Storage: Storage;
    /// The waiter of a write.
    type Write;
    /// The waiter of a read.
    type Read;

    fn push(&mut self, action: Action<Self::Storage, Self::Write, Self::Read>);

    fn send(&mut self, to: NodeId, message: PeerMessage) {
        self.push(Action::Send { to, message });
    }

    fn send_envelope(&mut self, envelope: Envelope) {
        self.send(envelope.to.node, PeerMessage::Raft(envelope));
    }

    fn start_job(&mut self, job: WorkerJob<Self::Storage>) {
        self.push(Action::Work(job));
    }

    fn notify(&mut self, notice: Notice) {
        self.push(Action::Notice(notice));
    }
}

impl<S: Storage, W, R> Outbox for VecDeque<Action<S, W, R>> {
    type Storage = S;
    type Write = W;
    type Read = R;

    fn push(&mut self, action: Action<S, W, R>) {
        self.push_back(action);
    }
}
