//! Tests of the divergence check: which members count as diverged or outvoted, and when to scan.

use raft_core::ChangeStep;
use raft_node_machine::hash::Scanned;

use super::hashes::OwnHashes;
use super::*;
use crate::parts::testing::{Actions, Cluster, Probe, TIMEOUT, member, sent};

/// Three members whose hashes the test chooses.
struct Members {
    cluster: Cluster,
    parts: [Comparisons; 3],
}

impl Members {
    fn new() -> Self {
        let mut cluster = Cluster::new();
        for local in &mut cluster.nodes {
            local.applied = Index::ZERO;
        }
        Self {
            cluster,
            parts: Default::default(),
        }
    }

    fn apply(&mut self, count: u64, outputs: [u64; 3]) {
        for (local, output) in self.cluster.nodes.iter_mut().zip(outputs) {
            for _ in 0..count {
                local.applied = local.applied.next();
                local.hashes.add_output(local.applied, output);
            }
        }
    }

    fn scan(&mut self, states: [u64; 3]) {
        self.apply(1, [0; 3]);
        for (local, state) in self.cluster.nodes.iter_mut().zip(states) {
            let scanned = Scanned {
                hash: Some(state),
                bytes: 1 << 30,
            };
            local.hashes.begin_scan();
            local.hashes.end_scan(local.applied, Ok(scanned));
        }
        self.exchange();
    }

    fn restart(&mut self, at: usize) {
        let local = &mut self.cluster.nodes[at];
        local.identity.boot.0 += 1;
        let copied_at = local.hashes.copied_at;
        local.hashes = OwnHashes::default();
        local.hashes.copied_at = copied_at;
        local.hashes.restart(local.applied);
        self.parts[at] = Comparisons::default();
        self.exchange();
    }

    /// Simulates that the member at position `at` replaces its state with a copy of another
    /// member's.
    fn copy(&mut self, at: usize) {
        let local = &mut self.cluster.nodes[at];
        local.hashes.copied_at = local.applied;
        local.hashes.restart(local.applied);
        self.exchange();
    }

    /// Delivers hash reports until no member sends any more.
    fn exchange(&mut self) {
        let backend = Probe::backend();
        for _ in 0..10 {
            let mut is_resting = true;
            for from in 0..3 {
                let mut out = Actions::new();
                let local = &mut self.cluster.nodes[from];
                local.ticks += u64::from(TIMEOUT);
                self.parts[from].tick(&backend, local, &mut out);

                let from = local.me();
                for (to, message) in sent(&mut out) {
                    let PeerMessage::Hashes(report) = message else {
                        panic!("{message:?}");
                    };
                    let to = to as usize - 1;
                    self.parts[to].receive(from, &report, &backend, &mut self.cluster.nodes[to]);
                    is_resting = false;
                }
            }
            if is_resting {
                return;
            }
        }
        panic!("the reports do not end");
    }

    fn verdicts(&self) -> [&str; 3] {
        self.parts.each_ref().map(|part| match part.divergence() {
            Some(divergence) if divergence.is_outvoted => "outvoted",
            Some(_) => "differs",
            None => "equal",
        })
    }

    fn entries(&self, at: usize) -> std::ops::RangeInclusive<u64> {
        self.parts[at].divergence().unwrap().entries.clone()
    }
}

#[test]
fn a_different_output_is_reported_until_a_restart_and_equal_states() {
    let mut members = Members::new();
    members.apply(4, [1, 1, 1]);
    members.apply(1, [2, 1, 1]);
    members.apply(4, [1, 1, 1]);
    members.scan([7, 7, 7]);
    assert_eq!(members.verdicts(), ["outvoted", "differs", "differs"]);

    members.restart(0);
    assert_eq!(members.verdicts(), ["outvoted", "differs", "differs"]);
    assert_eq!(members.entries(0), 5..=5);

    members.scan([7, 7, 7]);
    assert_eq!(members.verdicts(), ["equal"; 3]);
}

#[test]
fn a_failed_scan_or_another_format_is_not_comparable() {
    let mut members = Members::new();
    members.scan([7, 7, 7]);
    let [first, second, third] = &mut members.cluster.nodes;

    first.hashes.begin_scan();
    first
        .hashes
        .end_scan(first.applied, Err("it has failed".into()));
    let backend = Probe::backend();
    let mut report = own_hashes(&backend, third);
    report.format ^= 1;
    members.parts[1].receive(member(3), &report, &backend, second);

    assert!(!members.parts[0].is_comparable(first));
    assert!(!members.parts[1].is_comparable(second));
    assert!(members.parts[2].is_comparable(third));
}

#[test]
fn one_output_among_many_without_a_report_is_found() {
    let mut members = Members::new();
    members.apply(3, [1, 1, 1]);
    members.restart(2);
    assert_eq!(members.verdicts(), ["equal"; 3]);

    members.apply(1, [1, 1, 2]);
    members.apply(10_000, [1, 1, 1]);
    members.exchange();
    assert_eq!(members.entries(0), 4..=2048);
}

#[test]
fn a_different_state_outlasts_restarts_of_all_members_in_turn() {
    let mut members = Members::new();
    members.scan([7, 7, 7]);
    members.apply(5, [1, 1, 1]);
    members.scan([8, 8, 9]);

    for at in 0..3 {
        members.restart(at);
        assert_eq!(members.verdicts(), ["differs", "differs", "outvoted"]);
        assert_eq!(members.entries(at), 2..=7);
    }
}

#[test]
fn without_an_agreeing_majority_no_member_is_outvoted() {
    let mut members = Members::new();
    members.apply(1, [1, 2, 3]);
    members.exchange();
    assert_eq!(members.verdicts(), ["differs"; 3]);
}

#[test]
fn a_copy_and_its_source_outvote_nobody() {
    let mut members = Members::new();
    members.scan([7, 7, 7]);
    members.copy(2);

    for at in 0..3 {
        members.apply(1, [2, 1, 2]);
        members.scan([9, 8, 9]);
        assert_eq!(members.verdicts(), ["differs"; 3]);
        members.restart(at);
    }
}

#[test]
fn a_copy_is_a_witness_of_a_difference_that_begins_later() {
    let mut members = Members::new();
    members.apply(1, [1, 1, 1]);
    members.copy(2);
    members.scan([7, 7, 7]);

    members.restart(1);
    members.scan([9, 8, 9]);
    assert_eq!(members.verdicts(), ["differs", "outvoted", "differs"]);
}

#[test]
fn a_majority_that_splits_outvotes_nobody_any_more() {
    let mut members = Members::new();
    members.scan([8, 8, 9]);
    members.scan([7, 8, 9]);
    assert_eq!(members.verdicts(), ["differs"; 3]);
}

#[test]
fn a_member_that_has_not_seen_an_output_is_no_witness_of_it() {
    let mut members = Members::new();
    members.apply(1, [1, 2, 1]);
    members.restart(2);
    assert_eq!(members.verdicts(), ["differs", "differs", "equal"]);
}

#[test]
fn a_state_may_have_differed_before_the_first_different_output() {
    let mut members = Members::new();
    members.scan([7, 7, 7]);
    members.apply(5, [1, 1, 1]);
    members.apply(1, [1, 1, 2]);
    members.scan([8, 8, 9]);
    assert_eq!(members.entries(0), 2..=7);
}

#[test]
fn a_removed_member_causes_no_alarm() {
    let mut members = Members::new();
    members.scan([8, 8, 9]);
    members.cluster.change(vec![ChangeStep::Remove(member(3))]);

    let local = members.cluster.leader();
    local.ticks += u64::from(TIMEOUT);
    members.parts[0].tick(&Probe::backend(), local, &mut Actions::new());
    assert_eq!(members.parts[0].divergence(), None);
}

#[test]
fn only_an_entry_or_a_restart_needs_another_scan() {
    let needs_scan = |members: &Members| members.parts[0].needs_scan(&members.cluster.nodes[0]);
    let mut members = Members::new();
    members.scan([7, 7, 7]);
    assert!(!needs_scan(&members));

    members.restart(1);
    assert!(needs_scan(&members));

    members.scan([7, 7, 7]);
    members.apply(1, [1, 1, 1]);
    assert!(needs_scan(&members));
}

#[test]
fn a_state_of_a_gibibyte_is_scanned_after_hours() {
    let mut members = Members::new();
    members.scan([7, 7, 7]);

    let local = members.cluster.leader();
    local.config.compare_ticks = Some(1);
    for is_due in [false, false, true] {
        local.ticks += ticks_in(Duration::from_hours(1));
        assert_eq!(members.parts[0].is_scan_due(local), is_due);
    }
}

#[test]
fn a_rollback_that_repeats_a_boot_number_is_no_difference() {
    let mut members = Members::new();
    members.restart(0);
    members.apply(4, [1, 1, 1]);
    members.scan([7, 7, 7]);

    let local = &mut members.cluster.nodes[0];
    local.identity.boot.0 -= 1;
    local.config.core.seed += 1;
    members.restart(0);
    members.apply(4, [1, 1, 1]);
    members.scan([8, 8, 8]);

    assert_eq!(members.verdicts(), ["equal"; 3]);
}
