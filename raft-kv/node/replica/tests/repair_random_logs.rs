//! Writes the logs of random Raft histories, and corrupts all but one copy of each committed entry.
//! A repair route must still reach all committed entries.

use std::collections::BTreeMap;
use std::io::Write;
use std::ops::Range;
use std::path::{Path, PathBuf};

use fastrand::Rng;
use raft_core::{LogId, NodeId};
use raft_log::advanced::SUPERBLOCK;
use raft_log::salvage::{Remains, Salvage};
use raft_log::{Batch, Log, Options, Record, RecordId};
use raft_log_sim::SimDisk;
use raft_node_replica::repair_route::{Inventories, LocalLog};
use raft_node_replica::wire::{EntryRun, Inventory, ListedSnapshot};

fn dir() -> &'static Path {
    Path::new("/log")
}

fn options() -> Options {
    let mut options = Options::default();
    options.segment_bytes = 4096;
    options.advanced.background = false;
    options.identity = b"node".to_vec();
    options
}

fn payload(index: u64, term: u64) -> Vec<u8> {
    vec![(index * 16 + term) as u8; [0, 200, 900][(index + term) as usize % 3]]
}

struct Node {
    disk: SimDisk,
    log: Log<SimDisk>,
    /// The term of each entry, from index 1 on.
    terms: Vec<u64>,
}

impl Node {
    fn new() -> Self {
        let disk = SimDisk::new();
        let (log, _) = Log::open_with(disk.clone(), dir(), options()).unwrap();
        let terms = Vec::new();
        Self { disk, log, terms }
    }

    /// Opens the log again, several times. Later segments then have a higher epoch.
    fn restart(&mut self, times: u8) {
        for _ in 0..times {
            self.disk.kill();
            (self.log, _) = Log::open_with(self.disk.clone(), dir(), options()).unwrap();
        }
    }

    fn election_rank(&self) -> (Option<u64>, usize) {
        (self.terms.last().copied(), self.terms.len())
    }

    /// Appends the leader's entries that this log lacks, and truncates conflicting entries.
    fn replicate_from(&mut self, leader: &[u64]) {
        let pairs = self.terms.iter().zip(leader);
        let common = pairs.take_while(|(own, other)| own == other).count();

        for (at, &term) in leader.iter().enumerate().skip(common) {
            let index = at as u64 + 1;
            let payload = payload(index, term);
            let mut batch = Batch::new();
            if at == common {
                batch.metadata(b"vote").truncate_from(index);
            }
            batch.append(Record {
                index,
                term,
                kind: 0,
                payload: &payload,
            });
            self.log.commit(&batch).unwrap();

            self.terms.truncate(at);
            self.terms.push(term);
        }
    }

    /// Takes a snapshot of committed entries, or installs it if the log lacks them.
    fn snapshot(&mut self, committed: &[u64]) {
        let index = committed.len() as u64;
        if index <= self.log.snapshot().map_or(0, |id| id.index) {
            return;
        }

        let term = committed[committed.len() - 1];
        let mut writer = self.log.snapshots().create(index, term, &[]).unwrap();
        writer.write_all(b"state").unwrap();
        let snapshot = writer.finish().unwrap();
        self.log
            .commit(Batch::new().install_snapshot(&snapshot))
            .unwrap();

        if self.terms.starts_with(committed) {
            self.log.compact(index).unwrap();
        } else {
            self.terms = committed.to_vec();
        }
    }
}

/// Simulates a random series of leaders. Returns the disks, and the terms of the committed entries.
fn random_history(rng: &mut Rng) -> (Vec<SimDisk>, Vec<u64>) {
    let mut nodes: Vec<Node> = (0..rng.u8(3..=5)).map(|_| Node::new()).collect();
    let majority = nodes.len() / 2 + 1;
    let mut committed = Vec::new();

    for term in 1..=rng.u64(3..9) {
        rng.choice(&mut nodes).unwrap().restart(rng.u8(..8));
        rng.shuffle(&mut nodes);
        nodes[..majority].sort_by_key(|node| std::cmp::Reverse(node.election_rank()));
        let mut entries = nodes[0].terms.clone();
        entries.resize(entries.len() + rng.usize(1..12), term);
        nodes[0].replicate_from(&entries);

        // Half of the leaders reach nobody.
        let followers = if rng.bool() { nodes.len() } else { 0 };
        for node in nodes.iter_mut().take(followers).skip(1) {
            let missed = rng.usize(..4).min(entries.len());
            node.replicate_from(&entries[..entries.len() - missed]);
        }

        let in_term = nodes.iter().filter(|node| node.terms.last() == Some(&term));
        let mut lengths: Vec<usize> = in_term.map(|node| node.terms.len()).collect();
        lengths.sort_unstable();
        if let Some(&length) = lengths.iter().nth_back(majority - 1) {
            committed = entries[..length].to_vec();
        }

        if rng.u8(..4) == 0 {
            let node = rng.choice(&mut nodes).unwrap();
            node.snapshot(&committed[..rng.usize(..=committed.len())]);
        }
    }
    (nodes.into_iter().map(|node| node.disk).collect(), committed)
}

/// A byte range in a node's file.
#[derive(Clone)]
struct Extent {
    node: usize,
    file: PathBuf,
    bytes: Range<usize>,
}

/// Chooses one copy of the newest snapshot, one of each committed entry after it, and one of each
/// node's identity.
fn choose_copies(disks: &[SimDisk], committed: &[u64], rng: &mut Rng) -> Vec<Extent> {
    let mut entries = BTreeMap::<LogId, Vec<Extent>>::new();
    let mut snapshots = BTreeMap::<u64, Vec<Extent>>::new();
    let mut chosen = Vec::new();

    for (node, disk) in disks.iter().enumerate() {
        let mut identities = Vec::new();
        for file in disk.files() {
            let content = disk.content(&file).unwrap();
            let extent = |bytes| Extent {
                node,
                file: file.clone(),
                bytes,
            };

            let name = file.file_name().unwrap().to_string_lossy();
            if name == SUPERBLOCK {
                identities.push(extent(0..content.len()));
            } else if name.ends_with(".snap") {
                let copies = snapshots.entry(name[..20].parse().unwrap()).or_default();
                copies.push(extent(0..content.len()));
            } else if name.ends_with(".seg") {
                identities.push(extent(0..512));
                for record in raft_log_sim::records(&content) {
                    if let Some(RecordId { index, term }) = record.entry {
                        let copies = entries.entry(LogId::new(index, term)).or_default();
                        copies.push(extent(record.bytes));
                    }
                }
            }
        }
        chosen.extend(rng.choice(identities));
    }

    let (covered, copies) = snapshots.pop_last().unwrap_or_default();
    chosen.extend(rng.choice(copies));
    for (index, &term) in (1..).zip(committed).skip(covered as usize) {
        chosen.push(
            rng.choice(&entries[&LogId::new(index, term)])
                .unwrap()
                .clone(),
        );
    }
    chosen
}

/// Corrupts a file in a random way, except for the `spared` byte ranges.
fn corrupt_file(disk: &SimDisk, file: &Path, spared: &[Range<usize>], rng: &mut Rng) {
    if spared.contains(&(0..disk.content(file).unwrap().len())) {
        return;
    }

    let corruption_kind = rng.u8(..8);
    if corruption_kind == 0 && spared.is_empty() {
        return disk.lose(file);
    }

    disk.rot(file, |bytes| {
        let before = bytes.clone();
        let needed = spared.iter().map(|range| range.end).max().unwrap_or(0);
        match corruption_kind {
            0 | 1 => bytes.fill(rng.u8(..2)),
            2 => bytes.resize(rng.usize(needed..bytes.len() + 100), 0),
            3 => bytes.iter_mut().take(560).for_each(|byte| *byte = 0),
            4 | 5 => {
                let flipped = bytes.iter_mut().step_by(rng.usize(20..700));
                flipped.for_each(|byte| *byte ^= 1);
            }
            _ => {}
        }

        for range in spared {
            bytes[range.clone()].copy_from_slice(&before[range.clone()]);
        }
    });
}

fn inventory(remains: &Remains<SimDisk>) -> Inventory {
    let runs = remains.runs().into_iter().map(|run| EntryRun {
        term: run.term,
        first: run.first,
        last: run.last,
        term_before: run.term_before,
    });
    let snapshots = remains.snapshots().into_iter().map(|id| ListedSnapshot {
        index: id.index,
        term: id.term,
        bytes: id.bytes,
        checksum: id.checksum,
    });
    Inventory {
        runs: runs.collect(),
        snapshots: snapshots.collect(),
    }
}

/// Checks that the best route has all committed entries, and that each can be read.
fn check_route(disks: &[SimDisk], committed: &[u64]) {
    let scan = |disk: &SimDisk| Remains::scan(disk.clone(), dir()).unwrap();
    let remains: Vec<_> = disks.iter().map(scan).collect();
    let inventories = (1..).map(NodeId).zip(remains.iter().map(inventory));
    let inventories = Inventories::merge(&inventories.collect());
    let route = inventories.best_route(&LocalLog::EMPTY).unwrap();

    let mut terms = committed[..route.prev.index.0 as usize].to_vec();
    assert_eq!(terms.last().copied().unwrap_or(0), route.prev.term.0);

    for end in route.term_ends.iter().rev() {
        let term = end.term.0;
        for index in terms.len() as u64 + 1..=end.index.0 {
            let mut copies = remains
                .iter()
                .flat_map(|files| files.read(RecordId { index, term }, 0));
            assert_eq!(copies.next().unwrap().payload, payload(index, term));
            terms.push(term);
        }
    }
    assert!(
        terms.starts_with(committed),
        "{terms:?} lacks some of {committed:?}: {inventories:?}"
    );
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn repair_recovers_all_committed_entries_from_one_intact_copy_each() {
    let seeds = xtask_testing::seeds(0..100);
    let cases = seeds.len();
    let mut checked = 0;

    for seed in seeds {
        let mut rng = Rng::with_seed(seed);
        let (disks, committed) = random_history(&mut rng);
        if committed.is_empty() {
            continue;
        }
        let copies = choose_copies(&disks, &committed, &mut rng);

        for _ in 0..rng.u8(1..=3) {
            for (node, disk) in disks.iter().enumerate() {
                for file in disk.files() {
                    let here = copies
                        .iter()
                        .filter(|copy| copy.node == node && copy.file == file);
                    let spared: Vec<_> = here.map(|copy| copy.bytes.clone()).collect();
                    corrupt_file(disk, &file, &spared, &mut rng);
                }

                if rng.bool() {
                    let salvage = Salvage::open_with(disk.clone(), dir()).unwrap();
                    salvage.repair(options(), b"claim", b"fallback").unwrap();
                }
            }
            check_route(&disks, &committed);
        }
        checked += 1;
    }
    assert!(checked > cases / 2, "{checked}");
}

/// Each node lacks every third entry. This takes minutes if a lookup visits all runs.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn repair_combines_logs_with_many_gaps() {
    let committed: Vec<u64> = (0..60_000).map(|at| 1 + at / 25_000).collect();
    let records = (1..).zip(&committed).map(|(index, &term)| Record {
        index,
        term,
        kind: 0,
        payload: b"",
    });
    let mut batch = Batch::new();
    for record in records {
        batch.append(record);
    }
    let mut node = Node::new();
    node.log.commit(&batch).unwrap();

    let remains = [0, 1, 2].map(|lost_remainder| {
        let disk = node.disk.fork();
        disk.rot(&dir().join(format!("{:020}.seg", 2)), |bytes| {
            for record in raft_log_sim::records(bytes) {
                if record
                    .entry
                    .is_some_and(|id| id.index % 3 == lost_remainder)
                {
                    bytes[record.bytes.start + 4] ^= 1;
                }
            }
        });
        Remains::scan(disk, dir()).unwrap()
    });
    assert!(remains.iter().all(|files| files.runs().len() >= 20_000));

    let inventories = (1..).map(NodeId).zip(remains.iter().map(inventory));
    let route = Inventories::merge(&inventories.collect()).best_route(&LocalLog::EMPTY);
    assert_eq!(route.unwrap().last(), LogId::new(60_000, 3));

    for (index, &term) in (1..).zip(&committed) {
        let id = RecordId { index, term };
        assert!(remains[(index as usize + 1) % 3].contains(id));
        assert!(remains[index as usize % 3].read(id, 0).is_empty());
        assert_eq!(remains[(index as usize + 2) % 3].read(id, 0).len(), 1);
    }
}
