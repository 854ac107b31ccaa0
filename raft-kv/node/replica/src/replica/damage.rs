//! Replaces files that are found damaged while the node runs.
//!
//! The state machine has everything that the applied entries say. So the node needs no other one:
//! the log continues in a new segment, and a snapshot replaces all earlier segments. A checkpoint
//! also replaces all damaged data files.
//!
//! The node acts on new damage at once. The same damage is reported again and again until it is
//! gone, and must not cost a segment or a snapshot each time.

use std::collections::BTreeSet;
use std::path::PathBuf;

use raft_core::{FetchId, Index, LogId};

use super::action::Exit;
use super::events::FoundDamage;
use super::{Action, Replica};
use crate::Storage;
use crate::api::FileKind;

/// The pause before the node tries again to begin a new segment, in election timeouts.
const RETIRE_AGAIN_TIMEOUTS: u64 = 5;
/// The pause after a checkpoint that has left a damaged data file, in election timeouts.
const CHECKPOINT_AGAIN_TIMEOUTS: u64 = 30;

/// What the node has done about damage.
#[derive(Debug, Default)]
pub(super) struct Damage {
    /// The name of the newest damaged segment. Names ascend, so it is retired with all lower ones.
    newest_segment: String,
    /// While the node waits for a new segment: when to ask again, in ticks since the start.
    retire_again_at: Option<u64>,
    /// The data files that were known to be damaged when the last snapshot began.
    tried_data_files: BTreeSet<PathBuf>,
    /// When they are worth another checkpoint, in ticks since the start.
    checkpoint_again_at: u64,
}

impl<S: Storage, W, R> Replica<S, W, R> {
    pub(super) fn on_damage(&mut self, found: FoundDamage) {
        if self.stopped {
            return;
        }

        match (found.kind, found.snapshot) {
            (_, Some(file)) => self.snapshot_verified(file, false),
            (FileKind::Segment, _) if found.name > self.damage.newest_segment => {
                self.damage.newest_segment = found.name;
                self.retire_segments();
            }
            // This also writes both copies of the superblock.
            (FileKind::Superblock, _) => self.retire_segments(),
            (FileKind::Members, _) => self.record_members_again(),
            // The lists of data files and history files show their damage.
            _ => {}
        }
    }

    /// The entry at `index` could not be read for a fetch.
    pub(super) fn on_damaged_entry(
        &mut self,
        id: FetchId,
        index: Index,
        found: FoundDamage,
    ) -> Result<(), Exit> {
        // No snapshot can cover an entry that this node cannot apply.
        if index > self.applied {
            return Err(Exit::Damaged(found.what));
        }

        self.on_damage(found);
        // The follower that needs it receives the next snapshot instead.
        self.fetched(id, Vec::new());
        Ok(())
    }

    fn retire_segments(&mut self) {
        // A request in progress covers all segments that exist.
        if self.damage.retire_again_at.is_none() {
            self.damage.retire_again_at = Some(self.ticks + self.timeouts(RETIRE_AGAIN_TIMEOUTS));
            self.actions.push_back(Action::RetireSegments);
        }
    }

    /// Repeats a request for a new segment. On a full disk, the log does not answer it.
    pub(super) fn poll_retirement(&mut self) {
        let again_at = &mut self.damage.retire_again_at;
        if again_at.take_if(|at| *at <= self.ticks).is_some() {
            self.retire_segments();
        }
    }

    /// The log has written all entries after `last` to new segments.
    pub(super) fn on_segments_retired(&mut self, last: Index) {
        self.damage.retire_again_at = None;
        if let Some(core) = self.raft_mut() {
            core.log_damaged(last);
        }
    }

    fn record_members_again(&mut self) {
        // Without an applied membership, the node writes the file when it applies one.
        if let Some(state) = self.raft().and_then(|raft| raft.snapshot_at(self.applied)) {
            self.announce_members(state.membership_at.index, &state.membership);
        }
    }

    /// Requests a checkpoint for the damaged data files. `recorded` is the snapshot in the log.
    pub(super) fn replace_data_files(&mut self, recorded: LogId) {
        let damaged = self.catalog().damaged_files();
        let is_new = |(path, _): &(PathBuf, String)| !self.damage.tried_data_files.contains(path);
        let is_due = self.ticks >= self.damage.checkpoint_again_at;
        if damaged.is_empty() || !(is_due || damaged.iter().any(is_new)) {
            return;
        }

        match self.raft_mut() {
            Some(core) if recorded == LogId::ZERO => core.request_snapshot(),
            // Unlike a request, this needs no new entry.
            Some(core) => core.snapshot_damaged(recorded),
            None => {}
        }
    }

    /// A snapshot begins. It replaces the data files whose damage is known now, if it can.
    pub(super) fn note_tried_data_files(&mut self) {
        let damaged = self.catalog().damaged_files();
        self.damage.tried_data_files = damaged.into_iter().map(|(path, _)| path).collect();
        self.damage.checkpoint_again_at = self.ticks + self.timeouts(CHECKPOINT_AGAIN_TIMEOUTS);
    }

    /// Whether this node is a voter by a membership that damage has removed from its log.
    pub fn is_voter_by_lost_membership(&self) -> bool {
        let lost = self.lost_membership();
        lost.is_some_and(|membership| membership.is_voter(self.identity.member))
    }
}
