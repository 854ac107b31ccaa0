//! A restore rejects and names the objects that cannot be replicated, before it changes anything.

use std::time::{Duration, UNIX_EPOCH};
use std::{fs, thread};

use raft_sqlite::testing::Cluster;
use raft_sqlite::{FileError, Source, restore};

use super::{counting_cte, create_plain_file};

/// The names, sorted and separated by spaces.
fn rejected_names(script: &str) -> String {
    let cluster = Cluster::new(1);
    let error = restore(cluster.config(1), create_plain_file(&cluster, "in", script)).unwrap_err();
    assert!(!cluster.config(1).data_dir.exists());

    let FileError::Rejected { objects, .. } = error else {
        panic!("{error}");
    };
    let mut names = Vec::from_iter(objects.into_iter().map(|object| object.name));
    names.sort();
    names.join(" ")
}

#[test]
fn restore_error_names_all_schema_objects_that_cannot_be_replicated() {
    let schema = "
        CREATE TABLE fine (x);
        CREATE VIRTUAL TABLE a USING rtree (id, low, high);
        CREATE VIRTUAL TABLE b USING fts4 (x);
        CREATE INDEX c ON fine (date(x));
        CREATE TABLE d (x DEFAULT (datetime('now', 'localtime')));
        CREATE INDEX of_d ON d (x);
        CREATE TABLE e (x DEFAULT (uuid()));
        CREATE TRIGGER f AFTER UPDATE OF x ON fine BEGIN SELECT notify(); END;
        CREATE TRIGGER good AFTER UPDATE ON fine BEGIN SELECT 1; END;
        CREATE TRIGGER g AFTER DELETE ON fine BEGIN SELECT date(old.x, 'LocalTime'); END;
        CREATE VIEW h AS SELECT rootpage FROM sqlite_master;
        CREATE VIEW i AS SELECT unknown_one(x) FROM fine;
        CREATE TRIGGER k AFTER INSERT ON fine BEGIN SELECT sqlite_version(); END;
        CREATE TRIGGER l AFTER INSERT ON fine BEGIN SELECT date(max(new.x, 1), 'utc'); END;
        CREATE TRIGGER m AFTER INSERT ON fine BEGIN SELECT pow(new.x, 2); END;
        CREATE VIEW for_queries AS SELECT ln(x) FROM fine;
        CREATE TABLE o_content (x);
        CREATE VIRTUAL TABLE o USING fts5 (x, content = o_content);
        CREATE TABLE log (zone); -- These only look like such calls.
        CREATE TRIGGER logs AFTER INSERT ON fine BEGIN INSERT INTO log (zone) VALUES ('utc'); END;
        CREATE TABLE raft_sqlite_records (mine);
        PRAGMA writable_schema = ON;
        INSERT INTO sqlite_schema VALUES ('table', 'j', 'j', 0, 'CREATE VIRTUAL TABLE j USING vec0');
    ";
    assert_eq!(
        rejected_names(schema),
        "a b c d e f g h i j k l m o_content raft_sqlite_records"
    );
}

#[test]
fn restore_rejects_tables_with_broken_foreign_keys_or_exhausted_rowids() {
    let rows = "
        PRAGMA foreign_keys = OFF;
        CREATE TABLE fine (id INTEGER PRIMARY KEY, rowid) WITHOUT ROWID;
        INSERT INTO fine VALUES (0x7fffffffffffffff, 0x7fffffffffffffff);
        CREATE TABLE a (id REFERENCES fine);
        INSERT INTO a VALUES (1);
        CREATE TABLE b (id REFERENCES a (id));
        CREATE TABLE c (OID);
        INSERT INTO c (rowid) VALUES (0x7fffffffffffffff);
        CREATE TABLE d (rowid, oid, _rowid_, id INTEGER PRIMARY KEY AUTOINCREMENT);
        INSERT INTO d (id) VALUES (0x7fffffffffffffff);
        UPDATE sqlite_sequence SET rowid = 0x7ffffffffffffffe;
    ";
    assert_eq!(rejected_names(rows), "a b c d sqlite_sequence");
}

#[test]
fn restore_rejects_a_table_whose_index_cannot_be_rebuilt() {
    let script = "
        CREATE TABLE a (x);
        CREATE UNIQUE INDEX once ON a (json_array(x));
        INSERT INTO a VALUES (json('[1]'));
        INSERT INTO a VALUES ('[1]')";
    assert_eq!(rejected_names(script), "a");
}

#[test]
fn restore_rejects_a_table_with_an_oversized_row() {
    assert_eq!(
        rejected_names("CREATE TABLE a AS SELECT zeroblob(5e6), zeroblob(5e6)"),
        "a"
    );
}

#[test]
fn corrupt_file_can_be_neither_restored_nor_exported() {
    let cluster = Cluster::new(1);
    let script = format!(
        "CREATE TABLE t AS {} SELECT 'row' || i AS x FROM n; CREATE INDEX i ON t (x)",
        counting_cte(2000)
    );
    let file = create_plain_file(&cluster, "in", &script);
    let intact = fs::read(&file).unwrap();
    let out = cluster.path().join("out");

    let halved = intact[..intact.len() / 2].to_vec();
    let mut zeroed = intact.clone();
    zeroed[3 * 4096..4 * 4096].fill(0);
    let mut flipped = intact.clone();
    flipped[intact
        .windows(7)
        .position(|window| window == b"row1500")
        .unwrap()] ^= 1;

    for bytes in [halved, zeroed, flipped] {
        fs::write(&file, bytes).unwrap();
        let error = restore(cluster.config(1), &file).unwrap_err();
        assert!(matches!(error, FileError::Corrupt { .. }), "{error}");
        let error = Source::new(&file).export(&out).unwrap_err();
        assert!(matches!(error, FileError::Corrupt { .. }), "{error}");
        assert_eq!(fs::read_dir(cluster.path()).unwrap().count(), 1);
    }
}

#[test]
fn export_rejects_a_source_that_changes_during_the_copy() {
    let cluster = Cluster::new(1);
    let file = create_plain_file(&cluster, "in", "CREATE TABLE t AS SELECT zeroblob(4e6)");
    let application = fs::File::options().write(true).open(&file).unwrap();
    let out = cluster.path().join("out");

    // An attempt passes if the other thread has not run during the copy.
    let exports = thread::spawn(move || {
        (0..1000).try_for_each(|_| {
            Source::new(&file).export(&out)?;
            fs::remove_file(&out).unwrap();
            Ok(())
        })
    });
    for seconds in (0..).take_while(|_| !exports.is_finished()) {
        application
            .set_modified(UNIX_EPOCH + Duration::from_secs(seconds))
            .unwrap();
        thread::sleep(Duration::from_micros(100));
    }

    assert!(matches!(exports.join().unwrap(), Err(FileError::InUse(_))));
}
