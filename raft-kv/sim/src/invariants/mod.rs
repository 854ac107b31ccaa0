//! The invariants, checked during and after each run.
//!
//! The checks compare what the nodes claim with the contents of their disks. A
//! violation is reported with its number:
//!
//! | number | invariant |
//! | --- | --- |
//! | I1 | A term has at most one leader |
//! | I2 | A leader only appends to its log |
//! | I3 | Logs that agree in one entry agree in all entries before it |
//! | I4 | A leader has all entries that were committed in earlier terms |
//! | I5 | All nodes apply the same entries, and have the same state after each entry |
//! | I6 | A committed entry never changes |
//! | I7 | A committed entry is on the disks of a majority; in a joint configuration, of both majorities |
//! | I8 | Term, commit index and applied index never decrease while a process runs. Durable data survives a crash |
//! | I10 | Logs have no gaps, and applied ≤ committed ≤ last index |
//! | I11 | Only one membership change is in progress at a time |
//! | I12 | A node sends no term, vote or acknowledgement that is not on its disk |
//! | I13 | A node votes once per term, even after a crash |
//! | I14 | All client operations are linearizable. A read at an older revision returns the state of that revision |
//! | I15 | Each write is applied at most once |
//! | I16 | A lock has one holder, and fencing tokens increase. A semaphore has at most as many as its limit, and no client waits beside a free slot for good. If another client changes the holder's key, the holder believes that it has the lock only until it receives the event. A lease lasts its full time, and expires if no client renews it |
//! | I17 | A watcher receives every change once and in order |
//! | I18 | A leader accepts no writes while its disk has too much to write. Long reads leave time for other events |
//! | I19 | Every client operation ends, and a node responds to every request that it took |
//! | I20 | A repaired data directory has all that the node acknowledged, or claims it. The node does not vote again in a term |
//! | I21 | A user learns and does only what the access document allows, also while an admin changes it |
//! | I22 | A leader applies committed entries without waiting for its own disk |
//! | I23 | The history in a node's files has the true keys and changes of each revision |
//! | I24 | A node keeps its history until it is compacted, except after a snapshot, corruption or a limit |
//! | I25 | The data files have all items of the snapshot, unless a fault has corrupted them |
//! | I26 | Only a voter that was silent for a majority is replaced or readmitted. With a standby, the number of voters stays the same, and the next replacement waits |
//! | I27 | A node sends only what its own release can decode |
//! | I28 | A database is intact, and has at least the entries of the snapshot, unless a fault has corrupted the disk |
//! | I29 | A fetched database is durable once it is installed. It has all entries that the node has applied, unless a fault has corrupted the disk |
//! | I30 | No member reports a replica divergence, unless the simulator falsifies its hashes |
//! | I31 | Only a member that was corrupted or rolled back is reported to have lost acknowledged entries |
//! | I32 | No node reports a fork, because the faults stay within the limits of `docs/reference/guarantees.md` |
//! | I33 | A survey gives up only after its timeout, which counts the time that another node has missed the voter |
//! | I34 | A sole voter cannot mistake a corrupted durable write for a torn one |
//! | I35 | A node serves no state that is older than one that it has served, unless its disk has lost data. It serves nothing while it is outvoted, also after a restart |
//! | I36 | A member that has caught up and hears a leader serves clients |
//! | L1 to L6 | After the faults, a leader is elected and stays, requests succeed, and all nodes catch up. Pending promotions finish, and the cluster version is upgraded |
//! | L7 | Leadership moves once if the leader is slow, and at most twice if each leader is. It stays if a follower is slow, or if all nodes are |
//! | L8 | Every node gets the history since the last compaction, unless a limit or a fault may have destroyed it |
//! | L9 | If all nodes are corrupt, they repair each other. If no copy of something is left, they say so |
//! | L10 | A standby replaces each dead voter |
//! | L11 | All members get intact databases with equal content. A running node replaces a corrupt one |
//! | L12 | All voters report a member whose output or state diverges, and the entry. Requests succeed beside an outvoted member. If all differ, the leader rejects writes until an operator accepts that. The report ends with its cause, and idle members compare nothing |
//! | L13 | Leadership returns to the voter with the highest priority, and stays there |
//! | L14 | A wiped voter is readmitted, if the nodes are told to do that |
//! | L15 | While the faults are frozen, a write of 2 KB commits if `health` passes |
//! | L16 | It also commits after as many voters have stopped as `health --all` or the failure tolerance allows |
//! | L17 | It also commits after the leader has accepted a removal without force |
//! | L18 | Without faults, `health --all` passes, and the failure tolerance counts all voters |
//!
//! Some violations have a name instead of a number. Examples are a panic, a node that does not
//! survive a crash, a reused boot number, a wiped node that rejoins by itself, and a node that does
//! not end when it is told to stop.
//!
//! The core itself asserts what a leader knows about its followers (I9). The tests of each
//! component check its other limits.

mod corruption_repair;
mod disk_image;
mod memberships;
mod rollback;

use std::collections::{BTreeMap, HashMap};

use raft_core::{
    AppendResult, Boot, Envelope, HardState, Index, LogId, MemberId, Membership, Message, NodeId,
    PersistJob, Raft, RoleName, Status, Term,
};

use crate::node::recording_machine::AppliedEntry;
use crate::world::Checked;
pub(crate) use disk_image::StoredLog;
use disk_image::{DiskImage, EntryDigest};
pub(crate) use rollback::ExpectedDisk;

/// A violated invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The number and name in the list above, or another name.
    pub invariant: &'static str,
    /// What was observed.
    pub what: String,
}

impl std::fmt::Display for Violation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.invariant, self.what)
    }
}

/// The invariant that the history of the clients can be explained.
pub(crate) const LINEARIZABILITY: &str = "I14 operations are linearizable";

/// Returns a violation if the condition is false.
pub(crate) fn check_invariant(
    holds: bool,
    invariant: &'static str,
    what: impl FnOnce() -> String,
) -> Checked {
    if holds {
        return Ok(());
    }
    let what = what();
    Err(Violation { invariant, what })
}

/// An entry that some node considered committed.
#[derive(Clone, Copy, Debug)]
struct CommittedEntry {
    digest: EntryDigest,
    /// The term of the first node that considered it committed.
    committed_in_term: Term,
}

/// The state of a running node after its last step.
#[derive(Clone, Debug, Default)]
struct LastNodeState {
    /// The membership after the last step. A single step can commit an entry with it and then
    /// append the next membership.
    membership: Option<Membership>,
    term: Term,
    commit: Index,
    applied: Index,
    leads: bool,
    /// The last index when the node became the leader.
    led_from: Index,
}

/// The checker of the safety invariants, with its record of every node's disk and state.
#[derive(Debug)]
pub(crate) struct InvariantChecker {
    disk_images: Vec<DiskImage>,
    last_states: Vec<LastNodeState>,
    leaders: BTreeMap<Term, MemberId>,
    /// For each entry that was ever written, the hash of the log up to it.
    prefix_hashes: HashMap<LogId, u64>,
    committed: Vec<CommittedEntry>,
    /// The hash of the state after each entry.
    state_hashes: Vec<Option<u64>>,
    votes: BTreeMap<(MemberId, Term), MemberId>,
    /// The contents of disks before they were wiped, corrupted or rolled back. Entries on them
    /// still count as acknowledged.
    former_disks: Vec<(MemberId, DiskImage)>,
    /// The member on each machine.
    members: Vec<Option<MemberId>>,
    /// The newest membership that is certainly committed, and all that were appended after it. Each
    /// of them may be in force later.
    memberships: Vec<(LogId, Membership)>,
    /// The last boot number of each node.
    boots: Vec<Boot>,
}

impl InvariantChecker {
    pub(crate) fn new(nodes: usize) -> Self {
        Self {
            disk_images: vec![DiskImage::default(); nodes],
            last_states: vec![LastNodeState::default(); nodes],
            leaders: BTreeMap::new(),
            prefix_hashes: HashMap::new(),
            committed: Vec::new(),
            state_hashes: Vec::new(),
            votes: BTreeMap::new(),
            former_disks: Vec::new(),
            members: vec![None; nodes],
            memberships: Vec::new(),
            boots: vec![Boot::ZERO; nodes],
        }
    }

    /// Returns the number of committed entries.
    pub(crate) fn committed(&self) -> u64 {
        self.committed.len() as u64
    }

    /// Returns whether some node has considered this entry committed.
    pub(crate) fn is_committed(&self, id: LogId) -> bool {
        let known = self.committed.get((id.index.0 - 1) as usize);
        known.is_some_and(|known| known.digest.term == id.term)
    }

    /// Returns the last index on the disk of a node.
    pub(crate) fn durable(&self, host: usize) -> Index {
        self.disk_images[host].last()
    }

    /// Returns the last known commit index of a node.
    pub(crate) fn commit(&self, host: usize) -> Index {
        self.last_states[host].commit
    }

    /// Returns the number of terms that had a leader.
    pub(crate) fn election_count(&self) -> usize {
        self.leaders.len()
    }

    /// Records that a node's disk was wiped.
    pub(crate) fn on_wipe(&mut self, host: usize) {
        let former = std::mem::take(&mut self.disk_images[host]);
        self.boots[host] = Boot::ZERO;
        if let Some(member) = self.members[host].take() {
            self.former_disks.push((member, former));
        }
    }

    /// Returns every membership that may be in force now or later.
    pub(crate) fn possible_memberships(&self) -> impl Iterator<Item = &Membership> {
        self.memberships.iter().map(|(_, membership)| membership)
    }

    /// A node starts. Its boot number has to be new, and everything durable has to be on its disk
    /// (I8).
    pub(crate) fn on_start(
        &mut self,
        host: usize,
        member: MemberId,
        boot: Boot,
        stored: &StoredLog,
    ) -> Checked {
        let before = std::mem::replace(&mut self.boots[host], boot);
        check_invariant(boot > before, "a boot number is never reused", || {
            format!("node {}: boot {} after {}", host + 1, boot.0, before.0)
        })?;

        // The commit index and the applied index may go back, because a node does not sync them.
        self.last_states[host] = LastNodeState::default();
        self.members[host] = Some(member);

        let image = &mut self.disk_images[host];
        let states = image.restart(stored).map_err(|what| Violation {
            invariant: "I8 durable data survives a crash",
            what: format!("node {}: {what}", host + 1),
        })?;

        // The disk may contain more than the node had reported, for example a vote.
        for state in states {
            self.on_vote(member, state)?;
        }
        Ok(())
    }

    /// A node has started. Its term and vote have to be those on its disk (I13).
    pub(crate) fn on_started(&self, host: usize, status: &Status) -> Checked {
        let stored = self.disk_images[host].hard_state().unwrap_or_default();
        let holds = (status.term, status.voted_for) == (stored.term, stored.voted_for);
        check_invariant(holds, "I13 a node votes once per term", || {
            format!(
                "node {} starts in term {} with the vote {:?}, and its disk has {stored:?}",
                host + 1,
                status.term,
                status.voted_for
            )
        })
    }

    /// A node requests a write. Logs that contain the same entry must be equal up to it (I3).
    pub(crate) fn on_persist_job(&mut self, host: usize, job: &PersistJob, raft: &Raft) -> Checked {
        let commit = self.last_states[host].commit;
        if let Some(from) = job.truncate_from {
            check_invariant(from > commit, "I6 a committed entry never changes", || {
                format!(
                    "node {} truncates its log from {from}, but {commit} is committed",
                    host + 1
                )
            })?;
            let leads = raft.role() == RoleName::Leader;
            check_invariant(!leads, "I2 a leader only appends to its log", || {
                format!("node {} leads and truncates its log from {from}", host + 1)
            })?;
        }

        let committed: Vec<EntryDigest> = match &job.snapshot {
            Some(_) => self.committed.iter().map(|known| known.digest).collect(),
            None => Vec::new(),
        };
        let digests = self.disk_images[host]
            .add_write(job, &committed)
            .map_err(|what| Violation {
                invariant: "I10 a log has no gaps",
                what: format!("node {}: {what}", host + 1),
            })?;

        for (at, digest) in digests {
            // The first node with this entry decides what the others must have.
            let known = *self.prefix_hashes.entry(at).or_insert(digest.prefix);
            check_invariant(
                known == digest.prefix,
                "I3 logs that agree in an entry agree before it",
                || {
                    format!(
                        "the log of node {} up to {at} differs from that of another node",
                        host + 1
                    )
                },
            )?;
        }

        // Check the memberships last, because a snapshot in the same write comes before its
        // entries.
        self.on_memberships(host, job, raft)
    }

    /// Writes up to this number are durable (I13).
    pub(crate) fn on_durable(&mut self, host: usize, member: MemberId, job: u64) -> Checked {
        for state in self.disk_images[host].durable(job) {
            self.on_vote(member, state)?;
        }
        Ok(())
    }

    /// A vote is durable (I13).
    fn on_vote(&mut self, member: MemberId, state: HardState) -> Checked {
        let Some(vote) = state.voted_for else {
            return Ok(());
        };

        let term = state.term;
        let known = *self.votes.entry((member, term)).or_insert(vote);
        check_invariant(known == vote, "I13 a node votes once per term", || {
            format!("{member} voted for {known} and for {vote} in term {term}")
        })
    }

    /// A node sends a message. What it claims has to be on its disk (I12).
    pub(crate) fn on_send(&self, host: usize, envelope: &Envelope) -> Checked {
        const NAME: &str = "I12 a node sends only what is durable";

        let image = &self.disk_images[host];
        let node = host + 1;
        let term = envelope.term;
        let disk = image.hard_state().unwrap_or_default();

        check_invariant(disk.term >= term, NAME, || {
            format!(
                "node {node} sends in term {term}, but its disk has term {}",
                disk.term
            )
        })?;

        // In a later term, the disk no longer has the earlier vote.
        let voted = |candidate: MemberId| {
            disk.term > term || (disk.term == term && disk.voted_for == Some(candidate))
        };

        match &envelope.message {
            Message::RequestVoteResponse { granted: true, .. } => {
                check_invariant(voted(envelope.to), NAME, || {
                    format!(
                        "node {node} votes for {} in term {term}, but its disk has {disk:?}",
                        envelope.to
                    )
                })
            }
            Message::RequestVote { .. } => {
                check_invariant(voted(envelope.from.member), NAME, || {
                    format!("node {node} requests votes in term {term}, but its disk has {disk:?}")
                })
            }
            Message::AppendEntriesResponse {
                result: AppendResult::Matched(match_index) | AppendResult::Full(match_index),
                ..
            }
            | Message::HeartbeatResponse { match_index, .. } => {
                let there = match_index.0 == 0
                    || (image.on_disk(*match_index).is_some()
                        && image.on_disk(*match_index) == image.requested(*match_index));
                // In a later term, the entries may have been replaced since.
                check_invariant(there || disk.term > term, NAME, || {
                    format!(
                        "node {node} acknowledges entries up to {match_index}, but its disk ends at {}",
                        image.last()
                    )
                })
            }
            _ => Ok(()),
        }
    }

    /// A node has become the leader of this term (I1, I4). It may be in a later term already, if
    /// it has received more messages in the same round.
    pub(crate) fn on_leader(&mut self, host: usize, member: MemberId, term: Term) -> Checked {
        let known = *self.leaders.entry(term).or_insert(member);
        check_invariant(known == member, "I1 a term has one leader", || {
            format!("{known} and {member} lead in term {term}")
        })?;

        self.last_states[host].leads = true;
        // The end of the log with which the leader was elected. Its no-op follows.
        self.last_states[host].led_from = self.disk_images[host].requested_last();

        // These are the entries that the leader must have (Raft paper §5.4, Leader Completeness).
        let needed = self
            .committed
            .partition_point(|entry| entry.committed_in_term < term);
        let Some(last) = needed
            .checked_sub(1)
            .and_then(|last| self.committed.get(last))
        else {
            return Ok(());
        };

        let index = Index(needed as u64);
        let has = self.disk_images[host].requested(index);
        check_invariant(
            has == Some(last.digest),
            "I4 a leader has all committed entries",
            || {
                format!(
                    "node {} leads in term {term} without entry {index}, which was committed in term {}",
                    host + 1,
                    last.committed_in_term
                )
            },
        )
    }

    /// A node has finished a step. Its indexes must not decrease (I8) and have to be in order
    /// (I10). What it considers committed has to be committed (I6, I7).
    pub(crate) fn on_step(&mut self, host: usize, raft: &Raft, applied: Index) -> Checked {
        let node = host + 1;
        let seen = &mut self.last_states[host];
        let term = raft.term();
        let commit = raft.commit();

        let grows = term >= seen.term && commit >= seen.commit && applied >= seen.applied;
        check_invariant(
            grows,
            "I8 term, commit index and applied index never decrease",
            || {
                format!(
                    "node {node} was at {seen:?} and is at term {term}, commit {commit}, applied {applied}"
                )
            },
        )?;

        let ordered = applied <= commit && commit <= raft.last().index;
        check_invariant(ordered, "I10 applied ≤ committed ≤ last index", || {
            format!(
                "node {node}: applied {applied}, commit {commit}, last {}",
                raft.last()
            )
        })?;

        let from = seen.commit;
        seen.term = term;
        seen.commit = commit;
        seen.applied = applied;
        seen.leads = raft.role() == RoleName::Leader;

        if commit > from {
            self.on_commit(host, raft, from)?;
        }

        let seen = &mut self.last_states[host];
        // Copied only after a change, because this runs after each step.
        if seen.membership.as_ref() != Some(raft.membership()) {
            seen.membership = Some(raft.membership().clone());
        }
        Ok(())
    }

    fn on_commit(&mut self, host: usize, raft: &Raft, from: Index) -> Checked {
        let node = host + 1;
        let commit = raft.commit();

        let first = Index(from.0.min(self.committed.len() as u64) + 1);
        for index in (first.0..=commit.0).map(Index) {
            let Some(digest) = self.disk_images[host].requested(index) else {
                let what = format!("node {node} considers {index} committed, but does not have it");
                return Err(Violation {
                    invariant: "I6 a committed entry never changes",
                    what,
                });
            };

            let position = (index.0 - 1) as usize;
            if let Some(known) = self.committed.get(position) {
                check_invariant(
                    known.digest == digest,
                    "I6 a committed entry never changes",
                    || {
                        format!(
                            "node {node} considers {index} of term {} committed, but {known:?} was committed",
                            digest.term
                        )
                    },
                )?;
            } else {
                self.committed.push(CommittedEntry {
                    digest,
                    committed_in_term: raft.term(),
                });
                let newest = self
                    .memberships
                    .iter()
                    .position(|(at, _)| at.index == index && at.term == digest.term);

                // A committed membership replaces all earlier ones.
                if let Some(newest) = newest {
                    let (at, _) = self.memberships[newest];
                    self.memberships
                        .retain(|(other, _)| other.index >= at.index);
                }

                self.check_on_quorum_of_disks(host, index, digest, raft.membership())?;
            }
        }

        Ok(())
    }

    /// Checks I7: the entry is on the disks, not only in memory.
    fn check_on_quorum_of_disks(
        &self,
        host: usize,
        index: Index,
        digest: EntryDigest,
        membership: &Membership,
    ) -> Checked {
        let before = self.last_states[host].membership.as_ref();
        // The membership may have changed in the same step.
        let holds = self.has_quorum(index, digest, membership)
            || before.is_some_and(|before| self.has_quorum(index, digest, before));

        check_invariant(
            holds,
            "I7 a committed entry is on a majority of the disks",
            || {
                format!(
                    "node {} considers {index} committed, but no majority of {membership:?} has it on disk",
                    host + 1
                )
            },
        )
    }

    /// Returns whether an entry is on the disks of a majority. In a joint configuration, both
    /// majorities need it.
    fn has_quorum(&self, index: Index, digest: EntryDigest, membership: &Membership) -> bool {
        let has = |id: &NodeId| {
            let Some(known) = membership.member(*id) else {
                return false;
            };

            let member = Some(MemberId {
                node: *id,
                incarnation: known.incarnation,
            });

            let here = self
                .members
                .iter()
                .position(|now| *now == member)
                .and_then(|host| self.disk_images.get(host));
            // A member that lost its disk had the entry when it acknowledged it.
            let former = self
                .former_disks
                .iter()
                .filter(|(wiped, _)| Some(*wiped) == member);
            let mut images = here.into_iter().chain(former.map(|(_, image)| image));
            images.any(|image| image.on_disk(index) == Some(digest))
        };

        // Replaced members do not respond any more, but still count.
        let half = |voters: &[NodeId], silent: usize| {
            let having = voters.iter().filter(|id| has(id)).count();
            voters.len() + silent == 0 || having * 2 > voters.len() + silent
        };
        half(membership.voters(), 0) && half(membership.outgoing(), membership.replaced().len())
    }

    /// A node has restored a snapshot. Its state has to be that of the nodes that applied all
    /// entries (I5).
    pub(crate) fn on_restored(&mut self, host: usize, last: LogId, state_hash: u64) -> Checked {
        let at = last;
        let command = None;
        let entry = AppliedEntry {
            at,
            state_hash,
            command,
        };
        self.on_applied(host, &[entry])
    }

    /// A node has a state with this hash after an entry (I5).
    pub(crate) fn on_state(&mut self, host: usize, index: Index, hash: u64) -> Checked {
        let position = (index.0 - 1) as usize;
        if self.state_hashes.len() <= position {
            self.state_hashes.resize(position + 1, None);
        }

        // The first node that applies an entry decides which state the others must have.
        let known = *self.state_hashes[position].get_or_insert(hash);
        check_invariant(known == hash, "I5 all nodes apply the same entries", || {
            let node = host + 1;
            format!(
                "the state of node {node} after entry {index} differs from that of another node"
            )
        })
    }

    /// A node has applied entries (I5).
    pub(crate) fn on_applied(&mut self, host: usize, entries: &[AppliedEntry]) -> Checked {
        for entry in entries {
            let position = (entry.at.index.0 - 1) as usize;
            let node = host + 1;

            let committed = self.committed.get(position).map(|known| known.digest.term);
            check_invariant(
                committed == Some(entry.at.term),
                "I5 all nodes apply the same entries",
                || {
                    format!(
                        "node {node} applied {}, but {committed:?} was committed",
                        entry.at
                    )
                },
            )?;

            self.on_state(host, entry.at.index, entry.state_hash)?;
        }

        Ok(())
    }
}
