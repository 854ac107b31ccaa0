//! The events of the node loop. They come from clients, from other nodes, and from the node's own
//! threads, and each source has its own queue.
//!
//! No queue grows without limit. A request waits in the task of its connection while the queue is
//! full, and `server::quota` limits the number and size of requests. Messages of other nodes hold
//! permits for their size. The node's threads send one answer for each job.

use std::fmt;
use std::path::PathBuf;

use bytes::Bytes;
use raft_core::{Boot, Entry, Envelope, FetchId, JobId, MemberId, NodeId, Status};
use raft_log::Counters;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};

use super::bootstrap::BootstrapMessage;
use super::monitoring::MonitorRequest;
use super::replica::{NotDone, ReadRequest, Replica, View};
use super::server::{ClientRead, ClientWrite, MemberCommand, StatusRequest, WatchRequest};
use super::snapshot::worker::SnapshotResult;
use super::{StateMachine, StateSnapshot};
use crate::access::Caller;
use crate::api::{Activity, RequestError};
use crate::node::NodeMachine;
use crate::release::Release;
use crate::wire::{SnapshotHead, Transfer};

/// Limit on the number of request batches in the queue, and on that of messages.
const WAITING_MAX: usize = 1024;

/// The node as an answer sees it. The answer to a read may change what the state machine keeps
/// besides the replicated state.
pub struct Context<'a, S> {
    pub machine: &'a mut S,
    pub view: View,
}

/// The state of the node for a status report.
pub struct Inspection<'a, S: StateMachine, W, R> {
    pub replica: &'a Replica<S, W, R>,
    pub counters: Counters,
    /// Problems with this node and with others, in words.
    pub problems: Vec<String>,
    /// How busy the clients keep the node.
    pub activity: Activity,
    /// Days until the node's certificate ends.
    pub certificate_days: Option<u64>,
    /// Whether connections without TLS are possible.
    pub takes_plain: bool,
    /// As in [`NodeStatus`](crate::api::NodeStatus). Finding it out visits all users.
    pub share_percent: u64,
}

/// A request of a client or an operator.
pub(crate) enum Request {
    /// Apply commands, and read.
    Batch {
        writes: Vec<(Bytes, ClientWrite)>,
        reads: Vec<ReadRequest<ClientRead>>,
    },
    Watch(WatchRequest),
    Status(StatusRequest),
    /// Copy the state for a backup, if the rights in it allow that to the caller. Without a state,
    /// a snapshot is replacing it.
    Backup {
        caller: Caller,
        answer: oneshot::Sender<Result<Option<(SnapshotHead, StateSnapshot)>, RequestError>>,
    },
    /// Change the membership.
    Change {
        change: MemberCommand,
        answer: oneshot::Sender<ChangeOutcome>,
    },
    /// Transfer leadership, to this node or to the most suitable one.
    Transfer {
        to: Option<NodeId>,
        answer: oneshot::Sender<Result<NodeId, NotDone>>,
    },
    /// Begin a round, because there is work that had to wait.
    Wake,
}

impl Request {
    /// The number of requests in it.
    pub(super) fn count(&self) -> usize {
        match self {
            Self::Batch { writes, reads } => writes.len() + reads.len(),
            _ => 1,
        }
    }
}

/// The outcome of a membership change.
#[derive(Debug)]
pub(crate) enum ChangeOutcome {
    /// It is committed, or was not needed. The status is that of the leader afterwards.
    Done { changed: bool, status: Box<Status> },
    /// An earlier change is still in progress.
    InProgress,
    /// It was certainly not made.
    NotMade(NotDone),
    /// It may have been made, or may be made later.
    Unknown,
}

/// A message of another node, with its share of the bytes that may be in the queue.
pub(crate) struct QueuedPeerEvent {
    pub event: PeerEvent,
    pub _permit: Option<OwnedSemaphorePermit>,
}

/// A message of another node.
pub enum PeerEvent {
    Envelope(Envelope),
    Bootstrap {
        from: MemberId,
        message: BootstrapMessage,
    },
    Transfer {
        from: MemberId,
        message: Transfer,
    },
    /// The release and the address of a node that has connected.
    NodeInfo {
        from: MemberId,
        boot: Boot,
        release: Release,
        address: Option<String>,
    },
    /// The connection from the node has ended.
    Disconnected {
        from: MemberId,
    },
}

/// An event from the threads that use the disk.
pub enum DiskEvent<S> {
    /// All jobs up to this one are in the log.
    Durable(JobId),
    /// Whether the disk has no space for new entries.
    Full(bool),
    /// The log has failed.
    Failed(String),
    /// The data directory was deleted or replaced.
    DirectoryLost(PathBuf),
    /// The entries that were read for a follower, or to be applied.
    Fetched {
        id: FetchId,
        entries: Vec<Entry>,
    },
    Snapshot(SnapshotResult<S>),
}

/// An event from the process of the node.
pub(crate) enum LocalEvent {
    Disk(DiskEvent<NodeMachine>),
    /// A question of the HTTP server. It is not a [`Request`], because those wait while the disk
    /// lags, and then the answers matter most.
    Monitor(MonitorRequest),
    Stop,
}

/// The sending ends of the queues.
pub(crate) struct Inbox {
    pub requests: mpsc::Sender<Request>,
    pub peers: mpsc::Sender<QueuedPeerEvent>,
    pub local: mpsc::UnboundedSender<LocalEvent>,
}

impl Clone for Inbox {
    fn clone(&self) -> Self {
        Self {
            requests: self.requests.clone(),
            peers: self.peers.clone(),
            local: self.local.clone(),
        }
    }
}

impl fmt::Debug for Inbox {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Inbox").finish_non_exhaustive()
    }
}

/// The receiving ends of the queues, for the node loop.
pub(crate) struct InboxReceivers {
    pub requests: mpsc::Receiver<Request>,
    pub peers: mpsc::Receiver<QueuedPeerEvent>,
    pub local: mpsc::UnboundedReceiver<LocalEvent>,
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
