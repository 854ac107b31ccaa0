//! The requests that connections send to the node loop, and the waiters for their results.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use raft_core::{Index, LogId, NodeId, Status, Term};
use raft_node_machine::wire::SnapshotHead;
use raft_node_machine::{EntryReply, StateSnapshot};
use raft_node_protocol::access::Caller;
use raft_node_protocol::{Header, Protocol, Reply, RequestError, ScrubReport};
use raft_node_replica::{Freshness, MemberCommand, NotApplied, ReadRequest, WriteFailure};
use tokio::sync::{mpsc, oneshot};

use super::responder::Responder;
use super::response::{command_response, not_applied_error};
use crate::service::{Admit, BackendOf, Context, ErrorOf, NodePermission, ProtocolOf, Service};

/// The sending end of the node loop's request queue.
pub(crate) type RequestQueue<S> = mpsc::Sender<LoopRequest<S>>;

/// An encoded command, and the waiter for its result.
pub type Write<P> = (Bytes, WriteWaiter<P>);

/// A copy of the state for a backup. None while a snapshot replaces the state.
pub(crate) type BackupState = Option<(SnapshotHead, StateSnapshot)>;

/// A request to the node loop, on behalf of a client or an operator.
pub(crate) enum LoopRequest<S: Service> {
    /// Propose a batch of commands, and serve a batch of reads.
    Batch {
        writes: Vec<Write<ProtocolOf<S>>>,
        reads: Vec<ReadRequest<ReadWaiter<S>>>,
    },
    /// Propose a command, but only if this node is the leader of `term`.
    WriteInTerm {
        term: Term,
        write: Write<ProtocolOf<S>>,
    },
    /// A stale read of the node's own application, which also accepts the state of a node that has
    /// found no leader since its start.
    ReadReplayed(ReadCallback<S>),
    Stream(StreamRequest<S>),
    Status(StatusRequest<S>),
    /// Take an image of the state for a backup, if that state gives the caller permission.
    Backup {
        caller: Caller,
        reply: oneshot::Sender<Result<BackupState, ErrorOf<S>>>,
    },
    /// Change the membership.
    ChangeMembership {
        change: MemberCommand,
        reply: oneshot::Sender<ChangeOutcome>,
    },
    /// Transfer leadership to the node `to`, or else to the most suitable node.
    TransferLeadership {
        to: Option<NodeId>,
        reply: oneshot::Sender<Result<NodeId, NotApplied>>,
    },
    /// Return the scrub report, if the caller has permission.
    Scrub {
        caller: Caller,
        /// Whether to start a scrub first.
        start: bool,
        reply: oneshot::Sender<Result<Option<ScrubReport>, ErrorOf<S>>>,
    },
    /// Start a round of the node loop, because deferred work can continue.
    Wake,
}

impl<S: Service> LoopRequest<S> {
    /// The number of client requests that this message carries.
    pub(crate) fn count(&self) -> usize {
        match self {
            Self::Batch { writes, reads } => writes.len() + reads.len(),
            _ => 1,
        }
    }
}

/// Requests of one client for the status of the node.
pub(crate) struct StatusRequest<S: Service> {
    pub(crate) user: Bytes,
    /// The size of the data directory, in bytes.
    pub(crate) disk_bytes: u64,
    pub(crate) responders: Vec<Responder<ProtocolOf<S>>>,
}

/// The outcome of a membership change.
#[derive(Debug)]
pub(crate) enum ChangeOutcome {
    /// The change is committed, or was not needed. `status` is the leader's status afterwards.
    Done { changed: bool, status: Box<Status> },
    /// The change has to wait for this reason, which should end soon.
    Deferred(&'static str),
    /// The change was certainly not made.
    Rejected(NotApplied),
    /// The change may have been made, or may be made later.
    Unknown,
}

/// Where to send the result of a command.
#[derive(Debug)]
pub enum WriteWaiter<P: Protocol> {
    /// The connection of the client that sent the command.
    Client(Responder<P>),
    /// A client whose write was rejected. It gets the error only after another command has
    /// completed, so that it sees that command's effect.
    Rejected(Box<(Responder<P>, RequestError<P::Error>)>),
    /// A write that fair queueing has admitted. It holds its permit until it completes.
    WithPermit(Box<WriteWaiter<P>>, WriteCostPermit),
    /// A caller within this process, which uses no client connection.
    Internal(oneshot::Sender<Result<(LogId, EntryReply), WriteFailure>>),
}

/// A guard that adds the cost of a write to the total cost in progress, until the write completes.
#[derive(Debug)]
pub struct WriteCostPermit {
    in_progress: Arc<AtomicUsize>,
    work: usize,
}

impl WriteCostPermit {
    /// Creates a permit that adds the cost `work` to the counter `in_progress` until it is dropped.
    pub fn new(in_progress: Arc<AtomicUsize>, work: usize) -> Self {
        in_progress.fetch_add(work, Ordering::Relaxed);
        Self { in_progress, work }
    }
}

impl Drop for WriteCostPermit {
    fn drop(&mut self) {
        self.in_progress.fetch_sub(self.work, Ordering::Relaxed);
    }
}

/// A callback that receives the state, or the reason why the state cannot be read.
pub type ReadCallback<S> = Box<dyn FnOnce(Result<&BackendOf<S>, NotApplied>) + Send>;

/// Where to send the result of a read.
pub enum ReadWaiter<S: Service> {
    /// A client that waits for the service's reply.
    Client(PendingRead<S::Rules>),
    /// A client that only asks whether a read succeeds.
    Confirm {
        caller: Caller,
        responder: Responder<ProtocolOf<S>>,
    },
    /// A caller within this process, which uses no client connection.
    Internal(ReadCallback<S>),
}

/// A client's read that has not been served yet.
#[derive(Debug)]
pub struct PendingRead<A: Admit> {
    pub request: A::Read,
    pub caller: Caller,
    pub responder: Responder<A::Protocol>,
}

/// A request to open, change or end a stream, which the node loop passes to the service.
pub struct StreamRequest<S: Service> {
    pub request: <S::Rules as Admit>::Stream,
    pub caller: Caller,
    /// Holds the request's share of the quotas until it is processed, even if it gets no response.
    pub responder: Responder<ProtocolOf<S>>,
    /// The streams of the request's connection, unless the connection has closed meanwhile.
    pub streams: Weak<S::Streams>,
}

impl<P: Protocol> WriteWaiter<P> {
    /// Whether the client's connection has ended, so that nobody gets the result.
    pub fn is_closed(&self) -> bool {
        matches!(self, Self::Client(client) if client.is_closed())
    }

    /// Sends the command's result to the waiter.
    pub fn complete(self, header: Header, result: Result<(LogId, EntryReply), WriteFailure>) {
        match self {
            Self::Client(client) => client.respond(command_response(header, result)),
            Self::Rejected(rejected) => {
                let (client, error) = *rejected;
                client.send(header, Err(error));
            }
            // Dropping the permit lets the next write begin.
            Self::WithPermit(write, _permit) => write.complete(header, result),
            Self::Internal(sender) => {
                let _ = sender.send(result);
            }
        }
    }

    /// Returns the waiting client's responder, or the waiter itself if it has no client connection.
    pub fn into_responder(self) -> Result<Responder<P>, Self> {
        match self {
            Self::Client(client) => Ok(client),
            Self::Rejected(rejected) => Ok(rejected.0),
            Self::WithPermit(write, _permit) => write.into_responder(),
            Self::Internal(_) => Err(self),
        }
    }
}

/// Creates a read of this process, which needs no permission.
pub(crate) fn internal_read<S: Service>(
    freshness: Freshness,
    read: ReadCallback<S>,
) -> ReadRequest<ReadWaiter<S>> {
    ReadRequest {
        freshness,
        min_applied: Index::ZERO,
        waiter: ReadWaiter::Internal(read),
    }
}

impl<S: Service> ReadWaiter<S> {
    /// Creates a waiter that only reports whether the read succeeds.
    pub(crate) fn notify(outcome_sender: oneshot::Sender<Result<(), NotApplied>>) -> Self {
        Self::Internal(Box::new(move |state| {
            let _ = outcome_sender.send(state.map(|_| ()));
        }))
    }

    /// Serves the read from the current state. If the read has to wait for the next entry, returns
    /// a new request for it.
    #[must_use]
    pub fn serve(self, service: &mut S, context: &mut Context<'_, S>) -> Option<ReadRequest<Self>> {
        match self {
            Self::Client(read) => {
                let waiting = service.serve_read(read, context)?;
                return Some(ReadRequest {
                    // Skip the quorum check when the read is retried, because leadership was
                    // already confirmed.
                    freshness: Freshness::Stale,
                    min_applied: context.view().applied.plus(1),
                    waiter: Self::Client(waiting),
                });
            }
            Self::Confirm { caller, responder } => {
                let allowed = S::authorize(context.backend(), &caller, NodePermission::User);
                responder.send(context.header(), allowed.map(|()| Reply::Confirmed));
            }
            Self::Internal(inspect) => inspect(Ok(context.backend())),
        }
        None
    }

    /// Fails the read, and sends the reason to the waiter.
    pub fn fail(self, header: Header, reason: NotApplied) {
        match self {
            Self::Client(PendingRead { responder, .. }) | Self::Confirm { responder, .. } => {
                responder.send(header, Err(not_applied_error(reason)));
            }
            Self::Internal(inspect) => inspect(Err(reason)),
        }
    }
}
