//! Keeps leadership from moving in circles between slow leaders.
//!
//! A leader has more work than its followers. If that work makes it slow, as with a quota on CPU
//! time, each successor becomes slow too. But a successor may also become slow for a reason of its
//! own, and then it should leave as its predecessor did.
//!
//! The result of a transfer tells these cases apart. A transfer has *helped* if the predecessor is
//! also slow as a follower, or if the successor, without being slow, commits entries twice as fast.
//! After two transfers in a row without such a proof, the leader stays for a long time.
//!
//! # Where it enters the protocol
//!
//! - `raft-core/src/election/transfer.rs::send_timeout_now` adds `slow_leader_report` to the
//!   message, and `raft-core/src/election/transfer.rs::on_timeout_now` passes it to
//!   `record_takeover`.
//! - `raft-core/src/election/transfer.rs::best_transfer_target_where` and
//!   `raft-core/src/election/transfer.rs::preferred_leaders` avoid the `slow_predecessor`.
//! - `slow_members.rs` calls `evaluate_takeover` on each tick of a leader, and `impaired_leader.rs`
//!   asks `must_keep_leadership`.

use crate::extensions::health::slow_members::ENTRIES_PER_MEASUREMENT_MIN;
use crate::health;
use crate::raft::Raft;
use crate::types::{Index, NodeId, Term};

/// How many consecutive transfers away from slow leaders are allowed without proof that they
/// helped. With two, each of three voters gets a chance.
const TRANSFERS_WITHOUT_SPEEDUP_MAX: u8 = 2;

/// For how many election timeouts a slow leader keeps leadership after transfers have not helped:
/// half an hour by default.
const KEEP_LEADERSHIP_TIMEOUTS: u64 = 1_800;

/// The report that a slow leader sends to its successor in `TimeoutNow`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct SlowLeader {
    /// How many entries the leader committed per election timeout while it was slow.
    pub commit_rate: u32,
    /// How many consecutive leadership transfers have not been shown to help, including this one.
    pub transfers: u8,
}

/// Whether this node has succeeded a slow leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct SlowLeaderSuccession {
    /// Set if this node has last taken over from a slow leader.
    takeover: Option<Takeover>,
}

/// A leader's record of its takeover from a slow predecessor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Takeover {
    predecessor: NodeId,
    /// The predecessor's report. Its count of transfers becomes 0 once this transfer has proved to
    /// help.
    report: SlowLeader,
    /// The term of the takeover. The record expires with that term, or at `expires_at`.
    term: Term,
    expires_at: u64,
    /// The tick at which the current measurement of the commit rate began, and the commit index at
    /// that time.
    measurement_start: Option<(u64, Index)>,
}

impl Raft {
    /// The report for this leader's successor. `None` unless this leader is slow.
    pub(crate) fn slow_leader_report(&self) -> Option<SlowLeader> {
        Some(SlowLeader {
            commit_rate: self.slow_commit_rate()?,
            transfers: self.transfers_without_speedup().saturating_add(1),
        })
    }

    /// Records that this node has started an election on a `TimeoutNow` of `predecessor`.
    pub(crate) fn record_takeover(&mut self, predecessor: NodeId, slow: Option<SlowLeader>) {
        let stay = KEEP_LEADERSHIP_TIMEOUTS * u64::from(self.config.election_timeout_ticks);
        self.succession.takeover = slow.map(|report| Takeover {
            predecessor,
            report,
            term: self.term,
            expires_at: self.now + stay,
            measurement_start: None,
        });
    }

    /// The node that this leader has recently replaced because it was slow.
    pub(crate) fn slow_predecessor(&self) -> Option<NodeId> {
        self.current_takeover().map(|takeover| takeover.predecessor)
    }

    /// Whether this leader keeps leadership even if it is slow, because recent transfers have not
    /// helped.
    pub(crate) fn must_keep_leadership(&self) -> bool {
        self.transfers_without_speedup() >= TRANSFERS_WITHOUT_SPEEDUP_MAX
    }

    /// Checks whether the transfer to this leader has helped. The leader calls this on each tick.
    pub(crate) fn evaluate_takeover(&mut self, is_slow: bool) {
        let Some(mut takeover) = self.current_takeover() else {
            return;
        };

        let predecessor = takeover.predecessor;
        if health::slow_members(self).any(|(node, _)| node == predecessor) {
            takeover.report.transfers = 0;
        }

        let timeout = u64::from(self.config.election_timeout_ticks);
        match takeover.measurement_start {
            // Discard the measurement while this leader is slow: under a CPU quota, its commit rate
            // only reflects the size of the requests.
            _ if is_slow => takeover.measurement_start = None,
            Some((at, _)) if self.now - at < timeout => {}
            Some((_, commit)) => {
                let goal = 2 * u64::from(takeover.report.commit_rate) + ENTRIES_PER_MEASUREMENT_MIN;
                if self.commit >= commit.plus(goal) {
                    takeover.report.transfers = 0;
                }
                takeover.measurement_start = None;
            }
            None => takeover.measurement_start = Some((self.now, self.commit)),
        }

        self.succession.takeover = Some(takeover);
    }

    fn transfers_without_speedup(&self) -> u8 {
        self.current_takeover()
            .map_or(0, |takeover| takeover.report.transfers)
    }

    /// The takeover from a slow leader, unless it is from an earlier term or has expired.
    fn current_takeover(&self) -> Option<Takeover> {
        self.succession
            .takeover
            .filter(|takeover| takeover.term == self.term && self.now < takeover.expires_at)
    }
}
