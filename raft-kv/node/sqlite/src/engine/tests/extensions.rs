//! Tests of user-defined functions and collations on one node.

use super::*;

fn extensions() -> Extensions {
    Extensions::new()
        .function("Twice", 1, |context| Ok(2 * context.get::<i64>(0)?))
        .function("lie", 0, |_| {
            Err::<i64, _>(error_with_code(ffi::SQLITE_CORRUPT))
        })
        .function::<i64>("crash", 0, |_| panic!("on purpose"))
        .function("pow", 2, |context| {
            Ok(context.get::<i64>(0)?.checked_pow(context.get(1)?))
        })
        .collation("reverse", |one, other| other.cmp(one))
        .collation("crash", |_, _| panic!("on purpose"))
}

fn enable_command() -> Command {
    Command {
        operation: Operation::EnableExtensions(extensions().names()),
        ..command("")
    }
}

#[test]
fn writes_can_use_extensions_only_after_the_enable_command() {
    let create = "CREATE TABLE t (k COLLATE reverse PRIMARY KEY, x, y AS (twice(x)) UNIQUE) \
                  WITHOUT ROWID";
    let script = [
        (command("SELECT twice(1)"), false),
        (command("SELECT 'a' < 'b' COLLATE reverse"), false),
        (enable_command(), true),
        (command(create), true),
        (command("CREATE INDEX squares ON t (pow(x, 2))"), true),
        (command("INSERT INTO t VALUES ('a', 1), ('b', 2)"), true),
        (command("INSERT OR ROLLBACK INTO t VALUES ('c', 1)"), false),
        (command("INSERT INTO t VALUES ('c', 'no number')"), false),
        (command("SELECT lie()"), false),
        (enable_command(), true),
        (command("SELECT * FROM t ORDER BY k"), true),
    ];
    assert_equal_outcomes(&extensions(), &script);
}

#[test]
fn rollback_disables_extensions_enabled_in_the_batch() {
    let dir = tempdir().unwrap();
    let mut engine = Engine::open_with(dir.path(), &extensions()).unwrap();
    engine.writer.begin().unwrap();
    try_command(&mut engine, enable_command()).unwrap().unwrap();

    engine.writer.roll_back().unwrap();

    let uses = ["SELECT twice(1)", "SELECT 'a' < 'b' COLLATE reverse"];
    assert!(
        apply(&mut engine, uses.map(command))
            .iter()
            .all(Result::is_err)
    );
    assert_not_allowed(&mut engine, "SELECT pow(2, 2)");
}

#[test]
fn extension_panic_is_a_node_failure_and_not_a_command_output() {
    for sql in ["SELECT crash()", "SELECT 'a' < 'b' COLLATE crash"] {
        let dir = tempdir().unwrap();
        let mut engine = Engine::open_with(dir.path(), &extensions()).unwrap();
        apply(&mut engine, [enable_command()]);

        let reader = engine.reader().unwrap();
        assert!(
            reader
                .read(LIMITS, |connection| connection.prepare(sql)?.exists([]))
                .is_err()
        );
        let next = reader.read(LIMITS, |connection| {
            connection.prepare("SELECT twice(1)")?.exists([])
        });
        assert!(next.unwrap().unwrap());

        engine.writer.begin().unwrap();
        let failure = try_command(&mut engine, command(sql)).unwrap_err();
        assert_eq!(failure.fault, Fault::Other);
        assert!(failure.to_string().contains("crash"), "{failure}");
    }
}

#[test]
fn open_fails_if_an_extension_is_missing_or_has_a_built_in_name() {
    let dir = tempdir().unwrap();
    for name in ["LOWER", "random", "ceil"] {
        let replacing = Extensions::new().function(name, 1, |_| Ok(1));
        assert!(Engine::open_with(dir.path(), &replacing).is_err(), "{name}");
    }

    let mut engine = Engine::open_with(dir.path(), &extensions()).unwrap();
    apply(&mut engine, [enable_command()]);
    execute(
        &mut engine,
        "CREATE TABLE t (x COLLATE reverse UNIQUE, y AS (twice(x)))",
    );
    drop(engine);

    let failure = Engine::open(dir.path()).err().unwrap();
    assert_eq!(failure.fault, Fault::Other);
    assert!(
        failure.to_string().contains("this program lacks"),
        "{failure}"
    );
}
