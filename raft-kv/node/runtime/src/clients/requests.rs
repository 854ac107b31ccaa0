//! What connections pass to the node loop, and who waits for the result.

use bytes::Bytes;
use raft_core::{LogId, NodeId, Status};
use raft_node_machine::wire::SnapshotHead;
use raft_node_machine::{EntryReply, StateSnapshot};
use raft_node_protocol::access::Caller;
use raft_node_protocol::{FileCheck, Header, Reply};
use raft_node_replica::{Backend, NotDone, ReadRequest, Replica, View, WriteFailure};
use tokio::sync::{mpsc, oneshot};

use super::membership_change::MemberCommand;
use super::responder::Responder;
use super::response::{for_command, header, not_done};
use crate::service::{BackendOf, ErrorOf, Service};

/// The queue of the node loop for requests.
pub(crate) type RequestQueue<S> = mpsc::Sender<LoopRequest<S>>;

/// The node as an answer sees it. The answer to a read may change what the state machine keeps
/// besides the replicated state.
pub struct Context<'a, T: Backend> {
    pub backend: &'a mut T,
    pub view: View,
}

impl<'a, T: Backend> Context<'a, T> {
    pub fn of<W, R>(replica: &'a mut Replica<T, W, R>) -> Self {
        Self {
            view: replica.view(),
            backend: replica.backend_mut(),
        }
    }
}

/// A command as the log holds it, and who waits for its result.
pub type Write<S> = (Bytes, ClientWrite<S>);

/// A copy of the state for a backup. None while a snapshot replaces the state.
pub(crate) type BackupState = Option<(SnapshotHead, StateSnapshot)>;

/// What the node loop has to do for clients or operators.
pub(crate) enum LoopRequest<S: Service> {
    /// Apply commands, and read.
    Batch {
        writes: Vec<Write<S>>,
        reads: Vec<ReadRequest<ClientRead<S>>>,
    },
    Stream(S::StreamChange),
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
        answer: oneshot::Sender<Result<NodeId, NotDone>>,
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
    pub(super) user: Bytes,
    /// The size of the data directory, in bytes.
    pub(super) disk_bytes: u64,
    pub(super) responders: Vec<Responder<S>>,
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

/// Someone who waits for the result of a command.
#[derive(Debug)]
pub enum ClientWrite<S: Service> {
    /// A client.
    Client(Responder<S>),
    /// A client that gets this error when another command has ended. So it sees what that command
    /// has changed.
    Refused(Box<(Responder<S>, ErrorOf<S>)>),
    /// A write that has its turn.
    Holding(Box<ClientWrite<S>>, S::Turn),
    /// A function of this process.
    Process(oneshot::Sender<Result<(LogId, EntryReply), WriteFailure>>),
}

/// A function that gets the state, or the reason why it cannot be read.
pub type ReadCallback<S> = Box<dyn FnOnce(Result<&BackendOf<S>, NotDone>) + Send>;

/// Someone who waits for a read.
pub enum ClientRead<S: Service> {
    /// A client that waits for the answer of the service.
    Client(PendingRead<S>),
    /// A client that only asks whether a read succeeds.
    Confirm {
        user: Bytes,
        responder: Responder<S>,
    },
    /// A function of this process.
    Process(ReadCallback<S>),
}

/// The read of a client, until it is answered.
#[derive(Debug)]
pub struct PendingRead<S: Service> {
    pub request: S::Read,
    pub caller: Caller,
    pub responder: Responder<S>,
}

impl<S: Service> ClientWrite<S> {
    /// Whether the client's connection has ended, so that nobody gets the result.
    pub fn is_closed(&self) -> bool {
        matches!(self, Self::Client(client) if client.is_closed())
    }

    /// Passes the result on.
    pub(crate) fn done(self, header: Header, result: Result<(LogId, EntryReply), WriteFailure>) {
        match self {
            Self::Client(client) => client.respond(for_command::<S>(header, result)),
            Self::Refused(refused) => {
                let (client, error) = *refused;
                client.send(header, Err(error));
            }
            // Dropping the turn lets the next write begin.
            Self::Holding(write, _turn) => write.done(header, result),
            Self::Process(waits) => drop(waits.send(result)),
        }
    }

    /// The client that waits, or the function of this process.
    pub fn into_client(self) -> Result<Responder<S>, Self> {
        match self {
            Self::Client(client) => Ok(client),
            Self::Refused(refused) => Ok(refused.0),
            Self::Holding(write, _turn) => write.into_client(),
            Self::Process(_) => Err(self),
        }
    }
}

impl<S: Service> ClientRead<S> {
    /// A waiter that only reports whether the read succeeds.
    pub(crate) fn notify(whether: oneshot::Sender<Result<(), NotDone>>) -> Self {
        Self::Process(Box::new(move |state| {
            drop(whether.send(state.map(|_| ())));
        }))
    }

    /// Answers from the current state. Returns the read if it has to wait for the next entry. See
    /// [`Service::answer_read`].
    #[must_use]
    pub(crate) fn answer(
        self,
        service: &S,
        context: &mut Context<'_, S::Backend>,
        has_time: impl FnOnce() -> bool,
    ) -> Option<Self> {
        match self {
            Self::Client(read) => {
                return service
                    .answer_read(read, context, has_time)
                    .map(Self::Client);
            }
            Self::Confirm { user, responder } => {
                let allowed = S::authorize_confirm(context.backend, &user);
                let header = header::<S>(&context.view, context.backend);
                responder.send(header, allowed.map(|()| Reply::Confirmed));
            }
            Self::Process(inspect) => inspect(Ok(context.backend)),
        }
        None
    }

    /// Passes an error on.
    pub(crate) fn fail(self, header: Header, why: NotDone) {
        match self {
            Self::Client(PendingRead { responder, .. }) | Self::Confirm { responder, .. } => {
                responder.send(header, Err(not_done(why)));
            }
            Self::Process(inspect) => inspect(Err(why)),
        }
    }
}
