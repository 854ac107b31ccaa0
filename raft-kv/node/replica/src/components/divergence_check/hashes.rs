//! Keeps recent hashes of this node's command outputs and states, for the divergence check.

use std::collections::VecDeque;

use raft_core::{Entry, Identity, Index, Payload};
use raft_node_machine::hash::{HashItemKind, HashSum, ItemHash, StateScanResult};
use raft_node_protocol::wire::{is_accept_divergence_command, is_hash_state_command};

use crate::{Applied, Backend};

/// The distances, in log entries, at which running sums of output hashes are kept. With several
/// distances, two members share a sum even if one is far ahead, and share one for each entry if
/// they are close.
const OUTPUT_SUM_INDEX_INTERVALS: [u64; 5] = [1, 1 << 4, 1 << 8, 1 << 12, 1 << 16];
/// The number of sums that are kept for each index interval.
const SUMS_PER_INTERVAL_MAX: usize = 32;
/// The maximum number of sums kept for snapshots that have begun, but are not recorded in the log.
const PENDING_SNAPSHOT_SUMS_MAX: usize = 4;

/// The interval at which a state hash is kept if it needs no scan, in entries.
const STATE_HASH_INTERVAL_ENTRIES: u64 = 256;
const PERIODIC_STATE_HASHES_MAX: usize = 16;
const REQUESTED_STATE_HASHES_MAX: usize = 4;

/// Recent `(log index, hash)` pairs, oldest first.
type RecentHashes = VecDeque<(u64, u64)>;

/// The hashes of command outputs and states that this node's backend has computed.
#[derive(Debug, Default)]
pub(crate) struct LocalHashes {
    run: HashRun,
    /// The index at which this node copied its database from another member, or zero.
    pub(crate) copied_at: Index,
    /// The number of state scans in progress.
    pub(crate) scans_running: usize,
    /// The number of state scans that have finished, with or without success.
    pub(super) scans_ended: u64,
    /// The size of the state at the last scan.
    pub(super) state_bytes: u64,
    /// Whether a scan has found that equal states have different hashes.
    pub(crate) is_hash_unstable: bool,
    /// The last entry with which an operator has accepted the divergence, or zero.
    pub(super) divergence_accepted_at: Index,
}

/// The hashes of one *run*: consecutive entries that this node has applied to one state.
#[derive(Debug, Default)]
struct HashRun {
    number: u64,
    /// The index before the first entry of the run.
    base: Index,
    last: Index,
    sum: HashSum,
    sums: [RecentHashes; OUTPUT_SUM_INDEX_INTERVALS.len()],
    /// The index and the output sum of the snapshot that the log has recorded.
    recorded_snapshot_sum: Option<(u64, u64)>,
    /// The output sums of later snapshots, which have begun but may not be recorded yet.
    pending_snapshot_sums: RecentHashes,
    periodic_state_hashes: RecentHashes,
    requested_state_hashes: RecentHashes,
    /// The index of the last state scan, even if that scan has failed.
    scanned_index: Index,
    scan_failure: Option<String>,
}

impl LocalHashes {
    /// Forgets all hashes, and begins to hash a new series of entries (a *run*) after index `base`.
    pub(crate) fn begin_hash_run(&mut self, base: Index) {
        self.run = HashRun {
            number: self.run.number + 1,
            base,
            last: base,
            ..HashRun::default()
        };
    }

    /// Records the hashes for an entry that the backend has just applied.
    pub(crate) fn add_entry<B: Backend>(
        &mut self,
        entry: &Entry,
        applied: &Applied<B::Output>,
        backend: &B,
    ) {
        let at = entry.id.index;
        match (applied, &entry.payload) {
            (Applied::Output { hash, .. }, _) => self.add_output_hash(at, *hash),
            // Restart the sum of output hashes: the other members have added an output that this
            // node does not know.
            (Applied::NoOutput, Payload::Command(_)) => self.begin_hash_run(at),
            (Applied::NoOutput, Payload::Noop | Payload::Membership(_)) => {
                self.add_output_hash(at, 0);
            }
        }

        let is_requested = is_hash_request(entry);
        if is_requested && is_divergence_acceptance(entry) {
            self.divergence_accepted_at = at;
        }
        if is_requested || at.0.is_multiple_of(STATE_HASH_INTERVAL_ENTRIES) {
            match backend.state_hash() {
                None => {}
                Some(hash) if is_requested => self.add_requested_state_hash(at, hash),
                Some(hash) => self.add_periodic_state_hash(at, hash),
            }
        }
    }

    pub(super) fn add_output_hash(&mut self, at: Index, hash: u64) {
        let run = &mut self.run;
        assert_eq!(at, run.last.next(), "a run has no gap");
        run.last = at;
        run.sum.add(
            ItemHash::new(HashItemKind::WHOLE_STATE)
                .word(at.0)
                .word(hash)
                .finish(),
        );

        for (step, sums) in OUTPUT_SUM_INDEX_INTERVALS.iter().zip(&mut run.sums) {
            if !at.0.is_multiple_of(*step) {
                break;
            }
            push_bounded(sums, SUMS_PER_INTERVAL_MAX, at, run.sum.value());
        }
    }

    pub(super) fn add_periodic_state_hash(&mut self, at: Index, hash: u64) {
        push_bounded(
            &mut self.run.periodic_state_hashes,
            PERIODIC_STATE_HASHES_MAX,
            at,
            hash,
        );
    }

    pub(super) fn add_requested_state_hash(&mut self, at: Index, hash: u64) {
        push_bounded(
            &mut self.run.requested_state_hashes,
            REQUESTED_STATE_HASHES_MAX,
            at,
            hash,
        );
    }

    pub(crate) fn begin_scan(&mut self) {
        self.scans_running += 1;
        self.run.scan_failure = None;
    }

    /// The reason why the last state scan produced no hash, if it produced none.
    pub(super) fn missing_hash_reason(&self) -> Option<&str> {
        if self.is_hash_unstable {
            return Some(
                "its copies differ; sort what comes from a HashSet or a HashMap, and restore all that a snapshot contains",
            );
        }
        self.run.scan_failure.as_deref()
    }

    pub(crate) fn end_scan(&mut self, at: Index, scanned: Result<StateScanResult, String>) {
        self.scans_running -= 1;
        self.scans_ended += 1;
        // Ignore the result if the state was replaced during the scan.
        if at <= self.run.base {
            return;
        }

        self.run.scanned_index = at;
        let StateScanResult { hash, bytes } = match scanned {
            Ok(scanned) => scanned,
            Err(reason) => {
                self.run.scan_failure = Some(reason);
                return;
            }
        };

        self.state_bytes = bytes;
        match hash {
            // Discard the hash once equal states have had different hashes, because a later scan
            // may succeed only by chance.
            Some(hash) if !self.is_hash_unstable => self.add_requested_state_hash(at, hash),
            _ => self.is_hash_unstable = true,
        }
    }

    /// An id of the current run that is unique across all nodes. After a disk rollback, a boot
    /// number repeats, but the core's `seed` does not.
    pub(super) fn run_id(&self, identity: Identity, seed: u64) -> u64 {
        let member = ItemHash::new(HashItemKind::WHOLE_STATE).word(identity.member.incarnation.0);
        let start = member.word(identity.boot.0).word(seed);
        start.word(self.run.number).finish()
    }

    pub(super) fn last_scanned_index(&self) -> Index {
        self.run.scanned_index
    }

    pub(super) fn run_number(&self) -> u64 {
        self.run.number
    }

    /// The sum of the hashes of all command outputs since the hashes were last reset.
    pub(super) fn output_sum(&self) -> u64 {
        self.run.sum.value()
    }

    /// Keeps the output sum for a snapshot of the current state, because a replay may begin there.
    /// `recorded` is the last index of the newest snapshot that the log has recorded.
    pub(crate) fn keep_sum_for_snapshot(&mut self, recorded: Index) {
        let run = &mut self.run;
        while let Some(sum) = run
            .pending_snapshot_sums
            .pop_front_if(|(at, _)| *at <= recorded.0)
        {
            run.recorded_snapshot_sum = Some(sum);
        }
        push_bounded(
            &mut run.pending_snapshot_sums,
            PENDING_SNAPSHOT_SUMS_MAX,
            run.last,
            run.sum.value(),
        );
    }

    /// The kept output sums by ascending index, including those at the snapshots from which a
    /// replay may begin.
    pub(super) fn output_sums_for_replay(&self) -> Vec<(u64, u64)> {
        let mut sums = self.output_sums();
        sums.extend(
            self.run
                .recorded_snapshot_sum
                .iter()
                .chain(&self.run.pending_snapshot_sums),
        );
        sums.sort_unstable();
        sums.dedup();
        sums
    }

    /// The kept sums of output hashes, as `(index, sum)` by ascending index.
    pub(super) fn output_sums(&self) -> Vec<(u64, u64)> {
        let mut outputs: Vec<(u64, u64)> =
            Vec::with_capacity(OUTPUT_SUM_INDEX_INTERVALS.len() * SUMS_PER_INTERVAL_MAX);
        for &(index, sum) in self.run.sums.iter().flat_map(|sums| sums.iter().rev()) {
            if outputs.last().is_none_or(|&(oldest, _)| index < oldest) {
                outputs.push((index, sum));
            }
        }

        outputs.push((self.run.base.0, 0));
        outputs.reverse();
        outputs
    }

    /// The kept state hashes, by ascending index. `current` is the hash of the current state, if it
    /// is known without a scan.
    pub(crate) fn state_hashes(&self, current: Option<u64>) -> Vec<(u64, u64)> {
        let run = &self.run;
        let kept = run
            .periodic_state_hashes
            .iter()
            .chain(&run.requested_state_hashes);
        let current = current.map(|hash| (run.last.0, hash));

        let mut states: Vec<_> = kept.copied().chain(current).collect();
        states.sort_unstable();
        states.dedup();
        states
    }
}

/// Whether `entry` is the command that makes all members hash their whole state.
#[inline]
pub(crate) fn is_hash_request(entry: &Entry) -> bool {
    matches!(&entry.payload, Payload::Command(command) if is_hash_state_command(command))
}

fn is_divergence_acceptance(entry: &Entry) -> bool {
    matches!(&entry.payload, Payload::Command(command) if is_accept_divergence_command(command))
}

fn push_bounded(recent: &mut RecentHashes, count_max: usize, at: Index, hash: u64) {
    if recent.len() == count_max {
        recent.pop_front();
    }
    recent.push_back((at.0, hash));
}

#[cfg(test)]
mod tests {
    use raft_node_machine::hash::hash_chunks;

    use super::*;

    /// Pins the sum's value. If it changed, members of two releases would report divergence during
    /// an upgrade.
    #[test]
    fn sum_of_output_hashes_is_stable_across_releases() {
        let mut hashes = LocalHashes::default();

        hashes.add_output_hash(Index(1), 0);
        hashes.add_output_hash(Index(2), hash_chunks(["short"]));
        hashes.add_output_hash(Index(3), hash_chunks(["long"; 5000]));

        assert_eq!(hashes.run.sum.value(), 3_383_587_345_025_728_880);
    }
}
