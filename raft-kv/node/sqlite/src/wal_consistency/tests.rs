//! Combines the files of different moments. Each transaction adds 1 to one of several rows, which
//! are on different pages, and to a total. So a mix of two moments has a wrong sum.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a test may fail so"
)]

use raft_node::database::Database;
use tempfile::{TempDir, tempdir};

use super::*;
use crate::engine::Engine;
use crate::wal::FRAME_BYTES;

const ROWS: u32 = 4;
const SUFFIXES: [&str; 3] = ["", "-wal", MARKER_SUFFIX];

/// The files of a killed node. An empty one is missing.
#[derive(Clone, Default, PartialEq)]
struct CrashedFiles {
    main: Vec<u8>,
    wal: Vec<u8>,
    marker: Vec<u8>,
}

struct Node {
    engine: Engine,
    dir: TempDir,
}

impl CrashedFiles {
    fn read(dir: &TempDir) -> Self {
        let read = |suffix| fs::read(with_suffix(&dir.path().join(MAIN_FILE), suffix));
        let [main, wal, marker] = SUFFIXES.map(|suffix| read(suffix).unwrap_or_default());
        Self { main, wal, marker }
    }

    /// Opens an engine on these files. Returns `None` if it reports them as corrupt.
    fn start(&self) -> Option<Node> {
        let dir = tempdir().unwrap();
        for (suffix, content) in SUFFIXES.iter().zip([&self.main, &self.wal, &self.marker]) {
            if !content.is_empty() {
                fs::write(with_suffix(&dir.path().join(MAIN_FILE), suffix), content).unwrap();
            }
        }

        match Engine::open_with(dir.path(), &crate::Extensions::new()) {
            Ok(engine) => Some(Node { engine, dir }),
            Err(failure) => {
                assert_eq!(failure.fault, Fault::Corrupt, "{failure}");
                assert!(
                    CrashedFiles::read(&dir) == *self,
                    "corrupt files were changed"
                );
                None
            }
        }
    }

    /// Returns the total, or `None` if the files are corrupt. Panics if a mix of states is
    /// accepted.
    fn total_after_restart(&self) -> Option<u32> {
        let node = self.start()?;
        let select = "SELECT sum(n), (SELECT n FROM total) FROM parts";
        let connection = &node.engine.writer.connection;
        let row = connection.query_row(select, [], |row| <(u32, u32)>::try_from(row));
        let (sum, total) = row.unwrap();
        assert_eq!(sum, total);
        Some(total)
    }

    fn with_main(&self, main: &[u8]) -> Self {
        Self {
            main: main.into(),
            ..self.clone()
        }
    }

    fn with_wal(&self, wal: &[u8]) -> Self {
        Self {
            wal: wal.into(),
            ..self.clone()
        }
    }

    fn with_marker(&self, marker: &[u8]) -> Self {
        Self {
            marker: marker.into(),
            ..self.clone()
        }
    }

    /// A copy of these files in which the checkpoint marker is not complete yet.
    fn with_incomplete_marker(&self) -> Self {
        let mut marker = CheckpointMarker::decode(&self.marker).unwrap();
        marker.is_complete = false;
        self.with_marker(&marker.encode())
    }
}

impl Node {
    fn new() -> Self {
        let mut node = CrashedFiles::default().start().unwrap();
        node.commit("CREATE TABLE total AS SELECT 0 AS n; CREATE TABLE parts (n, filler)");
        node.commit(&"INSERT INTO parts VALUES (0, zeroblob(3000));".repeat(ROWS as usize));
        node.checkpoint("TRUNCATE");
        node
    }

    fn commit(&mut self, sql: &str) {
        let writer = &mut self.engine.writer;
        writer.begin().unwrap();
        writer.connection.execute_batch(sql).unwrap();
        writer.commit().unwrap();
    }

    fn commit_increments(&mut self, transactions: u32) -> CrashedFiles {
        for _ in 0..transactions {
            self.commit(&format!(
                "UPDATE total SET n = n + 1;
                 UPDATE parts SET n = n + 1 WHERE rowid = (SELECT n % {ROWS} + 1 FROM total)"
            ));
        }
        CrashedFiles::read(&self.dir)
    }

    fn checkpoint(&mut self, mode: &str) -> CrashedFiles {
        let engine = &mut self.engine;
        engine
            .files
            .try_checkpoint(&engine.writer.connection, mode)
            .unwrap();
        CrashedFiles::read(&self.dir)
    }
}

#[test]
fn transaction_stamp_and_checkpoint_marker_match_golden_bytes() {
    let target = TransactionStamp {
        number: 1,
        id: 2,
        base_id: 3,
    };
    let marker = CheckpointMarker {
        target,
        is_complete: true,
    };
    let stamp = b"\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\x04\xc4\x04\x04";
    let golden = b"\x01\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\xf7\x5c\x7a\xb3";

    assert_eq!(target.encode(), stamp);
    assert_eq!(marker.encode(), golden);
    assert_eq!(CheckpointMarker::decode(golden), Some(marker));
    assert_eq!(
        CheckpointMarker::decode(&[0; CHECKPOINT_MARKER_BYTES]),
        None
    );
}

#[test]
fn truncated_wal_is_corruption_only_after_a_checkpoint_has_begun() {
    let mut node = Node::new();
    let before = node.commit_increments(3);
    let after = node.checkpoint("RESTART");
    assert_eq!(after.total_after_restart(), Some(3));

    for at in (100..after.wal.len()).step_by(2 * FRAME_BYTES as usize) {
        let mut flipped = after.wal.clone();
        flipped[at] ^= 1;

        for wal in [&flipped, &after.wal[..at]] {
            let kept = before.with_wal(wal).total_after_restart().unwrap();
            let expected = (kept == 0).then_some(3);
            assert_eq!(after.with_wal(wal).total_after_restart(), expected);
            assert_eq!(
                after.with_wal(wal).with_marker(&[]).total_after_restart(),
                expected
            );
            assert_eq!(
                after
                    .with_wal(wal)
                    .with_incomplete_marker()
                    .total_after_restart(),
                None
            );
        }
    }
}

#[test]
fn outdated_or_foreign_files_and_a_missing_main_file_are_corruption() {
    let mut node = Node::new();
    let old = node.commit_increments(2);
    let mut copy = node.checkpoint("TRUNCATE").start().unwrap();
    copy.commit_increments(1);
    let of_copy = copy.checkpoint("RESTART");
    node.commit_increments(1);
    node.checkpoint("TRUNCATE");
    let now = node.commit_increments(1);
    let interrupted = node.checkpoint("RESTART").with_incomplete_marker();

    for other in [old, Node::new().commit_increments(9)] {
        for disk in [&now, &now.with_marker(&[]), &interrupted] {
            assert_eq!(disk.with_wal(&other.wal).total_after_restart(), None);
            assert_eq!(disk.with_main(&other.main).total_after_restart(), None);
        }
    }
    assert_eq!(now.with_wal(&of_copy.wal).total_after_restart(), None);
    assert_eq!(now.with_main(&of_copy.main).total_after_restart(), None);
    assert_eq!(now.with_main(&[]).total_after_restart(), None);
    assert_eq!(now.with_wal(&[]).total_after_restart(), Some(3));
}

#[test]
fn wal_without_a_transaction_stamp_is_corruption() {
    let node = Node::new();
    let connection = &node.engine.writer.connection;
    connection.execute_batch("UPDATE total SET n = 5").unwrap();

    assert_eq!(CrashedFiles::read(&node.dir).total_after_restart(), None);
}

#[test]
fn database_recovers_from_a_checkpoint_torn_by_a_power_cut() {
    let mut node = Node::new();
    node.commit("CREATE TABLE later AS SELECT zeroblob(20000) AS x");
    node.commit("INSERT INTO raft_sqlite_records SELECT rowid, filler FROM parts");
    let before = node.commit_increments(ROWS);
    let after = node.checkpoint("RESTART");

    for seed in xtask_testing::seeds(0..10) {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut main = before.main.clone();
        main.resize(rng.usize(main.len()..=after.main.len()), 0);
        let sector = if rng.bool() { 512 } else { 4096 };
        for (old, new) in main.chunks_exact_mut(sector).zip(after.main.chunks(sector)) {
            if rng.bool() {
                old.copy_from_slice(new);
            }
        }
        let cut = after.with_incomplete_marker().with_main(&main);
        assert_eq!(cut.with_wal(&[]).total_after_restart(), None);

        let mut node = cut.start().unwrap();
        assert_eq!(
            node.commit_increments(1).total_after_restart(),
            Some(ROWS + 1)
        );
        node.checkpoint("RESTART");
        assert_eq!(
            node.commit_increments(1).total_after_restart(),
            Some(ROWS + 2)
        );
    }
}

#[test]
fn random_commits_reads_checkpoints_and_kills_never_look_like_corruption() {
    for seed in xtask_testing::seeds(0..2) {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut node = Node::new();
        let mut reads = Vec::new();
        let mut total = 0;

        for _ in 0..25 {
            match rng.u8(0..7) {
                0 => {
                    node.checkpoint("RESTART");
                }
                1 => {
                    node.checkpoint("TRUNCATE");
                }
                2 => reads.push(node.engine.scan().unwrap()),
                3 => reads.clear(),
                4 => {
                    reads.clear();
                    node = CrashedFiles::read(&node.dir).start().unwrap();
                }
                _ => {
                    node.commit_increments(1);
                    total += 1;
                }
            }

            let disk = CrashedFiles::read(&node.dir);
            assert_eq!(disk.total_after_restart(), Some(total));
            // A read lets a checkpoint copy only some pages.
            assert!(
                disk.with_wal(&[])
                    .total_after_restart()
                    .is_none_or(|kept| kept <= total)
            );
        }
    }
}

#[test]
fn checkpoint_does_not_copy_a_wal_frame_corrupted_at_run_time() {
    let mut node = Node::new();
    let mut disk = node.commit_increments(2);
    *disk.wal.last_mut().unwrap() ^= 1;
    fs::write(node.dir.path().join("data.sqlite-wal"), &disk.wal).unwrap();

    assert_eq!(node.engine.image().unwrap_err().fault, Fault::Corrupt);
    assert_eq!(node.engine.sync().unwrap_err().fault, Fault::Corrupt);
    drop(node.engine);

    assert_eq!(CrashedFiles::read(&node.dir).total_after_restart(), Some(1));
}

#[test]
fn database_opens_after_another_process_completes_a_checkpoint() {
    let mut node = Node::new();
    node.commit_increments(1);
    let read = node.engine.scan().unwrap();
    node.commit_increments(1);
    node.checkpoint("RESTART");
    assert_eq!(
        node.commit_increments(1)
            .with_wal(&[])
            .total_after_restart(),
        None
    );
    drop(read);

    let other = Connection::open(node.dir.path().join(MAIN_FILE)).unwrap();
    other
        .query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(()))
        .unwrap();

    let mut node = CrashedFiles::read(&node.dir).start().unwrap();
    assert_eq!(node.commit_increments(1).total_after_restart(), Some(4));
}

#[test]
fn a_clean_stop_leaves_only_the_main_file() {
    let mut node = Node::new();
    node.commit_increments(1);
    drop(node.engine);

    assert_eq!(fs::read_dir(&node.dir).unwrap().count(), 1);
    assert_eq!(CrashedFiles::read(&node.dir).total_after_restart(), Some(1));
}
