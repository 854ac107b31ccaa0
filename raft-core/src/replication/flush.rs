//! Batching: turns all inputs since the last flush into as few effects as possible. These are one
//! disk write, one `AppendEntries` per peer, and one read round.

use crate::effect::{Effect, PersistJob};
use crate::log::entries::Entries;
use crate::raft::Raft;
use crate::role::{Leadership, Role};

/// The largest log cache, in bytes, for which the debug check [`Raft::is_flushed`] clones the node.
const DEBUG_CHECK_CACHE_BYTES_MAX: usize = 1 << 14;

impl Raft {
    /// Whether [`Raft::flush`] may have work to do. Usually it has none, and this check is much
    /// cheaper than a flush.
    #[inline]
    pub(crate) fn may_need_flush(&self) -> bool {
        let has_leader_work = match &self.role {
            Role::Leader(leadership) => self.leader_may_need_flush(leadership),
            _ => false,
        };

        has_leader_work
            || self.pending_writes.has_open_write()
            || self.apply.handed_out < self.commit
            || self.memberships.has_older_memberships()
            || self.log.cache_bytes() > self.config.log_cache_bytes_max
            || !self.forwarded_reads.is_idle()
            || self.snapshots.has_snapshot_to_install()
            || self.is_snapshot_due()
    }

    fn leader_may_need_flush(&self, leadership: &Leadership) -> bool {
        let last = self.log.last().index;
        !leadership.reads.is_idle()
            || !leadership.reads.waiting.is_empty()
            || leadership.transfer.is_some()
            || !leadership.catch_up_rounds.is_empty()
            || !leadership
                .peers
                .values()
                .all(|peer| peer.was_sent_up_to(last))
    }

    /// Whether [`Raft::flush`] would leave the state unchanged. Builds with debug assertions
    /// compare this with [`Raft::may_need_flush`].
    pub(crate) fn is_flushed(&self) -> bool {
        // The check clones the whole state, and tests would spend half of their time here. So skip
        // three of four calls, and states with many entries in memory. An error remains visible
        // while time passes. The choice depends only on the state, so that a run can be repeated.
        let number = self.now ^ self.log.last().index.0;
        if !number.is_multiple_of(4) || self.log.cache_bytes() > DEBUG_CHECK_CACHE_BYTES_MAX {
            return true;
        }

        let mut flushed = self.clone();
        flushed.flush();
        flushed == *self
    }

    /// Creates all effects that are due: messages, the disk write, apply jobs, snapshots and read
    /// results.
    pub(crate) fn flush(&mut self) {
        // `AppendEntries` is sent before the leader's own disk write, so that all disks work at the
        // same time (thesis §10.2.1).
        if matches!(self.role, Role::Leader(_)) {
            self.promote_learners();
            self.flush_replication();
            self.flush_transfer();
        }

        // Write before applying. Then the record of a snapshot is in a later write than its
        // entries, and cannot become durable without them.
        self.flush_writes();

        // A received snapshot is installed before the entries after it are applied.
        self.flush_install_snapshot();
        self.flush_apply();
        // Forget the memberships before the last entry that was handed out to apply, because no
        // snapshot will need them.
        if self.memberships.has_older_memberships() {
            self.memberships.forget_before(self.apply.handed_out);
        }

        // Take a snapshot after applying, so that it contains as much as possible.
        if self.is_snapshot_due() {
            self.take_snapshot();
        }

        if !self.forwarded_reads.is_idle() {
            self.flush_forwarded_reads();
        }

        // Evict last, because all steps above may need cached entries.
        self.evict_from_log_cache();
    }

    /// Evicts old entries from the log cache. The driver can read them from the log again.
    fn evict_from_log_cache(&mut self) {
        let bytes_max = self.config.log_cache_bytes_max;
        if self.log.cache_bytes() <= bytes_max {
            return;
        }

        let durable = self.durable_index();
        self.log
            .evict_from_cache(self.apply.handed_out.min(durable), bytes_max);

        // Entries that were not applied yet may use the same space again. If the state machine is
        // slower than that, it has to read from disk.
        let hard_limit = bytes_max.saturating_mul(2);
        if self.log.cache_bytes() > hard_limit {
            self.log.evict_from_cache(durable, hard_limit);
        }
    }

    /// Combines all changes of the term, the vote and the log into one disk write.
    fn flush_writes(&mut self) {
        let last = self.log.last().index;
        let state = (self.term, self.voted_for);
        let Some(write) = self.pending_writes.seal(last, state, self.now) else {
            return;
        };

        let entries = match write.first_index {
            Some(from) if from <= last => {
                let (entries, _) = self
                    .log
                    .slice(from, last, usize::MAX)
                    .expect("entries stay in memory until they are durable");
                entries
            }
            // The log was only truncated.
            _ => Entries::NONE,
        };
        assert!(
            write
                .first_index
                .is_none_or(|from| from.0 + entries.len() as u64 == last.0 + 1),
            "a write has a gap"
        );

        // The commit index is only a hint for the next start. It is stored when there is something
        // else to write.
        let hard_state =
            (write.has_hard_state || self.commit > self.stored_commit).then(|| self.hard_state());
        self.stored_commit = self.commit;

        // Remember which write records the snapshot, because the log may only be compacted after
        // that write.
        if let Some(snapshot) = &write.snapshot {
            self.snapshots
                .track_snapshot_write(write.id, snapshot.clone());
        }

        let job = PersistJob {
            id: write.id,
            hard_state,
            snapshot: write.snapshot,
            replaces_log: write.replaces_log,
            truncate_from: write.truncate_from,
            // Write entries to a full disk's reserved space. The leader sends it commands only if
            // the cluster needs them there.
            use_reserve: self.disk_full.is_full() && !entries.is_empty(),
            entries,
        };
        self.outbox.push(Effect::Persist(job));
    }
}
