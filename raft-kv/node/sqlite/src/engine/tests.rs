//! Tests of `Engine` without a node, so that a test can choose the batch boundaries, the time, and
//! the moment of an image.
#![allow(clippy::unwrap_used, reason = "a test may fail so")]

use std::cell::Cell;
use std::fs;

use rusqlite::ffi;
use rusqlite::functions::Context;
use tempfile::{TempDir, tempdir};

use super::*;
use crate::Statement;
use crate::command::{Command, CommandOutput, Operation, Rejection, Value};
use crate::deterministic_functions::error_with_code;
use crate::reader::RequestLimits;

mod determinism;
mod extensions;
mod fts5;
mod limits;
mod mixed_sqlite_versions;
mod step_costs;

const WAL_FILE: &str = "data.sqlite-wal";
const LIMITS: RequestLimits = RequestLimits {
    steps_max: 100_000,
    timeout: std::time::Duration::MAX,
    quota_bytes: u64::MAX,
};

impl Engine {
    pub(crate) fn open(dir: &Path) -> Result<Self, Failure> {
        Self::open_with(dir, &Extensions::new())
    }
}

fn command(sql: &str) -> Command {
    Command {
        operation: Operation::Transaction(vec![Statement::new(sql, ()).bind().unwrap()]),
        now_ms: 1_700_000_000_123,
        seed: [7; 16],
        steps_max: 100_000,
        quota_bytes: u64::MAX,
    }
}

/// Applies one batch.
fn apply(engine: &mut Engine, commands: impl IntoIterator<Item = Command>) -> Vec<CommandOutput> {
    let Engine { writer, files, .. } = engine;
    let mut done = Vec::new();

    writer.begin().unwrap();
    let apply = |command| writer.apply_command(command, &mut done).unwrap();
    let outputs = large_stack::run(|| commands.into_iter().map(apply).collect());
    writer.commit().unwrap();

    files.checkpoint_if_due(&writer.connection).unwrap();
    outputs
}

#[track_caller]
fn execute(engine: &mut Engine, sql: &str) -> Vec<Value> {
    let command = Command {
        steps_max: u32::MAX,
        ..command(sql)
    };
    let mut effects = apply(engine, [command]).remove(0).unwrap();
    effects.remove(0).rows.concat()
}

fn scan_content(engine: &mut Engine) -> Vec<u8> {
    let mut content = Vec::new();
    engine.scan().unwrap().write_to(&mut content).unwrap();
    content
}

fn new_engine() -> (TempDir, Engine) {
    // The engines of all tests share the limits of this process.
    xtask_process::raise_soft_limits();

    let dir = tempdir().unwrap();
    let engine = Engine::open(dir.path()).unwrap();
    (dir, engine)
}

fn migration(number: u32, script: &str) -> Command {
    let operation = Operation::Migration {
        number,
        script: script.into(),
        sqlite_version: rusqlite::version().into(),
    };
    Command {
        operation,
        ..command("")
    }
}

/// Applies the first command of a batch that has begun.
fn try_command(engine: &mut Engine, command: Command) -> Result<CommandOutput, Failure> {
    engine.writer.apply_command(command, &mut Vec::new())
}

#[track_caller]
fn assert_not_allowed(engine: &mut Engine, sql: &str) {
    let output = apply(engine, [command(sql)]).remove(0);
    assert!(
        matches!(output, Err(Rejection::NotAllowed(_))),
        "{sql}: {output:?}"
    );
}

/// Applies the commands in one batch, and each after a restart. Both must give the same.
fn apply_batched_and_with_restarts(
    extensions: &Extensions,
    commands: &[Command],
) -> Vec<CommandOutput> {
    let open = |dir: &TempDir| Engine::open_with(dir.path(), extensions).unwrap();
    let together = tempdir().unwrap();
    let outputs = apply(&mut open(&together), commands.to_vec());

    let alone = tempdir().unwrap();
    for (command, output) in commands.iter().zip(&outputs) {
        let found = apply(&mut open(&alone), [command.clone()]).remove(0);
        assert_eq!(found, *output, "{command:?}");
    }
    assert!(scan_content(&mut open(&alone)) == scan_content(&mut open(&together)));
    outputs
}

/// Each command comes with whether it succeeds.
fn assert_equal_outcomes(extensions: &Extensions, script: &[(Command, bool)]) {
    let commands: Vec<Command> = script.iter().map(|(command, _)| command.clone()).collect();
    let outputs = apply_batched_and_with_restarts(extensions, &commands);
    for ((command, succeeds), output) in script.iter().zip(outputs) {
        assert_eq!(output.is_ok(), *succeeds, "{command:?}: {output:?}");
    }
}

fn counting_cte(end: u32) -> String {
    format!("WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {end})")
}

#[test]
fn results_depend_neither_on_batches_nor_on_restarts() {
    let endless = format!("{} INSERT INTO log SELECT i FROM n", counting_cte(u32::MAX));
    let script = [
        ("CREATE TABLE log (x)", true),
        (
            "CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT, u UNIQUE)",
            true,
        ),
        ("INSERT INTO t (u) VALUES (1), (2), (random())", true),
        (
            "INSERT INTO log VALUES (last_insert_rowid()), (changes())",
            true,
        ),
        ("INSERT OR ROLLBACK INTO t (u) VALUES (3), (1)", false),
        ("INSERT OR FAIL INTO t (u) VALUES (4), (1)", false),
        (
            "CREATE TABLE child (t REFERENCES t DEFERRABLE INITIALLY DEFERRED)",
            true,
        ),
        ("INSERT INTO child VALUES (99)", false),
        ("INSERT INTO child VALUES (1)", true),
        (&endless, false),
        (
            "CREATE TRIGGER no AFTER DELETE ON log BEGIN SELECT RAISE(ROLLBACK, 'no'); END",
            true,
        ),
        ("DELETE FROM log", false),
        ("CREATE TABLE half AS SELECT json(x || '{') FROM log", false),
        ("INSERT INTO half VALUES (1)", false),
        // SQLite reports a full disk for the second row.
        (
            "INSERT OR IGNORE INTO t VALUES (9223372036854775807, 1), (NULL, 5)",
            false,
        ),
        ("ALTER TABLE log ADD COLUMN y CHECK (y IS NULL)", true),
        (
            "INSERT INTO t (u) VALUES (randomblob(40)) RETURNING *",
            true,
        ),
    ];

    let (_dir, mut together) = new_engine();
    let outputs = apply(&mut together, script.map(|(sql, _)| command(sql)));

    let dir = tempdir().unwrap();
    for ((sql, succeeds), output) in script.into_iter().zip(outputs) {
        assert_eq!(output.is_ok(), succeeds, "{sql}: {output:?}");
        let mut alone = Engine::open(dir.path()).unwrap();
        assert_eq!(apply(&mut alone, [command(sql)]), [output], "{sql}");
    }

    let mut alone = Engine::open(dir.path()).unwrap();
    assert_eq!(scan_content(&mut alone), scan_content(&mut together));
    let rows = execute(&mut together, "SELECT count(*) FROM t");
    assert_eq!(rows, [Value::Integer(4)]);
}

#[test]
fn step_limit_is_the_same_for_cached_and_new_statements() {
    let (_dir, mut engine) = new_engine();
    let mut verdicts = Vec::new();

    for end in 40..140 {
        let sql = format!("{} SELECT max(i) FROM n", counting_cte(end));
        let limited = Command {
            steps_max: 1000,
            ..command(&sql)
        };
        let outputs = apply(&mut engine, vec![limited; 4]);
        assert!(outputs.windows(2).all(|pair| pair.first() == pair.last()));
        verdicts.push(matches!(outputs.first(), Some(Err(Rejection::Limit(_)))));
    }
    assert!(verdicts.contains(&true) && verdicts.contains(&false));
}

#[test]
fn time_and_random_numbers_come_from_the_command() {
    let (_dir, mut engine) = new_engine();
    let cases = [
        ("CURRENT_TIMESTAMP", "2023-11-14 22:13:20"),
        ("CURRENT_DATE || CURRENT_TIME", "2023-11-1422:13:20"),
        ("date()", "2023-11-14"),
        ("time('NoW', '+1 hour')", "23:13:20"),
        ("datetime('subsec', '+1 day')", "2023-11-15 22:13:20.123"),
        ("unixepoch('subsecond')", "1700000000.123"),
        ("unixepoch(CAST('now' AS BLOB))", "1700000000"),
        ("unixepoch('now' || char(0) || 'x')", "1700000000"),
        ("strftime('%Y')", "2023"),
        ("strftime('now', 'now')", "now"),
        ("round(julianday())", "2460263.0"),
        ("timediff('now', '2023-11-14')", "+0000-00-00 22:13:20.123"),
        ("timediff('2023-11-14', 'now')", "-0000-00-00 22:13:20.123"),
        ("date(0, 'unixepoch')", "1970-01-01"),
        ("typeof(date('never'))", "null"),
        ("length(randomblob(-5))", "1"),
        ("random() = random()", "0"),
        ("hex(randomblob(4))", "6A72D0B4"),
    ];

    for (expression, expected) in cases {
        let found = execute(&mut engine, &format!("SELECT CAST({expression} AS TEXT)"));
        assert_eq!(found, [Value::Text(expected.into())], "{expression}");
    }
}

/// If the scanned content changed, members of two releases would report replica divergence during
/// an upgrade. Even the SQL that creates our internal tables counts.
#[test]
fn scanned_content_matches_golden_checksum() {
    let (_dir, mut engine) = new_engine();
    execute(&mut engine, "CREATE TABLE t (a, b, c, d, e)");
    execute(
        &mut engine,
        "INSERT INTO t VALUES (NULL, -1, 0.5, 'text', x'00ff')",
    );

    assert_eq!(crc32c::crc32c(&scan_content(&mut engine)), 503_330_226);
}

#[test]
fn scanned_content_differs_after_each_schema_or_row_change() {
    let changes = [
        "CREATE TABLE t (x)",
        "INSERT INTO t VALUES (1)",
        "UPDATE t SET x = 1.0",
        "UPDATE t SET x = '1'",
        "UPDATE t SET x = x'31'",
        "UPDATE t SET rowid = 2",
        "CREATE TABLE \"a\"\"b\" (k TEXT, v, PRIMARY KEY (k COLLATE NOCASE DESC)) WITHOUT ROWID",
        "INSERT INTO \"a\"\"b\" VALUES ('k', 1)",
        "CREATE TABLE hidden (rowid, _rowid_, oid, CHECK (date() < '2024'))",
        "INSERT INTO hidden VALUES (1, 2, 3)",
        "CREATE VIEW v AS SELECT 1",
    ];

    let (_dir, mut engine) = new_engine();
    let mut seen = vec![scan_content(&mut engine)];
    for sql in changes {
        execute(&mut engine, sql);
        let content = scan_content(&mut engine);
        assert!(!seen.contains(&content), "{sql}");
        seen.push(content);
    }
}

#[test]
fn scan_ignores_later_writes_and_detects_corruption() {
    let (dir, mut engine) = new_engine();
    execute(&mut engine, "CREATE TABLE t (x UNIQUE)");
    execute(&mut engine, "INSERT INTO t VALUES ('needle')");
    let before = scan_content(&mut engine);

    let scan = engine.scan().unwrap();
    execute(&mut engine, "INSERT INTO t VALUES ('later')");
    let mut scanned = Vec::new();
    scan.write_to(&mut scanned).unwrap();
    assert_eq!(scanned, before);

    drop(engine);
    let file = dir.path().join(MAIN_FILE);
    let mut bytes = fs::read(&file).unwrap();
    let needle = bytes
        .windows(6)
        .position(|window| window == b"needle")
        .unwrap();
    *bytes.get_mut(needle).unwrap() = b'N';
    fs::write(&file, bytes).unwrap();

    let scan = Engine::open(dir.path()).unwrap().scan().unwrap();
    let failure = scan.write_to(&mut Vec::new()).unwrap_err();
    assert_eq!(failure.fault, Fault::Corrupt, "{failure}");
}

#[test]
fn wal_checkpoints_are_postponed_while_a_snapshot_image_exists() {
    let (dir, mut engine) = new_engine();
    let read = |name| fs::read(dir.path().join(name)).unwrap();
    let grow = "INSERT INTO t VALUES (zeroblob(6000000))";
    execute(&mut engine, "CREATE TABLE t (x)");

    let first = engine.image().unwrap();
    let main = read(MAIN_FILE);
    assert!(!format!("{first:?}").contains(WAL_FILE));

    execute(&mut engine, grow);
    let second = engine.image().unwrap();
    let wal = read(WAL_FILE);
    let entry = format!("{WAL_FILE:?}, bytes: {} ", wal.len());
    assert!(format!("{second:?}").contains(&entry), "{second:?}");

    drop(first);
    execute(&mut engine, grow);
    execute(&mut engine, grow);
    engine.sync().unwrap();
    assert!(read(MAIN_FILE) == main);
    assert!(read(WAL_FILE).starts_with(&wal));

    let copy = tempdir().unwrap();
    fs::write(copy.path().join(MAIN_FILE), main).unwrap();
    fs::write(copy.path().join(WAL_FILE), wal).unwrap();
    let mut copy = Engine::open(copy.path()).unwrap();
    let rows = execute(&mut copy, "SELECT count(*) FROM t");
    assert_eq!(rows, [Value::Integer(1)]);

    drop(second);
    execute(&mut engine, "INSERT INTO t VALUES (1)");
    assert!(read(WAL_FILE).is_empty());
}

#[test]
fn full_disk_is_a_node_failure_and_not_a_command_output() {
    let (_dir, mut engine) = new_engine();
    execute(&mut engine, "CREATE TABLE t (x)");
    let writer = &mut engine.writer;

    // Unlike the end of AUTOINCREMENT, a full disk does not recur in memory.
    let calls = Cell::new(0);
    let full_twice = move |_: &mut Context<'_>| {
        if calls.replace(calls.get() + 1) >= 2 {
            return Ok(1);
        }
        Err(error_with_code(ffi::SQLITE_FULL))
    };
    let connection = &writer.connection;
    let created =
        connection.create_scalar_function("full_twice", 0, Default::default(), full_twice);
    created.unwrap();

    writer.begin().unwrap();
    let insert = command("INSERT INTO t VALUES (full_twice())");
    let failure = writer.apply_command(insert, &mut Vec::new()).unwrap_err();
    assert_eq!(failure.fault, Fault::Full);
    assert_eq!(execute(&mut engine, "SELECT * FROM t"), []);
}
