//! The interface between the simulator and an application: a state machine with its clients.

use std::time::Duration;

use bytes::Bytes;
use fastrand::Rng;
use raft_core::{Index, LogId};
use raft_kv_api::MemberAddresses;
use raft_kv_files::history::Archive;
use raft_kv_state::Store;
use raft_log_sim::SimDisk;
use raft_net_tcp::{Frame, Hello};
use raft_node_machine::EntryReply;
use raft_node_protocol::wire::encode_command;
use raft_node_protocol::{Command, OpaqueCommand};
use raft_node_replica::{Backend, NotApplied, ReadRequest, Replica, WriteFailure};
use raft_node_runtime::StatusInputs;
use tokio::sync::oneshot;

use crate::clock::Clock;
use crate::coverage::Marks;
use crate::event_queue::Time;
use crate::invariants::Violation;
use crate::network::{LinkId, Path};
use crate::node::backend::SimBackend;
use crate::setup::Setup;
use crate::trace::TraceEvent;

/// The output of the application's state machine.
pub(crate) type Output<A> = <<A as App>::Backend as Backend>::Output;

/// The replica of an application's state machine.
pub(crate) type AppReplica<A> = Replica<<A as App>::Backend, <A as App>::Write, <A as App>::Read>;

/// The channel for the result of a test write.
pub(crate) type TestWriteSender = oneshot::Sender<Result<(LogId, EntryReply), WriteFailure>>;

/// A state machine, its clients, and the code at the nodes that serves them.
///
/// The key-value store is one application. [`Workload`](crate::Workload) is the interface for
/// others.
pub(crate) trait App: Sized {
    /// The state of a node.
    type Backend: SimBackend;
    /// The waiters of a write, a read and a status request: where to send each result.
    type Write;
    type Read;
    type Status;

    /// Whether commands have sessions. Only then can a leader start a divergence check.
    const HAS_SESSIONS: bool;

    /// Creates the state for a node with this disk, and with a release that supports cluster
    /// versions up to `version_max`.
    fn new_backend(
        &self,
        setup: &Setup,
        host: usize,
        disk: &SimDisk,
        version_max: u16,
    ) -> Self::Backend;

    /// Returns the last entry in the database on this disk, if the state is a database.
    fn applied_on_disk(_: &SimDisk) -> Option<Result<Index, String>> {
        None
    }

    /// Returns a hash of the whole state. Equal states must have equal hashes.
    fn state_hash(backend: &Self::Backend) -> u64;

    /// Wakes a client at the time that it requested. Each client is woken once at the start.
    fn wake_client(&mut self, client: usize, sim: &mut SimContext<'_, Self>);

    /// The connection of a client to a node is open.
    fn on_connected(
        &mut self,
        client: usize,
        link: LinkId,
        hello: &Hello,
        sim: &mut SimContext<'_, Self>,
    );

    /// The connection of a client was closed, or could not be opened.
    fn on_disconnected(
        &mut self,
        client: usize,
        link: LinkId,
        reason: &str,
        sim: &mut SimContext<'_, Self>,
    );

    /// A client has received a response.
    fn on_response(
        &mut self,
        client: usize,
        link: LinkId,
        frame: Frame,
        sim: &mut SimContext<'_, Self>,
    );

    /// A node has applied an entry. Each entry is reported at least once.
    fn on_entry_applied(&mut self, now: Time, at: LogId, command: Option<&Bytes>) {
        let _ = (now, at, command);
    }

    /// The clock of a node has changed.
    fn clock_changed(&mut self, now: Time, host: usize, clock: Clock) {
        let _ = (now, host, clock);
    }

    /// A node has accepted the connection of a client.
    fn on_client_accepted(
        &mut self,
        replica: &AppReplica<Self>,
        link: LinkId,
        sim: &mut SimContext<'_, Self>,
    ) {
        let _ = (replica, link, sim);
    }

    /// A node has applied another membership, and sends the addresses to its clients.
    fn members_changed(
        &mut self,
        replica: &AppReplica<Self>,
        members: MemberAddresses,
        sim: &mut SimContext<'_, Self>,
    ) {
        let _ = (replica, members, sim);
    }

    /// A node has received a request.
    fn on_request(
        &mut self,
        replica: &mut AppReplica<Self>,
        link: LinkId,
        frame: Frame,
    ) -> ClientRequest<Self>;

    /// A node is about to propose the writes of a round.
    fn select_writes(
        &mut self,
        replica: &mut AppReplica<Self>,
        batch: &mut Vec<(Bytes, Self::Write)>,
    ) {
        let _ = (replica, batch);
    }

    /// Runs a background job that is due. See [`Effect::StartJob`].
    fn run_job(&mut self, host: usize, sim: &mut SimContext<'_, Self>) {
        let _ = (host, sim);
    }

    /// A node has finished a round.
    fn after_round(&mut self, replica: &mut AppReplica<Self>, sim: &mut SimContext<'_, Self>) {
        let _ = (replica, sim);
    }

    /// A node that was told to stop has finished its last round.
    fn after_last_round(&mut self, replica: &mut AppReplica<Self>, sim: &mut SimContext<'_, Self>) {
        let _ = (replica, sim);
    }

    /// The connection of a client is closed at the node.
    fn client_closed(&mut self, host: usize, link: LinkId) {
        let _ = (host, link);
    }

    /// The process of a node has ended.
    fn node_stopped(&mut self, host: usize) {
        let _ = host;
    }

    /// Returns the waiter for a test write of `health`. None if commands have no sessions.
    fn test_write_waiter(_: TestWriteSender) -> Option<Self::Write> {
        None
    }

    /// Encodes a write with this payload, in a session that cannot exist. So it is replicated like
    /// any other write, but changes nothing.
    fn write_without_effect(payload: Bytes) -> Bytes {
        let operation = OpaqueCommand {
            version: 1,
            command: payload,
        };
        encode_command(&Command {
            operation: Some(operation),
            ..Command::without_effect()
        })
    }

    /// A node has the result of a write.
    fn on_write_result(
        &mut self,
        replica: &AppReplica<Self>,
        waiter: Self::Write,
        result: Result<(LogId, Output<Self>), WriteFailure>,
        sim: &mut SimContext<'_, Self>,
    );

    /// A node can serve a read now, or the read has failed.
    fn on_read_result(
        &mut self,
        replica: &mut AppReplica<Self>,
        waiter: Self::Read,
        result: Result<(), NotApplied>,
        sim: &mut SimContext<'_, Self>,
    );

    /// A node reports its status.
    fn report_status(
        &mut self,
        inspection: &StatusInputs<'_, Self::Backend, Self::Write, Self::Read>,
        waiter: Self::Status,
        sim: &mut SimContext<'_, Self>,
    );

    /// Pauses or resumes the clients. Paused clients start no operations, and only finish the open
    /// ones.
    fn set_clients_paused(&mut self, is_paused: bool);

    /// Returns whether clients send commands that need the newer cluster version.
    fn sends_newer_commands(&self) -> bool {
        false
    }

    /// Lets clients send no more commands that need the newer cluster version. No operation may be
    /// open, because all attempts of a write must declare the same version.
    fn stop_newer_commands(&mut self) {}

    /// Returns the number of acknowledged operations.
    fn acknowledged_count(&self) -> u64;

    /// Returns the number of operations that overlapped with another one on the same key.
    fn concurrent_count(&self) -> u64;

    /// Returns the number of open operations.
    fn open_operation_count(&self) -> usize;

    /// Returns the sum of the revisions that all watches have reached.
    fn watched_revisions(&self) -> u64 {
        0
    }

    /// The cluster has recovered with these nodes. The others never come back.
    fn on_cluster_recovered(&mut self, hosts: &[usize]) {
        let _ = hosts;
    }

    /// A local request was not accepted, because the node does not run.
    fn call_failed(&mut self, call: LocalRequest<Self>) {
        let _ = call;
    }

    /// Checks the whole history at the end of a run. Records coverage marks in `marks`. `stores`
    /// are the key-value stores of the nodes that were never corrupted, with their history files.
    fn check_history(&mut self, stores: &[(Store, Archive)], marks: &mut Marks) -> HistoryResult;
}

/// Counts the time spans that overlap with at least one other span.
pub(crate) fn concurrent(spans: impl Iterator<Item = (u64, u64)>) -> u64 {
    let mut spans: Vec<(u64, u64)> = spans.collect();
    spans.sort_unstable();

    let mut overlaps = vec![false; spans.len()];
    let mut longest = 0;
    for next in 1..spans.len() {
        // Of the earlier spans, the one with the latest end is the most likely to overlap.
        if spans[next].0 <= spans[longest].1 {
            overlaps[next] = true;
            overlaps[longest] = true;
        }
        if spans[next].1 >= spans[longest].1 {
            longest = next;
        }
    }

    overlaps.into_iter().filter(|overlaps| *overlaps).count() as u64
}

/// The result of the check of a history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum HistoryResult {
    /// The history passes all checks.
    Passed,
    /// The check gave up.
    Inconclusive(String),
    /// The history violates an invariant, such as linearizability.
    Violated(Violation),
}

/// A request of a client, as a node understands it.
pub(crate) enum ClientRequest<A: App> {
    Write(Bytes, A::Write),
    Read(ReadRequest<A::Read>),
    Status(A::Status),
    /// The service has handled the request without the replica. The responses follow after the next
    /// round.
    Handled,
    /// Not a valid request. The node closes the connection.
    HangUp,
}

/// A frame to send.
#[derive(Clone, Debug)]
pub(crate) struct OutgoingFrame {
    pub(crate) kind: u8,
    pub(crate) request_id: u64,
    pub(crate) body: Vec<Bytes>,
}

/// Something that a client or a node wants the simulator to do.
pub(crate) enum Effect<A: App> {
    /// Wake a client.
    Wake { client: usize, at: Time },
    /// Connect a client to a node.
    Connect {
        client: usize,
        link: LinkId,
        address: String,
        cluster: [u8; 16],
        path: Path,
    },
    /// Close the connection of a client.
    Disconnect { link: LinkId },
    /// Send a frame from a client.
    SendRequest { link: LinkId, frame: OutgoingFrame },
    /// Send a frame from a node.
    SendResponse { link: LinkId, frame: OutgoingFrame },
    /// Pass a request to a node without a connection, like an application that embeds the node.
    CallNode { host: usize, call: LocalRequest<A> },
    /// Begin another round of a node loop.
    WakeNode { host: usize },
    /// Call [`App::run_job`] when a thread of this node would have read from its disk.
    StartJob { host: usize },
    /// Give a read back to the replica of a node.
    ReadAgain {
        host: usize,
        read: ReadRequest<A::Read>,
    },
    /// Record in the trace that a client sends a request.
    TraceRequest {
        client: usize,
        operation: Option<usize>,
        link: LinkId,
        write: Option<(u64, u64)>,
    },
    /// Record an event of a client in the trace.
    Trace(TraceEvent),
}

/// A request from the process of the node.
pub(crate) enum LocalRequest<A: App> {
    Write(Bytes, A::Write),
    Read(ReadRequest<A::Read>),
}

/// The context of an application's callbacks: the time, random numbers, and the list of effects
/// that the simulator carries out afterwards.
pub(crate) struct SimContext<'a, A: App> {
    pub(crate) now: Time,
    pub(crate) rng: &'a mut Rng,
    pub(crate) last_link: &'a mut u64,
    pub(crate) effects: &'a mut Vec<Effect<A>>,
}

impl<A: App> SimContext<'_, A> {
    pub(crate) fn emit(&mut self, effect: Effect<A>) {
        self.effects.push(effect);
    }

    pub(crate) fn wake_in(&mut self, client: usize, delay: Duration) {
        let at = self.now + delay;
        self.emit(Effect::Wake { client, at });
    }

    /// Returns the id for a new connection.
    pub(crate) fn new_link_id(&mut self) -> LinkId {
        *self.last_link += 1;
        LinkId(*self.last_link)
    }
}
