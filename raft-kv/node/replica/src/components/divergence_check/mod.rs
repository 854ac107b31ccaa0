//! The divergence check: detects members that have applied the same entries with different results.
//!
//! The backend hashes each command's output. Once per election timeout, each member sends its
//! recent [hashes] to all others, until they have acknowledged them. So an idle cluster sends
//! nothing. Each member compares itself with each other member, [pairwise]. The leader has no
//! special role in this. After a restart, a node also compares its [replay] with its own earlier
//! outputs.
//!
//! A member is *outvoted* by a majority of independent witnesses. A copy of a database has all the
//! faults of its source, so it is a witness only of differences that have begun after the copy.
//! The [verdict] says what the node may still do.
//!
//! A state without a cheap hash needs a *scan*, after the same entry on all members. The leader
//! proposes that entry when there is something new to compare, and less often for a large state.

mod divergence;
pub(crate) mod hashes;
mod pairwise;
pub(crate) mod replay;
#[cfg(test)]
mod tests;
mod verdict;

use std::collections::BTreeMap;
use std::time::Duration;

use raft_core::{Boot, Index, MemberId, NodeId, RoleName};
use raft_node_machine::hash::{HashItemKind, ItemHash};
use raft_node_protocol::wire::hash_state_command;
use raft_node_protocol::{Problem, ProblemKind};

use super::{LocalNode, Outbox};
use crate::Backend;
use crate::ticks::ticks_in;
use crate::wire::{Difference, HashReport, PeerMessage};
pub use divergence::Divergence;
use pairwise::PeerComparison;
use replay::ReplayCheck;
use verdict::RememberedVerdict;
pub use verdict::Verdict;

/// The longest interval between hash reports. It applies if the election timeout is long.
const REPORT_INTERVAL_MAX: Duration = Duration::from_secs(3);
/// The average read rate that state scans stay below, unless scans would be over a day apart.
const SCAN_BYTES_PER_SECOND: u64 = 128 << 10;
/// The longest interval between state scans that a large or idle state can cause.
const SCAN_INTERVAL_MAX: Duration = Duration::from_hours(24);
/// The delay of the first state scan after a restart. It is short, because no member remembers a
/// divergence if all have restarted.
const SCAN_DELAY_AFTER_RESTART: Duration = Duration::from_secs(5);

/// Exchanges hashes with the other members, and detects replica divergence.
#[derive(Debug, Default)]
pub(crate) struct DivergenceCheck {
    pub(crate) replay: ReplayCheck,
    peers: BTreeMap<MemberId, PeerExchange>,
    divergence: Option<Divergence>,
    remembered: Option<RememberedVerdict>,
    /// Since when this node differs from a voter, and no majority is known to agree with it.
    undecided_since_ticks: Option<u64>,
    report_at_ticks: u64,
    /// The number of finished state scans as of the last tick.
    scans_ended: u64,
    /// When the last state scan ended, or was proposed.
    scanned_at_ticks: Option<u64>,
    is_scan_requested: bool,
}

/// The state of the hash exchange with one other member.
#[derive(Debug, Default)]
struct PeerExchange {
    comparison: PeerComparison,
    /// The version ([`HashReport::stamp`]) of the last hash report from the peer.
    received_stamp: Option<u64>,
    /// The version ([`HashReport::stamp`]) of this node's last report that the peer has
    /// acknowledged.
    acked_stamp: Option<u64>,
    wants_reply: bool,
    /// The peer's applied index. `None` unless the peer's hashes have the same format as this
    /// node's.
    applied: Option<Index>,
}

impl DivergenceCheck {
    pub(crate) fn divergence(&self) -> Option<&Divergence> {
        self.divergence.as_ref().or(self.replay.divergence())
    }

    /// The highest index at which this node's whole state was compared with another member's.
    pub(crate) fn last_compared_index(&self) -> Index {
        let all = self
            .peers
            .values()
            .map(|peer| peer.comparison.states_compared_at);
        Index(all.max().unwrap_or(0))
    }

    /// Makes the next state scan due at once, regardless of the scan interval.
    pub(crate) fn request_scan(&mut self) {
        self.is_scan_requested = true;
    }

    /// Whether the state has a hash, and no member has reported hashes of another format.
    pub(crate) fn is_comparable(&self, local: &LocalNode) -> bool {
        let has_other_format =
            |peer: &PeerExchange| peer.received_stamp.is_some() && peer.applied.is_none();
        local.hashes.missing_hash_reason().is_none() && !self.peers.values().any(has_other_format)
    }

    pub(crate) fn problems(&self, local: &LocalNode) -> Vec<Problem> {
        let mut problems = Vec::new();
        problems.extend(self.divergence_problem(local));
        if let Some(reason) = local.hashes.missing_hash_reason() {
            let text = format!("the state cannot be compared with other members: {reason}");
            problems.push(ProblemKind::DivergenceCheckImpossible.with_text(text));
        }
        problems
    }

    /// Describes the divergence, and what it forbids this node to do.
    fn divergence_problem(&self, local: &LocalNode) -> Option<Problem> {
        let consequence = local.verdict.map(Verdict::consequence);
        let text = match (self.divergence(), consequence) {
            (None, None) => return None,
            (Some(divergence), None) => divergence.to_string(),
            (Some(divergence), Some(consequence)) => format!("{divergence}; {consequence}"),
            (None, Some(consequence)) => format!(
                "this node differed from other members before its restart, and no majority has confirmed its state since; {consequence}"
            ),
        };
        Some(ProblemKind::ReplicaDivergence.with_text(text))
    }

    pub(crate) fn tick<B: Backend>(
        &mut self,
        backend: &B,
        local: &mut LocalNode,
        out: &mut impl Outbox,
    ) {
        self.replay.tick(local, out);

        // Send reports at once when a scan ends, because an operator may wait for its result.
        if self.scans_ended != local.hashes.scans_ended {
            self.scans_ended = local.hashes.scans_ended;
            self.scanned_at_ticks = Some(local.now_ticks);
            self.report_at_ticks = local.now_ticks;
        }
        if local.now_ticks < self.report_at_ticks || local.raft().is_none() {
            return;
        }
        self.report_at_ticks = local.now_ticks
            + local
                .timeouts_to_ticks(1)
                .min(ticks_in(REPORT_INTERVAL_MAX));

        self.update_members(local);
        self.update_outvoted_members(B::HAS_EXACT_STATE_HASH, local);
        self.update_verdict(B::HAS_EXACT_STATE_HASH, local);
        self.send_reports(backend, local, out);

        if backend.state_hash().is_none() && self.is_scan_due(local) && self.needs_scan(local) {
            // Propose the entry that makes all members hash their state. If the core rejects it, it
            // is proposed again with the next reports.
            let proposed = local.core_mut().propose(vec![hash_state_command()]);
            if proposed.is_ok() {
                self.is_scan_requested = false;
                self.scanned_at_ticks = Some(local.now_ticks);
            }
        }
    }

    /// Handles a peer's hash report. `from` is the node that the connection's handshake named.
    pub(crate) fn receive<B: Backend>(
        &mut self,
        from: MemberId,
        report: &HashReport,
        backend: &B,
        local: &mut LocalNode,
    ) {
        // Ignore non-members: they raise no alarm, and get no hashes.
        let Some(peer) = self.peers.get_mut(&from) else {
            return;
        };
        peer.received_stamp = Some(report.stamp);
        peer.acked_stamp = report.acknowledged_stamp;
        peer.wants_reply |= report.wants_reply;

        let own = base_hash_report(backend, local);
        peer.applied = match report.output_sums.last() {
            Some(&(index, _)) if report.format == own.format => Some(Index(index)),
            _ => None,
        };
        // A member that differed may have been repaired, and serves nobody until a scan shows that.
        self.is_scan_requested |= peer.comparison.may_be_repaired(&own, report);
        peer.comparison.compare(&own, report);

        // If this node is recorded as outvoted, adopt the sender's latest verdict. Only the sender
        // knows whether a majority still agrees with it.
        if let (Some(recorded), Some(reported)) =
            (&mut peer.comparison.difference, report.difference)
            && recorded.outvoted_node == Some(local.me().node.0)
        {
            recorded.outvoted_node = reported.outvoted_node;
        }
        self.update_outvoted_members(B::HAS_EXACT_STATE_HASH, local);
        self.update_verdict(B::HAS_EXACT_STATE_HASH, local);
    }

    /// Lifts the verdict as soon as an operator's acceptance is applied, so that the operator's next
    /// write succeeds.
    #[inline]
    pub(crate) fn on_entries_applied<B: Backend>(&mut self, local: &mut LocalNode) {
        if local.verdict.is_some() || self.undecided_since_ticks.is_some() {
            self.update_verdict(B::HAS_EXACT_STATE_HASH, local);
        }
    }

    fn update_verdict(&mut self, has_exact_state_hash: bool, local: &mut LocalNode) {
        local.verdict = self.decide_verdict(has_exact_state_hash, local);

        let is_outvoted = local.verdict == Some(Verdict::Outvoted)
            || self
                .divergence
                .as_ref()
                .is_some_and(|divergence| divergence.is_outvoted);
        if is_outvoted != local.is_outvoted {
            local.is_outvoted = is_outvoted;
            local.report_unusable();
        }
    }

    fn update_members(&mut self, local: &LocalNode) {
        if !local.core().membership().contains(local.me()) {
            self.peers.clear();
            return;
        }

        self.peers
            .retain(|tracked, _| local.other_members().any(|member| member == *tracked));
        for member in local.other_members() {
            self.peers.entry(member).or_default();
        }
    }

    fn send_reports(&mut self, backend: &impl Backend, local: &LocalNode, out: &mut impl Outbox) {
        for (member, peer) in &mut self.peers {
            let stamp = report_stamp(peer.comparison.difference, local);
            let wants_reply = peer.acked_stamp != Some(stamp);
            if !wants_reply && !peer.wants_reply {
                continue;
            }

            peer.wants_reply = false;
            let report = HashReport {
                stamp,
                acknowledged_stamp: peer.received_stamp,
                wants_reply,
                difference: peer.comparison.difference,
                ..base_hash_report(backend, local)
            };
            out.send(member.node, PeerMessage::Hashes(Box::new(report)));
        }
    }

    /// Decides which members are outvoted, and updates the divergence that this node reports.
    fn update_outvoted_members(&mut self, has_exact_state_hash: bool, local: &LocalNode) {
        let mut is_outvoted = false;
        for (member, mut difference) in self.differences().collect::<Vec<_>>() {
            if self.has_majority_against(member, difference, has_exact_state_hash, local) {
                // Tell the member at once, because it serves clients until it knows.
                if difference.outvoted_node.is_none() {
                    self.report_at_ticks = local.now_ticks;
                }
                difference.outvoted_node = Some(member.node.0);
            } else if difference.outvoted_node == Some(member.node.0)
                && !self.may_agree_with_majority(local)
            {
                difference.outvoted_node = None;
            }
            let peer = self
                .peers
                .get_mut(&member)
                .expect("each difference belongs to a peer");
            peer.comparison.difference = Some(difference);
            is_outvoted |= difference.outvoted_node == Some(local.me().node.0);
        }

        let first = self
            .differences()
            .min_by_key(|(_, difference)| difference.first_seen);
        let copied_at = local.hashes.copied_at.0;
        self.divergence = first.map(|(_, first)| Divergence {
            members: self.differences().map(|(member, _)| member.node).collect(),
            entries: first.began_after.saturating_add(1)..=first.first_seen,
            has_different_outputs: first.output_runs_xor.is_some(),
            is_outvoted,
            copied_at: (copied_at > 0).then_some(copied_at),
        });
    }

    fn differences(&self) -> impl Iterator<Item = (MemberId, Difference)> {
        let peers = self.peers.iter();
        peers.filter_map(|(member, peer)| Some((*member, peer.comparison.difference?)))
    }

    /// Whether a majority of the voters independently agrees with this node, and not with
    /// `against`.
    fn has_majority_against(
        &self,
        against: MemberId,
        difference: Difference,
        has_exact_state_hash: bool,
        local: &LocalNode,
    ) -> bool {
        let against = &self
            .peers
            .get(&against)
            .expect("the diverging member is a peer")
            .comparison;

        // Without an exact hash, equal outputs suffice, because equal states may seem to differ.
        let output_index = against
            .outputs_differed_at
            .filter(|_| !has_exact_state_hash);
        let agrees = |witness: &PeerComparison| {
            witness.agrees_at_divergence(difference)
                || output_index.is_some_and(|index| witness.has_equal_outputs_at(index))
        };

        let mut agreeing: Vec<NodeId> = Vec::new();
        if !against.may_have_inherited_difference(local.hashes.copied_at.0) {
            agreeing.push(local.me().node);
        }
        for (member, peer) in &self.peers {
            if agrees(&peer.comparison)
                && !against.may_have_inherited_difference(peer.comparison.copied_at)
            {
                agreeing.push(member.node);
            }
        }

        let voters = local.core().membership().voters();
        agreeing.retain(|node| voters.contains(node));
        agreeing.len() > voters.len() / 2
    }

    /// Whether a majority of the voters is not known to differ from this node.
    fn may_agree_with_majority(&self, local: &LocalNode) -> bool {
        let voters = local.core().membership().voters();
        let differing = self
            .differences()
            .filter(|(member, _)| voters.contains(&member.node));
        voters.len() - differing.count() > voters.len() / 2
    }

    fn is_scan_due(&self, local: &LocalNode) -> bool {
        let Some(interval) = local.config.divergence_check_ticks else {
            return false;
        };

        let interval_for_size =
            Duration::from_secs(local.hashes.state_bytes / SCAN_BYTES_PER_SECOND);
        let wait_ticks = interval.max(ticks_in(interval_for_size.min(SCAN_INTERVAL_MAX)));
        let due_at = match self.scanned_at_ticks {
            _ if self.is_scan_requested => 0,
            Some(ticks) => ticks.saturating_add(wait_ticks),
            None if local.identity.boot > Boot(1) => {
                wait_ticks.min(ticks_in(SCAN_DELAY_AFTER_RESTART))
            }
            None => wait_ticks,
        };
        local.role() == RoleName::Leader
            && local.hashes.scans_running == 0
            && local.now_ticks >= due_at
    }

    /// Whether a state scan is needed: the state has changed since the last scan, or a member has
    /// missed that scan. Even an idle state is scanned daily, because faulty hardware may change
    /// it.
    fn needs_scan(&self, local: &LocalNode) -> bool {
        if local.hashes.is_hash_unstable {
            return false;
        }

        let is_uncompared = |peer: &PeerExchange| {
            // Ignore a peer that has not reached the last scan, so that a member that is down
            // causes at most one scan.
            let is_present = peer
                .applied
                .is_some_and(|at| at >= local.hashes.last_scanned_index());
            is_present && peer.comparison.states_compared_at < local.applied.0
        };
        let was_missed =
            local.hashes.missing_hash_reason().is_none() && self.peers.values().any(is_uncompared);

        let idle_ticks = local.now_ticks - self.scanned_at_ticks.unwrap_or(0);
        local.applied > local.hashes.last_scanned_index()
            || was_missed
            || idle_ticks >= ticks_in(SCAN_INTERVAL_MAX)
    }
}

/// Builds the fields of this node's hash report that are the same for all receivers.
fn base_hash_report(backend: &impl Backend, local: &LocalNode) -> HashReport {
    HashReport {
        format: backend.report().hash_format,
        run_id: local.hashes.run_id(local.identity, local.config.core.seed),
        output_sums: local.hashes.output_sums(),
        state_hashes: local.hashes.state_hashes(backend.state_hash()),
        copied_at: local.hashes.copied_at.0,
        ..HashReport::default()
    }
}

/// Computes [`HashReport::stamp`], which changes whenever this node has news for the receiver.
fn report_stamp(difference: Option<Difference>, local: &LocalNode) -> u64 {
    let mut stamp = ItemHash::new(HashItemKind::WHOLE_STATE)
        .word(local.hashes.run_id(local.identity, local.config.core.seed))
        .word(local.applied.0)
        .word(local.hashes.scans_ended);
    if let Some(difference) = difference {
        stamp = stamp.word(difference.outvoted_node.is_some().into());
    }
    stamp.finish()
}
