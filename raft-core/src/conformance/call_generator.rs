//! Generates the calls that a driver makes to its storage in the life of a node.

use alloc::string::String;
use alloc::vec::Vec;
use alloc::{format, vec};
use core::fmt;

use crate::util::rng::Rng;
use crate::{
    Boot, ClusterId, Entries, Entry, HardState, Identity, Incarnation, Index, JobId, LogId, Member,
    MemberId, Membership, MembershipParts, NodeId, Payload, PersistJob, Snapshot, Storage,
};

/// A call that changes a storage.
pub(super) enum StorageCall {
    Start(Identity),
    Persist(PersistJob),
    SaveSnapshot(Snapshot),
    Compact(LogId),
}

impl StorageCall {
    pub(super) fn apply<S: Storage>(&self, storage: &mut S) -> Result<(), S::Error> {
        match self {
            Self::Start(identity) => storage.save_identity(*identity),
            Self::Persist(job) => storage.persist(job),
            Self::SaveSnapshot(snapshot) => {
                storage.save_snapshot(snapshot, snapshot_state_text(snapshot).as_bytes())
            }
            Self::Compact(up_to) => storage.compact(*up_to),
        }
    }
}

pub(super) fn snapshot_state_text(snapshot: &Snapshot) -> String {
    format!("the state after {}", snapshot.last)
}

impl fmt::Display for StorageCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Start(identity) => write!(f, "`save_identity` for boot {}", identity.boot),
            Self::Persist(job) => write!(
                f,
                "`persist` of {} entries from {:?}, with `snapshot` {:?}, `replaces_log` {} and `truncate_from` {:?}",
                job.entries.len(),
                job.entries.first().map(|entry| entry.id),
                job.snapshot.as_ref().map(|snapshot| snapshot.last),
                job.replaces_log,
                job.truncate_from
            ),
            Self::SaveSnapshot(snapshot) => write!(f, "`save_snapshot` at {}", snapshot.last),
            Self::Compact(up_to) => write!(f, "`compact` up to {up_to}"),
        }
    }
}

/// A generator of storage calls: the steps so far, and the state that the core would have after
/// them.
pub(super) struct CallGenerator {
    steps: Vec<StorageCall>,
    rng: Rng,
    identity: Identity,
    last_job: JobId,
    hard_state: HardState,
    stored_hard_state: HardState,
    /// For the end of the recorded snapshot and for each later entry: a snapshot that ends there.
    positions: Vec<Snapshot>,
}

impl CallGenerator {
    /// Generates the storage calls for `changes` random changes to a node's state. Odd groups begin
    /// with an entry, and even groups with a snapshot.
    pub(super) fn generate(group: u64, changes: usize) -> Vec<StorageCall> {
        let mut history = Self::new(group);
        // Begin with a restart before any job is stored.
        history.restart();
        history.restart();
        history.vote();
        history.restart();
        if group.is_multiple_of(2) {
            // End the snapshot just below a power of 256, so that the following indexes need
            // another byte.
            history.receive_snapshot((1 << (8 * group)) - 3);
        }
        history.append_many(6);
        history.restart();

        for _ in 0..changes {
            match history.rng.below(16) {
                0..=1 => history.vote(),
                2..=4 => history.overwrite_uncommitted(),
                5..=6 => history.take_snapshot(),
                7 => {
                    let distance = 1 + history.rng.below(12);
                    history.receive_snapshot(distance.into());
                }
                8..=10 => {
                    history.hard_state.commit = history.random_snapshot().last.index;
                    history.append(None);
                }
                _ => history.append(None),
            }
            history.sometimes_restart();
        }

        // Append several MiB, and more entries than a storage engine reads at a time.
        if group == 1 {
            (0..5).for_each(|_| history.append_many(500));
            history.restart();
            history.overwrite_uncommitted();
            history.take_snapshot();
        }
        history.steps
    }

    fn new(group: u64) -> Self {
        Self {
            steps: Vec::new(),
            rng: Rng::new(&[group]),
            identity: Identity {
                cluster: ClusterId((u128::MAX - u128::from(group)).to_le_bytes()),
                member: member(group),
                boot: Boot::ZERO,
            },
            last_job: JobId::ZERO,
            hard_state: HardState::default(),
            stored_hard_state: HardState::default(),
            positions: vec![snapshot_with_new_membership(LogId::ZERO)],
        }
    }

    fn restart(&mut self) {
        self.identity.boot = self.identity.boot.next();
        self.last_job = JobId::ZERO;
        self.steps.push(StorageCall::Start(self.identity));
    }

    fn sometimes_restart(&mut self) {
        if self.rng.below(3) == 0 {
            self.restart();
        }
    }

    fn enter_term(&mut self) {
        self.hard_state.term = self.hard_state.term.next();
        self.hard_state.voted_for = None;
        self.hard_state.claim = None;
    }

    /// Stores a term, and then a vote and perhaps a claim in the same term.
    fn vote(&mut self) {
        self.enter_term();
        let job = self.next_job();
        self.steps.push(StorageCall::Persist(job));

        self.hard_state.voted_for = Some(member(1 + u64::from(self.rng.below(3))));
        if self.rng.below(2) == 0 {
            self.hard_state.claim =
                Some(self.id_at(self.snapshot_at_log_end().last.index.plus(1000)));
        }
        let job = self.next_job();
        self.steps.push(StorageCall::Persist(job));
    }

    fn append(&mut self, truncate_from: Option<Index>) {
        let count = 1 + self.rng.below(6);
        let job = PersistJob {
            truncate_from,
            entries: self.next_entries(count),
            ..self.next_job()
        };
        self.steps.push(StorageCall::Persist(job));
    }

    fn append_many(&mut self, count: u32) {
        let job = PersistJob {
            entries: self.next_entries(count),
            ..self.next_job()
        };
        self.steps.push(StorageCall::Persist(job));
    }

    /// Simulates a new leader that replaces uncommitted entries, perhaps with fewer ones.
    fn overwrite_uncommitted(&mut self) {
        let kept = self.random_snapshot().last.index;
        if kept == self.snapshot_at_log_end().last.index {
            return;
        }

        self.positions
            .retain(|position| position.last.index <= kept);
        self.enter_term();
        self.append(Some(kept.next()));
    }

    fn take_snapshot(&mut self) {
        let snapshot = self.random_snapshot();
        let last = snapshot.last;
        if last.index == self.hard_state.commit {
            return;
        }
        self.hard_state.commit = last.index;
        self.steps.push(StorageCall::SaveSnapshot(snapshot.clone()));

        // Sometimes simulate a crash after the snapshot is saved, but before a job records it.
        if self.rng.below(4) == 0 {
            return self.restart();
        }
        // Usually save a later snapshot too, before a job records the first one.
        let later = self.random_snapshot();
        let has_later = later != snapshot;
        if has_later {
            self.hard_state.commit = later.last.index;
            self.steps.push(StorageCall::SaveSnapshot(later.clone()));
        }

        self.record_snapshot(snapshot.clone());
        if has_later && self.rng.below(2) == 0 {
            self.record_snapshot(later);
        }
        // Sometimes save the same snapshot again, as if it arrived from the leader late or twice.
        if self.rng.below(2) == 0 {
            self.steps.push(StorageCall::SaveSnapshot(snapshot));
        }
        self.sometimes_restart();

        let covered = self
            .positions
            .iter()
            .filter(|position| position.last.index <= last.index);
        let retained = self.rng.below(3) as usize;
        if let Some(up_to) = covered.rev().nth(retained) {
            self.steps.push(StorageCall::Compact(up_to.last));
        }
        self.positions
            .retain(|position| position.last.index >= last.index);
    }

    /// Records a snapshot that keeps the log. The same job may append entries, or replace the last.
    fn record_snapshot(&mut self, snapshot: Snapshot) {
        let count = self.rng.below(3);
        let last = self.snapshot_at_log_end().last.index;
        let truncates = count == 2 && last > self.hard_state.commit;
        if truncates {
            self.positions.pop();
            self.enter_term();
        }

        let job = PersistJob {
            snapshot: Some(snapshot),
            truncate_from: truncates.then_some(last),
            entries: self.next_entries(count),
            ..self.next_job()
        };
        self.steps.push(StorageCall::Persist(job));
    }

    /// Simulates a received snapshot that replaces the log. It ends `distance` entries after the
    /// commit index, so the old log may be longer or shorter.
    fn receive_snapshot(&mut self, distance: u64) {
        self.enter_term();
        self.hard_state.commit = self.hard_state.commit.plus(distance);
        let snapshot = snapshot_with_new_membership(self.id_at(self.hard_state.commit));
        self.steps.push(StorageCall::SaveSnapshot(snapshot.clone()));
        // Sometimes simulate a crash before the snapshot is recorded. The leader then sends it
        // again.
        if self.rng.below(3) == 0 {
            self.restart();
            self.steps.push(StorageCall::SaveSnapshot(snapshot.clone()));
        }
        self.positions = vec![snapshot.clone()];

        let count = self.rng.below(2);
        let job = PersistJob {
            replaces_log: true,
            truncate_from: Some(snapshot.last.index.next()),
            snapshot: Some(snapshot),
            entries: self.next_entries(count),
            ..self.next_job()
        };
        self.steps.push(StorageCall::Persist(job));
    }

    /// The next job, without entries or a snapshot. It has the hard state only if that has changed.
    fn next_job(&mut self) -> PersistJob {
        let has_changed = self.hard_state != self.stored_hard_state;
        self.stored_hard_state = self.hard_state;
        self.last_job = self.last_job.next();

        PersistJob {
            id: self.last_job,
            hard_state: has_changed.then_some(self.hard_state),
            snapshot: None,
            replaces_log: false,
            truncate_from: None,
            entries: Entries::NONE,
            use_reserve: false,
        }
    }

    fn next_entries(&mut self, count: u32) -> Entries {
        (0..count).map(|_| self.next_entry()).collect()
    }

    fn next_entry(&mut self) -> Entry {
        let id = self.id_at(self.snapshot_at_log_end().last.index.next());
        let mut position = Snapshot {
            last: id,
            ..self.snapshot_at_log_end().clone()
        };

        let payload = if id.index == Index(1) || self.rng.below(8) == 0 {
            position = snapshot_with_new_membership(id);
            Payload::Membership(position.membership.clone())
        } else {
            match self.rng.below(64) {
                0..=7 => Payload::Noop,
                8..=15 => self.command(0),
                16 => self.command(70_000),
                bytes => self.command(bytes),
            }
        };

        self.positions.push(position);
        Entry { id, payload }
    }

    fn command(&mut self, bytes: u32) -> Payload {
        let pattern = self.rng.below(u32::MAX).to_le_bytes();
        Payload::Command(pattern.repeat(bytes as usize / pattern.len()).into())
    }

    fn id_at(&self, index: Index) -> LogId {
        LogId {
            index,
            term: self.hard_state.term,
        }
    }

    fn snapshot_at_log_end(&self) -> &Snapshot {
        self.positions
            .last()
            .expect("the first position always stays")
    }

    /// A snapshot that ends at a random index between the commit index and the end of the log.
    fn random_snapshot(&mut self) -> Snapshot {
        let uncommitted = self.snapshot_at_log_end().last.index.0 - self.hard_state.commit.0;
        let back = self.rng.below(uncommitted as u32 + 1) as usize;
        let position = self.positions.iter().nth_back(back);
        position
            .expect("only committed entries are in the snapshot")
            .clone()
    }
}

fn member(node: u64) -> MemberId {
    MemberId {
        node: NodeId(node),
        incarnation: Incarnation(u64::MAX - node),
    }
}

/// A snapshot that ends with the entry of a new membership. That membership uses all fields.
fn snapshot_with_new_membership(at: LogId) -> Snapshot {
    let nodes = |ids: &[u64]| ids.iter().copied().map(NodeId).collect();
    let with_details = |node| {
        let context = format!("node {node} since {at}");
        let mut details = Member::new(member(node).incarnation, context.into());
        details.priority = node as u8;
        details.promote = node == 4;
        (NodeId(node), details)
    };

    let parts = MembershipParts {
        members: [1, 2, 3, 4].map(with_details).into(),
        voters: nodes(&[1, 3]),
        outgoing: nodes(&[1, 2]),
        demoted: nodes(&[2]),
        replaced: vec![MemberId {
            node: NodeId(3),
            incarnation: Incarnation(7),
        }],
        removed: nodes(&[9, 8]),
    };
    Snapshot {
        last: at,
        membership: Membership::from_parts(parts).expect("the parts are valid"),
        membership_at: at,
    }
}
