//! Detects a log replay whose outputs differ from those that this node computed before its restart.
//!
//! After a restart, a node applies the entries after its snapshot again. If `apply` has changed,
//! that rewrites acknowledged results, on all members alike. So the node records the sums of its
//! [output hashes](super::hashes), and compares the replay with them as it would with a member.
//!
//! A state in memory is replayed by the replica, and dropped if it differs. A state on disk has to
//! be compared before it is written, which [`ExpectedOutputs`] allows.
//!
//! The record is never synced. After a crash, the last entries are therefore not compared.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::time::Duration;

use raft_core::{ClusterId, Index, LogId, Raft, tuning};
use raft_node_machine::hash::BuildInfo;
use raft_node_protocol::ProblemKind;

use super::Divergence;
use super::hashes::LocalHashes;
use crate::components::{LocalNode, Outbox};
use crate::ticks::ticks_in;
use crate::wire::RecordedOutputHashes;
use crate::{Notice, RecoveredDisk, WorkerJob};

/// The shortest interval between two writes of the output sums to disk.
const OUTPUT_RECORD_INTERVAL: Duration = Duration::from_millis(500);

/// Records output sums on disk, and compares the log replay after a restart with them.
#[derive(Debug, Default)]
pub(crate) struct ReplayCheck {
    build_change: BuildChange,
    /// The recorded sums that the replay has not reached yet.
    expected_sums: VecDeque<(u64, u64)>,
    /// The term of the last recorded entry.
    last_term: u64,
    last_equal: Option<LastMatchingEntry>,
    divergence: Option<Divergence>,
    /// The highest index whose output sum this process has recorded.
    recorded_index: Index,
    record_at_ticks: u64,
}

/// How the binary has changed since the outputs were recorded. This decides what a difference in
/// the replay means.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum BuildChange {
    /// The build is the same, so a difference means that `apply` is not deterministic. The node
    /// raises an alarm and continues, because there is no other build to return to.
    #[default]
    SameBuild,
    /// The build is new, so a difference means that the logic of `apply` has changed. The node does
    /// not start. For entries that its own log lacks, it is too late for that, and it raises the
    /// alarm.
    NewBuild,
    /// The Rust type of the state machine's command outputs has changed, so equal results may have
    /// other hashes now. The node only logs a warning.
    NewOutputShape,
}

impl BuildChange {
    fn between(earlier: &BuildInfo, build: &BuildInfo) -> Self {
        if build.id == earlier.id {
            Self::SameBuild
        } else if build.has_output_shape_of(earlier) {
            Self::NewBuild
        } else {
            Self::NewOutputShape
        }
    }
}

/// An entry up to which the replayed outputs matched the recorded ones. The two sums began at
/// different entries, so equal outputs keep the offset between them constant.
#[derive(Clone, Copy, Debug)]
struct LastMatchingEntry {
    run: u64,
    index: u64,
    offset: u64,
}

impl LastMatchingEntry {
    /// Relates the sum that was `recorded` for the entry `index` to that of its replay.
    fn new(index: u64, recorded: u64, replayed: &LocalHashes) -> Self {
        Self {
            run: replayed.run_number(),
            index,
            offset: recorded.wrapping_sub(replayed.output_sum()),
        }
    }

    /// The entries after this one and up to `later`, if the output of any of them differs.
    fn difference_to(self, later: Self) -> Option<RangeInclusive<u64>> {
        let differs = self.run == later.run && self.offset != later.offset;
        differs.then_some(self.index + 1..=later.index)
    }
}

impl ReplayCheck {
    /// Takes the recorded outputs from `disk`, and advances its commit index to the last recorded
    /// entry, so that the replay needs no leader.
    pub(crate) fn new(build: &BuildInfo, disk: &mut RecoveredDisk) -> Self {
        disk.hard_state.commit = disk.known_commit();
        let recorded = match disk.recorded_outputs.take() {
            Some(recorded) if recorded.cluster == disk.cluster.0 => recorded,
            _ => return Self::default(),
        };

        Self {
            build_change: BuildChange::between(&recorded.build, build),
            expected_sums: recorded.sums.into(),
            last_term: recorded.last_term,
            ..Self::default()
        }
    }

    /// Whether the replay must continue before the node may connect to its peers.
    pub(crate) fn must_replay_before_connecting(&self) -> bool {
        self.build_change == BuildChange::NewBuild && !self.expected_sums.is_empty()
    }

    pub(crate) fn divergence(&self) -> Option<&Divergence> {
        self.divergence.as_ref()
    }

    /// Compares the replayed outputs with those from before the restart, if a sum of output hashes
    /// was recorded for the last applied entry.
    #[inline]
    pub(crate) fn compare_replayed_outputs(&mut self, local: &LocalNode, out: &mut impl Outbox) {
        // Drop the remaining sums once a later term is applied. Their entries were lost, as can
        // happen after a disk rollback.
        if local.applied_term.0 > self.last_term {
            self.expected_sums.clear();
        }

        let applied = local.applied.0;
        while let Some((index, sum)) = self
            .expected_sums
            .pop_front_if(|(index, _)| *index <= applied)
        {
            // Compare only a sum for exactly this entry. A snapshot may have skipped the entries of
            // earlier sums.
            if index == applied {
                self.compare_output_sum(sum, local, out);
            }
        }
    }

    fn compare_output_sum(&mut self, recorded: u64, local: &LocalNode, out: &mut impl Outbox) {
        let now = LastMatchingEntry::new(local.applied.0, recorded, &local.hashes);
        match self.last_equal.and_then(|before| before.difference_to(now)) {
            Some(entries) => self.on_difference(entries, out),
            None => self.last_equal = Some(now),
        }
    }

    fn on_difference(&mut self, entries: RangeInclusive<u64>, out: &mut impl Outbox) {
        self.expected_sums.clear();
        let divergence = changed_outputs(entries);

        if self.build_change == BuildChange::NewOutputShape {
            let text = format!(
                "{divergence}. Their type was edited, so this node cannot tell whether the results have changed too"
            );
            out.notify(Notice::Warning(Box::new(
                ProblemKind::DivergenceCheckImpossible.with_text(text),
            )));
        } else {
            self.divergence = Some(divergence);
        }
    }

    pub(crate) fn tick(&mut self, local: &LocalNode, out: &mut impl Outbox) {
        self.compare_replayed_outputs(local, out);
        if local.now_ticks >= self.record_at_ticks {
            self.record_outputs(local, out);
        }
    }

    /// Writes the current output sums to disk, unless the replay still needs the old record.
    pub(crate) fn record_outputs(&mut self, local: &LocalNode, out: &mut impl Outbox) {
        let Some(build) = &local.config.build else {
            return;
        };
        if local.raft().is_none()
            || local.applied <= self.recorded_index
            || !self.expected_sums.is_empty()
        {
            return;
        }

        self.recorded_index = local.applied;
        self.record_at_ticks = local.now_ticks + ticks_in(OUTPUT_RECORD_INTERVAL);
        out.start_job(WorkerJob::RecordOutputHashes(Box::new(
            RecordedOutputHashes {
                cluster: local.identity.cluster.0,
                build: build.clone(),
                last_term: local.applied_term.0,
                sums: local.hashes.output_sums_for_replay(),
            },
        )));
    }
}

/// The outputs that another build has recorded, for a backend that compares its replay with them
/// before it writes its files.
#[derive(Debug)]
pub struct ExpectedOutputs {
    cluster: ClusterId,
    /// The recorded sums that the replay has not reached yet. Their entries are committed.
    sums: VecDeque<(u64, u64)>,
    replayed: LocalHashes,
    last_equal: Option<LastMatchingEntry>,
    divergence: Option<Divergence>,
}

impl ExpectedOutputs {
    /// Returns the outputs on `disk`, or `None` unless a build other than `build` has recorded them.
    #[must_use]
    pub fn of_earlier_build(build: &BuildInfo, disk: &RecoveredDisk) -> Option<Self> {
        let recorded = disk.recorded_outputs.as_ref()?;
        if recorded.cluster != disk.cluster.0
            || BuildChange::between(&recorded.build, build) != BuildChange::NewBuild
        {
            return None;
        }

        let commit = disk.known_commit().min(disk.last);
        let sums = recorded.sums.iter().filter(|(index, _)| *index <= commit.0);
        Some(Self {
            cluster: disk.cluster,
            sums: sums.copied().collect(),
            replayed: LocalHashes::default(),
            last_equal: None,
            divergence: None,
        })
    }

    /// The cluster whose entries have these outputs.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Begins a replay after the entry `applied`. Returns the last entry to replay, or `None` if no
    /// later output is known.
    pub fn begin_after(&mut self, applied: Index) -> Option<Index> {
        self.sums.retain(|(index, _)| *index >= applied.0);
        self.replayed.begin_hash_run(applied);
        self.compare_sum_at(applied);
        self.sums.back().map(|&(index, _)| Index(index))
    }

    /// Adds the hash of the next entry's output, which is 0 for an entry without one.
    pub fn add_output_hash(&mut self, at: Index, hash: u64) {
        self.replayed.add_output_hash(at, hash);
        self.compare_sum_at(at);
    }

    /// The first difference that the replay has shown.
    #[must_use]
    pub fn divergence(&self) -> Option<&Divergence> {
        self.divergence.as_ref()
    }

    fn compare_sum_at(&mut self, at: Index) {
        let Some((index, recorded)) = self.sums.pop_front_if(|(index, _)| *index == at.0) else {
            return;
        };

        let now = LastMatchingEntry::new(index, recorded, &self.replayed);
        match self.last_equal.and_then(|before| before.difference_to(now)) {
            Some(entries) => {
                self.sums.clear();
                self.divergence = Some(changed_outputs(entries));
            }
            None => self.last_equal = Some(now),
        }
    }
}

impl RecoveredDisk {
    /// The last entry that the directory shows to be committed.
    #[must_use]
    pub fn known_commit(&self) -> Index {
        // Treat the last recorded entry as committed, because it was applied. Check that the log
        // has it: an entry may be applied before it is written locally.
        if let Some(recorded) = &self.recorded_outputs
            && recorded.cluster == self.cluster.0
            && let Some(&(index, _)) = recorded.sums.last()
            && self.has_entry(LogId::new(index, recorded.last_term))
        {
            return self.hard_state.commit.max(Index(index));
        }
        self.hard_state.commit
    }
}

/// The divergence of a replay whose outputs began to differ within `entries`.
fn changed_outputs(entries: RangeInclusive<u64>) -> Divergence {
    Divergence {
        members: Vec::new(),
        entries,
        has_different_outputs: true,
        is_outvoted: false,
        copied_at: None,
    }
}

/// Whether a stopping node should wait briefly, until all members have applied the whole log. If
/// all stop at once, only the leader would otherwise record the last acknowledged outputs, and the
/// followers could form a quorum with a new build.
pub(crate) fn should_await_final_apply(local: &LocalNode) -> bool {
    let is_unfinished =
        |core: &Raft| local.applied < core.last().index || tuning::needs_commit_broadcast(core);
    local.config.build.is_some() && local.raft().is_some_and(is_unfinished)
}
