//! Full-text search, with any batches and restarts.

use super::*;

const SCHEMA: &str = "
    CREATE TABLE notes (id INTEGER PRIMARY KEY, body UNIQUE);
    CREATE VIRTUAL TABLE search USING fts5(body, content=notes, content_rowid=id, prefix=2);
    CREATE TRIGGER added AFTER INSERT ON notes BEGIN
        INSERT INTO search (rowid, body) VALUES (new.id, new.body);
    END;
    CREATE TRIGGER removed AFTER DELETE ON notes BEGIN
        INSERT INTO search (search, rowid, body) VALUES ('delete', old.id, old.body);
    END;
    CREATE VIRTUAL TABLE f USING fts5(x, tokenize=porter);
    CREATE VIRTUAL TABLE bare USING fts5(x, content='', contentless_delete=1);
    CREATE VIRTUAL TABLE terms USING fts5vocab(f, row);
    CREATE VIEW cursors AS SELECT rowid AS id, f AS x FROM f;
    CREATE VIRTUAL TABLE indirect USING fts5(x, content=cursors, content_rowid=id);
    INSERT INTO f VALUES ('running dogs'), ('a cat');
";

#[test]
fn fts5_index_depends_neither_on_batches_nor_on_restarts() {
    let round = [
        (
            "INSERT INTO notes (body) VALUES ('one two'), ('two three')",
            true,
        ),
        (
            "INSERT INTO notes (body) VALUES ('lost'), ('one two')",
            false,
        ),
        ("INSERT INTO f VALUES ('two ' || last_insert_rowid())", true),
        ("INSERT INTO bare (x) VALUES ('')", true),
        ("INSERT INTO bare (x) VALUES ('word')", true),
        (
            "INSERT OR ROLLBACK INTO notes (body) VALUES ('lost'), ('one two')",
            false,
        ),
        ("UPDATE f SET x = x || ' more' WHERE f MATCH 'run'", true),
        (
            "UPDATE f SET x = body FROM notes WHERE f.rowid = id + 1",
            true,
        ),
        ("INSERT INTO f (f, rank) VALUES ('automerge', 2)", true),
        (
            "DELETE FROM notes WHERE id IN (SELECT rowid FROM search('tw*'))",
            true,
        ),
        ("DELETE FROM bare WHERE bare MATCH 'word'", true),
        ("DELETE FROM f_data", false),
        ("ALTER TABLE bare RENAME TO moved", true),
        ("ALTER TABLE moved RENAME TO bare", true),
        (
            "INSERT INTO search (search, rank) VALUES ('integrity-check', 1)",
            true,
        ),
    ];
    let undone = "CREATE VIRTUAL TABLE g USING fts5(x); INSERT INTO g VALUES ('a'); SELEKT";

    let mut script = vec![(migration(1, SCHEMA), true)];
    script.extend(
        round
            .repeat(3)
            .into_iter()
            .map(|(sql, succeeds)| (command(sql), succeeds)),
    );
    script.push((migration(2, undone), false));
    script.push((
        migration(2, "INSERT INTO f VALUES ('lost'); DROP TABLE f; SELEKT"),
        false,
    ));
    script.push((
        migration(2, "INSERT INTO bare (x) VALUES ('a'); DROP TABLE bare"),
        true,
    ));
    assert_equal_outcomes(&Extensions::new(), &script);
}

#[test]
fn the_step_limit_does_not_depend_on_earlier_searches() {
    let mut commands = vec![migration(1, SCHEMA)];
    for rows in (5..100).step_by(5) {
        let mut insert = command(&format!(
            "{} INSERT INTO f SELECT i FROM n",
            counting_cte(rows)
        ));
        insert.steps_max = 1000;
        commands.extend([insert.clone(), insert]);
    }

    let outputs = apply_batched_and_with_restarts(&Extensions::new(), &commands);

    assert!(outputs.get(1).unwrap().is_ok());
    assert!(matches!(outputs.last(), Some(Err(Rejection::Limit(_)))));
}

#[test]
fn step_limit_interrupts_an_fts5_flush_or_merge_deterministically() {
    let words: String = (0..2000).map(|number| format!("w{number} ")).collect();
    let mut commands = vec![
        migration(1, SCHEMA),
        command("INSERT INTO f (f, rank) VALUES ('pgsz', 32)"),
    ];
    for steps_max in [0, 5000, 1_000_000, 20_000, 1_000_000, 60_000, 1_000_000] {
        let insert = command(&format!("INSERT INTO f VALUES ('{words}')"));
        let merge = command("INSERT INTO f (f) VALUES ('optimize')");
        commands.extend([insert, merge].map(|base| Command { steps_max, ..base }));
    }

    let outputs = apply_batched_and_with_restarts(&Extensions::new(), &commands);

    let inserts: Vec<_> = outputs.iter().skip(2).step_by(2).collect();
    assert!(
        matches!(inserts.as_slice(), [_, Err(Rejection::Limit(_)), .., Ok(_)]),
        "{inserts:?}"
    );
}

#[test]
fn node_dependent_fts5_values_are_allowed_in_queries_but_not_in_writes() {
    let (_dir, mut engine) = new_engine();
    apply(&mut engine, [migration(1, SCHEMA)])
        .remove(0)
        .unwrap();
    let queries = [
        "SELECT f FROM f",
        "; SELECT f FROM f WHERE f MATCH '*reads'",
        "SELECT x FROM cursors",
        "SELECT x FROM indirect",
        "SELECT 1 FROM f LEFT JOIN (SELECT id AS f FROM notes ORDER BY 1 LIMIT 5) USING (f)",
        "SELECT rank FROM f('dog')",
        "SELECT x FROM f('dog') ORDER BY rank",
        "SELECT highlight(f, 0, '[', ']') FROM f('dog')",
        "SELECT term FROM terms",
        "PRAGMA data_version",
    ];

    for sql in queries {
        // The second one comes from the cache.
        assert_not_allowed(&mut engine, sql);
        assert_not_allowed(&mut engine, sql);

        let query = |connection: &rusqlite::Connection| connection.prepare(sql)?.exists([]);
        let found = engine.reader().unwrap().read(LIMITS, query).unwrap();
        assert!(found.unwrap(), "{sql}");
    }
    execute(
        &mut engine,
        "CREATE TRIGGER leak AFTER INSERT ON notes BEGIN UPDATE f SET x = f; END",
    );
    assert_not_allowed(&mut engine, "INSERT INTO notes (body) VALUES ('a')");
    execute(
        &mut engine,
        "INSERT INTO f SELECT value FROM json_each('[1]')",
    );
}

#[test]
fn hidden_column_check_affects_neither_the_change_count_nor_the_fts5_index() {
    let statements = [
        "INSERT INTO search VALUES ('one')",
        "INSERT INTO plain VALUES (1)",
        "INSERT INTO search VALUES ('two')",
        "INSERT INTO plain VALUES (0), (0)",
        "INSERT INTO plain VALUES (changes())",
    ];
    let bound = statements.map(|sql| Statement::new(sql, ()).bind().unwrap());
    let commands = [
        command("CREATE VIRTUAL TABLE search USING fts5(body)"),
        command("CREATE TABLE plain (x)"),
        // These stay in the cache, unless the node restarts.
        command(statements[1]),
        command(statements[4]),
        Command {
            operation: Operation::Transaction(bound.into()),
            ..command("")
        },
        command("SELECT max(x) FROM plain"),
    ];

    let outputs = apply_batched_and_with_restarts(&Extensions::new(), &commands);

    assert_eq!(outputs[5].as_ref().unwrap()[0].rows, [[Value::Integer(2)]]);
}

#[test]
fn inconsistent_fts5_index_is_corruption_only_in_a_utf8_database() {
    for (encoding, is_corrupt) in [("UTF-8", true), ("UTF-16le", false)] {
        let dir = tempdir().unwrap();
        let file = dir.path().join(MAIN_FILE);
        let connection = rusqlite::Connection::open(&file).unwrap();
        let script = format!(
            "PRAGMA encoding = '{encoding}'; CREATE VIRTUAL TABLE f USING fts5(x);
             INSERT INTO f VALUES ('a'); DELETE FROM f_content"
        );
        connection.execute_batch(&script).unwrap();

        let reader = crate::reader::Reader::new(file, Extensions::new());
        let read = reader.read(LIMITS, |connection| {
            connection.prepare("SELECT x FROM f('a')")?.exists([])
        });

        assert_eq!(read.is_err(), is_corrupt, "{read:?}");
        assert_eq!(
            crate::integrity::check_database(&connection).is_err(),
            is_corrupt
        );
    }
}
