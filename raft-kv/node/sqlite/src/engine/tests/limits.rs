//! Limits give the same verdict whatever the batches, restarts and files of a node are.

use rusqlite::Connection;

use super::*;

fn limited_command(sql: &str, steps_max: u32, quota_bytes: u64) -> Command {
    Command {
        steps_max,
        quota_bytes,
        ..command(sql)
    }
}

/// Applies the commands as one batch. Another node restarts before each, and has more records and
/// more free pages.
fn apply_on_two_nodes(commands: &[Command]) -> Vec<CommandOutput> {
    let (_dir, mut first) = new_engine();
    let outputs = apply(&mut first, commands.to_vec());

    let (dir, mut second) = new_engine();
    let pad = "INSERT INTO raft_sqlite_records VALUES (8, zeroblob(70000)), (9, zeroblob(300000));
               DELETE FROM raft_sqlite_records WHERE key = 9";
    second.writer.begin().unwrap();
    second.writer.connection.execute_batch(pad).unwrap();
    second.writer.commit().unwrap();

    for (command, output) in commands.iter().zip(&outputs) {
        drop(second);
        second = Engine::open(dir.path()).unwrap();
        assert_eq!(&apply(&mut second, [command.clone()]).remove(0), output);
    }
    assert!(scan_content(&mut first) == scan_content(&mut second));
    outputs
}

/// `+` for a success, `L` for a limit, and `E` for another error.
fn outcome_letters(outputs: &[CommandOutput]) -> String {
    let verdict = |output: &CommandOutput| match output {
        Ok(_) => '+',
        Err(Rejection::Limit(_)) => 'L',
        Err(_) => 'E',
    };
    outputs.iter().map(verdict).collect()
}

#[test]
fn recursive_statement_is_charged_steps_for_large_values() {
    let grow = |rows: u32, by: u32| {
        command(&format!(
            "WITH RECURSIVE n(i, s) AS (SELECT 1, '' UNION ALL
                 SELECT i + 1, s || hex(zeroblob({by})) FROM n WHERE i < {rows})
             INSERT INTO t SELECT max(s) FROM n"
        ))
    };
    let create = command("CREATE TABLE t (x)");
    let large = command("INSERT INTO t VALUES (zeroblob(1000000))");
    let update = command("UPDATE t SET x = x || 'a'");

    let outputs = apply_on_two_nodes(&[
        create,
        grow(1000, 0),
        grow(20, 500),
        grow(1000, 10),
        grow(1000, 10),
        large,
        update,
    ]);

    assert_eq!(outcome_letters(&outputs), "+++LL++");
}

#[test]
fn metered_functions_return_the_same_results_as_plain_sqlite() {
    let calls = [
        "a LIKE b",
        "a LIKE b ESCAPE '%'",
        "a LIKE 'a' ESCAPE b",
        "a GLOB b",
        "instr(a, b)",
        "replace(a, b, a)",
        "trim(a, b)",
        "ltrim(a, b)",
        "rtrim(a, b)",
        "unhex(a, b)",
        "printf(a, b)",
        "format()",
        "json_array(json_pretty(a))",
        "json_pretty(a, b)",
        "zeroblob(a)",
        "json_array(json_patch(a, b))",
        "json_array(jsonb_patch(a, b))",
    ];
    let values = [
        "NULL",
        "12",
        "1.5",
        "''",
        "x''",
        "'%s'",
        "'äS'",
        "x'ff0031'",
        "'{\"a\":1}'",
    ];
    let (_dir, engine) = new_engine();
    let plain = Connection::open_in_memory().unwrap();

    for call in calls {
        for (a, b) in values.iter().flat_map(|a| values.map(|b| (a, b))) {
            let sql = format!("SELECT {call} FROM (SELECT {a} AS a, {b} AS b)");
            let [ours, theirs] = [&engine.writer.connection, &plain].map(|connection| {
                connection.query_row(&sql, [], |row| row.get_ref(0).map(Value::from))
            });
            match theirs {
                Ok(Value::Text(text)) if str::from_utf8(&text).is_err() => {
                    assert!(ours.unwrap_err().to_string().contains("valid UTF-8"));
                }
                theirs => assert_eq!(ours, theirs, "{sql}"),
            }
        }
    }
}

#[test]
fn quota_rejects_the_same_row_on_all_nodes_and_allows_deletion() {
    let insert = "INSERT INTO t VALUES (zeroblob(4000))";
    let mut script = vec![
        "CREATE TABLE t (x)",
        "CREATE TABLE audit (x)",
        "CREATE TRIGGER keep AFTER DELETE ON t BEGIN INSERT INTO audit VALUES (zeroblob(9000)); END",
    ];
    script.extend([insert; 16]);
    script.extend([
        "DELETE FROM t WHERE rowid < 3",
        "WITH old(id) AS (SELECT 3) delete FROM t WHERE rowid IN old",
        "WITH a(x) AS (SELECT 'DELETE') INSERT INTO t SELECT zeroblob(9000) FROM a",
        insert,
        "UPDATE t SET x = x",
        "DROP TABLE audit",
        insert,
    ]);
    let commands = script
        .iter()
        .map(|sql| limited_command(sql, 100_000, 16 * 4096));

    let verdicts = outcome_letters(&apply_on_two_nodes(&commands.collect::<Vec<_>>()));

    assert!(
        verdicts.starts_with("++++++") && verdicts.ends_with("LL++LL+++"),
        "{verdicts}"
    );
}

#[test]
fn quota_aborts_a_statement_before_it_fills_the_disk() {
    let (dir, mut engine) = new_engine();
    execute(
        &mut engine,
        "CREATE TABLE t AS SELECT zeroblob(1000000) AS x",
    );
    let rows = format!(
        "CREATE TABLE many AS {} SELECT i FROM n",
        counting_cte(1000)
    );
    execute(&mut engine, &rows);
    execute(&mut engine, "CREATE TABLE m (x)");
    // Its last row would fail in another way.
    let copy = "INSERT INTO m SELECT iif(i < 1000, x, json('{' || i)) FROM t, many";
    let copy = limited_command(copy, 100_000, 2 << 20);
    let small = command("INSERT INTO m VALUES (1)");

    let outputs = apply(&mut engine, [small.clone(), copy, small]);

    assert_eq!(outcome_letters(&outputs), "+L+");
    assert!(format!("{outputs:?}").contains("quota"));
    assert!(
        fs::metadata(dir.path().join("data.sqlite-wal"))
            .unwrap()
            .len()
            < 2 << 20
    );
    assert_eq!(
        execute(&mut engine, "SELECT count(*) FROM m"),
        [Value::Integer(2)]
    );
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn view_depth_limit_does_not_depend_on_earlier_statements() {
    let views = (1..=1100).map(|n| format!("CREATE VIEW v{n} AS SELECT x FROM v{};", n - 1));
    let script = format!("CREATE TABLE v0 (x); {}", views.collect::<String>());
    let create = Command {
        steps_max: u32::MAX,
        ..migration(1, &script)
    };

    let outputs = apply_on_two_nodes(&[
        create,
        command("SELECT * FROM v200"),
        command("SELECT * FROM v1100"),
    ]);

    assert!(outcome_letters(&outputs).starts_with("++"));
}

#[test]
fn inconsistent_index_does_not_hide_corruption_of_another_index() {
    let (dir, mut engine) = new_engine();
    execute(&mut engine, "CREATE TABLE t (x, y)");
    execute(&mut engine, "CREATE UNIQUE INDEX plain ON t (x)");
    execute(
        &mut engine,
        "CREATE TABLE child (x REFERENCES t (x) ON DELETE CASCADE)",
    );
    execute(&mut engine, "CREATE INDEX i ON t (json_array(y))");
    execute(&mut engine, "INSERT INTO t VALUES ('needle', json('{}'))");
    assert_eq!(
        crate::integrity::check_database(&engine.writer.connection).unwrap(),
        ["t"]
    );
    drop(engine);

    let file = dir.path().join(MAIN_FILE);
    let mut bytes = fs::read(&file).unwrap();
    let needle = bytes
        .windows(6)
        .position(|window| window == b"needle")
        .unwrap();
    *bytes.get_mut(needle).unwrap() = b'N';
    fs::write(&file, bytes).unwrap();

    let mut engine = Engine::open(dir.path()).unwrap();
    engine.writer.begin().unwrap();
    let delete = command("DELETE FROM t WHERE rowid = 1");
    let failure = engine.writer.apply_command(delete, &mut Vec::new());
    assert_eq!(failure.unwrap_err().fault, Fault::Corrupt);
}

/// With SQLite 3.55, a lower size limit shows as a higher step cost. Older versions would lose
/// pages of the index.
#[test]
fn value_size_limit_of_recursive_statements_does_not_drop_fts5_pages() {
    let (_dir, mut engine) = new_engine();
    execute(&mut engine, "CREATE VIRTUAL TABLE f USING fts5(x)");
    execute(
        &mut engine,
        "INSERT INTO f (f, rank) VALUES ('hashsize', 50000)",
    );
    let fill = format!(
        "{} INSERT INTO f SELECT 'word' || i FROM n",
        counting_cte(2000)
    );

    let outputs = apply(&mut engine, [limited_command(&fill, 400_000, u64::MAX)]);

    assert_eq!(outcome_letters(&outputs), "+");
    execute(&mut engine, "INSERT INTO f (f) VALUES ('integrity-check')");
}

#[test]
fn failed_large_command_writes_no_table_pages_to_the_wal() {
    let (dir, mut engine) = new_engine();
    execute(
        &mut engine,
        &format!(
            "CREATE TABLE t AS {} SELECT i, zeroblob(200) x FROM n",
            counting_cte(3000)
        ),
    );
    drop(engine.image().unwrap());

    let outputs = apply(
        &mut engine,
        [command(
            "UPDATE t SET i = iif(i < 3000, -i, json('{' || i))",
        )],
    );

    assert_eq!(outcome_letters(&outputs), "E");
    assert!(fs::metadata(dir.path().join(WAL_FILE)).unwrap().len() < 100_000);
}

#[test]
fn no_statement_is_prepared_twice_after_the_rowids_have_run_out() {
    let tables = "CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT, x);
                  CREATE TEMP TABLE scratch (x);
                  INSERT INTO sqlite_sequence VALUES ('t', 9223372036854775807)";
    let script = [
        (migration(1, tables), true),
        (command("INSERT INTO t (x) VALUES (1)"), false),
        (command("ALTER TABLE t RENAME x TO y"), true),
    ];

    let (_dir, mut engine) = new_engine();
    for (command, succeeds) in script {
        assert_eq!(apply(&mut engine, [command])[0].is_ok(), succeeds);
    }
}
