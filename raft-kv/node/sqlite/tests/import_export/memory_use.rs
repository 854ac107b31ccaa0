//! Importing and exporting a file takes much less memory than the file's size.

use std::path::Path;
use std::{env, fs};

use raft_sqlite::Source;
use raft_sqlite::rusqlite::Connection;
use raft_sqlite::testing::Cluster;
use xtask_process::hermetic_command;

use super::{counting_cte, create_plain_file, start_restored};

/// The size of the file, in MiB. The test sets it for a process that runs nothing else.
const FILE_SIZE_ENV: &str = "RAFT_SQLITE_FILE_MIB";
const MEMORY_MIB_MAX: u64 = 100;

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn a_large_file_needs_little_memory() {
    let Ok(mib) = env::var(FILE_SIZE_ENV) else {
        let mut alone = hermetic_command(env::current_exe().unwrap());
        alone.args(["--ignored", "a_large_file_needs_little_memory"]);
        let output = alone.env(FILE_SIZE_ENV, "192").output().unwrap();
        let report = String::from_utf8_lossy(&output.stdout);
        assert!(report.contains("1 passed"), "{report}");
        return;
    };
    let count = mib.parse::<u64>().unwrap() * 1024;

    let home = Cluster::new(1);
    let script = format!(
        "CREATE TABLE t (name UNIQUE, body);
         {} INSERT INTO t SELECT format('%0100d', i), randomblob(800) FROM n;
         PRAGMA default_cache_size = 1000000",
        counting_cte(count)
    );
    let file = create_plain_file(&home, "in", &script);
    let (_cluster, db) = start_restored(&Source::new(&file)).await;
    let out = home.path().join("out");
    let exported = db.export(&out).await.unwrap();

    let peak = peak_memory_mib();
    println!("{exported}; the peak of the memory was {peak} MiB");
    assert!(peak <= MEMORY_MIB_MAX);
    assert_eq!(count_equal_rows(&file, &out).unsigned_abs(), count);
}

fn count_equal_rows(one: &Path, other: &Path) -> i64 {
    let connection = Connection::open(one).unwrap();
    connection
        .execute("ATTACH ? AS other", [other.to_str()])
        .unwrap();
    connection.execute_batch("PRAGMA cache_size = 500").unwrap();
    let select = "SELECT count(*) FROM t a NATURAL JOIN other.t b WHERE a.rowid = b.rowid";
    connection.query_row(select, [], |row| row.get(0)).unwrap()
}

fn peak_memory_mib() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let (_, peak) = status.split_once("VmHWM:").unwrap();
    let kib: u64 = peak.split_whitespace().next().unwrap().parse().unwrap();
    kib / 1024
}
