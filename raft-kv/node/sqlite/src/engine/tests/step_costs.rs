//! The step costs of long values stop harmful statements, but no ordinary ones.

use super::*;

fn engine_with_users() -> (TempDir, Engine) {
    let (dir, mut engine) = new_engine();
    let schema = "
        CREATE TABLE users (id, at DATETIME, photo);
        CREATE TABLE notes (body);
        CREATE VIRTUAL TABLE f USING fts5(x);
        CREATE TRIGGER added AFTER INSERT ON notes BEGIN INSERT INTO f VALUES (new.body); END;
        INSERT INTO f VALUES ('a')";
    apply(&mut engine, [migration(1, schema)])
        .remove(0)
        .unwrap();
    let fill = "INSERT INTO users (id, at) SELECT i, i FROM n";
    execute(&mut engine, &format!("{} {fill}", counting_cte(30_000)));
    (dir, engine)
}

fn write(engine: &mut Engine, sql: &str, params: &[&str], steps_max: u32) -> CommandOutput {
    let statement = Statement::new(sql, params.to_vec()).bind().unwrap();
    let operation = Operation::Transaction(vec![statement]);
    apply(
        engine,
        [Command {
            operation,
            steps_max,
            ..command("")
        }],
    )
    .remove(0)
}

#[track_caller]
fn assert_too_many_steps(output: &CommandOutput) {
    assert!(
        matches!(output, Err(Rejection::Limit(reason)) if reason.contains("steps")),
        "{output:?}"
    );
}

#[test]
fn megabyte_parameter_can_be_stored_within_the_default_step_limit() {
    let (_dir, mut engine) = engine_with_users();
    let numbers: Vec<u64> = (0..50_000).map(|n| (1 << 60) + n).collect();
    let document = format!("{numbers:?}");

    for sql in [
        "INSERT INTO notes VALUES (?), (?)",
        "UPDATE users SET photo = ? WHERE id = ? + 0",
        "update users set at = 1, photo = json(:a) where id = :b + 0 or id = :b",
        "DELETE FROM users WHERE id IN (SELECT value FROM json_each(?)) AND ?",
        "UPDATE users SET photo = ?, at = (at IS DISTINCT FROM 1) WHERE id = ? + 0",
        "INSERT INTO users (id) SELECT value FROM json_each(json(?)) WHERE ?",
    ] {
        write(&mut engine, sql, &[&document, "7"], 100_000_000).expect(sql);
    }
}

#[test]
fn long_parameter_used_for_each_row_costs_extra_steps() {
    let (_dir, mut engine) = engine_with_users();
    let phrase = format!("\"{}\"", "a ".repeat(10_000));

    for sql in [
        "INSERT INTO users (photo) SELECT ? FROM users LIMIT 5000",
        "DELETE FROM f WHERE f MATCH ?",
        "DELETE FROM users WHERE at > ?",
        "UPDATE users SET photo = ?1 WHERE at > ?1",
        "UPDATE users SET photo = :a WHERE at > :a",
        "UPDATE users SET photo = at = ?",
    ] {
        println!("{sql}");
        assert_too_many_steps(&write(&mut engine, sql, &[&phrase], 1_000_000));
        write(&mut engine, sql, &["b"], 1_000_000).unwrap();
    }
}

#[test]
fn long_parameter_parsed_for_each_row_costs_extra_steps() {
    let (_dir, mut engine) = engine_with_users();
    let one_element = format!("{:?}", [vec![1; 5_000]]);
    let long_number = "0".repeat(20_000);
    let search = "DELETE FROM users WHERE EXISTS (SELECT 1 FROM json_each(?) WHERE value = at)";
    let lookup = "UPDATE users SET photo = (SELECT 1 FROM json_each(?) WHERE key = at)";

    for (sql, hostile) in [
        (search, one_element.clone()),
        (lookup, one_element),
        ("UPDATE users SET at = ?", long_number),
    ] {
        assert_too_many_steps(&write(&mut engine, sql, &[&hostile], 1_000_000));
        write(&mut engine, sql, &["0"], 1_000_000).unwrap();
    }
}

#[test]
fn recursive_union_is_charged_for_large_values_even_with_fts5() {
    let (_dir, mut engine) = new_engine();
    execute(&mut engine, "CREATE VIRTUAL TABLE f USING fts5(x)");
    let grow = "WITH RECURSIVE n(i, path) AS (
                    SELECT 1, '' UNION SELECT i + 1, path || '/folder' FROM n WHERE i < 1000)
                DELETE FROM f WHERE rowid IN (SELECT i FROM n)";

    assert_too_many_steps(&write(&mut engine, grow, &[], 1_000_000));
}

#[test]
fn json_pretty_is_charged_for_indentation_before_allocating() {
    let (_dir, mut engine) = new_engine();
    let deep = ["[".repeat(990), "1,".repeat(200_000), "]".repeat(990)].concat();
    let flat = format!("{:?}", vec![[1, 2]; 50_000]);
    let pretty = "SELECT length(json_pretty(?))";

    assert_too_many_steps(&write(&mut engine, pretty, &[&deep], 100_000_000));
    write(&mut engine, pretty, &[&flat], 100_000_000).unwrap();
}

/// If a step cost rose, a later release could reject an acknowledged write when it replays the log.
#[test]
fn step_costs_of_functions_match_golden_values() {
    let (_dir, mut engine) = new_engine();
    let text = "a".repeat(2000);
    let limits = Vec::from_iter(0..1 << 17);
    let mut step_cost_of = |call| {
        let sql = format!("SELECT {call} IS ?1");
        limits.partition_point(|&steps| write(&mut engine, &sql, &[&text], steps).is_err())
    };

    let step_costs = [
        ("(?1 LIKE '%' || ?1)", 121_197),
        ("(?1 GLOB 'a*')", 72),
        ("instr(?1, substr(?1, 1000))", 572),
        ("replace(?1, 'a', 'bc')", 197),
        ("trim(?1, substr(?1, 1000))", 58_666),
        ("json_patch('{a:1,b:2}', '{c:3,d:4}')", 12),
        ("json_pretty('[[1,2]]', ?1)", 5_447),
        ("printf('%s', ?1)", 134),
        ("zeroblob(3200)", 110),
        ("randomblob(3200)", 200),
        ("date()", 30),
    ];
    assert_eq!(
        step_costs.map(|(call, _)| (call, step_cost_of(call))),
        step_costs
    );
}
