//! Keeps leadership from moving in circles between slow leaders.
//!
//! A leader has more work than its followers. If that work makes it slow, as with a quota on
//! processor time, each successor becomes slow too. But a successor may also become slow for a
//! reason of its own, and then it should leave as its predecessor did.
//!
//! The result of a transfer tells these cases apart. It was *right* if the predecessor is also slow
//! as a follower, or if the successor, without being slow, commits entries twice as fast. After two
//! transfers in a row without such a proof, the leader stays for a long time.

use crate::extensions::health::slow_members::ENTRIES_MIN;
use crate::raft::Raft;
use crate::types::{Index, NodeId, Term};

/// How many transfers in a row may lack a proof. With two, each of three voters gets a chance.
const TRANSFERS_MAX: u8 = 2;

/// For how many election timeouts the leader then stays: half an hour by default.
const STAY_TIMEOUTS: u64 = 1_800;

/// What a slow leader tells its successor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct SlowLeader {
    /// How many entries the leader committed per election timeout while it was slow.
    pub commit_rate: u32,
    /// How many consecutive leadership transfers have not been shown to help, including this one.
    pub transfers: u8,
}

/// What a leader knows about the slow leader that it has replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Succession {
    predecessor: NodeId,
    /// What the predecessor has told. The count of transfers is 0 once this one was right.
    told: SlowLeader,
    /// All this is forgotten after this term, and at this time.
    term: Term,
    until: u64,
    /// When the present measurement of the rate began, and the commit index at that time.
    measures_since: Option<(u64, Index)>,
}

impl Raft {
    /// What this leader tells its successor. None unless it is slow.
    pub(crate) fn slow_leader(&self) -> Option<SlowLeader> {
        Some(SlowLeader {
            commit_rate: self.slow_commit_rate()?,
            transfers: self.unproven_transfers().saturating_add(1),
        })
    }

    /// This node has started an election because `predecessor` asked for it.
    pub(crate) fn note_takeover(&mut self, predecessor: NodeId, slow: Option<SlowLeader>) {
        let stay = STAY_TIMEOUTS * u64::from(self.config.election_timeout_ticks);
        self.succession = slow.map(|told| Succession {
            predecessor,
            told,
            term: self.term,
            until: self.now + stay,
            measures_since: None,
        });
    }

    /// The node that this leader has recently replaced because it was slow.
    pub(crate) fn slow_predecessor(&self) -> Option<NodeId> {
        self.succession().map(|succession| succession.predecessor)
    }

    /// Whether this leader stays even if it is slow.
    pub(crate) fn must_stay(&self) -> bool {
        self.unproven_transfers() >= TRANSFERS_MAX
    }

    /// Finds out whether the transfer to this leader was right. It calls this on each tick.
    pub(crate) fn judge_succession(&mut self, is_slow: bool) {
        let Some(mut succession) = self.succession() else {
            return;
        };

        let predecessor = succession.predecessor;
        if self.slow_members().any(|(node, _)| node == predecessor) {
            succession.told.transfers = 0;
        }

        let timeout = u64::from(self.config.election_timeout_ticks);
        match succession.measures_since {
            // With a quota, the rate of a slow leader varies with the size of the requests.
            _ if is_slow => succession.measures_since = None,
            Some((at, _)) if self.now - at < timeout => {}
            Some((_, commit)) => {
                let goal = 2 * u64::from(succession.told.commit_rate) + ENTRIES_MIN;
                if self.commit >= commit.plus(goal) {
                    succession.told.transfers = 0;
                }
                succession.measures_since = None;
            }
            None => succession.measures_since = Some((self.now, self.commit)),
        }

        self.succession = Some(succession);
    }

    fn unproven_transfers(&self) -> u8 {
        self.succession()
            .map_or(0, |succession| succession.told.transfers)
    }

    fn succession(&self) -> Option<Succession> {
        self.succession
            .filter(|succession| succession.term == self.term && self.now < succession.until)
    }
}
