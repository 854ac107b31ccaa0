//! What connections pass to the node loop, and who waits for the result.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use raft_core::{LogId, NodeId, Status, Term};
use raft_node_machine::wire::SnapshotHead;
use raft_node_machine::{EntryReply, StateSnapshot};
use raft_node_protocol::access::Caller;
use raft_node_protocol::wire::ProtocolVersion;
use raft_node_protocol::{FileCheck, Header, Protocol, Reply, RequestError};
use raft_node_replica::{Freshness, NotApplied, ReadRequest, WriteFailure};
use tokio::sync::{mpsc, oneshot};

use super::membership_change::MemberCommand;
use super::responder::Responder;
use super::response::{for_command, not_applied};
use crate::service::{Admit, BackendOf, Context, ErrorOf, ProtocolOf, Right, Service};

/// The queue of the node loop for requests.
pub(crate) type RequestQueue<S> = mpsc::Sender<LoopRequest<S>>;

/// A command as the log holds it, and who waits for its result.
pub type Write<P> = (Bytes, ClientWrite<P>);

/// A copy of the state for a backup. None while a snapshot replaces the state.
pub(crate) type BackupState = Option<(SnapshotHead, StateSnapshot)>;

/// What the node loop has to do for clients or operators.
pub(crate) enum LoopRequest<S: Service> {
    /// Apply commands, and read.
    Batch {
        writes: Vec<Write<ProtocolOf<S>>>,
        reads: Vec<ReadRequest<ClientRead<S>>>,
    },
    /// Apply a command, if this node leads in that term.
    WriteInTerm {
        term: Term,
        write: Write<ProtocolOf<S>>,
    },
    Stream(StreamRequest<S>),
    Status(StatusRequest<S>),
    /// Copy the state for a backup, if the rights in it allow that to the caller.
    Backup {
        caller: Caller,
        answer: oneshot::Sender<Result<BackupState, ErrorOf<S>>>,
    },
    /// Change the membership.
    Change {
        change: MemberCommand,
        answer: oneshot::Sender<ChangeOutcome>,
    },
    /// Transfer leadership, to this node or to the most suitable one.
    Transfer {
        to: Option<NodeId>,
        answer: oneshot::Sender<Result<NodeId, NotApplied>>,
    },
    /// Report on the check of the files, if the rights allow that to the caller.
    CheckFiles {
        caller: Caller,
        /// Whether to start one first.
        start: bool,
        answer: oneshot::Sender<Result<Option<FileCheck>, ErrorOf<S>>>,
    },
    /// Begin a round, because there is work that had to wait.
    Wake,
}

impl<S: Service> LoopRequest<S> {
    /// The number of requests in it.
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
    /// It is committed, or was not needed. The status is that of the leader afterwards.
    Done { changed: bool, status: Box<Status> },
    /// An earlier change is still in progress.
    InProgress,
    /// It was certainly not made.
    NotMade(NotApplied),
    /// It may have been made, or may be made later.
    Unknown,
}

/// Someone who waits for the result of a command.
#[derive(Debug)]
pub enum ClientWrite<P: Protocol> {
    /// A client.
    Client(Responder<P>),
    /// A client that gets this error when another command has ended. So it sees what that command
    /// has changed.
    Refused(Box<(Responder<P>, RequestError<P::Error>)>),
    /// A write that has its turn.
    Holding(Box<ClientWrite<P>>, WorkPermit),
    /// A function of this process.
    Process(oneshot::Sender<Result<(LogId, EntryReply), WriteFailure>>),
}

/// Counts the work of a write until it is dropped, which is when the write has its result.
#[derive(Debug)]
pub struct WorkPermit {
    in_progress: Arc<AtomicUsize>,
    work: usize,
}

impl WorkPermit {
    /// Adds `work` to `in_progress`.
    pub fn new(in_progress: Arc<AtomicUsize>, work: usize) -> Self {
        in_progress.fetch_add(work, Ordering::Relaxed);
        Self { in_progress, work }
    }
}

impl Drop for WorkPermit {
    fn drop(&mut self) {
        self.in_progress.fetch_sub(self.work, Ordering::Relaxed);
    }
}

/// A function that gets the state, or the reason why it cannot be read.
pub type ReadCallback<S> = Box<dyn FnOnce(Result<&BackendOf<S>, NotApplied>) + Send>;

/// Someone who waits for a read.
pub enum ClientRead<S: Service> {
    /// A client that waits for the answer of the service.
    Client(PendingRead<S::Rules>),
    /// A client that only asks whether a read succeeds.
    Confirm {
        caller: Caller,
        responder: Responder<ProtocolOf<S>>,
    },
    /// A function of this process.
    Process(ReadCallback<S>),
}

/// The read of a client, until it is answered.
#[derive(Debug)]
pub struct PendingRead<A: Admit> {
    pub request: A::Read,
    pub caller: Caller,
    pub responder: Responder<A::Protocol>,
}

/// A request about a stream, on its way to the service.
pub struct StreamRequest<S: Service> {
    pub request: <S::Rules as Admit>::Stream,
    pub caller: Caller,
    /// The protocol of the connection, which decides what the messages of the stream may be.
    pub protocol: ProtocolVersion,
    /// Holds the request's share of the quotas until it is processed, even if it gets no response.
    pub responder: Responder<ProtocolOf<S>>,
    /// The streams of the request's connection, unless the connection has closed meanwhile.
    pub streams: Weak<S::Streams>,
}

impl<P: Protocol> ClientWrite<P> {
    /// Whether the client's connection has ended, so that nobody gets the result.
    pub fn is_closed(&self) -> bool {
        matches!(self, Self::Client(client) if client.is_closed())
    }

    /// Passes the result on.
    pub fn done(self, header: Header, result: Result<(LogId, EntryReply), WriteFailure>) {
        match self {
            Self::Client(client) => client.respond(for_command(header, result)),
            Self::Refused(refused) => {
                let (client, error) = *refused;
                client.send(header, Err(error));
            }
            // Dropping the permit lets the next write begin.
            Self::Holding(write, _permit) => write.done(header, result),
            Self::Process(waits) => drop(waits.send(result)),
        }
    }

    /// The client that waits, or the function of this process.
    pub fn into_client(self) -> Result<Responder<P>, Self> {
        match self {
            Self::Client(client) => Ok(client),
            Self::Refused(refused) => Ok(refused.0),
            Self::Holding(write, _permit) => write.into_client(),
            Self::Process(_) => Err(self),
        }
    }
}

impl<S: Service> ClientRead<S> {
    /// A waiter that only reports whether the read succeeds.
    pub(crate) fn notify(whether: oneshot::Sender<Result<(), NotApplied>>) -> Self {
        Self::Process(Box::new(move |state| {
            drop(whether.send(state.map(|_| ())));
        }))
    }

    /// Answers from the current state. If the read has to wait for the next entry, returns the
    /// request for that.
    #[must_use]
    pub fn answer(
        self,
        service: &mut S,
        context: &mut Context<'_, S>,
    ) -> Option<ReadRequest<Self>> {
        match self {
            Self::Client(read) => {
                let waiting = service.answer_read(read, context)?;
                return Some(ReadRequest {
                    // Its leadership is confirmed already.
                    freshness: Freshness::Stale,
                    min_applied: context.view().applied.plus(1),
                    waiter: Self::Client(waiting),
                });
            }
            Self::Confirm { caller, responder } => {
                let allowed = S::authorize(context.backend(), &caller, Right::User);
                responder.send(context.header(), allowed.map(|()| Reply::Confirmed));
            }
            Self::Process(inspect) => inspect(Ok(context.backend())),
        }
        None
    }

    /// Passes an error on.
    pub fn fail(self, header: Header, why: NotApplied) {
        match self {
            Self::Client(PendingRead { responder, .. }) | Self::Confirm { responder, .. } => {
                responder.send(header, Err(not_applied(why)));
            }
            Self::Process(inspect) => inspect(Err(why)),
        }
    }
}
