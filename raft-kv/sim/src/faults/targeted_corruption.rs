//! Aims corruption at the positions where a log is hardest to read: truncations, changes of term,
//! and borders of segments. Random corruption seldom hits them on several nodes at once.

use raft_log::advanced;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use fastrand::Rng;
use raft_core::LogId;
use raft_log_sim::{FoundRecord, SimDisk, records};

use crate::app::App;
use crate::world::{Checked, Heal, World};

/// The records of a segment that are next to a truncation, a change of term, or its border.
pub(super) fn critical_records(segment: &[u8]) -> Vec<FoundRecord> {
    let records = records(segment);
    let term = |record: &FoundRecord| record.entry.map(|id| id.term);

    // The first record is the checkpoint.
    let is_critical = |at: usize, record: &FoundRecord| {
        let neighbours = [at.wrapping_sub(1), at + 1].map(|at| records.get(at).and_then(term));
        let is_new_term = neighbours
            .iter()
            .any(|neighbour| neighbour.is_some() && *neighbour != term(record));
        record.entry.is_none() || is_new_term || at == 1 || at + 1 == records.len()
    };

    let critical = (0..)
        .zip(&records)
        .filter(|(at, record)| is_critical(*at, record));
    critical.map(|(_, record)| record.clone()).collect()
}

/// A record in a node's files.
struct StoredRecord {
    file: PathBuf,
    record: FoundRecord,
}

/// The records in all segments, up to the last entry. Without that entry and what follows it, the
/// node would not know where its log has ended.
fn stored_records(disk: &SimDisk) -> Vec<StoredRecord> {
    let mut files = disk.files();
    files.retain(|file| file.extension().is_some_and(|extension| extension == "seg"));
    files.sort();

    let mut stored = Vec::new();
    for file in files {
        for record in records(&disk.content(&file).unwrap_or_default()) {
            let file = file.clone();
            stored.push(StoredRecord { file, record });
        }
    }

    let last_entry = stored
        .iter()
        .rposition(|candidate| candidate.record.entry.is_some());
    stored.truncate(last_entry.unwrap_or(0));
    stored
}

/// The bytes to corrupt, so that some entries keep only one copy.
pub(super) struct OneCopyPlan {
    /// The offsets in each file, by the position of its node in the list of disks.
    offsets: BTreeMap<(usize, PathBuf), Vec<usize>>,
}

impl OneCopyPlan {
    pub(super) fn draw(disks: &[SimDisk], rng: &mut Rng) -> Self {
        let logs: Vec<Vec<StoredRecord>> = disks.iter().map(stored_records).collect();
        let keepers = draw_keepers(&logs, rng);

        let mut offsets = BTreeMap::<_, Vec<usize>>::new();
        for (node, log) in logs.into_iter().enumerate() {
            for StoredRecord { file, record } in log {
                let is_hit = match entry_id(&record) {
                    Some(id) => keepers.get(&id).is_some_and(|keeper| *keeper != node),
                    None => rng.u8(0..4) == 0,
                };
                if is_hit {
                    let offset = rng.usize(record.bytes);
                    offsets.entry((node, file)).or_default().push(offset);
                }
            }
        }

        Self { offsets }
    }

    /// Corrupts a segment. Sometimes it also loses its header, or gets a wrong length.
    pub(super) fn corrupt_segment(&self, node: usize, disk: &SimDisk, file: &Path, rng: &mut Rng) {
        let offsets = self.offsets.get(&(node, file.to_path_buf()));
        disk.rot(file, |bytes| {
            for &offset in offsets.into_iter().flatten() {
                bytes[offset] ^= 1;
            }

            match rng.u8(0..16) {
                0 => bytes.iter_mut().take(512).for_each(|byte| *byte = 0),
                1 => bytes.push(0),
                _ => {}
            }
        });
    }
}

fn entry_id(record: &FoundRecord) -> Option<LogId> {
    record.entry.map(|id| LogId::new(id.index, id.term))
}

/// Chooses the entries at the critical positions, and for each the node that keeps its copy.
fn draw_keepers(logs: &[Vec<StoredRecord>], rng: &mut Rng) -> BTreeMap<LogId, usize> {
    let mut holders = BTreeMap::<LogId, Vec<usize>>::new();
    let mut critical = BTreeSet::new();
    let mut after_truncation = BTreeMap::new();

    for (node, log) in logs.iter().enumerate() {
        let mut previous: Option<(LogId, &PathBuf)> = None;
        let mut has_truncated = false;
        for StoredRecord { file, record } in log {
            has_truncated |= record.truncates;
            let Some(id) = entry_id(record) else { continue };

            holders.entry(id).or_default().push(node);
            if std::mem::take(&mut has_truncated) {
                after_truncation.insert(id, node);
            }
            if let Some((before, its_file)) = previous.replace((id, file))
                && (before.term != id.term || its_file != file)
            {
                critical.extend([before, id]);
            }
        }
    }

    // Nodes that lose an earlier entry have to find their way across these positions.
    let ids: Vec<LogId> = holders.keys().copied().collect();
    let leading = ids.windows(3).filter(|ids| critical.contains(&ids[2]));
    let leading: Vec<LogId> = leading.flatten().copied().collect();
    critical.extend(leading);

    let keeper = |id| {
        let likely = after_truncation.get(&id).filter(|_| rng.u8(0..4) > 0);
        Some((id, *likely.or_else(|| rng.choice(&holders[&id]))?))
    };
    critical.into_iter().filter_map(keeper).collect()
}

impl<A: App> World<A> {
    /// Cuts the leader off while clients write, so that it has to truncate their entries later.
    /// Usually a new segment begins among them. Afterwards, all these nodes have equal logs.
    ///
    /// Returns whether a snapshot was taken since, which makes the truncation harmless.
    pub(super) fn cause_truncation(&mut self, hosts: &[usize], rng: &mut Rng) -> Checked<bool> {
        if self.running_voters().is_none() {
            return Ok(false);
        }

        self.run_clients(rng.u64(10..30))?;
        let Some((leader, mut others)) = self.running_voters() else {
            return self.stop_clients().map(|()| false);
        };
        others.retain(|host| *host != leader);
        let timeout = self.setup.tuning.election_timeout;

        let snapshots = self.snapshots_of(hosts);
        self.isolate_node(leader);

        for _ in 0..2 {
            self.run_until(self.now() + timeout / 4)?;
            // The replica does not learn of the retirement, so the earlier segments stay.
            if let Some(process) = &mut self.hosts[leader].process
                && rng.u8(0..4) > 0
                && let Err(error) = advanced::retire_segments(&mut process.log)
            {
                self.write_failed(leader, &error.to_string())?;
            }
        }

        let wait_timeout = timeout * 20 + Duration::from_secs(5);
        self.wait_for(wait_timeout, "L1 a leader is elected", |world| {
            world.leader(&others).is_some()
        })?;

        self.heal(Heal::Links)?;
        self.run_clients(8)?;
        self.stop_clients()?;
        self.wait_for(timeout * 60, "L3 all nodes catch up", |world| {
            world.have_caught_up(hosts)
        })?;
        Ok(self.snapshots_of(hosts) != snapshots)
    }
}
