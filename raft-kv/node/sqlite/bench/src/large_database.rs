//! Measures what must not grow with the database: extra disk space, restarts, and catching up.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use anyhow::{Context, Result, ensure};
use fastrand::Rng;

use crate::cluster::{Cluster, IDS};
use crate::node::Settings;

/// The size of the database, in pages of 4 KiB.
const PAGES: u64 = 1 << 18;
const ROW_BYTES: u64 = 1000;
const ROWS_PER_PAGE: u64 = 4;
const ROWS: u64 = PAGES * ROWS_PER_PAGE;

/// A linearizable query that takes no time itself.
const QUERY: &str = "select SELECT max(id) FROM large";

pub fn run(dir: &Path, mut random: Rng) -> Result<()> {
    let mut cluster = Cluster::create(&env::current_exe()?, dir, Settings::Default)?;
    fill(&mut cluster)?;

    println!("\n| killed | until it answers | written by each |\n| --- | --- | --- |");
    for _ in 0..3 {
        let follower = follower(&mut cluster)?;
        restart(&mut cluster, "a follower", &[follower])?;
        restart(&mut cluster, "all nodes", &IDS)?;
    }

    cluster.kill(&IDS)?;
    cluster.settings = Settings::ShortLog;
    cluster.start_all()?;
    disk_space(&mut cluster)?;

    println!("\n| changed | blocks fetched | loopback traffic | until it answers | written |");
    println!("| --- | --- | --- | --- | --- |");
    let pages = one_percent(PAGES, &mut random);
    let rows: Vec<u64> = pages.iter().map(|page| page * ROWS_PER_PAGE).collect();
    catch_up(&mut cluster, "1 % of the pages", &rows)?;
    catch_up(
        &mut cluster,
        "1 % of the rows",
        &one_percent(ROWS, &mut random),
    )?;

    cluster.ask(1, "compare")?;
    println!("\nThe states are equal.");
    Ok(())
}

/// Fills the database with random content, so that neither compression nor equal blocks help.
fn fill(cluster: &mut Cluster) -> Result<()> {
    const STEP: u64 = 4096;
    let leader = cluster.leader()?;
    cluster.ask(
        leader,
        "execute CREATE TABLE large (id INTEGER PRIMARY KEY, payload BLOB)",
    )?;

    for first in (0..ROWS).step_by(STEP as usize) {
        let last = first + STEP - 1;
        let request = format!(
            "execute WITH RECURSIVE ids(id) AS \
             (SELECT {first} UNION ALL SELECT id + 1 FROM ids WHERE id < {last}) \
             INSERT INTO large SELECT id, randomblob({ROW_BYTES}) FROM ids"
        );
        cluster.ask(leader, &request)?;
    }
    cluster.ask_all(QUERY)
}

/// Kills nodes right after a burst of inserts, which their databases have not synced.
fn restart(cluster: &mut Cluster, name: &str, victims: &[usize]) -> Result<()> {
    let leader = cluster.leader()?;
    cluster.ask(leader, "insert 64 1000")?;
    cluster.kill(victims)?;

    let start = Instant::now();
    for &id in victims {
        cluster.start(id)?;
    }
    for &id in victims {
        let reply = cluster.ask(id, QUERY)?;
        ensure!(reply == (ROWS - 1).to_string(), "node {id} has lost rows");
    }
    let seconds = start.elapsed().as_secs_f64();

    // Work that a node has only put off counts too.
    thread::sleep(Duration::from_secs(1));
    let mut written = 0;
    for &id in victims {
        written = written.max(bytes_written(cluster.process_id(id))?);
    }
    println!("| {name} | {seconds:.2} s | {} |", mib(written));
    Ok(())
}

/// Watches the data directory of the leader while it takes one snapshot after the other.
fn disk_space(cluster: &mut Cluster) -> Result<()> {
    let leader = cluster.leader()?;
    cluster.send(leader, "insert 4 3000")?;

    let mut peaks = BTreeMap::new();
    for _ in 0..300 {
        for (kind, bytes) in space_by_kind(&cluster.data_dir(leader))? {
            let peak = peaks.entry(kind).or_insert(0);
            *peak = bytes.max(*peak);
        }
        thread::sleep(Duration::from_millis(10));
    }
    cluster.next_reply(leader)?;

    println!("\n| in the data directory | largest size |\n| --- | --- |");
    for (kind, bytes) in peaks {
        println!("| {kind} | {} |", mib(bytes));
    }
    Ok(())
}

/// Changes these rows while a follower is down, in so many commands that the log is compacted.
fn catch_up(cluster: &mut Cluster, name: &str, rows: &[u64]) -> Result<()> {
    cluster.ask_all(QUERY)?;
    let leader = cluster.leader()?;
    let away = follower(cluster)?;
    cluster.kill(&[away])?;

    for rows in rows.chunks(8) {
        let ids = rows
            .iter()
            .map(u64::to_string)
            .collect::<Vec<_>>()
            .join(",");
        let update =
            format!("UPDATE large SET payload = randomblob({ROW_BYTES}) WHERE id IN ({ids})");
        cluster.ask(leader, &format!("execute {update}"))?;
    }

    let earlier_fetches = cluster.fetches(away)?.len();
    let earlier_traffic = loopback_bytes()?;
    let start = Instant::now();
    cluster.start(away)?;
    cluster.ask(away, QUERY)?;
    let seconds = start.elapsed().as_secs_f64();

    let traffic = mib(loopback_bytes()? - earlier_traffic);
    let written = mib(bytes_written(cluster.process_id(away))?);
    let fetches = cluster.fetches(away)?.split_off(earlier_fetches);
    ensure!(
        !fetches.is_empty(),
        "node {away} has caught up from the log"
    );
    let fetched = mib(fetches.iter().sum());
    println!("| {name} | {fetched} | {traffic} | {seconds:.1} s | {written} |");
    Ok(())
}

fn follower(cluster: &mut Cluster) -> Result<usize> {
    Ok(cluster.leader()? % IDS.len() + 1)
}

/// Picks one in a hundred of the numbers below `count`.
fn one_percent(count: u64, random: &mut Rng) -> Vec<u64> {
    let mut picked = BTreeSet::new();
    while (picked.len() as u64) < count / 100 {
        picked.insert(random.u64(..count));
    }
    picked.into_iter().collect()
}

fn space_by_kind(data_dir: &Path) -> Result<BTreeMap<&'static str, u64>> {
    let mut space = BTreeMap::new();
    for entry in fs::read_dir(data_dir)? {
        let path = entry?.path();
        let kind = if path.ends_with("database") {
            "database, with SQLite's WAL"
        } else if path.extension().is_some_and(|extension| extension == "seg") {
            "log"
        } else {
            "snapshots and all other files"
        };
        *space.entry(kind).or_insert(0) += allocated_bytes(&path);
    }
    Ok(space)
}

/// The space of a file or directory. A file that is removed meanwhile has none.
fn allocated_bytes(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries
            .flatten()
            .map(|entry| allocated_bytes(&entry.path()))
            .sum(),
        Err(_) => fs::metadata(path).map_or(0, |file| file.blocks() * 512),
    }
}

/// The bytes that a process has written. Takes the larger of two counters: `wchar` misses mapped
/// files, and `write_bytes` misses pages that were dirty already.
fn bytes_written(process: u32) -> Result<u64> {
    let counters = fs::read_to_string(format!("/proc/{process}/io"))?;
    Ok(number_after("wchar:", &counters)?.max(number_after("write_bytes:", &counters)?))
}

/// The bytes that all processes have sent over the loopback interface, with TCP and IP headers.
fn loopback_bytes() -> Result<u64> {
    number_after("lo:", &fs::read_to_string("/proc/net/dev")?)
}

fn number_after(label: &str, text: &str) -> Result<u64> {
    let rest = text
        .lines()
        .find_map(|line| line.trim_start().strip_prefix(label));
    let number = rest.and_then(|rest| rest.split_whitespace().next());
    Ok(number
        .with_context(|| format!("the system does not report `{label}`"))?
        .parse()?)
}

fn mib(bytes: u64) -> String {
    format!("{:.2} MiB", bytes as f64 / f64::from(1 << 20))
}
