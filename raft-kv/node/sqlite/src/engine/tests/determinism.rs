//! The ways by which SQLite could reach its own clock, random numbers or caches, and mathematics.

use super::*;

#[test]
fn schema_changes_never_use_the_local_clock_or_random_generator() {
    let (_dir, mut engine) = new_engine();
    execute(
        &mut engine,
        "CREATE TABLE t (x DEFAULT CURRENT_DATE CHECK (date() < '2024'))",
    );
    execute(&mut engine, "INSERT INTO t VALUES ('now')");

    assert_not_allowed(
        &mut engine,
        "CREATE TABLE u AS SELECT x, x, x, x, x, x FROM t",
    );
    assert_not_allowed(
        &mut engine,
        "SELECT * FROM (SELECT x, x, x, x, x, X FROM t)",
    );
    execute(
        &mut engine,
        "CREATE TABLE u AS SELECT x, x, x, x, x, x AS '12:30' FROM t",
    );

    // These conditions hold only at the time of the command.
    execute(&mut engine, "ALTER TABLE t ADD y CHECK (date(x) < '2024')");
    execute(
        &mut engine,
        "ALTER TABLE t ADD z CHECK (CURRENT_DATE < '2024')",
    );
    execute(&mut engine, "ALTER TABLE t RENAME y TO w");
    execute(&mut engine, "ALTER TABLE t DROP z");
    let added = apply(
        &mut engine,
        [command("ALTER TABLE t ADD v DEFAULT (random())")],
    );
    assert!(matches!(added.as_slice(), [Err(_)]));

    let calls = [
        "unixepoch()",
        "\"DATE\"(x)",
        "CURRENT_TIME",
        "random/**/()",
        "[time] ()",
        "total_changes()",
    ];
    for call in calls {
        assert_not_allowed(
            &mut engine,
            &format!("ALTER TABLE t ADD CHECK ({call} > 0)"),
        );
    }
    execute(
        &mut engine,
        "ALTER TABLE t ADD CONSTRAINT c CHECK (ceil(length(x)) = 3)",
    );
    execute(&mut engine, "ALTER TABLE t ALTER x SET NOT NULL");
}

#[test]
fn cached_time_result_is_reused_only_for_the_same_call_and_command() {
    let (_dir, mut engine) = new_engine();
    let select = "SELECT date('now'), time('now'), date('now', '+1 day'), date('now')";
    let mut earlier = command(select);
    earlier.now_ms = 0;
    apply(&mut engine, [earlier]);

    let expected = ["2023-11-14", "22:13:20", "2023-11-15", "2023-11-14"];
    assert_eq!(
        execute(&mut engine, select),
        expected.map(|text| Value::Text(text.into()))
    );
}

#[test]
fn writes_allow_exact_math_functions_and_reject_inexact_functions() {
    let (_dir, mut engine) = new_engine();
    let cases = [
        ("ceil(1.2)", Value::Real(2.0)),
        (
            "ceiling(9007199254740993)",
            Value::Integer(9_007_199_254_740_993),
        ),
        ("floor(' -1.5 ')", Value::Real(-2.0)),
        ("floor('7')", Value::Integer(7)),
        ("floor('7.0')", Value::Real(7.0)),
        ("floor('7 days')", Value::Null),
        ("floor(x'37')", Value::Null),
        ("trunc(-1.5)", Value::Real(-1.0)),
        ("sqrt(2)", Value::Real(std::f64::consts::SQRT_2)),
        ("sqrt(-1)", Value::Null),
        ("mod(-7.5, 2)", Value::Real(-1.5)),
        ("mod(1, 0)", Value::Null),
        ("degrees(pi())", Value::Real(180.0)),
        ("radians(180)", Value::Real(std::f64::consts::PI)),
    ];
    for (call, expected) in cases {
        assert_eq!(
            execute(&mut engine, &format!("SELECT {call}")),
            [expected],
            "{call}"
        );
    }
    assert_not_allowed(&mut engine, "SELECT pow(2, 0.5)");
    assert_not_allowed(
        &mut engine,
        "CREATE TABLE t (x CHECK (x IS NULL OR ln(x) < 5))",
    );
    execute(&mut engine, "CREATE TABLE log (id INTEGER PRIMARY KEY)");
    assert_not_allowed(
        &mut engine,
        "ALTER TABLE log ADD x CHECK (x IS NULL OR [POW](x, 2) < 5)",
    );
    execute(&mut engine, "ALTER TABLE log ADD x REFERENCES log (id)");

    let query = "SELECT 1 WHERE round(log(2, pow(2, 5))) = 5 AND ln(0) IS NULL";
    let found = engine
        .reader()
        .unwrap()
        .read(LIMITS, |connection| connection.prepare(query)?.exists([]));
    assert!(found.unwrap().unwrap());

    // A scan needs them too.
    execute(&mut engine, "CREATE TABLE t (x, y AS (floor(x)) UNIQUE)");
    execute(&mut engine, "INSERT INTO t VALUES (1.5)");
    scan_content(&mut engine);
}

#[test]
fn temporary_objects_and_pragmas_do_not_outlast_a_migration() {
    let temporary = "
        CREATE TABLE t (x);
        CREATE VIEW v AS SELECT x FROM t;
        CREATE TEMP TABLE saved (x UNIQUE);
        CREATE INDEX temp.i ON saved (x);
        CREATE TEMP VIEW doubled AS SELECT 2 * x FROM saved;
        CREATE TEMP TRIGGER save AFTER INSERT ON t BEGIN INSERT INTO saved VALUES (new.x); END;
        INSERT INTO t VALUES (1);
        INSERT INTO t SELECT * FROM doubled;
        CREATE TABLE temp.t (other);
        PRAGMA legacy_alter_table = ON;
    ";
    let script = [
        (migration(1, &format!("{temporary} SELEKT")), false),
        (migration(1, temporary), true),
        (command("SELECT * FROM saved"), false),
        (command("INSERT INTO t (x) VALUES (1)"), true),
        (command("ALTER TABLE t RENAME TO u"), true),
        (command("SELECT * FROM v"), true),
        (command("CREATE TEMP TABLE late (x)"), false),
        (command("COMMIT"), false),
        (command("ANALYZE temp"), false),
        (
            migration(
                2,
                "CREATE TEMP TABLE a (id INTEGER PRIMARY KEY AUTOINCREMENT)",
            ),
            false,
        ),
        (
            migration(2, "CREATE VIRTUAL TABLE temp.f USING fts5(x)"),
            false,
        ),
        (
            migration(2, "SELECT rootpage FROM sqlite_temp_master"),
            false,
        ),
        (
            migration(2, "CREATE TEMP TABLE doubled (x); DROP TABLE doubled"),
            true,
        ),
    ];
    assert_equal_outcomes(&Extensions::new(), &script);
}

/// Malformed JSONB gives text that a JSON function accepts only while SQLite's JSON cache has it.
/// If that cache outlived a statement, a node that has restarted would get another result.
#[test]
fn malformed_jsonb_gives_the_same_results_with_and_without_a_restart() {
    let sql = "SELECT json_set(coalesce(?, json_set('{n: 0x1f}', '$.k', x'1722')), '$.k', 1)";
    let edit = |json: Option<&str>| Command {
        operation: Operation::Transaction(vec![Statement::new(sql, [json]).bind().unwrap()]),
        ..command("")
    };
    let malformed = r#"{"n":31,"k":"""}"#;

    let outputs =
        apply_batched_and_with_restarts(&Extensions::new(), &[edit(None), edit(Some(malformed))]);

    assert!(matches!(outputs[..], [Ok(_), Err(_)]), "{outputs:?}");
}
