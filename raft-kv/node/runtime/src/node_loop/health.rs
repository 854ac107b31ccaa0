//! Tracks the recent leaders, commits and the apply lag, for health checks and the status page.

use std::collections::VecDeque;
use std::time::Duration;

use raft_core::{Envelope, Index, Message, NodeId, Term};
use raft_node_replica::ticks::ticks_to_duration;

use crate::monitoring::SeenLeader;

/// Limit on the length of the history of recent leaders.
const RECENT_LEADERS_MAX: usize = 4;
/// Commit indexes that arrive within this many ticks share one entry of
/// [`HealthTracker::unapplied`].
const APPLY_LAG_SAMPLE_TICKS: u64 = 10;
/// Limit on the entries of [`HealthTracker::unapplied`]. The newest entry then covers all later
/// indexes.
const APPLY_LAG_SAMPLES_MAX: usize = 32;
/// A node counts as making progress for this long after it has applied an entry.
const APPLY_STALL_THRESHOLD: Duration = Duration::from_secs(1);

/// The history of recent leaders, and the apply lag. Times are in ticks since the loop's start.
#[derive(Debug, Default)]
pub(super) struct HealthTracker {
    leader: Option<(NodeId, Term)>,
    leader_since: u64,
    /// The most recent leaders, newest first.
    recent_leaders: VecDeque<LeaderRecord>,
    /// The highest commit index that the node has heard of.
    committed: Index,
    /// The commit index at the end of the last round, and when it was reached.
    last_commit: (Index, u64),
    /// The last applied index, and when it was reached.
    applied: Index,
    applied_at: u64,
    /// Samples of the commit indexes that are not applied yet, oldest first. Each has the tick at
    /// which the node learned of the first index that the sample covers.
    unapplied: VecDeque<(u64, Index)>,
}

#[derive(Debug)]
struct LeaderRecord {
    node: NodeId,
    term: Term,
    since_tick: u64,
    /// How long the node was leaderless before. `None` for the first leader since the start.
    leaderless_ticks_before: Option<u64>,
}

impl HealthTracker {
    /// Records the leader's commit index from an `AppendEntries` or a heartbeat.
    pub(super) fn observe_leader_commit(&mut self, envelope: &Envelope) {
        if let Message::AppendEntries { commit, .. } | Message::Heartbeat { commit, .. } =
            &envelope.message
        {
            self.committed = self.committed.max(*commit);
        }
    }

    /// Records the state at the end of a round of the loop. `applied` is the last applied index.
    pub(super) fn record_round(
        &mut self,
        leader: Option<(NodeId, Term)>,
        committed: Index,
        applied: Index,
        now: u64,
    ) {
        if leader != self.leader {
            if let Some((node, term)) = leader {
                let leaderless_ticks = match self.leader {
                    None => now.saturating_sub(self.leader_since),
                    Some(_) => 0,
                };
                // Record no leaderless time before the first leader, because this node has just
                // started.
                let leaderless_ticks_before =
                    (!self.recent_leaders.is_empty()).then_some(leaderless_ticks);
                self.recent_leaders.push_front(LeaderRecord {
                    node,
                    term,
                    since_tick: now,
                    leaderless_ticks_before,
                });
                self.recent_leaders.truncate(RECENT_LEADERS_MAX);
            }

            self.leader = leader;
            self.leader_since = now;
        }

        self.committed = self.committed.max(committed);
        if self.committed > self.last_commit.0 {
            self.last_commit = (self.committed, now);
        }
        self.record_applied(applied, now);
    }

    /// Updates the samples of the apply lag. Under load, a node is always a few entries behind the
    /// commit index. So the lag is the age of the oldest committed entry that is not applied.
    fn record_applied(&mut self, applied: Index, now: u64) {
        if applied != self.applied {
            self.applied = applied;
            self.applied_at = now;
        }

        self.unapplied.retain(|(_, index)| *index > applied);
        let is_full = self.unapplied.len() >= APPLY_LAG_SAMPLES_MAX;
        match self.unapplied.back_mut() {
            // Merge the commit index into the last sample, so that a busy node needs little memory.
            // Merging can only overestimate the lag.
            Some((since, index)) if is_full || now - *since < APPLY_LAG_SAMPLE_TICKS => {
                *index = self.committed;
            }
            Some((_, index)) if *index == self.committed => {}
            _ if self.committed > applied => self.unapplied.push_back((now, self.committed)),
            _ => {}
        }
    }

    /// Returns the most recent leaders, newest first.
    pub(super) fn recent_leaders(&self, now: u64) -> Vec<SeenLeader> {
        let seen = |record: &LeaderRecord| SeenLeader {
            node: record.node.0,
            term: record.term.0,
            seen_ago: ticks_to_duration(now.saturating_sub(record.since_tick)),
            leaderless_before: record.leaderless_ticks_before.map(ticks_to_duration),
        };
        self.recent_leaders.iter().map(seen).collect()
    }

    /// How long the node has known the same leader, or has known none.
    pub(super) fn time_since_leader_change(&self, now: u64) -> Duration {
        ticks_to_duration(now.saturating_sub(self.leader_since))
    }

    /// How long ago the node last learned that the cluster has committed an entry.
    pub(super) fn time_since_last_commit(&self, now: u64) -> Duration {
        let (_, learned_at) = self.last_commit;
        ticks_to_duration(now.saturating_sub(learned_at))
    }

    /// Returns how long ago the node learned of its oldest committed but unapplied entry, or zero
    /// if there is none.
    pub(super) fn apply_lag(&self, now: u64) -> Duration {
        let oldest = self.unapplied.front();
        let lag = oldest.map_or(0, |(since, _)| now.saturating_sub(*since));
        ticks_to_duration(lag)
    }

    /// Whether the node has recently applied an entry, which tells an overloaded node from a stuck
    /// one.
    pub(super) fn has_applied_recently(&self, now: u64) -> bool {
        ticks_to_duration(now.saturating_sub(self.applied_at)) <= APPLY_STALL_THRESHOLD
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEADER: Option<(NodeId, Term)> = Some((NodeId(1), Term(5)));

    #[test]
    fn apply_lag_stays_small_if_a_node_is_always_a_few_entries_behind() {
        let mut health = HealthTracker::default();
        for now in 0..1_000 {
            health.record_round(LEADER, Index(now + 30), Index(now), now);
            let lag = health.apply_lag(now);
            assert!(lag <= ticks_to_duration(30 + APPLY_LAG_SAMPLE_TICKS));
        }
        assert!(health.unapplied.len() <= APPLY_LAG_SAMPLES_MAX);
    }

    #[test]
    fn an_overloaded_node_falls_behind_but_makes_progress() {
        let mut health = HealthTracker::default();
        for now in 0..1_000 {
            health.record_round(LEADER, Index(now), Index(now / 2), now);
        }
        assert!(health.apply_lag(1_000) >= ticks_to_duration(500));
        assert!(health.has_applied_recently(1_000));
    }

    #[test]
    fn apply_lag_grows_while_a_node_applies_nothing() {
        let mut health = HealthTracker::default();
        for now in 0..1_000 {
            health.record_round(LEADER, Index(now + 1), Index(1), now);
        }
        assert_eq!(health.apply_lag(1_000), ticks_to_duration(999));
        assert!(!health.has_applied_recently(1_000));
        assert!(health.unapplied.len() <= APPLY_LAG_SAMPLES_MAX);
        health.record_round(LEADER, Index(1_000), Index(1_000), 1_001);
        assert_eq!(health.apply_lag(1_001), Duration::ZERO);
    }

    #[test]
    fn recent_leaders_are_recorded_with_the_leaderless_time_between_them() {
        let mut health = HealthTracker::default();
        let mut record = |leader: Option<(u64, u64)>, now| {
            let leader = leader.map(|(node, term)| (NodeId(node), Term(term)));
            health.record_round(leader, Index(1), Index(1), now);
        };
        record(None, 10);
        record(Some((1, 5)), 40);
        record(Some((1, 5)), 50);
        record(None, 100);
        record(Some((2, 6)), 121);
        let leader = |node, term, ago, after: Option<u64>| SeenLeader {
            node,
            term,
            seen_ago: Duration::from_millis(ago),
            leaderless_before: after.map(Duration::from_millis),
        };
        assert_eq!(
            health.recent_leaders(200),
            [leader(2, 6, 790, Some(210)), leader(1, 5, 1_600, None)]
        );
    }
}
