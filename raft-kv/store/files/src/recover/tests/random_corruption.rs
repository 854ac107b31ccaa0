//! Tests recovery from random corruption in any file, with node starts in between.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::{Path, PathBuf};

use raft_core::{Entry, Index, LogId, Payload};
use raft_kv_api::{
    Compact, Condition, Delete, Grant, KeyRange, Operation, Put, Revoke, Step, Transaction,
};
use raft_kv_state::{Item, Store};
use raft_log_sim::{SimDisk, records};

use super::super::{Obstacle, RecoverError, Recovered};
use super::model_cluster::{CHECKPOINTS, Cluster, FULL_SNAPSHOTS, node_dir};
use fastrand::Rng;

/// The number of test cases that corrupt the directories of the same cluster.
const CASES_PER_CLUSTER: u64 = 20;
/// A group of a data file lies within this distance of each of its values.
const GROUP_BYTES_MAX: usize = 2000;

fn random_operation(rng: &mut Rng, store: &Store) -> Operation {
    let key = |rng: &mut Rng| format!("k{:02}", rng.u8(0..60));
    let lease = store.leases(0).next().map_or(0, |(lease, _)| lease);
    let put = |rng: &mut Rng| {
        let length = [20, 200, 600][rng.usize(0..3)];
        let value: String = (0..length).map(|_| rng.alphanumeric()).collect();
        Put {
            lease: if rng.u8(0..8) == 0 { lease } else { 0 },
            ..Put::new(key(rng), value)
        }
    };
    let delete = |keys| Delete {
        keys,
        want_previous: false,
    };

    let compared = key(rng);
    let current = store.item(compared.as_bytes());
    let condition = match (current, rng.u8(0..3)) {
        (Some(item), 0) => Condition::mod_revision(compared, item.id().revision),
        (Some(item), 1) => Condition::value(compared, item.read_value().unwrap().to_vec()),
        _ => Condition::absent(compared),
    };

    match rng.u8(0..40) {
        0..5 => Operation::Delete(delete(key(rng).into()), vec![]),
        5 => Operation::Delete(delete(KeyRange::Prefix("k1".into())), vec![]),
        6..9 => Operation::Put(put(rng), vec![condition]),
        9..12 => Operation::Transaction(Transaction {
            conditions: vec![condition],
            then: vec![Step::Put(put(rng)), Step::Put(put(rng))],
            otherwise: vec![Step::Delete(delete(key(rng).into()))],
        }),
        12 if lease != 0 => Operation::Revoke(Revoke { lease }),
        12 | 13 => Operation::Grant(Grant {
            ttl_ms: 10_000,
            lease: store.revision(),
        }),
        14 => Operation::Compact(Compact {
            revision: store.revision(),
        }),
        _ => Operation::Put(put(rng), vec![]),
    }
}

fn add_commands(cluster: &mut Cluster, rng: &mut Rng, count: usize) {
    for _ in 0..count {
        let earlier = &cluster.log[cluster.log.len().saturating_sub(3)];
        if earlier.id.index > Index(2) && rng.u8(0..10) == 0 {
            // A retry, which the session recognizes.
            cluster.append(earlier.payload.clone());
        } else {
            let operation = random_operation(rng, &cluster.states[&cluster.last()]);
            cluster.execute(operation);
        }
    }
}

/// One node appends entries that the next leader does not have. It may lack entries of the others,
/// and so have a later term at their indexes.
fn add_dead_branch(cluster: &mut Cluster, rng: &mut Rng, node: usize) {
    let fork = cluster.last();
    let others = || (0..3).filter(move |other| *other != node);
    if rng.bool() {
        add_commands(cluster, rng, 3);
        cluster.replicate(others(), false);
        cluster.term += 1;
    }

    let mut last = fork;
    for _ in 0..rng.usize(1..8) {
        let operation = random_operation(rng, &cluster.states[&last]);
        let command = cluster.command(operation);
        let entry = cluster.entry_after(last, command);
        last = entry.id;
        cluster.write_entries(node, &[entry], fork.index);
    }

    cluster.term += 1;
    cluster.append(Payload::Noop);
}

fn random_cluster(seed: u64) -> Cluster {
    let rng = &mut Rng::with_seed(seed);
    let size = [1, 3, 3][rng.usize(0..3)];
    let mut cluster = Cluster::new(
        size,
        [FULL_SNAPSHOTS, CHECKPOINTS, CHECKPOINTS][rng.usize(0..3)],
    );

    for _ in 0..rng.usize(2..8) {
        let node = rng.usize(0..size);
        let are_all_running = cluster.nodes.iter().filter(|node| node.is_some()).count() == 3;
        if are_all_running && rng.bool() {
            add_dead_branch(&mut cluster, rng, node);
        } else if rng.u8(0..4) == 0 {
            cluster.term += 1;
            cluster.append(Payload::Noop);
        }
        if are_all_running && rng.u8(0..5) == 0 {
            cluster.stop(node);
        }

        let count = rng.usize(1..40);
        add_commands(&mut cluster, rng, count);
        cluster.replicate(0..size, rng.bool());

        let is_due = rng.bool();
        for node in 0..size {
            if is_due && rng.u8(0..6) > 0 {
                cluster.snapshot_and_compact(node, rng.u64(0..10));
            }
            if rng.u8(0..5) == 0 {
                cluster.save_history(node);
            }
        }
    }
    cluster.stop_all();
    cluster
}

/// The bytes of each file that were hit.
#[derive(Default)]
struct Corruption(BTreeMap<PathBuf, Vec<Range<usize>>>);

impl Corruption {
    /// Corrupts some files. Half of the time, all nodes lose the same part of a file, as far as
    /// they have it.
    fn random(disk: &SimDisk, rng: &mut Rng) -> Self {
        let mut corruption = Self::default();
        for _ in 0..[1, 3, 6, 12][rng.usize(0..4)] {
            let kind = [".seg", ".seg", ".snap", "data-", "data-", ""][rng.usize(0..6)];
            let mut files = disk.files();
            files.retain(|file| file.to_string_lossy().contains(kind));
            let Some(file) = rng.choice(&files) else {
                continue;
            };

            let content = disk.content(file).unwrap();
            let used = content.iter().rposition(|&byte| byte != 0).unwrap_or(0);
            let at = rng.usize(0..=used);
            let corruption_kind = rng.u8(0..12);
            corruption.corrupt_file(disk, file, at, corruption_kind);

            let part = content.get(at..at + 24).filter(|_| rng.bool());
            for other in files.iter().filter(|other| other.parent() != file.parent()) {
                if let Some(at) = part.and_then(|part| find_bytes(&disk.content(other)?, part)) {
                    corruption.corrupt_file(disk, other, at, corruption_kind);
                }
            }
        }
        corruption
    }

    /// Destroys all copies of the first entries of a term, which show where the one before ended.
    fn corrupt_start_of_term(
        &mut self,
        disk: &SimDisk,
        rng: &mut Rng,
        log: &[Entry],
        copies: &CopyLocations,
    ) {
        let terms = log.chunk_by(|one, next| one.id.term == next.id.term);
        let entries = rng
            .choice(Vec::from_iter(terms.skip(1)))
            .unwrap_or_default();

        for entry in entries.iter().take(rng.usize(0..12)) {
            for (file, bytes) in copies.entries.get(&entry.id).into_iter().flatten() {
                self.corrupt_file(disk, file, bytes.start, 11);
            }
        }
    }

    /// Removes the directories of some nodes, but not all.
    fn lose_directories(&mut self, disk: &SimDisk, rng: &mut Rng, size: usize) {
        let kept = rng.usize(0..size);
        for node in (0..size).filter(|&node| node != kept && rng.bool()) {
            for file in disk
                .files()
                .iter()
                .filter(|file| file.starts_with(node_dir(node)))
            {
                self.corrupt_file(disk, file, 0, 10);
            }
        }
    }

    fn corrupt_file(&mut self, disk: &SimDisk, file: &Path, at: usize, corruption_kind: u8) {
        let aligned = |bytes: usize, count| at / bytes * bytes..(at / bytes + count) * bytes;
        let range = match corruption_kind {
            0..5 => at..at + 1,
            5 => aligned(512, 1),
            6 | 7 => aligned(4096, 1),
            8 => aligned(4096, 3),
            9 => at..usize::MAX,
            10 => 0..usize::MAX,
            _ => at..at + 100,
        };

        match corruption_kind {
            7 => disk.break_sector(file, at as u64),
            10 => disk.lose(file),
            _ => disk.rot(file, |bytes| {
                let hit = bytes.iter_mut().take(range.end).skip(range.start);
                match corruption_kind {
                    0..2 => hit.for_each(|byte| *byte ^= 4),
                    5..9 => hit.for_each(|byte| *byte = 0),
                    9 => bytes.truncate(at),
                    _ => hit.for_each(|byte| *byte ^= 0x21),
                }
            }),
        }
        self.0.entry(file.to_path_buf()).or_default().push(range);
    }

    fn leaves_intact(&self, file: &Path, bytes: Range<usize>) -> bool {
        let mut hit = self.0.get(file).into_iter().flatten();
        hit.all(|hit| hit.end <= bytes.start || bytes.end <= hit.start)
    }
}

fn find_bytes(content: &[u8], part: &[u8]) -> Option<usize> {
    let mut windows = content.windows(part.len());
    windows.position(|window| window[0] == part[0] && window == part)
}

/// The locations of all copies of entries, snapshots and values before the corruption.
#[derive(Default)]
struct CopyLocations {
    entries: BTreeMap<LogId, Vec<(PathBuf, Range<usize>)>>,
    /// Each with its length.
    snapshots: BTreeMap<LogId, Vec<(PathBuf, usize)>>,
    /// By the first bytes of each value of a snapshot, with the bytes around it in a data file.
    values: BTreeMap<Vec<u8>, Vec<(PathBuf, Range<usize>)>>,
}

fn start_of_value(item: &Item) -> Vec<u8> {
    item.read_value().unwrap()[..20].to_vec()
}

impl CopyLocations {
    fn of(cluster: &Cluster) -> Self {
        let mut copies = Self::default();
        let mut data = Vec::new();
        for file in cluster.disk.files() {
            let content = cluster.disk.content(&file).unwrap();
            let name = file.file_name().unwrap().to_string_lossy().into_owned();
            if name.ends_with(".seg") {
                for record in records(&content) {
                    let id = record.entry.map(|id| LogId::new(id.index, id.term));
                    let copy = (file.clone(), record.bytes);
                    copies
                        .entries
                        .entry(id.unwrap_or_default())
                        .or_default()
                        .push(copy);
                }
            } else if name.ends_with(".snap") {
                let last = LogId::new(name[..20].parse().unwrap(), name[21..41].parse().unwrap());
                copies
                    .snapshots
                    .entry(last)
                    .or_default()
                    .push((file, content.len()));
            } else if name.starts_with("data-") {
                data.push((file, content));
            }
        }

        let states = copies.snapshots.keys().map(|last| &cluster.states[last]);
        let values: BTreeSet<_> = states
            .flat_map(|state| state.items().map(start_of_value))
            .collect();
        for value in values {
            let groups = data.iter().filter_map(|(file, content)| {
                let at = find_bytes(content, &value)?;
                Some((
                    file.clone(),
                    at.saturating_sub(GROUP_BYTES_MAX)..at + GROUP_BYTES_MAX,
                ))
            });
            copies.values.insert(value.clone(), groups.collect());
        }
        copies
    }

    /// The number of directories with an intact copy, in a segment with an intact header.
    fn intact_copy_count(&self, entry: LogId, corruption: &Corruption) -> usize {
        let copies = self.entries.get(&entry).into_iter().flatten();
        let intact = copies.filter(|(file, bytes)| {
            corruption.leaves_intact(file, 0..512) && corruption.leaves_intact(file, bytes.clone())
        });
        BTreeSet::from_iter(intact.map(|(file, _)| file.parent())).len()
    }

    /// Whether each block has an intact copy, in a directory that still has its identity.
    fn is_intact(&self, snapshot: LogId, corruption: &Corruption) -> bool {
        let mut copies = self.snapshots[&snapshot].clone();
        copies.retain(|(file, _)| {
            corruption.leaves_intact(&file.with_file_name("superblock"), 0..512)
        });
        let has_block = |at| {
            copies
                .iter()
                .any(|(file, _)| corruption.leaves_intact(file, at..at + 4096))
        };
        (copies.first()).is_some_and(|(_, length)| (512..*length).step_by(4096).all(has_block))
    }

    /// Whether a value of an intact snapshot is in it, or has an intact copy in a data file.
    fn has_value(&self, item: &Item, corruption: &Corruption) -> bool {
        let copies = &self.values[&start_of_value(item)];
        let is_intact =
            |(file, bytes): &(PathBuf, Range<usize>)| corruption.leaves_intact(file, bytes.clone());
        copies.is_empty() || copies.iter().any(is_intact)
    }
}

type Outcome = Result<(Recovered, Store), RecoverError>;

/// Checks that a recovery goes as far, and saves as much, as the intact copies allow.
fn check_progress(
    cluster: &Cluster,
    copies: &CopyLocations,
    corruption: &Corruption,
    outcome: &Outcome,
) {
    let snapshots = copies.snapshots.keys().copied();
    let bases = snapshots.filter(|&last| copies.is_intact(last, corruption));

    for base in bases.chain([LogId::ZERO]) {
        let state = &cluster.states[&base];
        let is_whole = state.items().all(|item| copies.has_value(item, corruption));
        let later = cluster.log[base.index.0 as usize..]
            .iter()
            .map(|entry| entry.id);
        let readable = later.take_while(|&id| copies.intact_copy_count(id, corruption) > 0);
        let reachable = readable.last().unwrap_or(base);

        let Ok((recovered, saved)) = outcome else {
            let is_saved = |item| copies.has_value(item, corruption);
            let has_no_keys = base != LogId::ZERO && !state.items().any(is_saved);
            assert!(
                reachable == LogId::ZERO || has_no_keys,
                "{base}: {outcome:?}\n{:?}",
                corruption.0
            );
            continue;
        };
        let last = recovered.backup.last;

        let is_newest_base = recovered.report.snapshot.unwrap_or_default() <= base;
        match recovered.report.unapplied.filter(|_| last < reachable) {
            None => assert!(last >= reachable, "{reachable}: {recovered:?}"),
            Some(entries) => {
                let next = cluster.log[last.index.0 as usize].id;
                let is_justified = match entries.obstacle {
                    Obstacle::Unreadable => false,
                    // The way to the newest entry is broken, and too few nodes have this one.
                    Obstacle::Unproven => {
                        reachable < cluster.last()
                            && copies.intact_copy_count(next, corruption) * 2 < 3
                    }
                    Obstacle::NeedsLostData => !is_whole,
                };
                assert!(is_justified, "{base} to {reachable}: {recovered:?}");
            }
        }

        // A key of this base that is still current, and whose value is intact, is saved.
        let model = &cluster.states[&last];
        let is_current = |item: &&Item| model.item(item.key()).map(Item::id) == Some(item.id());
        for item in state.items().filter(is_current) {
            let is_due =
                (is_newest_base || last <= reachable) && copies.has_value(item, corruption);
            assert!(
                !is_due || saved.item(item.key()).is_some(),
                "{item:?}: {recovered:?}"
            );
        }
    }

    if let Ok((recovered, _)) = outcome
        && let Some(entries) = recovered.report.unapplied
        && entries.obstacle == Obstacle::Unreadable
        && cluster
            .log
            .iter()
            .any(|entry| entry.id == recovered.backup.last)
        && let Some(next) = cluster.log.get(entries.first.0 as usize - 1)
    {
        assert_eq!(
            copies.intact_copy_count(next.id, corruption),
            0,
            "{recovered:?}"
        );
    }
}

/// Checks that the report covers each entry with an intact copy. So a replaced entry, which is
/// older than these, cannot pass for the end of the log.
fn check_reported_end(
    cluster: &Cluster,
    copies: &CopyLocations,
    corruption: &Corruption,
    outcome: &Outcome,
) {
    let Ok((recovered, _)) = outcome else {
        return;
    };

    let mut entries = cluster.log.iter().map(|entry| entry.id);
    let newest = entries.rfind(|&id| copies.intact_copy_count(id, corruption) > 0);
    let reported =
        (recovered.report.unapplied).map_or(recovered.backup.last, |entries| entries.newest);
    assert!(Some(reported) >= newest, "{newest:?}: {recovered:?}");
}

fn check_recovers_no_less_after_start(before: &Outcome, after: &Outcome) {
    let Ok((before, saved_before)) = before else {
        return;
    };
    let (after, saved_after) = after.as_ref().unwrap();

    assert!(
        after.backup.last >= before.backup.last,
        "{before:?}\n{after:?}"
    );
    if after.backup.last == before.backup.last {
        let is_saved = |item: &Item| saved_after.item(item.key()).is_some();
        assert!(saved_before.items().all(is_saved), "{before:?}\n{after:?}");
    }
}

/// Names what a case has shown.
fn outcome_label(outcome: &Outcome) -> &'static str {
    let Ok((recovered, _)) = outcome else {
        return "nothing left";
    };
    match recovered.report.unapplied.map(|entries| entries.obstacle) {
        Some(Obstacle::Unreadable) => "unreadable entry",
        Some(Obstacle::Unproven) => "unproven entry",
        Some(Obstacle::NeedsLostData) => "blocked entry",
        None if !recovered.lost.is_empty() => "lost keys",
        None => "no loss",
    }
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn random_corruption_loses_only_data_without_an_intact_copy_even_after_restarts() {
    let mut prepared = None;
    let mut kinds = BTreeMap::<_, u32>::new();

    for seed in xtask_testing::seeds(0..60) {
        prepared.take_if(|_| seed % CASES_PER_CLUSTER == 0);
        let (copies, cluster) = prepared.get_or_insert_with(|| {
            let cluster = random_cluster(seed / CASES_PER_CLUSTER);
            (CopyLocations::of(&cluster), cluster)
        });
        let rng = &mut Rng::with_seed(seed);
        let disk = cluster.disk.fork();

        let corruption = Corruption::random(&disk, rng);
        let mut outcome = cluster.recover_and_check(&disk);
        check_progress(cluster, copies, &corruption, &outcome);
        check_reported_end(cluster, copies, &corruption, &outcome);
        *kinds.entry(outcome_label(&outcome)).or_default() += 1;

        // A second start finds the result of the first repair, with more corruption.
        for is_corrupted_again in [false, true] {
            if is_corrupted_again {
                Corruption::random(&disk, rng);
                outcome = cluster.recover_and_check(&disk);
            }
            for node in 0..cluster.nodes.len() {
                if disk
                    .files()
                    .iter()
                    .any(|file| file.starts_with(node_dir(node)))
                {
                    Cluster::start(&disk, node);
                }
            }
            check_recovers_no_less_after_start(&outcome, &cluster.recover_and_check(&disk));
        }

        // Few witnesses are left, and the end of a term is hidden.
        let disk = cluster.disk.fork();
        let mut corruption = Corruption::random(&disk, rng);
        corruption.corrupt_start_of_term(&disk, rng, &cluster.log, copies);
        corruption.lose_directories(&disk, rng, cluster.nodes.len());

        let outcome = cluster.recover_and_check(&disk);
        check_progress(cluster, copies, &corruption, &outcome);
        check_reported_end(cluster, copies, &corruption, &outcome);
        *kinds.entry(outcome_label(&outcome)).or_default() += 1;
    }
    println!("{kinds:?}");
}
