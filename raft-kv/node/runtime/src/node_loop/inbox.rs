//! The events of the node loop. They come from clients, from other nodes, and from the node's own
//! threads, and each source has its own queue.
//!
//! No queue grows without limit. A request waits in the task of its connection while the queue is
//! full, and `clients::quota` limits the number and size of requests. Messages of other nodes hold
//! permits for their size. The node's threads send one answer for each job.

use std::sync::Arc;

use raft_node_replica::{Backend, DiskEvent, PeerEvent};
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use crate::clients::requests::{LoopRequest, RequestQueue};
use crate::lifecycle::StopStep;
use crate::monitoring::{MonitorRequest, SendRequest};
use crate::retirement::RetirementNotice;
use crate::service::Service;

/// Limit on the number of request batches in the queue, and on that of messages.
const WAITING_MAX: usize = 1024;

/// A message of another node, with its share of the bytes that may be in the queue.
pub(crate) struct QueuedPeerEvent {
    pub event: PeerEvent,
    pub _permit: Option<OwnedSemaphorePermit>,
}

/// An event from the process of the node.
#[allow(
    clippy::large_enum_variant,
    reason = "nearly all events are from the disk"
)]
pub(crate) enum LocalEvent<T: Backend> {
    Disk(DiskEvent<T>),
    /// A question of the HTTP server. It is not a [`LoopRequest`], because those wait while the
    /// disk lags, and then the answers matter most.
    Monitor(MonitorRequest),
    Check(CheckEvent),
    Retirement(RetirementNotice),
    Stop(StopStep),
}

/// An event from the threads that check the files. They report damage as a [`DiskEvent`].
pub(crate) enum CheckEvent {
    /// The check with this number has read this much in total.
    Progress {
        number: u64,
        files: u64,
        bytes: u64,
        has_read_all: bool,
    },
    MembersIntact,
}

/// The queue of the node loop for events from its process.
pub(crate) type LocalQueue<T> = mpsc::UnboundedSender<LocalEvent<T>>;

/// The sending ends of the queues.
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
    /// A function that asks the node loop.
    pub(crate) fn monitor(&self) -> SendRequest {
        let local = self.local.clone();
        // If the node loop has ended, the request is dropped, and its sender notices that.
        Arc::new(move |ask| drop(local.send(LocalEvent::Monitor(ask))))
    }
}

/// The receiving ends of the queues, for the node loop.
pub(crate) struct InboxReceivers<S: Service> {
    pub requests: mpsc::Receiver<LoopRequest<S>>,
    pub peers: mpsc::Receiver<QueuedPeerEvent>,
    pub local: mpsc::UnboundedReceiver<LocalEvent<S::Backend>>,
}

/// Creates the queues of a node.
pub(crate) fn inbox<S: Service>() -> (Inbox<S>, InboxReceivers<S>) {
    let (requests, requests_in) = mpsc::channel(WAITING_MAX);
    let (peers, peers_in) = mpsc::channel(WAITING_MAX);
    // Needs no limit, because most of it answers the jobs of this node.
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
