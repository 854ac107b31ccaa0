//! The events of the node loop. They come from clients, from other nodes, and from the node's own
//! threads, and each source has its own queue.
//!
//! No queue grows without limit. A request waits in the task of its connection while the queue is
//! full, and `server::quota` limits the number and size of requests. Messages of other nodes hold
//! permits for their size. The node's threads send one answer for each job.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::thread::{self, JoinHandle};

use tokio::sync::{OwnedSemaphorePermit, mpsc};

use super::NodeMachine;
use super::monitoring::MonitorRequest;
use super::replica::events::{DiskEvent, PeerEvent};
use super::replica::panic_message;
use super::server::requests::{LoopRequest, RequestQueue};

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
pub(crate) enum LocalEvent {
    Disk(DiskEvent<NodeMachine>),
    /// A question of the HTTP server. It is not a [`LoopRequest`], because those wait while the
    /// disk lags, and then the answers matter most.
    Monitor(MonitorRequest),
    Check(CheckEvent),
    Stop,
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

/// The sending ends of the queues.
#[derive(Clone)]
pub(crate) struct Inbox {
    pub requests: RequestQueue,
    pub peers: mpsc::Sender<QueuedPeerEvent>,
    pub local: mpsc::UnboundedSender<LocalEvent>,
}

/// The receiving ends of the queues, for the node loop.
pub(crate) struct InboxReceivers {
    pub requests: mpsc::Receiver<LoopRequest>,
    pub peers: mpsc::Receiver<QueuedPeerEvent>,
    pub local: mpsc::UnboundedReceiver<LocalEvent>,
}

/// Starts a thread that the node cannot do without. If it panics, the node stops.
pub(crate) fn spawn_thread(
    name: &'static str,
    events: mpsc::UnboundedSender<LocalEvent>,
    work: impl FnOnce() + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    thread::Builder::new().name(name.into()).spawn(move || {
        if let Err(panic) = catch_unwind(AssertUnwindSafe(work)) {
            let why = format!("thread {name}: {}", panic_message(&*panic));
            // This fails only if the node has stopped.
            let _ = events.send(LocalEvent::Disk(DiskEvent::Panicked(why)));
        }
    })
}

/// Creates the queues of a node.
pub(crate) fn inbox() -> (Inbox, InboxReceivers) {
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
