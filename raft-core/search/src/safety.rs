//! The safety properties of Raft (paper fig. 3), over all nodes, boots and disks.
//!
//! Some of them depend on the past: who led a term, and what was committed. This *history* is part
//! of a state. Otherwise, two states with different histories would count as the same one. Votes
//! need no history. A vote is on disk before it is sent, and `node.rs` checks that the disk never
//! changes it.

use raft_core::test_hooks::Permutation;
use raft_core::{Entry, LogId, MemberId, Membership, Payload, RoleName, Status, repair};

use crate::interning::hash_of;
use crate::node::{Node, Rollback};

/// The term of an entry and a hash of its content.
pub type EntryDigest = (u64, u64);

pub fn entry_digests(log: &[Entry]) -> Vec<EntryDigest> {
    log.iter()
        .map(|entry| (entry.id.term.0, hash_of(&entry.payload)))
        .collect()
}

/// The past of a cluster that the safety properties depend on, and the counts of limited actions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct History {
    /// The leader of each term.
    pub leaders: Vec<(u64, MemberId)>,
    /// The committed entries, each with the term of the leader that committed it.
    pub committed: Vec<(EntryDigest, u64)>,
    /// The open read: its node, and how much was committed when it arrived.
    pub read: Option<(usize, usize)>,
    /// How often each limited action was used.
    pub crashes: u8,
    pub repeats: u8,
    pub heartbeats: u8,
    pub reads: u8,
    pub changes: u8,
    pub wiped: bool,
    pub corruptions: u8,
}

/// The facts about a node that the properties need.
#[derive(Clone, Debug)]
pub struct Facts {
    pub status: Status,
    /// The log including pending writes, and the log on disk.
    pub log: Vec<EntryDigest>,
    pub disk: Vec<EntryDigest>,
    pub disk_term: u64,
    pub disk_claim: Option<LogId>,
    /// The number of the current campaign for votes.
    pub campaign: Option<u64>,
    /// The memberships in the log, in ascending order.
    pub memberships: Vec<Membership>,
    pub pending_writes: usize,
    /// Whether the node rejects vote requests, because it has heard from a leader recently.
    pub hears_leader: bool,
    /// The number of earlier contents to which the disk may be rolled back.
    pub disk_copies: usize,
    pub is_rolled_back: bool,
    /// The positions of the voters that the node's survey waits for.
    pub awaited_voters: Vec<usize>,
}

impl Facts {
    pub fn of(node: &Node) -> Self {
        let log = node.log();
        let memberships = log.iter().filter_map(|entry| match &entry.payload {
            Payload::Membership(membership) => Some(membership.clone()),
            _ => None,
        });
        let awaited = repair::awaited_voters(&node.raft).into_iter();

        Self {
            status: node.raft.status(),
            disk: entry_digests(&node.disk.log),
            disk_term: node.disk.hard_state.term.0,
            disk_claim: node.disk.hard_state.claim,
            campaign: node.raft.campaign_number(),
            memberships: memberships.collect(),
            pending_writes: node.jobs.len(),
            hears_leader: node.raft.hears_leader(),
            disk_copies: node.disk_copies().len(),
            is_rolled_back: matches!(node.rollback, Rollback::Done { .. }),
            awaited_voters: awaited.map(|voter| voter.node.0 as usize - 1).collect(),
            log: entry_digests(&log),
        }
    }

    pub fn leads(&self) -> bool {
        self.status.role == RoleName::Leader
    }

    fn committed(&self) -> &[EntryDigest] {
        &self.log[..self.status.commit.0 as usize]
    }
}

type Checked = Result<(), String>;

fn check(holds: bool, describe_violation: impl FnOnce() -> String) -> Checked {
    if holds {
        Ok(())
    } else {
        Err(describe_violation())
    }
}

impl History {
    /// Whether the histories are equal, except that this one has used no more limited actions.
    pub fn equals_with_no_more_faults(&self, other: &Self) -> bool {
        let same = Self {
            crashes: other.crashes,
            repeats: other.repeats,
            ..self.clone()
        };
        self.crashes <= other.crashes && self.repeats <= other.repeats && same == *other
    }

    /// This history without the used actions.
    pub fn without_action_counts(self) -> Self {
        Self {
            leaders: self.leaders,
            committed: self.committed,
            ..Self::default()
        }
    }

    /// This history with the nodes exchanged.
    pub fn permuted(&self, permutation: &Permutation, positions: &[usize]) -> Self {
        let mut history = self.clone();
        for (_, leader) in &mut history.leaders {
            *leader = permutation.member(*leader);
        }
        history.leaders.sort_unstable();
        if let Some((at, _)) = &mut history.read {
            *at = positions[*at];
        }
        history
    }

    /// Checks the step of node `at`: Election Safety, Leader Completeness, and that committed
    /// entries never change and are on a majority of disks.
    pub fn check_and_record_step(
        &mut self,
        at: usize,
        nodes: &[&Facts],
        base: &Membership,
    ) -> Checked {
        let node = nodes[at];
        let me = node.status.identity.member;
        let term = node.status.term.0;

        if node.leads() {
            match self.leaders.iter().find(|(led, _)| *led == term) {
                Some(&(_, leader)) => check(leader == me, || {
                    format!("{leader} and {me} both lead term {term}")
                })?,
                None => {
                    self.leaders.push((term, me));
                    self.leaders.sort_unstable();
                }
            }
        }

        // Nobody can lead a term again that all disks have passed, even if one is rolled back.
        let oldest = nodes.iter().map(|node| node.disk_term).min().unwrap_or(0);
        self.leaders.retain(|&(term, _)| term >= oldest);

        let committed = node.committed();
        let common = committed.len().min(self.committed.len());
        let same = |(mine, (digest, _)): (&EntryDigest, &(EntryDigest, u64))| mine == digest;
        check(committed.iter().zip(&self.committed).all(same), || {
            format!("{me} takes something else for committed than what was committed")
        })?;

        for (index, &digest) in committed.iter().enumerate().skip(common) {
            // Acknowledged entries that were lost with a disk are not a fault of the protocol.
            if !self.wiped {
                check_on_quorum(index, digest, node, nodes, base)?;
            }
            self.committed.push((digest, term));
        }

        Ok(())
    }

    /// Checks every state: Leader Completeness and Log Matching. While the membership does not
    /// change, committed entries must also be on a majority of disks.
    pub fn check_all(&self, nodes: &[&Facts], base: &Membership) -> Checked {
        for node in nodes.iter().filter(|node| node.leads()) {
            let me = node.status.identity.member;
            let term = node.status.term.0;
            let all = self.committed.iter().enumerate();
            let mut before = all.filter(|(_, (_, committed_in))| *committed_in < term);
            if let Some((at, _)) =
                before.find(|&(at, (digest, _))| node.log.get(at) != Some(digest))
            {
                return Err(format!(
                    "{me} leads term {term} without entry {}, which is committed",
                    at + 1
                ));
            }
        }

        for (position, a) in nodes.iter().enumerate() {
            for b in &nodes[..position] {
                check_log_matching(a, b)?;
            }
        }

        let is_membership_fixed = nodes.iter().all(|node| node.memberships.is_empty());
        if is_membership_fixed && !self.wiped {
            for (index, &(digest, _)) in self.committed.iter().enumerate() {
                check_on_quorum(index, digest, nodes[0], nodes, base)?;
            }
        }

        Ok(())
    }
}

/// Log Matching: equal terms at an index mean equal logs up to there.
fn check_log_matching(a: &Facts, b: &Facts) -> Checked {
    let both = || a.log.iter().zip(&b.log);
    let agree = both().filter(|(a, b)| a.0 == b.0).count();
    let last = (0..a.log.len().min(b.log.len())).rfind(|&at| a.log[at].0 == b.log[at].0);
    let Some(last) = last else { return Ok(()) };

    check(agree > last && a.log[..=last] == b.log[..=last], || {
        format!(
            "{} and {} agree at {} and differ before",
            a.status.identity.member,
            b.status.identity.member,
            last + 1
        )
    })
}

/// Checks that an entry that `node` considers committed is on a majority of disks, either of the
/// membership in force there, or of the one before it. The entry may have been committed with that
/// one in the same step.
fn check_on_quorum(
    index: usize,
    digest: EntryDigest,
    node: &Facts,
    nodes: &[&Facts],
    base: &Membership,
) -> Checked {
    let has = |voter: MemberId| {
        let holder = nodes.iter().find(|n| n.status.identity.member == voter);
        // A claim protects the entry in elections, as a copy does. A disk that was rolled back may
        // have had the entry, but the rest of its quorum must still have it.
        let id = LogId::new(index as u64 + 1, digest.0);
        holder.is_some_and(|facts| {
            facts.disk.get(index) == Some(&digest)
                || facts.disk_claim >= Some(id)
                || facts.is_rolled_back
        })
    };

    let newest = node.memberships.iter().rev().chain([base]).take(2);
    let mut deciding = newest.filter(|membership| is_quorum(membership, has));
    check(deciding.next().is_some(), || {
        format!(
            "entry {} is committed, and on no quorum of the disks",
            index + 1
        )
    })
}

fn is_quorum(membership: &Membership, has: impl Fn(MemberId) -> bool) -> bool {
    let half = |voters: &[raft_core::NodeId]| {
        let holding = voters.iter().filter(|&&node| {
            let incarnation = membership.member(node).unwrap().incarnation;
            has(MemberId { node, incarnation })
        });
        voters.is_empty() || 2 * holding.count() > voters.len()
    };
    half(membership.voters()) && half(membership.outgoing())
}
