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
const SUFFIXES: [&str; 3] = ["", "-wal", NOTE_SUFFIX];

/// The files of a killed node. An empty one is missing.
#[derive(Clone, Default, PartialEq)]
struct Disk {
    main: Vec<u8>,
    wal: Vec<u8>,
    note: Vec<u8>,
}

struct Node {
    engine: Engine,
    dir: TempDir,
}

impl Disk {
    fn read(dir: &TempDir) -> Self {
        let read = |suffix| fs::read(beside(&dir.path().join(MAIN_FILE), suffix));
        let [main, wal, note] = SUFFIXES.map(|suffix| read(suffix).unwrap_or_default());
        Self { main, wal, note }
    }

    /// Opens an engine on these files. Returns `None` if it reports them as corrupt.
    fn start(&self) -> Option<Node> {
        let dir = tempdir().unwrap();
        for (suffix, content) in SUFFIXES.iter().zip([&self.main, &self.wal, &self.note]) {
            if !content.is_empty() {
                fs::write(beside(&dir.path().join(MAIN_FILE), suffix), content).unwrap();
            }
        }

        match Engine::open_with(dir.path(), &crate::Extensions::new()) {
            Ok(engine) => Some(Node { engine, dir }),
            Err(failure) => {
                assert_eq!(failure.fault, Fault::Damaged, "{failure}");
                assert!(Disk::read(&dir) == *self, "corrupt files were changed");
                None
            }
        }
    }

    /// Returns the total, or `None` if the files are corrupt. Panics if a mix of states is
    /// accepted.
    fn total(&self) -> Option<u32> {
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

    fn with_note(&self, note: &[u8]) -> Self {
        Self {
            note: note.into(),
            ..self.clone()
        }
    }

    /// A copy of these files in which the checkpoint marker is not complete yet.
    fn interrupted(&self) -> Self {
        let mut note = Note::decode(&self.note).unwrap();
        note.is_complete = false;
        self.with_note(&note.encode())
    }
}

impl Node {
    fn new() -> Self {
        let mut node = Disk::default().start().unwrap();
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

    fn add(&mut self, transactions: u32) -> Disk {
        for _ in 0..transactions {
            self.commit(&format!(
                "UPDATE total SET n = n + 1;
                 UPDATE parts SET n = n + 1 WHERE rowid = (SELECT n % {ROWS} + 1 FROM total)"
            ));
        }
        Disk::read(&self.dir)
    }

    fn checkpoint(&mut self, mode: &str) -> Disk {
        let engine = &mut self.engine;
        engine
            .files
            .try_checkpoint(&engine.writer.connection, mode)
            .unwrap();
        Disk::read(&self.dir)
    }
}

#[test]
fn the_bytes_of_a_stamp_and_of_a_note_do_not_change() {
    let target = Stamp {
        number: 1,
        id: 2,
        base: 3,
    };
    let note = Note {
        target,
        is_complete: true,
    };
    let stamp = b"\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\x04\xc4\x04\x04";
    let golden = b"\x01\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\xf7\x5c\x7a\xb3";

    assert_eq!(target.encode(), stamp);
    assert_eq!(note.encode(), golden);
    assert_eq!(Note::decode(golden), Some(note));
    assert_eq!(Note::decode(&[0; NOTE_BYTES]), None);
}

#[test]
fn a_shortened_wal_is_damage_only_after_its_checkpoint() {
    let mut node = Node::new();
    let before = node.add(3);
    let after = node.checkpoint("RESTART");
    assert_eq!(after.total(), Some(3));

    for at in (100..after.wal.len()).step_by(2 * FRAME_BYTES as usize) {
        let mut flipped = after.wal.clone();
        flipped[at] ^= 1;

        for wal in [&flipped, &after.wal[..at]] {
            let kept = before.with_wal(wal).total().unwrap();
            let expected = (kept == 0).then_some(3);
            assert_eq!(after.with_wal(wal).total(), expected);
            assert_eq!(after.with_wal(wal).with_note(&[]).total(), expected);
            assert_eq!(after.with_wal(wal).interrupted().total(), None);
        }
    }
}

#[test]
fn older_foreign_and_missing_files_are_damage() {
    let mut node = Node::new();
    let old = node.add(2);
    let mut copy = node.checkpoint("TRUNCATE").start().unwrap();
    copy.add(1);
    let of_copy = copy.checkpoint("RESTART");
    node.add(1);
    node.checkpoint("TRUNCATE");
    let now = node.add(1);
    let interrupted = node.checkpoint("RESTART").interrupted();

    for other in [old, Node::new().add(9)] {
        for disk in [&now, &now.with_note(&[]), &interrupted] {
            assert_eq!(disk.with_wal(&other.wal).total(), None);
            assert_eq!(disk.with_main(&other.main).total(), None);
        }
    }
    assert_eq!(now.with_wal(&of_copy.wal).total(), None);
    assert_eq!(now.with_main(&of_copy.main).total(), None);
    assert_eq!(now.with_main(&[]).total(), None);
    assert_eq!(now.with_wal(&[]).total(), Some(3));
}

#[test]
fn a_wal_without_the_page_of_the_stamp_is_damage() {
    let node = Node::new();
    let connection = &node.engine.writer.connection;
    connection.execute_batch("UPDATE total SET n = 5").unwrap();

    assert_eq!(Disk::read(&node.dir).total(), None);
}

#[test]
fn a_power_cut_in_a_checkpoint_may_leave_any_of_its_sectors() {
    let mut node = Node::new();
    node.commit("CREATE TABLE later AS SELECT zeroblob(20000) AS x");
    node.commit("INSERT INTO raft_sqlite_records SELECT rowid, filler FROM parts");
    let before = node.add(ROWS);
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
        let cut = after.interrupted().with_main(&main);
        assert_eq!(cut.with_wal(&[]).total(), None);

        let mut node = cut.start().unwrap();
        assert_eq!(node.add(1).total(), Some(ROWS + 1));
        node.checkpoint("RESTART");
        assert_eq!(node.add(1).total(), Some(ROWS + 2));
    }
}

#[test]
fn no_order_of_commits_reads_checkpoints_and_kills_looks_like_damage() {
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
                    node = Disk::read(&node.dir).start().unwrap();
                }
                _ => {
                    node.add(1);
                    total += 1;
                }
            }

            let disk = Disk::read(&node.dir);
            assert_eq!(disk.total(), Some(total));
            // A read lets a checkpoint copy only some pages.
            assert!(disk.with_wal(&[]).total().is_none_or(|kept| kept <= total));
        }
    }
}

#[test]
fn no_checkpoint_copies_a_frame_that_was_damaged_while_the_node_ran() {
    let mut node = Node::new();
    let mut disk = node.add(2);
    *disk.wal.last_mut().unwrap() ^= 1;
    fs::write(node.dir.path().join("data.sqlite-wal"), &disk.wal).unwrap();

    assert_eq!(node.engine.image().unwrap_err().fault, Fault::Damaged);
    assert_eq!(node.engine.sync().unwrap_err().fault, Fault::Damaged);
    drop(node.engine);

    assert_eq!(Disk::read(&node.dir).total(), Some(1));
}

#[test]
fn another_program_may_complete_a_checkpoint() {
    let mut node = Node::new();
    node.add(1);
    let read = node.engine.scan().unwrap();
    node.add(1);
    node.checkpoint("RESTART");
    assert_eq!(node.add(1).with_wal(&[]).total(), None);
    drop(read);

    let other = Connection::open(node.dir.path().join(MAIN_FILE)).unwrap();
    other
        .query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(()))
        .unwrap();

    let mut node = Disk::read(&node.dir).start().unwrap();
    assert_eq!(node.add(1).total(), Some(4));
}

#[test]
fn a_clean_stop_leaves_only_the_main_file() {
    let mut node = Node::new();
    node.add(1);
    drop(node.engine);

    assert_eq!(fs::read_dir(&node.dir).unwrap().count(), 1);
    assert_eq!(Disk::read(&node.dir).total(), Some(1));
}
