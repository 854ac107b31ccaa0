//! Checks the safety properties of the whole cluster, over all nodes, boots and disks.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use raft_core::{
    AppendResult, Entry, Envelope, Index, LogId, MemberId, Membership, Message, NodeId, Outcome,
    Payload, RoleName, Snapshot, Term,
};

use super::Node;
use super::disk::Disk;

/// Records the facts that must never change, such as leaders, votes and committed entries.
#[derive(Default)]
pub struct Checker {
    /// I1: the leader of each term.
    leaders: BTreeMap<Term, u64>,
    /// I13: the vote of each node in each term, over all boots.
    votes: BTreeMap<(MemberId, Term), MemberId>,
    /// I5, I6: the committed entry at each index.
    committed: BTreeMap<Index, Entry>,
    /// I8: term, commit index and applied index of each node since its last start.
    last_progress: BTreeMap<u64, (Term, Index, Index)>,
    /// The role of each node after its last step.
    roles: BTreeMap<u64, RoleName>,
    /// I4: terms whose leader was checked to have all committed entries.
    complete_leader_terms: BTreeMap<Term, ()>,
    /// I14: the highest committed index of the cluster when each read arrived.
    reads: BTreeMap<(u64, u64), Index>,
    /// Open proposals, by node and entry, and the reported log entries since the last check.
    open_proposals: BTreeSet<(u64, LogId)>,
    reported_commits: Vec<LogId>,
    /// The membership of each node after its last step.
    memberships: BTreeMap<u64, Membership>,
    /// I11: the newest committed membership.
    committed_membership: Option<Membership>,
    /// I7: disks before they were corrupted. A leader may still count what they acknowledged.
    pub disks_before_corruption: Vec<(MemberId, Disk)>,
    /// Set by scripts that cause a fork on purpose. Then nodes are not compared with each other.
    pub allows_forks: bool,
    pub elections: u64,
    pub commits: u64,
    /// The number of snapshots that were taken and installed.
    pub snapshots_taken: u64,
    pub snapshots_installed: u64,
    /// The number of committed memberships, and of elections that a leadership transfer has
    /// started.
    pub membership_changes: u64,
    pub transfer_campaigns: u64,
}

impl Checker {
    /// Forgets the volatile state of a node that has stopped. After a restart, its term and commit
    /// index may be lower, but its votes must be the same.
    pub fn forget_node(&mut self, id: u64) {
        self.last_progress.remove(&id);
        self.roles.remove(&id);
        self.memberships.remove(&id);
        self.reads.retain(|&(node, _), _| node != id);
        self.open_proposals.retain(|&(node, _)| node != id);
    }

    /// Records that an old copy has replaced the disk `before` of a member. No disk has a term
    /// after `latest`.
    pub fn record_rollback(&mut self, member: MemberId, before: Disk, latest: Term) {
        self.disks_before_corruption.push((member, before));

        // The rollback ends a campaign that no other node has stored. Nobody can count the node's
        // vote for itself any more.
        self.votes.retain(|&(voter, term), candidate| {
            voter != member || *candidate != member || term <= latest
        });
    }

    /// I12, I13: a message reports only what is on disk.
    pub fn check_send(&mut self, node: &Node, envelope: &Envelope) {
        let state = node.disk.hard_state;
        assert!(
            state.term >= envelope.term,
            "n{}: term {} leaves, {} is on disk",
            node.id,
            envelope.term,
            state.term
        );
        let vote = match &envelope.message {
            Message::RequestVoteResponse { granted: true, .. } => Some(envelope.to),
            Message::RequestVote { .. } => Some(node.member()),
            _ => None,
        };
        if let Some(vote) = vote {
            assert!(
                state.term > envelope.term || state.voted_for == Some(vote),
                "n{}: a vote leaves that is not on disk",
                node.id
            );
            let voter = (node.member(), envelope.term);
            let before = *self.votes.entry(voter).or_insert(vote);
            assert_eq!(
                before, vote,
                "n{} votes twice in term {}",
                node.id, envelope.term
            );
        }
        if let Message::RequestVote { transfer: true, .. } = envelope.message {
            self.transfer_campaigns += 1;
        }
        let match_index = match envelope.message {
            Message::AppendEntriesResponse {
                result: AppendResult::Matched(index) | AppendResult::Full(index),
                ..
            } => Some(index),
            Message::HeartbeatResponse { match_index, .. } => Some(match_index),
            _ => None,
        };
        if let Some(match_index) = match_index {
            let on_disk = node.disk.last_index();
            assert!(
                match_index.0 <= on_disk,
                "n{}: {match_index} is acknowledged, {on_disk} is on disk",
                node.id
            );
        }
    }

    /// Checks that a snapshot describes its content: the last entry, and the membership at that
    /// entry.
    pub fn check_snapshot(
        id: u64,
        snapshot: &Snapshot,
        content: &[Entry],
        base: Option<&Membership>,
    ) {
        let last = content.last().map(|entry| entry.id);
        assert_eq!(
            last,
            Some(snapshot.last),
            "n{id}: a snapshot of another state"
        );
        let newest = content.iter().rev().find_map(|entry| match &entry.payload {
            Payload::Membership(membership) => Some((entry.id, membership)),
            _ => None,
        });
        let newest = newest.or(base.map(|base| (LogId::ZERO, base)));
        assert_eq!(newest, Some((snapshot.membership_at, &snapshot.membership)));
    }

    /// I5: all nodes apply the same entries.
    pub fn check_apply(&mut self, id: u64, entries: &[Entry]) {
        for entry in entries {
            let committed = self.committed.get(&entry.id.index);
            assert!(
                self.allows_forks || committed.is_none_or(|committed| committed == entry),
                "n{id} applies {} where {committed:?} is committed",
                entry.id
            );
        }
    }

    /// Records that a node has accepted a proposal.
    pub fn record_proposal(&mut self, id: u64, proposal: LogId) {
        self.open_proposals.insert((id, proposal));
    }

    /// Checks that each proposal has one outcome. The log entries of committed ones are checked
    /// after the step.
    pub fn check_outcome(&mut self, id: u64, proposal: LogId, outcome: Outcome) {
        let open = self.open_proposals.remove(&(id, proposal));
        assert!(open, "n{id}: proposal {proposal} ends, and is not open");
        if let Outcome::Committed(at) = outcome {
            self.reported_commits.push(at);
        }
    }

    pub fn record_read(&mut self, id: u64, read: u64) {
        let committed = self
            .committed
            .last_key_value()
            .map_or(Index::ZERO, |(&index, _)| index);
        self.reads.insert((id, read), committed);
    }

    /// I14: a read sees everything that was committed when it arrived.
    pub fn check_read(&mut self, id: u64, read: u64, applied: Index) {
        if let Some(committed) = self.reads.remove(&(id, read)) {
            assert!(
                applied >= committed,
                "n{id}: read {read} is stale: {applied} is applied, {committed} was committed"
            );
        }
    }

    /// Checks a node after each step.
    pub fn check_node(&mut self, id: u64, nodes: &BTreeMap<u64, Node>) {
        let node = &nodes[&id];
        let Some(raft) = &node.raft else { return };
        let status = raft.status();
        let before = self
            .last_progress
            .insert(id, (status.term, status.commit, status.applied));
        let (term, commit, applied) = before.unwrap_or_default();
        assert!(
            status.term >= term && status.commit >= commit && status.applied >= applied,
            "n{id} went back"
        );
        assert!(
            status.applied <= status.commit && status.commit <= status.last.index,
            "n{id}: applied, commit, last out of order"
        );
        // Only a candidate becomes the leader, and a leader can only become a follower. Several
        // inputs may have passed since the last check, but none that starts an election, because
        // that takes a tick.
        let previous_role = self.roles.insert(id, status.role);
        if previous_role == Some(RoleName::Leader) {
            let campaigns = matches!(status.role, RoleName::PreCandidate | RoleName::Candidate);
            assert!(!campaigns, "n{id} led, and campaigns");
        }
        if status.role == RoleName::Leader {
            self.check_leader(node, nodes, status.term, status.commit, commit);
        }
        self.record_committed(node, status.commit);
        for at in std::mem::take(&mut self.reported_commits) {
            let committed_id = self.committed.get(&at.index).map(|entry| entry.id);
            assert_eq!(
                committed_id,
                Some(at),
                "n{id} tells an outcome that is not so"
            );
        }
        // A committed command waits for the state machine, whoever leads.
        let is_awaited = |at: LogId| status.applied < at.index && at.index <= status.commit;
        let mut proposals = self.open_proposals.iter();
        let open = proposals.any(|&(node, at)| node == id && !is_awaited(at));
        assert!(
            !open || status.role == RoleName::Leader,
            "n{id} does not lead, and owes outcomes"
        );
        self.memberships.insert(id, status.membership);
    }

    fn check_leader(
        &mut self,
        node: &Node,
        nodes: &BTreeMap<u64, Node>,
        term: Term,
        commit: Index,
        before: Index,
    ) {
        let leader = *self.leaders.entry(term).or_insert_with(|| {
            self.elections += 1;
            node.id
        });
        assert_eq!(leader, node.id, "two leaders in term {term}");
        let status = node.raft.as_ref().unwrap().status();
        // I7: committed entries are on the disks of a majority, of both halves if the membership is
        // joint. In one step, a leader can commit with one membership and then append the next.
        let mut deciding: Vec<Membership> = self
            .memberships
            .get(&node.id)
            .cloned()
            .into_iter()
            .collect();
        if commit > before {
            let disk = disk_after_pending_writes(node);
            let entries = (before.0 + 1..=commit.0).map(|index| entry_at(node, &disk, index));
            deciding.extend(entries.filter_map(|entry| match entry.payload {
                Payload::Membership(membership) => Some(membership),
                _ => None,
            }));
        }
        deciding.push(status.membership.clone());
        for index in before.0 + 1..=commit.0 {
            if self.committed.contains_key(&Index(index)) {
                continue;
            }
            let entry = entry_at(node, &disk_after_pending_writes(node), index);
            let holds = |member: MemberId| {
                let holder = nodes.get(&member.node.0);
                let mut earlier_disks = self.disks_before_corruption.iter();
                holder.is_some_and(|n| n.member() == member && n.disk.holds(entry.id))
                    || earlier_disks.any(|(of, disk)| *of == member && disk.holds(entry.id))
            };
            assert!(
                deciding
                    .iter()
                    .any(|membership| has_quorum(membership, holds)),
                "n{}: {} is committed without a majority of the disks, under {deciding:?}",
                node.id,
                entry.id,
            );
        }
        // I4: a new leader has all committed entries.
        if self.complete_leader_terms.insert(term, ()).is_none() {
            let disk = disk_after_pending_writes(node);
            for entry in self.committed.values().filter(|entry| entry.id.term < term) {
                assert!(
                    log_contains(node, &disk, entry.id, status.last),
                    "n{} leads term {term} without {}",
                    node.id,
                    entry.id
                );
            }
        }
        // I9: each match index is below its next index.
        for peer in &status.peers {
            assert!(
                peer.match_index < peer.next_index,
                "n{}: match and next of {}",
                node.id,
                peer.member
            );
        }
    }

    /// I6: a committed entry never changes.
    fn record_committed(&mut self, node: &Node, commit: Index) {
        let recorded_up_to = self
            .committed
            .last_key_value()
            .map_or(0, |(index, _)| index.0);
        for index in recorded_up_to + 1..=commit.0 {
            self.commits += 1;
            let entry = entry_at(node, &disk_after_pending_writes(node), index);
            self.membership_changes += u64::from(matches!(entry.payload, Payload::Membership(_)));
            if let Payload::Membership(next) = &entry.payload
                && let Some(before) = self.committed_membership.replace(next.clone())
            {
                check_quorums_overlap(&before, next);
            }
            self.committed.insert(Index(index), entry);
        }
    }

    /// I11: the membership in force is the newest one in the log, after all appends, truncations
    /// and restarts.
    pub fn check_memberships(nodes: &BTreeMap<u64, Node>) {
        for node in nodes.values() {
            let Some(raft) = &node.raft else { continue };
            let disk = disk_after_pending_writes(node);
            let newest = disk
                .log
                .iter()
                .rev()
                .find_map(|entry| match &entry.payload {
                    Payload::Membership(membership) => Some((entry.id, membership)),
                    _ => None,
                });
            let snapshot = disk.snapshot.as_ref();
            let covered = snapshot.map(|snapshot| (snapshot.membership_at, &snapshot.membership));
            let status = raft.status();
            match newest.or(covered) {
                Some((at, membership)) => {
                    assert_eq!(status.membership_at, at, "n{}", node.id);
                    assert_eq!(&status.membership, membership, "n{}", node.id);
                }
                None => assert_eq!(status.membership_at, LogId::ZERO, "n{}", node.id),
            }
        }
    }

    /// I3: if two disks have the same entry, all entries before it are equal.
    pub fn check_log_matching(nodes: &BTreeMap<u64, Node>) {
        let disks: Vec<_> = nodes.values().map(|node| &node.disk).collect();
        for (i, a) in disks.iter().enumerate() {
            for b in &disks[..i] {
                let both = |at: &u64| a.entry(*at).zip(b.entry(*at));
                let same = |at: &u64| both(at).is_some_and(|(a, b)| a.id == b.id);
                let agree = (1..=a.last_index().min(b.last_index())).rev().find(same);
                for at in 1..=agree.unwrap_or(0) {
                    let differ = both(&at).is_some_and(|(a, b)| a != b);
                    assert!(!differ, "two logs agree at {agree:?} and differ at {at}");
                }
            }
        }
    }
}

/// The voters of each half, with their incarnations.
fn voter_sets(membership: &Membership) -> Vec<Vec<MemberId>> {
    let id = |node: &NodeId| MemberId {
        node: *node,
        incarnation: membership.member(*node).unwrap().incarnation,
    };
    let mut halves = vec![membership.voters().iter().map(id).collect()];
    if membership.is_joint() {
        let old = membership.outgoing().iter().map(id);
        let mut old: Vec<MemberId> = old.chain(membership.replaced().iter().copied()).collect();
        old.sort_unstable();
        halves.push(old);
    }
    halves
}

fn has_quorum(membership: &Membership, holds: impl Fn(MemberId) -> bool) -> bool {
    voter_sets(membership)
        .iter()
        .all(|half| 2 * half.iter().filter(|&&id| holds(id)).count() > half.len())
}

/// I11: any majority of a membership overlaps with any majority of the next one.
fn check_quorums_overlap(before: &Membership, next: &Membership) {
    let a = voter_sets(before);
    let b = voter_sets(next);
    let quorums_overlap = match (a.as_slice(), b.as_slice()) {
        ([old], [new]) => old == new,
        ([old], [_, outgoing]) => old == outgoing,
        ([new, _], [left]) => new == left,
        _ => false,
    };
    assert!(quorums_overlap, "from {before:?} to {next:?}");
}

/// The disk of a node after its pending writes.
fn disk_after_pending_writes(node: &Node) -> Cow<'_, Disk> {
    let mut disk = Cow::Borrowed(&node.disk);
    // Usually no write is pending, and nothing has to be copied.
    for job in &node.pending_writes {
        disk.to_mut().write(job);
    }
    disk
}

fn entry_at(node: &Node, disk: &Disk, index: u64) -> Entry {
    disk.entry(index)
        .cloned()
        .unwrap_or_else(|| panic!("n{} committed {index}, and does not have it", node.id))
}

fn log_contains(node: &Node, disk: &Disk, id: LogId, last: LogId) -> bool {
    // The no-op of the new term may not be in a write yet, but everything before it is.
    id.index <= last.index && entry_at(node, disk, id.index.0).id == id
}
