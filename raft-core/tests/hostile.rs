//! No sequence of inputs makes the core panic, in any role. The inputs include arbitrary envelopes,
//! wrong and late results from the driver, and crashes. The same inputs always have the same
//! effects.
//!
//! `attack/mod.rs` describes the checks, which the fuzzer uses too.

use std::collections::BTreeSet;

use crate::attack::{Fetched, Input, Milestone, decode, member, run};
use crate::harness::request;
use bytes::Bytes;
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use raft_core::*;

/// Random inputs, which the decoder of the fuzzer makes of random bytes.
fn inputs() -> impl Strategy<Value = Vec<Input>> {
    prop::collection::vec(any::<u8>(), 0..900).prop_map(|bytes| decode(&bytes))
}

fn log_id() -> impl Strategy<Value = LogId> {
    let number = || prop_oneof![20 => 0u64..8, 1 => Just(u64::MAX), 1 => Just((1 << 62) - 1)];
    (number(), number()).prop_map(|(index, term)| LogId::new(index, term))
}

const MILESTONES: [Milestone; 13] = [
    Milestone::Led,
    Milestone::Committed,
    Milestone::Restarted,
    Milestone::Truncated,
    Milestone::Fetched,
    Milestone::TookSnapshot,
    Milestone::SentSnapshot,
    Milestone::InstalledSnapshot,
    Milestone::ServedRead,
    Milestone::ChangedMembership,
    Milestone::Transfer,
    Milestone::Removed,
    Milestone::Rejected,
];

/// The milestones that no run has reached.
fn missed_milestones(reached: &BTreeSet<Milestone>) -> Vec<Milestone> {
    let not_there = |mark: &Milestone| !reached.contains(mark);
    MILESTONES.into_iter().filter(not_there).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    #[ignore = "slow; use cargo xtask test"]
    fn arbitrary_inputs_cause_no_panic_and_are_deterministic(inputs in inputs()) {
        prop_assert_eq!(run(&inputs), run(&inputs));
    }

    /// A single voter says again and again that the node was removed. The node still campaigns, and
    /// the vote of the third one is enough.
    #[test]
    #[ignore = "slow; use cargo xtask test"]
    fn false_removal_notices_from_one_voter_are_ignored(
        lies in prop::collection::vec((log_id(), 0u32..4), 1..60),
    ) {
        let id = request(1);
        let mut inputs = vec![Input::Drain(usize::MAX), Input::Persist(usize::MAX)];
        for (at, ticks) in lies {
            inputs.push(Input::Tick(ticks));
            inputs.push(Input::ReceiveFromMember(2, 0, Message::NotAMember { id, at }));
        }
        inputs.extend(elected());
        let marks = run(&inputs).1;
        prop_assert!(marks.contains(&Milestone::Led) && !marks.contains(&Milestone::Removed));
    }
}

/// Inputs that make the node the leader.
fn elected() -> Vec<Input> {
    let mut inputs = vec![Input::Drain(usize::MAX), Input::Persist(usize::MAX)];
    inputs.extend([3; 6].map(Input::Tick));
    for _ in 0..4 {
        inputs.push(Input::Drain(usize::MAX));
        inputs.push(Input::Persist(usize::MAX));
        inputs.push(Input::PeersAccept(usize::MAX));
    }
    inputs
}

/// Inputs in which both other voters say that the node was removed.
fn removal_inputs() -> Vec<Input> {
    let id = request(1);
    let at = LogId::new(5, 1);
    let says = |voter| Input::ReceiveFromMember(voter, 0, Message::NotAMember { id, at });
    // The voters respond to the node's requests for votes.
    let mut inputs = vec![Input::Drain(usize::MAX), Input::Persist(usize::MAX)];
    inputs.extend([3; 6].map(Input::Tick));
    inputs.extend([says(2), says(3)]);
    inputs
}

/// Inputs in which a later leader sends a snapshot that replaces the node's log.
fn deposing_inputs() -> Vec<Input> {
    let id = request(1);
    let snapshot = Snapshot {
        last: LogId::new(3, 3),
        membership: crate::harness::membership(1..=3),
        membership_at: Raft::BOOTSTRAP_ENTRY,
    };
    vec![
        Input::Propose(3, 1),
        Input::Drain(usize::MAX),
        Input::ReceiveFromMember(2, 1, Message::InstallSnapshot { id, snapshot }),
        Input::Drain(usize::MAX),
        Input::Persist(usize::MAX),
        Input::Drain(usize::MAX),
    ]
}

/// Inputs after which the leader's log is compacted, and a peer has an empty log.
fn lagging_peer_inputs() -> Vec<Input> {
    let mut inputs = Vec::new();
    for _ in 0..3 {
        inputs.push(Input::Propose(3, 1));
        for _ in 0..3 {
            inputs.extend([
                Input::Drain(usize::MAX),
                Input::Persist(usize::MAX),
                Input::PeersAccept(usize::MAX),
                Input::Fetched(Fetched::All),
                Input::Apply(usize::MAX),
                Input::SnapshotTaken(true),
            ]);
        }
    }
    let learner = ChangeStep::Add {
        member: member(4, 4),
        context: Bytes::new(),
        role: MemberRole::Learner,
        priority: 0,
    };
    inputs.extend([
        Input::Change(vec![learner], None),
        Input::Drain(usize::MAX),
        Input::PeerRejects,
        Input::PeerRejects,
        Input::PeerRejects,
    ]);
    inputs
}

/// Shows that the generator is useful. Some runs reach every part of the core, and attack a leader.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn generated_inputs_cover_leadership_and_rare_protocol_states() {
    let mut runner = proptest::test_runner::TestRunner::deterministic();
    let mut led_runs = 0;
    let mut reached = BTreeSet::new();
    for number in 0..300 {
        let mut attack = inputs().new_tree(&mut runner).expect("a tree").current();
        let mut inputs = match number % 20 {
            0 => removal_inputs(),
            10 => [elected(), deposing_inputs()].concat(),
            odd if odd % 2 == 1 => [elected(), lagging_peer_inputs()].concat(),
            _ => elected(),
        };
        inputs.append(&mut attack);
        let marks = run(&inputs).1;
        led_runs += usize::from(marks.contains(&Milestone::Led));
        reached.extend(marks);
    }
    assert!(
        led_runs > 250,
        "only {led_runs} of 300 runs had a leader to attack"
    );
    let missing = missed_milestones(&reached);
    assert!(missing.is_empty(), "no run came to {missing:?}");
}

/// The corpus of the fuzzer reaches every part of the core.
#[test]
fn fuzz_corpus_is_deterministic_and_covers_rare_protocol_states() {
    let mut reached = BTreeSet::new();
    let mut files = 0;
    for file in std::fs::read_dir("fuzz/corpus/attack").unwrap() {
        let path = file.unwrap().path();
        let inputs = decode(&std::fs::read(&path).unwrap());
        let result = std::panic::catch_unwind(|| (run(&inputs), run(&inputs)));
        let (first, again) = result.unwrap_or_else(|panic| {
            eprintln!("with {}", path.display());
            std::panic::resume_unwind(panic)
        });
        assert_eq!(first, again, "{}", path.display());
        reached.extend(first.1);
        files += 1;
    }
    assert!(files >= 20, "only {files} files");
    let missing = missed_milestones(&reached);
    assert!(
        missing.is_empty(),
        "the corpus does not come to {missing:?}"
    );
}
