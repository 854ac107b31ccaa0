//! Turns an SQLite file of 1 GiB into a cluster, and that into a file again. Compares the content,
//! and measures the memory.

use std::path::Path;
use std::time::Instant;
use std::{env, fs, process};

use anyhow::{Result, ensure};
use raft_sqlite::rusqlite::Connection;
use raft_sqlite::rusqlite::types::Value;
use xtask_process::usage::peak_resident_kib;

use crate::cluster::{Cluster, IDS};
use crate::node::Settings;

/// Four rows fill a page. The rowids have gaps, which must stay.
const FILL: &str = "
    CREATE TABLE large (name TEXT, payload BLOB);
    WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 1 << 20)
    INSERT INTO large (rowid, name, payload)
    SELECT 3 * i, hex(randomblob(8)), randomblob(980) FROM n;
    CREATE INDEX by_name ON large (name);
";

const CONTENT: [&str; 3] = [
    "SELECT sql FROM sqlite_schema WHERE name NOT GLOB 'raft_sqlite_*' ORDER BY name",
    "SELECT rowid, * FROM large ORDER BY rowid",
    "SELECT name, rowid FROM large INDEXED BY by_name ORDER BY name",
];

pub fn run(dir: &Path) -> Result<()> {
    let mut cluster = Cluster::new(&env::current_exe()?, dir, Settings::Default)?;
    let original = dir.join("original.sqlite");
    Connection::open(&original)?.execute_batch(FILL)?;
    println!(
        "The file has {} MiB.\n",
        fs::metadata(&original)?.len() >> 20
    );
    println!("| step | time | peak memory of a process so far |\n| --- | --- | --- |");

    let start = Instant::now();
    for id in IDS {
        raft_sqlite::restore(&cluster.config(id), &original)?;
    }
    print_row("three restores", start, &[process::id()])?;

    let start = Instant::now();
    cluster.start_all()?;
    let nodes = IDS.map(|id| cluster.process_id(id));
    cluster.ask(1, "compare")?;
    print_row("start and comparison", start, &nodes)?;

    let start = Instant::now();
    let exported = dir.join("exported.sqlite");
    cluster.ask(1, &format!("export {}", exported.display()))?;
    print_row("export", start, &nodes)?;

    let original = Connection::open(original)?;
    let exported = Connection::open(exported)?;
    for query in CONTENT {
        compare(&original, &exported, query)?;
    }
    println!("\nThe files have the same schema, rows and index.");
    Ok(())
}

fn print_row(step: &str, start: Instant, processes: &[u32]) -> Result<()> {
    let mut kib = 0;
    for &id in processes {
        kib = kib.max(peak_resident_kib(id)?);
    }
    println!(
        "| {step} | {} s | {} MiB |",
        start.elapsed().as_secs(),
        kib >> 10
    );
    Ok(())
}

fn compare(original: &Connection, exported: &Connection, query: &str) -> Result<()> {
    let mut statements = [original.prepare(query)?, exported.prepare(query)?];
    let [mut expected, mut found] = statements.each_mut().map(|statement| {
        let columns = statement.column_count();
        let rows = statement.raw_query();
        rows.mapped(move |row| (0..columns).map(|column| row.get(column)).collect())
    });

    loop {
        let row: Option<Vec<Value>> = expected.next().transpose()?;
        ensure!(
            found.next().transpose()? == row,
            "the files differ in: {query}"
        );
        if row.is_none() {
            return Ok(());
        }
    }
}
