//! An SQLite database as after a power cut: some rows are in its main file, some in its WAL, and
//! some only in the log. A replay must give those rows their original times and random numbers.

use std::fs;

use raft_sqlite::{Error, Sqlite};
use serde_json::Value;

use super::fixture::{DATA_DIR, Fixture, copy_tree};
use crate::sqlite::{start, stop};

const MIGRATIONS: [&str; 3] = [
    "CREATE TABLE notes (id INTEGER PRIMARY KEY AUTOINCREMENT,
        body, weight, picture, author, noise, at)",
    "CREATE INDEX bodies ON notes (body)",
    "CREATE VIRTUAL TABLE words USING fts5(body);
    CREATE TRIGGER added AFTER INSERT ON notes BEGIN INSERT INTO words VALUES (new.body); END",
];
const ROWS_FILE: &str = "rows.jsonl";

pub(super) async fn write_fixture() -> Fixture {
    let fixture = Fixture::empty();
    let database = fixture.path(DATA_DIR).join("database");
    let earlier = fixture.path("earlier");

    // All migrations precede the snapshot, because another SQLite version would not replay them.
    let db = start(fixture.compacting_config()).await;
    db.migrate(&MIGRATIONS).await.unwrap();
    for _ in 0..10 {
        insert(&db, "in the main file").await;
    }
    fixture.wait_for_data_file(".snap");
    stop(&db).await;

    let db = start(fixture.config(DATA_DIR)).await;
    insert(&db, "in the WAL").await;
    copy_tree(&database, &earlier);
    fs::remove_file(earlier.join("data.sqlite-shm")).unwrap();
    assert!(earlier.join("data.sqlite-wal").metadata().unwrap().len() > 0);

    insert_over_step_limit(&db).await;
    insert(&db, "in the log").await;
    fixture.record_replies(ROWS_FILE, &rows(&db).await);
    db.backup(fixture.backup_path()).await.unwrap();
    stop(&db).await;

    fs::remove_dir_all(&database).unwrap();
    fs::rename(earlier, database).unwrap();
    fixture
}

pub(super) async fn check_fixture(fixture: &Fixture) {
    let restored = fixture.config("restored");
    raft_sqlite::restore(&restored, fixture.backup_path()).unwrap();

    for config in [fixture.config(DATA_DIR), restored] {
        let db = start(config).await;
        fixture.assert_recorded(ROWS_FILE, &rows(&db).await);

        // The migrations would fail if they ran again.
        db.migrate(&MIGRATIONS).await.unwrap();
        insert(&db, "after the upgrade").await;
        stop(&db).await;
    }
}

async fn insert(db: &Sqlite, body: &str) {
    let sql = "INSERT INTO notes VALUES (NULL, ?, ?, ?, ?, random() / ?, datetime('now'))";
    let params = (body, 1.5, vec![0_u8, 255], None::<i64>, -3);
    db.execute(sql, params).await.unwrap();
}

/// Sends a write that exceeds its step limit. A replay must reject this write again.
async fn insert_over_step_limit(db: &Sqlite) {
    let sql = "INSERT INTO notes (body, weight) VALUES ('in vain', length(zeroblob(1000000)))";
    let result = db.step_limit(20_000).execute(sql, ()).await;
    assert!(matches!(result, Err(Error::Limit(_))), "{result:?}");
}

async fn rows(db: &Sqlite) -> Vec<Value> {
    let sql = "SELECT json_array(id, body, weight, hex(picture), author, noise, at)
        FROM notes WHERE id IN (SELECT rowid FROM words('in')) ORDER BY id";
    let rows: Vec<String> = db.query(sql, (), |row| row.get(0)).await.unwrap();
    rows.iter().map(|row| row.parse().unwrap()).collect()
}
