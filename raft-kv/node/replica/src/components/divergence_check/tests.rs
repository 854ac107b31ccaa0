//! Tests of the divergence check: which members count as diverged or outvoted, and when to scan.

use raft_core::ChangeStep;
use raft_node_machine::hash::StateScanResult;

use super::hashes::LocalHashes;
use super::*;
use crate::components::testing::{
    Actions, Cluster, ELECTION_TIMEOUT_TICKS, TickRecorder, member, take_sent_messages,
};

/// Three members whose hashes the test chooses.
struct CheckedCluster {
    cluster: Cluster,
    checks: [DivergenceCheck; 3],
}

impl CheckedCluster {
    fn new() -> Self {
        let mut cluster = Cluster::new();
        for local in &mut cluster.nodes {
            local.applied = Index::ZERO;
        }
        Self {
            cluster,
            checks: Default::default(),
        }
    }

    fn apply(&mut self, count: u64, outputs: [u64; 3]) {
        for (local, output) in self.cluster.nodes.iter_mut().zip(outputs) {
            for _ in 0..count {
                local.applied = local.applied.next();
                local.hashes.add_output_hash(local.applied, output);
            }
        }
    }

    fn scan(&mut self, states: [u64; 3]) {
        self.apply(1, [0; 3]);
        for (local, state) in self.cluster.nodes.iter_mut().zip(states) {
            let scanned = StateScanResult {
                hash: Some(state),
                bytes: 1 << 30,
            };
            local.hashes.begin_scan();
            local.hashes.end_scan(local.applied, Ok(scanned));
        }
        self.exchange_reports();
    }

    fn restart(&mut self, at: usize) {
        let local = &mut self.cluster.nodes[at];
        local.identity.boot.0 += 1;
        let copied_at = local.hashes.copied_at;
        local.hashes = LocalHashes::default();
        local.hashes.copied_at = copied_at;
        local.hashes.begin_hash_run(local.applied);
        self.checks[at] = DivergenceCheck::default();
        self.exchange_reports();
    }

    /// Simulates that the member at position `at` replaces its state with a copy of another
    /// member's.
    fn copy_state(&mut self, at: usize) {
        let local = &mut self.cluster.nodes[at];
        local.hashes.copied_at = local.applied;
        local.hashes.begin_hash_run(local.applied);
        self.exchange_reports();
    }

    /// Delivers hash reports until no member sends any more.
    fn exchange_reports(&mut self) {
        let backend = TickRecorder::backend();
        for _ in 0..10 {
            let mut is_idle = true;
            for from in 0..3 {
                let mut out = Actions::new();
                let local = &mut self.cluster.nodes[from];
                local.now_ticks += u64::from(ELECTION_TIMEOUT_TICKS);
                self.checks[from].tick(&backend, local, &mut out);

                let from = local.me();
                for (to, message) in take_sent_messages(&mut out) {
                    let PeerMessage::Hashes(report) = message else {
                        panic!("{message:?}");
                    };
                    let to = to as usize - 1;
                    self.checks[to].receive(from, &report, &backend, &mut self.cluster.nodes[to]);
                    is_idle = false;
                }
            }
            if is_idle {
                return;
            }
        }
        panic!("the reports do not end");
    }

    fn verdicts(&self) -> [&str; 3] {
        self.checks
            .each_ref()
            .map(|check| match check.divergence() {
                Some(divergence) if divergence.is_outvoted => "outvoted",
                Some(_) => "differs",
                None => "equal",
            })
    }

    /// What the members may not do, after they have waited for a majority.
    fn consequences(&mut self) -> [Option<Verdict>; 3] {
        for _ in 0..4 {
            self.exchange_reports();
        }
        self.cluster.nodes.each_ref().map(|local| local.verdict)
    }

    /// Restarts all members at once. Like real nodes, they remember only their verdicts.
    fn restart_all(&mut self) {
        for (check, local) in self.checks.iter_mut().zip(&mut self.cluster.nodes) {
            local.identity.boot.0 += 1;
            local.hashes = LocalHashes::default();
            local.hashes.begin_hash_run(local.applied);
            *check = DivergenceCheck::default();
            if let Some(verdict) = local.verdict {
                check.remember_verdict(verdict, local);
            }
        }
    }

    fn accept_divergence(&mut self) {
        for local in &mut self.cluster.nodes {
            local.hashes.divergence_accepted_at = local.applied;
        }
    }

    fn diverged_entries(&self, at: usize) -> std::ops::RangeInclusive<u64> {
        self.checks[at].divergence().unwrap().entries.clone()
    }
}

#[test]
fn output_divergence_clears_only_after_a_restart_and_a_scan_with_equal_states() {
    let mut members = CheckedCluster::new();
    members.apply(4, [1, 1, 1]);
    members.apply(1, [2, 1, 1]);
    members.apply(4, [1, 1, 1]);
    members.scan([7, 7, 7]);
    assert_eq!(members.verdicts(), ["outvoted", "differs", "differs"]);

    members.restart(0);
    assert_eq!(members.verdicts(), ["outvoted", "differs", "differs"]);
    assert_eq!(members.diverged_entries(0), 5..=5);

    members.scan([7, 7, 7]);
    assert_eq!(members.verdicts(), ["equal"; 3]);
}

#[test]
fn failed_scan_or_different_hash_format_makes_states_incomparable() {
    let mut members = CheckedCluster::new();
    members.scan([7, 7, 7]);
    let [first, second, third] = &mut members.cluster.nodes;

    first.hashes.begin_scan();
    first
        .hashes
        .end_scan(first.applied, Err("it has failed".into()));
    let backend = TickRecorder::backend();
    let mut report = base_hash_report(&backend, third);
    report.format ^= 1;
    members.checks[1].receive(member(3), &report, &backend, second);

    assert!(!members.checks[0].is_comparable(first));
    assert!(!members.checks[1].is_comparable(second));
    assert!(members.checks[2].is_comparable(third));
}

#[test]
fn single_different_output_is_detected_after_many_unreported_entries() {
    let mut members = CheckedCluster::new();
    members.apply(3, [1, 1, 1]);
    members.restart(2);
    assert_eq!(members.verdicts(), ["equal"; 3]);

    members.apply(1, [1, 1, 2]);
    members.apply(10_000, [1, 1, 1]);
    members.exchange_reports();
    assert_eq!(members.diverged_entries(0), 4..=2048);
}

#[test]
fn state_divergence_is_remembered_across_a_rolling_restart() {
    let mut members = CheckedCluster::new();
    members.scan([7, 7, 7]);
    members.apply(5, [1, 1, 1]);
    members.scan([8, 8, 9]);

    for at in 0..3 {
        members.restart(at);
        assert_eq!(members.verdicts(), ["differs", "differs", "outvoted"]);
        assert_eq!(members.diverged_entries(at), 2..=7);
    }
}

#[test]
fn without_an_agreeing_majority_no_member_is_outvoted() {
    let mut members = CheckedCluster::new();
    members.apply(1, [1, 2, 3]);
    members.exchange_reports();
    assert_eq!(members.verdicts(), ["differs"; 3]);
}

#[test]
fn member_and_its_database_copy_count_as_one_vote_on_divergence() {
    let mut members = CheckedCluster::new();
    members.scan([7, 7, 7]);
    members.copy_state(2);

    for at in 0..3 {
        members.apply(1, [2, 1, 2]);
        members.scan([9, 8, 9]);
        assert_eq!(members.verdicts(), ["differs"; 3]);
        members.restart(at);
    }
}

#[test]
fn copied_state_counts_as_a_vote_on_divergence_that_begins_after_the_copy() {
    let mut members = CheckedCluster::new();
    members.apply(1, [1, 1, 1]);
    members.copy_state(2);
    members.scan([7, 7, 7]);

    members.restart(1);
    members.scan([9, 8, 9]);
    assert_eq!(members.verdicts(), ["differs", "outvoted", "differs"]);
}

#[test]
fn member_is_no_longer_outvoted_when_the_majority_diverges_too() {
    let mut members = CheckedCluster::new();
    members.scan([8, 8, 9]);
    members.scan([7, 8, 9]);
    assert_eq!(members.verdicts(), ["differs"; 3]);
}

#[test]
fn member_without_the_hash_of_an_output_does_not_vote_on_that_output() {
    let mut members = CheckedCluster::new();
    members.apply(1, [1, 2, 1]);
    members.restart(2);
    assert_eq!(members.verdicts(), ["differs", "differs", "equal"]);
}

#[test]
fn reported_divergence_range_starts_after_the_last_equal_state() {
    let mut members = CheckedCluster::new();
    members.scan([7, 7, 7]);
    members.apply(5, [1, 1, 1]);
    members.apply(1, [1, 1, 2]);
    members.scan([8, 8, 9]);
    assert_eq!(members.diverged_entries(0), 2..=7);
}

#[test]
fn removing_the_diverged_member_clears_the_divergence() {
    let mut members = CheckedCluster::new();
    members.scan([8, 8, 9]);
    members
        .cluster
        .change_membership(vec![ChangeStep::Remove(member(3))]);

    let local = members.cluster.leader();
    local.now_ticks += u64::from(ELECTION_TIMEOUT_TICKS);
    members.checks[0].tick(&TickRecorder::backend(), local, &mut Actions::new());
    assert_eq!(members.checks[0].divergence(), None);
}

#[test]
fn state_is_rescanned_only_after_a_new_entry_or_a_restart() {
    let needs_scan =
        |members: &CheckedCluster| members.checks[0].needs_scan(&members.cluster.nodes[0]);
    let mut members = CheckedCluster::new();
    members.scan([7, 7, 7]);
    assert!(!needs_scan(&members));

    members.restart(1);
    assert!(needs_scan(&members));

    members.scan([7, 7, 7]);
    members.apply(1, [1, 1, 1]);
    assert!(needs_scan(&members));
}

#[test]
fn scan_interval_of_a_one_gibibyte_state_exceeds_two_hours() {
    let mut members = CheckedCluster::new();
    members.scan([7, 7, 7]);

    let local = members.cluster.leader();
    local.config.divergence_check_ticks = Some(1);
    for is_due in [false, false, true] {
        local.now_ticks += ticks_in(Duration::from_hours(1));
        assert_eq!(members.checks[0].is_scan_due(local), is_due);
    }
}

#[test]
fn disk_rollback_that_repeats_a_boot_number_is_not_reported_as_divergence() {
    let mut members = CheckedCluster::new();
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

#[test]
fn one_member_with_other_outputs_is_excluded_and_stops_no_writes() {
    let mut members = CheckedCluster::new();
    members.apply(1, [1, 2, 1]);
    assert_eq!(
        members.consequences(),
        [None, Some(Verdict::Outvoted), None]
    );

    members.accept_divergence();
    assert_eq!(
        members.consequences(),
        [None, Some(Verdict::Outvoted), None]
    );
}

#[test]
fn difference_in_an_applications_state_alone_has_no_verdict() {
    for states in [[7, 7, 9], [7, 8, 9]] {
        let mut members = CheckedCluster::new();
        members.scan(states);
        assert_eq!(members.consequences(), [None; 3]);
    }
}

#[test]
fn acceptance_covers_a_divergence_while_it_lasts_but_no_later_one() {
    let mut members = CheckedCluster::new();
    members.apply(1, [1, 2, 3]);
    assert_eq!(members.consequences(), [Some(Verdict::NoMajority); 3]);

    members.accept_divergence();
    members.apply(1, [1, 2, 3]);
    assert_eq!(members.consequences(), [None; 3]);

    members.restart_all();
    members.scan([7, 7, 7]);
    members.accept_divergence();
    members.apply(1, [1, 2, 3]);
    assert_eq!(members.consequences(), [Some(Verdict::NoMajority); 3]);
}

#[test]
fn verdict_outlasts_a_restart_of_all_members_until_a_majority_has_equal_states() {
    let mut members = CheckedCluster::new();
    members.apply(10, [1, 2, 3]);
    members.consequences();

    members.restart_all();
    members.scan([7, 8, 9]);
    assert_eq!(members.consequences(), [Some(Verdict::NoMajority); 3]);

    members.restart_all();
    members.scan([7, 7, 9]);
    assert_eq!(
        members.consequences(),
        [None, None, Some(Verdict::NoMajority)]
    );
}

#[test]
fn voter_that_has_missed_the_output_lets_writes_go_on_once_its_state_is_equal() {
    let mut members = CheckedCluster::new();
    members.apply(1, [1, 2, 1]);
    members.restart(2);
    assert_eq!(members.consequences()[0], Some(Verdict::NoMajority));

    members.scan([7, 8, 7]);
    assert_eq!(members.consequences()[0], None);
}

#[test]
fn restart_of_a_diverged_member_makes_a_scan_due_at_once() {
    let mut members = CheckedCluster::new();
    members.scan([7, 7, 9]);
    let [leader, _, third] = &mut members.cluster.nodes;
    leader.config.divergence_check_ticks = Some(1);
    assert!(!members.checks[0].is_scan_due(leader));

    third.hashes.begin_hash_run(third.applied);
    let backend = TickRecorder::backend();
    let report = base_hash_report(&backend, third);
    members.checks[0].receive(member(3), &report, &backend, leader);

    assert!(members.checks[0].is_scan_due(leader));
}

#[test]
fn acceptance_does_not_readmit_an_outvoted_member_after_a_restart() {
    let mut members = CheckedCluster::new();
    members.apply(10, [1, 1, 2]);
    members.consequences();

    members.restart_all();
    members.scan([7, 7, 9]);
    members.accept_divergence();
    assert_eq!(members.consequences()[2], Some(Verdict::Outvoted));
}

#[test]
fn member_and_its_database_copy_keep_accepting_writes_beside_a_third_that_differs() {
    let mut members = CheckedCluster::new();
    members.apply(1, [1, 1, 1]);
    members.copy_state(1);

    members.apply(1, [1, 1, 2]);
    members.scan([7, 7, 9]);
    assert_eq!(members.consequences()[..2], [None, None]);
}

#[test]
fn equal_outputs_outvote_a_member_although_all_states_serialize_differently() {
    let mut members = CheckedCluster::new();
    members.scan([7, 8, 9]);
    members.apply(1, [1, 1, 2]);
    assert_eq!(
        members.consequences(),
        [None, None, Some(Verdict::Outvoted)]
    );
}
