//! Simulates other state machines than the key-value store. The clients are in the same process as
//! a node, like users of `raft_node::NodeHandle`.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use fastrand::Rng;
use raft_core::{Index, LogId};
use raft_kv_files::history::Archive;
use raft_kv_state::Store;
use raft_log_sim::SimDisk;
use raft_net_tcp::{Frame, Hello};
use raft_node_machine::{AnyMachine, StateMachine};
use raft_node_replica::{Freshness, MemoryBackend, NotApplied, ReadRequest, WriteFailure};
use raft_node_runtime::StatusInputs;

use crate::app::{
    App, AppReplica, ClientRequest, Effect, HistoryResult, LocalRequest, SimContext, concurrent,
};
use crate::event_queue::Time;
use crate::invariants::{LINEARIZABILITY, Violation};
use crate::linearizability::{History, Model, OperationId, Verdict, check};
use crate::network::LinkId;
use crate::node::recording_machine::RecordingMachine;
use crate::random::random_delay;
use crate::run::{Report, run};
use crate::setup::{Coordination, Setup};

/// The timeout of a request. Afterwards its outcome is unknown.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of steps of the search for an order.
pub(crate) const SEARCH_STEPS_MAX: u64 = 2_000_000;

/// A state machine with its clients. The README has an example.
pub trait Workload {
    /// The state machine under test.
    type Machine: StateMachine;
    /// The model that determines which replies are correct.
    type Model: Model<Input: Clone>;

    /// Creates the state machine.
    fn machine(&self) -> Self::Machine;

    /// Creates the model.
    fn model(&self) -> Self::Model;

    /// Returns a hash of the whole state. The states of the nodes are compared by it after every
    /// entry.
    fn state_hash(machine: &Self::Machine) -> u64;

    /// Generates a request.
    fn ask(&self, rng: &mut Rng) -> <Self::Model as Model>::Input;

    /// Returns the command for a request, or `None` if [`Workload::read`] serves it.
    fn command(&self, ask: &<Self::Model as Model>::Input) -> Option<Bytes>;

    /// Converts the output of a command to a reply.
    fn written(
        &self,
        ask: &<Self::Model as Model>::Input,
        output: <Self::Machine as StateMachine>::Output,
    ) -> <Self::Model as Model>::Output;

    /// Serves a read from the state.
    fn read(
        &self,
        machine: &Self::Machine,
        ask: &<Self::Model as Model>::Input,
    ) -> <Self::Model as Model>::Output;
}

/// Simulates a cluster with another state machine than the key-value store.
///
/// The README of this crate has an example.
pub fn run_workload<W: Workload>(setup: &Setup, workload: W) -> Report {
    let setup = &Setup {
        has_database: false,
        coordination: Coordination::NONE,
        ..setup.clone()
    };
    run(setup, WorkloadApp::new(setup, workload), false)
}

/// A request without a reply.
struct OpenRequest<I> {
    client: usize,
    ask: I,
    id: OperationId,
    deadline: Time,
}

struct WorkloadApp<W: Workload> {
    workload: W,
    hosts: usize,
    /// The node to which each client sends its next request.
    next_hosts: Vec<usize>,
    /// The next node to try if a client knows no leader. Clients try all nodes round-robin, because
    /// removed nodes may refer to each other forever.
    round_robin_counters: Vec<usize>,
    pause: Duration,
    open: BTreeMap<u64, OpenRequest<<W::Model as Model>::Input>>,
    last_waiter: u64,
    history: History<<W::Model as Model>::Input, <W::Model as Model>::Output>,
    acknowledged: u64,
    is_paused: bool,
}

impl<W: Workload> WorkloadApp<W> {
    fn new(setup: &Setup, workload: W) -> Self {
        Self {
            workload,
            hosts: setup.hosts(),
            next_hosts: (0..setup.clients)
                .map(|client| client % setup.nodes)
                .collect(),
            round_robin_counters: (0..setup.clients).collect(),
            pause: Duration::from_millis(150),
            open: BTreeMap::new(),
            last_waiter: 0,
            history: History::new(),
            acknowledged: 0,
            is_paused: false,
        }
    }

    fn send_request(&mut self, client: usize, sim: &mut SimContext<'_, Self>) {
        let ask = self.workload.ask(sim.rng);

        self.last_waiter += 1;
        let waiter = self.last_waiter;
        let id = self
            .history
            .invoke(client as u64, ask.clone(), nanos(sim.now));

        let call = match self.workload.command(&ask) {
            Some(command) => LocalRequest::Write(command, waiter),
            None => LocalRequest::Read(ReadRequest {
                freshness: Freshness::Linearizable,
                min_applied: Index::ZERO,
                waiter,
            }),
        };

        let deadline = sim.now + REQUEST_TIMEOUT;
        self.open.insert(
            waiter,
            OpenRequest {
                client,
                ask,
                id,
                deadline,
            },
        );

        let host = self.next_hosts[client];
        sim.emit(Effect::CallNode { host, call });
    }

    /// Ends requests that have timed out. Their outcome is unknown.
    fn expire_requests(&mut self, now: Time) {
        let late: Vec<u64> = self
            .open
            .iter()
            .filter(|(_, open)| open.deadline <= now)
            .map(|(waiter, _)| *waiter)
            .collect();

        for waiter in late {
            if let Some(open) = self.open.remove(&waiter) {
                // The node may be cut off from the others.
                self.next_hosts[open.client] = (self.next_hosts[open.client] + 1) % self.hosts;
            }
        }
    }

    fn on_rejected(&mut self, waiter: u64, why: &NotApplied) {
        let Some(open) = self.open.remove(&waiter) else {
            return;
        };

        self.history.never_applied(open.id);
        let elsewhere = match why {
            NotApplied::NotLeader {
                leader: Some((node, _)),
            } => (node.0 - 1) as usize,
            // The same node has capacity again later.
            NotApplied::Busy => return,
            _ => {
                self.round_robin_counters[open.client] += 1;
                self.round_robin_counters[open.client]
            }
        };

        self.next_hosts[open.client] = elsewhere % self.hosts;
    }

    fn complete_request(
        &mut self,
        waiter: u64,
        now: Time,
        make: impl FnOnce(&W, &<W::Model as Model>::Input) -> <W::Model as Model>::Output,
    ) {
        if let Some(open) = self.open.remove(&waiter) {
            let output = make(&self.workload, &open.ask);
            self.history.complete(open.id, output, nanos(now));
            self.acknowledged += 1;
        }
    }
}

/// The state machine of a workload, in the form in which a node runs it.
type Boxed<W> = AnyMachine<<<W as Workload>::Machine as StateMachine>::Output>;

fn unboxed<W: Workload>(machine: &Boxed<W>) -> &W::Machine {
    machine.downcast_ref().expect("the workload has created it")
}

pub(crate) fn nanos(time: Time) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

impl<W: Workload> App for WorkloadApp<W> {
    type Backend = MemoryBackend<RecordingMachine<Boxed<W>>>;
    type Write = u64;
    type Read = u64;
    type Status = ();

    const HAS_SESSIONS: bool = false;

    // The state machine has its own versions.
    fn new_backend(&self, _: &Setup, _: usize, _: &SimDisk, _: u16) -> Self::Backend {
        let machine = AnyMachine::new(self.workload.machine());
        let machine =
            RecordingMachine::new(machine, |machine| W::state_hash(unboxed::<W>(machine)));
        MemoryBackend { machine }
    }

    fn state_hash(backend: &Self::Backend) -> u64 {
        backend.machine.current_hash()
    }

    fn wake_client(&mut self, client: usize, sim: &mut SimContext<'_, Self>) {
        self.expire_requests(sim.now);
        if !self.is_paused {
            self.send_request(client, sim);
        }

        // A resting client wakes too, because the rest may end.
        let pause = random_delay(sim.rng, self.pause);
        sim.wake_in(client, pause);
    }

    fn call_failed(&mut self, call: LocalRequest<Self>) {
        let (LocalRequest::Write(_, waiter) | LocalRequest::Read(ReadRequest { waiter, .. })) =
            call;
        self.on_rejected(waiter, &NotApplied::Stopping);
    }

    fn on_write_result(
        &mut self,
        _: &AppReplica<Self>,
        waiter: u64,
        result: Result<(LogId, <W::Machine as StateMachine>::Output), WriteFailure>,
        sim: &mut SimContext<'_, Self>,
    ) {
        match result {
            Ok((_, output)) => self.complete_request(waiter, sim.now, |workload, ask| {
                workload.written(ask, output)
            }),
            Err(WriteFailure::NotApplied(why)) => self.on_rejected(waiter, &why),
            Err(WriteFailure::Unknown) => {
                self.open.remove(&waiter);
            }
        }
    }

    fn on_read_result(
        &mut self,
        replica: &mut AppReplica<Self>,
        waiter: u64,
        result: Result<(), NotApplied>,
        sim: &mut SimContext<'_, Self>,
    ) {
        match result {
            Ok(()) => self.complete_request(waiter, sim.now, |workload, ask| {
                workload.read(unboxed::<W>(&replica.backend().machine.inner), ask)
            }),
            Err(why) => self.on_rejected(waiter, &why),
        }
    }

    // These clients have no connections.

    fn on_connected(&mut self, _: usize, _: LinkId, _: &Hello, _: &mut SimContext<'_, Self>) {}

    fn on_disconnected(&mut self, _: usize, _: LinkId, _: &str, _: &mut SimContext<'_, Self>) {}

    fn on_response(&mut self, _: usize, _: LinkId, _: Frame, _: &mut SimContext<'_, Self>) {}

    fn on_request(&mut self, _: &mut AppReplica<Self>, _: LinkId, _: Frame) -> ClientRequest<Self> {
        ClientRequest::HangUp
    }

    fn report_status(
        &mut self,
        _: &StatusInputs<'_, Self::Backend, u64, u64>,
        (): (),
        _: &mut SimContext<'_, Self>,
    ) {
    }

    fn set_clients_paused(&mut self, is_paused: bool) {
        self.is_paused = is_paused;
    }

    fn acknowledged_count(&self) -> u64 {
        self.acknowledged
    }

    /// Counts all overlapping operations, because they all concern the same state.
    fn concurrent_count(&self) -> u64 {
        concurrent(self.history.operations().map(|operation| {
            let end = operation.returned().unwrap_or(u64::MAX);
            (operation.invoked, end)
        }))
    }

    fn open_operation_count(&self) -> usize {
        self.open.len()
    }

    fn check_history(
        &mut self,
        _: &[(Store, Archive)],
        _marks: &mut crate::coverage::Marks,
    ) -> HistoryResult {
        match check(&self.workload.model(), &self.history, SEARCH_STEPS_MAX) {
            Verdict::Linearizable => HistoryResult::Passed,
            Verdict::NotLinearizable(violation) => HistoryResult::Violated(Violation {
                invariant: LINEARIZABILITY,
                what: violation.to_string(),
            }),
            other => HistoryResult::Inconclusive(format!("{other:?}")),
        }
    }
}
