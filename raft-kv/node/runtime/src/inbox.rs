//! The input queues of the node loop: one for clients, one for peers, and one for the node's own
//! threads.
//!
//! No queue grows without limit. A request waits in the task of its connection while the queue is
//! full, and client quotas limit the number and size of requests. Peer messages hold permits for
//! their size. The node's threads send one result for each job.

use std::sync::Arc;

use raft_node_replica::{Backend, Corruption, DiskEvent, PeerEvent};
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use crate::clients::node_loop_requests::{LoopRequest, RequestQueue};
use crate::cluster_retirement::RetirementNotice;
use crate::lifecycle::StopStep;
use crate::monitoring::{MonitorRequest, SendMonitorRequest};
use crate::service::Service;

/// The capacity of the queue of request batches, and of the queue of peer messages.
const QUEUE_CAPACITY: usize = 1024;

/// A queued event from a peer, with the permit for its size in bytes.
pub(crate) struct QueuedPeerEvent {
    pub event: PeerEvent,
    pub _permit: Option<OwnedSemaphorePermit>,
}

/// An event from the node's own threads and tasks, as opposed to peers and clients.
#[allow(
    clippy::large_enum_variant,
    reason = "nearly all events are from the disk"
)]
pub(crate) enum LocalEvent<T: Backend> {
    Disk(DiskEvent<T>),
    /// Corrupt files that a scrub thread has found together.
    CorruptFiles(Vec<Corruption>),
    /// A monitoring request, usually from the HTTP server. It is not a [`LoopRequest`], because
    /// those wait while the disk lags, which is when monitoring matters most.
    Monitor(MonitorRequest),
    Scrub(ScrubEvent),
    Retirement(RetirementNotice),
    Stop(StopStep),
}

/// An event from the scrub threads. They report corruption as [`LocalEvent::CorruptFiles`].
pub(crate) enum ScrubEvent {
    /// The scrub with this sequence number has read this many files and bytes in total.
    Progress {
        number: u64,
        files: u64,
        bytes: u64,
        has_read_all: bool,
    },
    /// The file `members` was read, and is not corrupt.
    MembersFileIntact,
}

/// The sender of the node loop's queue of [`LocalEvent`]s.
pub(crate) type LocalQueue<T> = mpsc::UnboundedSender<LocalEvent<T>>;

/// The senders of the node loop's three input queues.
pub(crate) struct Inbox<S: Service> {
    pub requests: RequestQueue<S>,
    pub peers: mpsc::Sender<QueuedPeerEvent>,
    pub local: LocalQueue<S::Backend>,
}

impl<S: Service> Clone for Inbox<S> {
    fn clone(&self) -> Self {
        Self {
            requests: self.requests.clone(),
            peers: self.peers.clone(),
            local: self.local.clone(),
        }
    }
}

impl<S: Service> Inbox<S> {
    /// Returns a function that sends monitoring requests to the node loop.
    pub(crate) fn monitor_sender(&self) -> SendMonitorRequest {
        let local = self.local.clone();
        // If the node loop has ended, the request is dropped, and its sender notices that.
        Arc::new(move |request| {
            let _ = local.send(LocalEvent::Monitor(request));
        })
    }
}

/// The receivers of the node loop's three input queues.
pub(crate) struct InboxReceivers<S: Service> {
    pub requests: mpsc::Receiver<LoopRequest<S>>,
    pub peers: mpsc::Receiver<QueuedPeerEvent>,
    pub local: mpsc::UnboundedReceiver<LocalEvent<S::Backend>>,
}

/// Creates the node loop's input queues.
pub(crate) fn inbox<S: Service>() -> (Inbox<S>, InboxReceivers<S>) {
    let (requests, requests_in) = mpsc::channel(QUEUE_CAPACITY);
    let (peers, peers_in) = mpsc::channel(QUEUE_CAPACITY);
    // The local queue is unbounded, because most of its events are results of this node's own jobs.
    let (local, local_in) = mpsc::unbounded_channel();

    (
        Inbox {
            requests,
            peers,
            local,
        },
        InboxReceivers {
            requests: requests_in,
            peers: peers_in,
            local: local_in,
        },
    )
}
