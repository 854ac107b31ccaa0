//! A leader whose disk has stalled steps down, if the disk of another voter is clearly better.
//!
//! All voters may share the fault: their disks are overloaded, or a request hangs on each of them.
//! Then a new leader would be no better, and would step down in turn. So followers report their own
//! stalls, also those that have just ended, and the leader compares them with its own.
//!
//! | stall of | who has it if the fault is shared | the leader steps down if |
//! | --- | --- | --- |
//! | the log | all voters, because all write | the log of one voter is better |
//! | the driver | perhaps only leaders, because they read for others | no voter had a similar one |
//!
//! A leader with a stalled log can still commit on its followers' disks. If those followers cannot
//! reach each other, a successor could not, so the leader stays unless its commits stall too.
//!
//! # Where it enters the protocol
//!
//! - `raft-core/src/step.rs::on_tick` calls `remember_disk_stall`.
//! - `peer_health.rs` reports `own_stalls` to the leader, and
//!   `raft-core/src/election/transfer.rs::best_transfer_target_where` prefers voters without any.
//! - `raft-core/src/replication/leader.rs::on_leader_tick` calls `step_down_if_stalled`.
//! - `raft-core/src/election/transfer.rs::would_lack_quorum` asks `commits_despite_stalled_log`.
//! - If `is_driver_stalled`, `raft-core/src/election/timeout.rs::election_penalty_timeouts` lets
//!   other voters campaign first, and `raft-core/src/election/transfer.rs::on_timeout_now` ignores
//!   a transfer.

use crate::effect::{Effect, Event};
use crate::raft::Raft;
use crate::replication::progress::Progress;
use crate::role::Role;

/// A leader steps down if its stall is more than this many times as long as that of another voter.
const STEP_DOWN_STALL_RATIO: u64 = 2;

/// For how many election timeouts a node reports a stall that has ended.
const REMEMBER_STALL_ELECTION_TIMEOUTS: u64 = 300;

/// The cap on the length of a remembered disk stall, as a multiple of `Config::disk_stall_ticks`.
/// Without it, a long stall in the past would make a leader wait for as long. It also caps a stall
/// that is taken as a sign that all voters have the same fault.
const RECENT_STALL_CAP_IN_STALL_LIMITS: u64 = 5;

/// The longest recent disk stalls of a node, in ticks. Short stalls count as 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Stalls {
    /// The longest stall of a write to the log.
    pub log_ticks: u32,
    /// The longest stall of a disk operation other than a write to the log. See
    /// [`health::set_disk_wait`](crate::health::set_disk_wait). It is at least 1 after a recent
    /// [`Event::ReplicationStalled`], so that leaders of all versions prefer other targets for a
    /// transfer.
    pub driver_ticks: u32,
}

impl Stalls {
    pub(crate) fn longest_ticks(self) -> u32 {
        self.log_ticks.max(self.driver_ticks)
    }
}

/// The current and the recent disk stalls of this node. Times are in ticks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct DiskStall {
    /// For how long a disk operation of the driver has blocked requests. See
    /// [`health::set_disk_wait`](crate::health::set_disk_wait).
    driver_wait_ticks: u64,
    recent_log_stall: RecentStall,
    recent_driver_stall: RecentStall,
    /// The tick at which a stalled leader that has not stepped down reports its stall again.
    next_report_at: u64,
}

/// The longest recent stall of one kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct RecentStall {
    ticks: u64,
    forget_at: u64,
}

/// Reports for how many ticks a stalled disk operation has blocked requests. Pass 0 if there is
/// no stall. The node monitors log writes itself, so report only other operations, such as
/// reads by the state machine.
///
/// When the stall reaches [`Config::disk_stall_ticks`](crate::Config::disk_stall_ticks), a
/// leader steps down, unless no healthier voter can take over. Any other node rejects a leadership
/// transfer, and lets the other voters start an election first.
pub fn set_disk_wait(raft: &mut Raft, ticks: u32) {
    raft.disk_stall.driver_wait_ticks = ticks.into();
}

/// Whether the disk has held up requests for
/// [`Config::disk_stall_ticks`](crate::Config::disk_stall_ticks), without any progress.
#[must_use]
pub fn is_disk_stalled(raft: &Raft) -> bool {
    raft.disk_wait_ticks() >= raft.stall_limit_ticks()
}

impl Raft {
    /// Whether a disk operation of the driver has stalled. The node could then win an election, but
    /// not serve requests. With a stalled log, it cannot win, because its vote does not become
    /// durable.
    pub(crate) fn is_driver_stalled(&self) -> bool {
        self.disk_stall.driver_wait_ticks >= self.stall_limit_ticks()
    }

    fn stall_limit_ticks(&self) -> u64 {
        self.config.disk_stall_ticks.into()
    }

    fn remembered_stall_ticks_max(&self) -> u64 {
        RECENT_STALL_CAP_IN_STALL_LIMITS * self.stall_limit_ticks()
    }

    fn log_wait_ticks(&self) -> u64 {
        let since = self.pending_writes.waiting_since();
        since.map_or(0, |since| self.now - since)
    }

    fn disk_wait_ticks(&self) -> u64 {
        self.log_wait_ticks().max(self.disk_stall.driver_wait_ticks)
    }

    /// Returns `wait` if it is long enough to count as a stall when nodes are compared, and 0
    /// otherwise.
    fn significant_stall_ticks(&self, wait: u64) -> u64 {
        if wait * STEP_DOWN_STALL_RATIO >= self.stall_limit_ticks() {
            wait
        } else {
            0
        }
    }

    pub(crate) fn remember_disk_stall(&mut self) {
        let stall = self.disk_stall;
        self.disk_stall.recent_log_stall =
            self.updated_recent_stall(stall.recent_log_stall, self.log_wait_ticks());
        self.disk_stall.recent_driver_stall =
            self.updated_recent_stall(stall.recent_driver_stall, stall.driver_wait_ticks);
    }

    fn updated_recent_stall(&self, recent: RecentStall, wait: u64) -> RecentStall {
        // Keep a longer remembered stall until it expires. A shorter stall neither replaces nor
        // prolongs it.
        let ticks = self
            .significant_stall_ticks(wait)
            .min(self.remembered_stall_ticks_max());
        if ticks < recent.ticks && self.now < recent.forget_at {
            return recent;
        }
        if ticks == 0 {
            return RecentStall::default();
        }

        let memory =
            REMEMBER_STALL_ELECTION_TIMEOUTS * u64::from(self.config.election_timeout_ticks);
        let forget_at = self.now + memory;
        RecentStall { ticks, forget_at }
    }

    /// This node's longest current or recent stalls, which it reports to the leader.
    pub(crate) fn own_stalls(&self) -> Stalls {
        let longest = |recent: RecentStall, wait| {
            u32::try_from(self.significant_stall_ticks(wait).max(recent.ticks)).unwrap_or(u32::MAX)
        };
        let driver_ticks = longest(
            self.disk_stall.recent_driver_stall,
            self.disk_stall.driver_wait_ticks,
        );
        Stalls {
            log_ticks: longest(self.disk_stall.recent_log_stall, self.log_wait_ticks()),
            driver_ticks: driver_ticks.max(self.may_fail_to_replicate().into()),
        }
    }

    /// Whether another voter, such as the previous leader, has had a similar stall of its driver.
    /// Then the remaining voters may seem better only because they have not led yet.
    fn is_driver_stall_shared(&self) -> bool {
        let is_similar = |peer: &Progress| {
            let ticks =
                u64::from(peer.health.stalls.driver_ticks).min(self.remembered_stall_ticks_max());
            ticks * STEP_DOWN_STALL_RATIO >= self.disk_stall.driver_wait_ticks
        };
        self.best_transfer_target_where(is_similar).is_some()
    }

    /// Whether this leader's log has stalled, but neither its no-op nor a proposal has.
    pub(crate) fn commits_despite_stalled_log(&self) -> bool {
        let Role::Leader(leadership) = &self.role else {
            return false;
        };

        let oldest = leadership.pending_proposals.front();
        let commit_wait = oldest.map_or(0, |proposal| self.now - proposal.proposed_at);
        self.log_wait_ticks() >= self.stall_limit_ticks()
            && self.commit >= leadership.term_start
            && commit_wait < self.stall_limit_ticks()
    }

    /// Whether an election could be won by a voter that needs this leader's stalled log.
    fn is_election_risky(&self) -> bool {
        let voters = self.membership().voters().iter();
        let mut peers = voters.filter_map(|&node| self.responding_peer(node));
        self.commits_despite_stalled_log() && peers.any(|peer| peer.health.needs_leader_for_quorum)
    }

    /// Steps down if the disk has stalled, and another voter can do better. Returns whether it did.
    pub(crate) fn step_down_if_stalled(&mut self) -> bool {
        if !is_disk_stalled(self) {
            return false;
        }
        let Some(term_start) = self
            .leadership_mut()
            .map(|leadership| leadership.term_start)
        else {
            return false;
        };

        // Check separately whether the stall of log writes, or of the driver's other disk
        // operations, justifies stepping down.
        let log_wait = self.log_wait_ticks();
        let driver_wait = self.disk_stall.driver_wait_ticks;
        let log_counts = log_wait >= self.stall_limit_ticks();
        let driver_counts = self.is_driver_stalled() && !self.is_driver_stall_shared();
        let is_much_longer =
            |wait: u64, stall: u32| u64::from(stall) * STEP_DOWN_STALL_RATIO < wait;

        // Require an up-to-date log of a successor. A voter that is behind cannot win, so this node
        // would only be elected again. With the whole log, it takes over without an open election.
        let needed = if self.is_election_risky() {
            self.log.last().index
        } else {
            self.commit.max(term_start)
        };
        let is_better = |peer: &Progress| {
            // Compare a log stall only with the peer's log stalls. It blocks all writes, so even a
            // voter whose reads hang is a better leader.
            peer.match_index >= needed
                && ((log_counts && is_much_longer(log_wait, peer.health.stalls.log_ticks))
                    || (driver_counts
                        && is_much_longer(driver_wait, peer.health.stalls.longest_ticks())))
        };
        let stepped_down = self.best_transfer_target_where(is_better).is_some();

        if stepped_down || self.now >= self.disk_stall.next_report_at {
            self.disk_stall.next_report_at = self.now + self.stall_limit_ticks();
            self.outbox.push(Effect::Event(Event::DiskStalled {
                ticks: self.disk_wait_ticks(),
                stepped_down,
            }));
        }

        if stepped_down {
            self.transfer_without_catch_up(is_better);
            self.become_follower(self.term, None);
        }
        stepped_down
    }
}
