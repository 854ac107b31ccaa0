//! Checks what a repair leaves of a corrupt disk (I20).

use raft_core::{LogId, MemberId};

use super::disk_image::{DiskImage, EntryDigest};
use super::{Checked, InvariantChecker, StoredLog, check_invariant};

const REPAIR_KEEPS_ACKNOWLEDGED: &str =
    "I20 a repaired node has or claims all that it acknowledged";

impl InvariantChecker {
    /// Returns whether the disk of a node has a hard state.
    pub(crate) fn has_term(&self, host: usize) -> bool {
        self.disk_images[host].hard_state().is_some()
    }

    /// Returns whether the disk of a node has a claim.
    pub(crate) fn has_claim(&self, host: usize) -> bool {
        let state = self.disk_images[host].hard_state();
        state.is_some_and(|state| state.claim.is_some())
    }

    /// Checks the first start of a node after corruption. From now on, its disk is expected to hold
    /// `stored`.
    pub(crate) fn on_repair(
        &mut self,
        host: usize,
        member: MemberId,
        stored: &StoredLog,
    ) -> Checked {
        let node = host + 1;
        let before = self.disk_images[host].clone();
        self.on_loss(host, member, stored)?;
        let after = &self.disk_images[host];
        let last = stored.last();

        let state = |image: &DiskImage| image.hard_state().unwrap_or_default();
        let claimed = |image: &DiskImage| {
            let index = image.last();
            let last = image.on_disk(index).map(|digest| LogId {
                index,
                term: digest.term,
            });
            last.max(state(image).claim)
        };

        let new = state(after);
        let continues = |before: &DiskImage| {
            let old = state(before);
            let is_same = (new.term, new.voted_for) == (old.term, old.voted_for);
            (is_same || new.term > old.term) && claimed(after) >= claimed(before)
        };

        // Any number of the pending writes may have reached the disk, so one matching image is
        // enough.
        check_invariant(
            before.after_crashes().iter().any(continues),
            REPAIR_KEEPS_ACKNOWLEDGED,
            || {
                let claimed = claimed(&before);
                let old = state(&before);
                format!("node {node} had {claimed:?} with {old:?}, and has {last} with {new:?}")
            },
        )
    }

    /// Like [`Self::on_repair`], for a node whose last write is corrupted. It cannot know that it
    /// has lost this write, but must have or claim the entries up to `kept`.
    pub(crate) fn on_lost_write(
        &mut self,
        host: usize,
        member: MemberId,
        stored: &StoredLog,
        kept: LogId,
    ) -> Checked {
        self.on_loss(host, member, stored)?;

        let claim = stored.hard_state.and_then(|state| state.claim);
        let claimed = stored.last().max(claim.unwrap_or_default());
        check_invariant(claimed >= kept, REPAIR_KEEPS_ACKNOWLEDGED, || {
            format!(
                "node {} had {kept} before its last write, and has {claimed}",
                host + 1
            )
        })
    }

    /// Checks that `stored` is a log that has existed, and expects it from now on.
    fn on_loss(&mut self, host: usize, member: MemberId, stored: &StoredLog) -> Checked {
        // The snapshot has replaced these entries on the disk, so take them from the committed log.
        let covered = self.committed.iter().take(stored.base.index.0 as usize);
        let covered: Vec<EntryDigest> = covered.map(|known| known.digest).collect();
        let after = DiskImage::of(covered, stored);

        let last = stored.last();
        let prefix = after.on_disk(last.index).map(|digest| digest.prefix);
        check_invariant(
            prefix == self.prefix_hashes.get(&last).copied(),
            REPAIR_KEEPS_ACKNOWLEDGED,
            || {
                format!(
                    "node {} has a log up to {last} that no node ever had",
                    host + 1
                )
            },
        )?;
        self.on_vote(member, stored.hard_state.unwrap_or_default())?;
        let before = std::mem::replace(&mut self.disk_images[host], after);
        // The entries that the node has lost still count as acknowledged when a quorum is checked.
        self.former_disks.push((member, before));
        Ok(())
    }
}
