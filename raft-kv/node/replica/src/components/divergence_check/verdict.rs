//! Decides what a divergence forbids: an outvoted node must not serve, and without an agreeing
//! majority no node may accept writes. Nothing is repaired, because the minority may be right.
//!
//! Only a *proven* difference has a verdict: one in the outputs of commands, or in a state whose
//! hash is [exact](crate::Backend::HAS_EXACT_STATE_HASH). An application's state may serialize
//! differently although it is equal, so a difference there only raises the alarm.

use raft_core::{Index, MemberId};

use super::DivergenceCheck;
use crate::components::LocalNode;
use crate::wire::Difference;

/// For how many election timeouts a node waits for a majority to agree with it, after it has found
/// a difference. Each member reports its hashes once in a timeout.
const MAJORITY_WAIT_TIMEOUTS: u64 = 3;

/// What a divergence forbids a node to do. The node remembers it across restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// A majority disagrees with this node, so it serves no client.
    Outvoted,
    /// No majority agrees with this node, so it rejects writes when it leads.
    NoMajority,
}

impl Verdict {
    /// Describes the consequence for the node.
    pub(super) const fn consequence(self) -> &'static str {
        match self {
            Self::Outvoted => "it serves no clients",
            Self::NoMajority => "no majority agrees with it, so it accepts no writes",
        }
    }
}

/// A verdict from before the node's start.
#[derive(Clone, Copy, Debug)]
pub(super) struct RememberedVerdict {
    verdict: Verdict,
    /// The end of the log at the start. Entries before it are replayed, and prove nothing.
    log_end: Index,
}

impl DivergenceCheck {
    /// Applies a verdict from before the start, until a majority has the same state as this node.
    pub(crate) fn remember_verdict(&mut self, verdict: Verdict, local: &mut LocalNode) {
        let Some(raft) = local.raft() else { return };
        let log_end = raft.last().index;

        self.remembered = Some(RememberedVerdict { verdict, log_end });
        local.verdict = Some(verdict);
        local.is_outvoted = verdict == Verdict::Outvoted;
        local.report_unusable();
    }

    /// Whether so many voters differ from this node that it is about to get a verdict.
    pub(crate) fn awaits_verdict(&self, local: &LocalNode) -> bool {
        self.undecided_since_ticks.is_some() && !self.may_agree_with_majority(local)
    }

    /// Decides the verdict on the differences that are known now.
    pub(super) fn decide_verdict(
        &mut self,
        has_exact_state_hash: bool,
        local: &LocalNode,
    ) -> Option<Verdict> {
        self.review_remembered_verdict(local);
        let remembered = self.remembered.map(|remembered| remembered.verdict);

        let mut proven: Vec<_> = self.differences().collect();
        proven
            .retain(|(_, difference)| has_exact_state_hash || difference.output_runs_xor.is_some());

        let me = local.me().node.0;
        let mut outvoted = proven
            .iter()
            .map(|(_, difference)| difference.outvoted_node);
        if remembered == Some(Verdict::Outvoted) || outvoted.any(|node| node == Some(me)) {
            self.undecided_since_ticks = None;
            return Some(Verdict::Outvoted);
        }

        if !proven
            .iter()
            .any(|&(member, difference)| self.is_undecided(member, difference, local))
        {
            self.undecided_since_ticks = None;
            return remembered;
        }

        let since_ticks = *self.undecided_since_ticks.get_or_insert(local.now_ticks);
        if local.now_ticks >= since_ticks + local.timeouts_to_ticks(MAJORITY_WAIT_TIMEOUTS) {
            return Some(Verdict::NoMajority);
        }
        remembered
    }

    /// Whether a difference from a voter leaves open which side is right, and no operator has
    /// accepted that.
    fn is_undecided(&self, member: MemberId, difference: Difference, local: &LocalNode) -> bool {
        let is_accepted = difference.first_seen <= local.hashes.divergence_accepted_at.0;
        let is_voter = local.core().membership().is_voter(member);
        if is_accepted || !is_voter || difference.outvoted_node == Some(member.node.0) {
            return false;
        }

        // A voter that has missed the output, or has copied its database, outvotes nobody. But its
        // equal state lets writes go on.
        !self.has_equal_majority_since(difference.first_seen, local)
    }

    /// Whether a majority of the voters has had this node's state at `index` or later.
    fn has_equal_majority_since(&self, index: u64, local: &LocalNode) -> bool {
        let voters = local.core().membership().voters();
        let equal_peers = self.peers.iter().filter_map(|(member, peer)| {
            let is_equal = peer.comparison.has_equal_state_since(index);
            is_equal.then_some(member.node)
        });

        let equal = equal_peers.chain([local.me().node]);
        equal.filter(|node| voters.contains(node)).count() > voters.len() / 2
    }

    /// Forgets the verdict from before the start once a majority has this node's state. An operator
    /// can also accept a divergence without a majority, but not the state of an outvoted node.
    fn review_remembered_verdict(&mut self, local: &LocalNode) {
        let Some(RememberedVerdict { verdict, log_end }) = &mut self.remembered else {
            return;
        };
        // A new leader may have truncated the log.
        *log_end = local.core().last().index.min(*log_end);
        let log_end = *log_end;

        let is_accepted =
            *verdict == Verdict::NoMajority && local.hashes.divergence_accepted_at > log_end;
        if is_accepted || self.has_equal_majority_since(log_end.0.max(1), local) {
            self.remembered = None;
        }
    }
}
