//! What connections pass to the node loop, and who waits for the result.

use bytes::Bytes;
use raft_core::{LogId, NodeId, Status, Term};
use tokio::sync::{mpsc, oneshot};

use super::connection::Responder;
use super::long_writes;
use super::membership_change::MemberCommand;
use super::reads::{self, StoreRead};
use super::response;
use super::watch_streams::WatchRequest;
use crate::access::Caller;
use crate::api::{FileCheck, Reply, RequestError};
use crate::node::ReplicaState;
use crate::node::history::Archive;
use crate::node::replica::{NotDone, ReadRequest, Replica, View, WriteFailure};
use crate::node::{EntryReply, NodeMachine, StateSnapshot, status};
use crate::store::large_value::without_evicted;
use crate::store::{Item, Store};
use crate::wire::SnapshotHead;

/// The queue of the node loop for requests.
pub(crate) type RequestQueue = mpsc::Sender<LoopRequest>;

/// The node as an answer sees it. The answer to a read may change what the state machine keeps
/// besides the replicated state.
pub struct Context<'a, S> {
    pub machine: &'a mut S,
    pub view: View,
    /// The history files of the key-value store.
    pub archive: &'a Archive,
}

impl<'a, S: ReplicaState> Context<'a, S> {
    pub(crate) fn of<W, R>(replica: &'a mut Replica<S, W, R>) -> Self {
        let view = replica.view();
        let (machine, archive) = replica.machine_with_archive();
        Self {
            machine,
            view,
            archive,
        }
    }
}

/// What the node loop has to do for clients or operators.
pub(crate) enum LoopRequest {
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
    /// Report on the check of the files, if the rights allow that to the caller.
    CheckFiles {
        caller: Caller,
        /// Whether to start one first.
        start: bool,
        answer: oneshot::Sender<Result<Option<FileCheck>, RequestError>>,
    },
    /// Begin a round, because there is work that had to wait.
    Wake,
}

impl LoopRequest {
    /// The number of requests in it.
    pub(crate) fn count(&self) -> usize {
        match self {
            Self::Batch { writes, reads } => writes.len() + reads.len(),
            _ => 1,
        }
    }
}

/// Requests of one client for the status of the node.
pub(crate) struct StatusRequest {
    pub(super) user: Bytes,
    /// The size of the data directory, in bytes.
    pub(super) disk_bytes: u64,
    pub(super) responders: Vec<Responder>,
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
pub(crate) enum ClientWrite {
    /// A client.
    Client(Responder),
    /// A client whose write has found no space. It waits for the command that makes the store full,
    /// so that it finds the alarm when it has the error.
    NoSpace(Responder),
    /// A write that has its turn.
    Long(Box<ClientWrite>, long_writes::Permit),
    /// A function of this process.
    Process(oneshot::Sender<Result<(LogId, EntryReply), WriteFailure>>),
}

/// A function that gets the state, or the reason why it cannot be read.
pub(crate) type ReadCallback = Box<dyn FnOnce(Result<&NodeMachine, NotDone>) + Send>;

/// Someone who waits for a read.
#[allow(
    clippy::large_enum_variant,
    reason = "nearly all reads are from clients, and a box would cost each an allocation"
)]
pub(crate) enum ClientRead {
    /// A client that waits for the answer from the store.
    Client(PendingRead),
    /// A function of this process.
    Process(ReadCallback),
}

/// The read of a client, until it is answered.
#[derive(Debug)]
pub(crate) struct PendingRead {
    pub(super) request: StoreRead,
    pub(super) user: Bytes,
    pub(super) responder: Responder,
}

impl PendingRead {
    /// Reads without waiting for the disk. Returns the items whose values the reply lacks, too.
    pub(super) fn read(
        &self,
        term: Term,
        store: Option<&mut Store>,
        archive: &Archive,
    ) -> (Result<Reply, RequestError>, Vec<Item>) {
        without_evicted(|fetch| {
            reads::read_store_with(term, store, archive, &self.user, &self.request, fetch)
        })
    }

    /// Answers from the state, or passes the error on.
    pub(super) fn answer(
        self,
        view: &View,
        mut store: Option<&mut Store>,
        archive: &Archive,
        result: Result<(), NotDone>,
    ) {
        let term = view.term;
        let user = &self.user;
        let body = reads::read_store(
            term,
            store.as_deref_mut(),
            archive,
            user,
            &self.request,
            result,
        );
        self.responder
            .send(status::header(view, store.as_deref()), body);
    }
}

impl ClientWrite {
    /// Whether the client's connection has ended, so that nobody gets the result.
    pub(super) fn is_closed(&self) -> bool {
        matches!(self, Self::Client(client) if client.is_closed())
    }

    /// Passes the result on.
    pub(crate) fn done(
        self,
        context: &Context<'_, NodeMachine>,
        result: Result<(LogId, EntryReply), WriteFailure>,
    ) {
        let header = status::header(&context.view, context.machine.store());
        match self {
            Self::Client(client) if context.machine.store().is_some() => {
                client.respond(response::for_command(header, result));
            }
            Self::Client(client) => client.respond(response::for_custom(header, result)),
            Self::NoSpace(client) => client.send(header, Err(RequestError::StateFull)),
            // Dropping the permit lets the next long write begin.
            Self::Long(write, _permit) => write.done(context, result),
            Self::Process(waits) => drop(waits.send(result)),
        }
    }

    /// The client that waits, or the function of this process.
    pub(super) fn into_client(self) -> Result<Responder, Self> {
        match self {
            Self::Client(client) | Self::NoSpace(client) => Ok(client),
            Self::Long(write, _permit) => write.into_client(),
            Self::Process(_) => Err(self),
        }
    }
}

impl ClientRead {
    /// A waiter that only reports whether the read succeeds.
    pub(crate) fn notify(whether: oneshot::Sender<Result<(), NotDone>>) -> Self {
        Self::Process(Box::new(move |state| {
            drop(whether.send(state.map(|_| ())));
        }))
    }

    /// Answers from the state machine, or passes the error on.
    pub(crate) fn done(self, context: &mut Context<'_, NodeMachine>, result: Result<(), NotDone>) {
        match self {
            Self::Client(pending) => {
                pending.answer(
                    &context.view,
                    context.machine.store_mut(),
                    context.archive,
                    result,
                );
            }
            Self::Process(inspect) => inspect(result.map(|()| &*context.machine)),
        }
    }
}
