//! Tests of importing and exporting ordinary SQLite files.

mod disaster_recovery;
mod export;
mod import;
#[cfg(target_os = "linux")]
mod memory_use;
mod rejections;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use raft_sqlite::rusqlite::Connection;
use raft_sqlite::testing::Cluster;
use raft_sqlite::{Source, Sqlite};

/// Creates a file with plain SQLite, in the directory of a cluster.
fn create_plain_file(cluster: &Cluster, name: &str, script: &str) -> PathBuf {
    let file = cluster.path().join(name);
    Connection::open(&file)
        .unwrap()
        .execute_batch(script)
        .unwrap();
    file
}

/// A cluster of one node, from this source.
async fn start_restored(source: &Source) -> (Cluster, Sqlite) {
    let mut cluster = Cluster::new(1);
    source.restore(cluster.config(1)).unwrap();
    let db = cluster.start(1, Sqlite::start).await.unwrap();
    (cluster, db)
}

/// The result of a query in plain SQLite, as text.
fn query_plain_file(file: &Path, query: &str) -> Vec<String> {
    let connection = Connection::open(file).unwrap();
    let mut select = connection.prepare(query).unwrap();
    let columns = select.column_count();
    let rows = select.query_map([], |row| {
        let values = (0..columns).map(|column| row.get_ref(column).unwrap());
        Ok(format!("{:?}", Vec::from_iter(values)))
    });
    rows.unwrap().map(Result::unwrap).collect()
}

/// The files in a directory, which has no subdirectories.
fn read_all_files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .map(|path| (path.clone(), fs::read(path).unwrap()))
        .collect()
}

/// Begins a statement with the table `n`, whose column `i` counts from 1.
fn counting_cte(count: u64) -> String {
    format!("WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {count})")
}
