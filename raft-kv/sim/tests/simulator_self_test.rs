//! Tests the simulator itself. Single faults can be left out, bugs are found, and failing runs are
//! shrunk. `cargo xtask sim` runs many seeds, and `cargo xtask ci --only replay` checks that a seed
//! is always the same run.

use std::collections::BTreeSet;
use std::io::{self, Read};
use std::time::Duration;

use bytes::Bytes;
use raft_core::LogId;
use raft_kv_sim::linearizability::Model;
use raft_kv_sim::{
    Chain, Fault, Faults, Occurrence, Report, Setup, Workload, run_database, run_kv, run_workload,
    shrink,
};
use raft_node_machine::{
    AnyMachine, ApplyError, EntryReply, Machine, SessionSettings, Sessions, State, StateMachine,
    StateSnapshot,
};
use raft_node_protocol::wire::encode_command;
use raft_node_protocol::{Command, OpaqueCommand};
use serde::{Deserialize, Serialize};

/// A run with a shorter time of faults. These tests run without optimization.
fn short_setup(seed: u64) -> Setup {
    Setup {
        horizon: Duration::from_secs(15),
        ..Setup::draw(seed)
    }
}

fn assert_no_violation(report: &Report) {
    let seed = report.setup.seed;
    assert!(
        report.violation.is_none(),
        "seed {seed}: {:?}\nreplay: cargo xtask sim --seed {seed}",
        report.violation
    );
    assert!(report.acknowledged >= 200, "seed {seed} did too little");
}

/// In the first run, a client stayed at a removed node that had rejected its requests to end
/// watches. In the second, the check L1 counted a planned leadership transfer as an election
/// without a cause. In the third, a node that had lost its log never learned the leader's address.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn regression_seeds_of_orchestrated_runs_have_no_violations() {
    for seed in [734_842_170, 734_842_196, 376_387_387] {
        let setup = Setup {
            is_orchestrated: true,
            ..Setup::draw(seed)
        };
        assert_no_violation(&run_kv(&setup, false));
    }
}

/// Node 2 knows only node 3, which moves and then loses its disk. L3 expected node 2 to follow
/// members that it cannot tell from copies.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn stranded_node_is_no_violation() {
    assert_no_violation(&run_kv(&Setup::draw(298_376_951), false));
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn runs_without_faults_have_no_violations() {
    let mut hashes = BTreeSet::new();
    for nodes in [1, 3, 5] {
        let setup = Setup {
            nodes,
            faults: Faults::NONE,
            ..short_setup(11)
        };
        let report = run_kv(&setup, false);
        assert_no_violation(&report);
        // There is a second election if the leader is among the nodes that are stopped after the
        // faults.
        assert!(report.elections <= 2, "{nodes} nodes");
        assert!(report.occurrences.is_empty());
        assert!(hashes.insert(report.hash), "different runs, one hash");
    }
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn reads_at_all_nodes_are_linearizable() {
    let at_leader = Setup {
        nodes: 3,
        faults: Faults::NONE,
        ..short_setup(11)
    };
    let at_all = Setup {
        reads_at_all_nodes: true,
        ..at_leader.clone()
    };

    let report = run_kv(&at_all, false);
    assert_no_violation(&report);
    assert_ne!(report.hash, run_kv(&at_leader, false).hash);
}

/// Each purpose has its own random numbers.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn disabling_a_fault_class_does_not_change_the_other_faults() {
    // These two add long phases to the end of a run.
    let faults = Faults::ALL.without(Fault::Rot).without(Fault::Standby);
    let all = Setup {
        faults,
        ..short_setup(3)
    };
    let some = Setup {
        faults: faults.without(Fault::Kill),
        ..all.clone()
    };
    let came = |setup| {
        let report = run_kv(setup, false);
        assert_no_violation(&report);
        let mut occurrences = report.occurrences;
        occurrences.sort_unstable();
        occurrences
    };
    let with: Vec<Occurrence> = came(&all)
        .into_iter()
        .filter(|occurrence| occurrence.fault != Fault::Kill)
        .collect();
    assert_eq!(came(&some), with);
}

/// A state machine with an optional planted bug.
#[derive(Default)]
struct Sum {
    total: u64,
    bug: Bug,
    /// A number that differs between processes. It is not part of the state, but one of the bugs
    /// uses it.
    process_number: u64,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Bug {
    #[default]
    None,
    /// The result depends on the process.
    NotDeterministic,
    /// Some replies are the previous sum.
    StaleReply,
}

static PROCESS_COUNT: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(0);

impl StateMachine for Sum {
    type Output = u64;

    fn apply(&mut self, _at: LogId, command: &Bytes) -> Result<u64, ApplyError> {
        let before = self.total;
        self.total += command.len() as u64;
        if self.bug == Bug::NotDeterministic && self.total.is_multiple_of(50) {
            self.total += self.process_number % 2;
        }
        Ok(match self.bug {
            Bug::StaleReply if self.total.is_multiple_of(10) => before,
            _ => self.total,
        })
    }

    fn snapshot(&self) -> StateSnapshot {
        let state = self.total;
        StateSnapshot::new(move |out| out.write_all(&state.to_le_bytes()))
    }

    fn empty(&self) -> Self {
        Self {
            total: 0,
            bug: self.bug,
            process_number: self.process_number,
        }
    }

    fn restore(&mut self, _at: LogId, from: &mut dyn Read) -> io::Result<()> {
        let mut state = [0; 8];
        from.read_exact(&mut state)?;
        self.total = u64::from_le_bytes(state);
        Ok(())
    }
}

struct SumModel;

impl Model for SumModel {
    type Input = u64;
    type Output = u64;
    type State = u64;
    type Next = Option<u64>;

    fn initial(&self) -> u64 {
        0
    }

    fn step(&self, state: &u64, input: &u64, output: Option<&u64>) -> Option<u64> {
        let sum = state + input;
        output.is_none_or(|output| *output == sum).then_some(sum)
    }
}

struct SumWorkload(Bug);

impl Workload for SumWorkload {
    type Machine = Sum;
    type Model = SumModel;

    fn machine(&self) -> Sum {
        Sum {
            total: 0,
            bug: self.0,
            process_number: PROCESS_COUNT.fetch_add(1, std::sync::atomic::Ordering::Relaxed),
        }
    }

    fn model(&self) -> SumModel {
        SumModel
    }

    fn state_hash(machine: &Sum) -> u64 {
        machine.total
    }

    fn ask(&self, rng: &mut fastrand::Rng) -> u64 {
        rng.u64(0..3)
    }

    fn command(&self, ask: &u64) -> Option<Bytes> {
        (*ask > 0).then(|| Bytes::from(vec![0; *ask as usize]))
    }

    fn written(&self, _ask: &u64, output: u64) -> u64 {
        output
    }

    fn read(&self, machine: &Sum, _ask: &u64) -> u64 {
        machine.total
    }
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn correct_custom_state_machine_has_no_violations() {
    for seed in [1, 2] {
        assert_no_violation(&run_workload(&short_setup(seed), SumWorkload(Bug::None)));
    }
}

/// A typed state with sessions, as `Replicated` runs it.
#[derive(Default, Serialize, Deserialize)]
struct Total(u64);

impl State for Total {
    type Command = u64;
    type Output = u64;

    fn apply(&mut self, add: u64) -> u64 {
        self.0 += add;
        self.0
    }
}

fn total(sessions: &Sessions<AnyMachine>) -> u64 {
    sessions.downcast_ref::<Machine<Total>>().unwrap().state().0
}

struct TypedSumWorkload;

impl Workload for TypedSumWorkload {
    type Machine = Sessions<AnyMachine>;
    type Model = SumModel;

    fn machine(&self) -> Self::Machine {
        Sessions::with_erased_type(Machine::<Total>::default(), SessionSettings::default())
    }

    fn model(&self) -> SumModel {
        SumModel
    }

    fn state_hash(machine: &Self::Machine) -> u64 {
        total(machine)
    }

    fn ask(&self, rng: &mut fastrand::Rng) -> u64 {
        rng.u64(0..3)
    }

    fn command(&self, ask: &u64) -> Option<Bytes> {
        let command = Machine::<Total>::encode_command(ask).unwrap();
        let custom = OpaqueCommand {
            version: 1,
            command,
        };
        let command = Command {
            operation: Some(custom),
            ..Command::register_session()
        };
        (*ask > 0).then(|| encode_command(&command))
    }

    fn written(&self, _ask: &u64, output: EntryReply) -> u64 {
        match output {
            EntryReply::Machine(output) => {
                Machine::<Total>::decode_output(&output.whole()).unwrap()
            }
            EntryReply::Session(reply) => panic!("{reply:?}"),
        }
    }

    fn read(&self, machine: &Self::Machine, _ask: &u64) -> u64 {
        total(machine)
    }
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn typed_state_with_sessions_has_no_violations() {
    for seed in [1, 2] {
        assert_no_violation(&run_workload(&short_setup(seed), TypedSumWorkload));
    }
}

#[test]
fn simulator_detects_a_nondeterministic_state_machine() {
    let setup = Setup {
        nodes: 3,
        ..short_setup(1)
    };
    let violation = run_workload(&setup, SumWorkload(Bug::NotDeterministic))
        .violation
        .unwrap();
    assert!(violation.invariant.starts_with("I5"), "{violation}");
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn simulator_detects_a_wrong_reply_and_shrinks_the_run() {
    let setup = short_setup(1);
    let run = |setup: &Setup| run_workload(setup, SumWorkload(Bug::StaleReply));
    let report = run(&setup);
    let violation = report.violation.as_ref().unwrap();
    assert!(violation.invariant.starts_with("I14"), "{violation}");
    let small = shrink(report, 60, run);
    let violation = small.violation.as_ref().unwrap();
    assert!(violation.invariant.starts_with("I14"), "{violation}");
    assert!(small.setup.faults == Faults::NONE, "{:?}", small.setup);
    assert_eq!((small.setup.nodes, small.setup.clients), (1, 1));
    assert!(small.setup.horizon < setup.horizon / 2, "{:?}", small.setup);
    assert_eq!(run(&small.setup).hash, small.hash);
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn database_run_survives_power_cuts_and_is_deterministic() {
    let setup = Setup {
        nodes: 3,
        faults: Faults::NONE.with(Fault::Power).with(Fault::FullDisk),
        ..short_setup(2)
    };

    let report = run_database(&setup, Chain, false);
    assert_eq!(report.violation, None, "{}", report.setup.command());
    assert!(!report.occurrences.is_empty());
    assert_eq!(run_database(&setup, Chain, false).hash, report.hash);
}
