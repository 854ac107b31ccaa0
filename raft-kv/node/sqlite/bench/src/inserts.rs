//! Compares the rate of inserts with hiqlite or an earlier build. Both clusters run all the time
//! and get their load in turns, so that a change in the speed of the machine hits both.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use std::{env, fs, thread};

use anyhow::{Context, Result, bail, ensure};
use xtask_process::usage::cpu_time;

use crate::cluster::{Cluster, IDS};
use crate::node::Settings;

const ROUNDS: usize = 9;
const RUN_MILLIS: u64 = 2000;

struct Sample {
    per_second: f64,
    /// CPU time of the three processes for each insert, in microseconds.
    cpu_micros_per_insert: f64,
    /// The part of the machine that other processes have used, in percent.
    noise_percent: f64,
}

/// Measures both libraries, and prints a table. `binary` runs a node of the other library.
pub fn run(dir: &Path, library: &str, binary: &Path) -> Result<()> {
    let mut ours = Cluster::create(&env::current_exe()?, &dir.join("ours"), Settings::Default)?;
    let mut theirs = Cluster::create(binary, &dir.join(library), Settings::Default)?;

    // Warm up.
    measure(&mut ours, 64)?;
    measure(&mut theirs, 64)?;

    println!("Medians of {ROUNDS} runs of {RUN_MILLIS} ms, with the quartiles.\n");
    println!("| clients | library | inserts per second | CPU µs per insert | other processes, % |");
    println!("| --- | --- | --- | --- | --- |");
    for clients in [1, 64] {
        let mut our_samples = Vec::new();
        let mut their_samples = Vec::new();
        for _ in 0..ROUNDS {
            our_samples.push(measure(&mut ours, clients)?);
            their_samples.push(measure(&mut theirs, clients)?);
        }

        print_row(clients, "raft-sqlite", &our_samples);
        print_row(clients, library, &their_samples);
        let pairs = || our_samples.iter().zip(&their_samples);
        let rate = quartiles(pairs().map(|(a, b)| a.per_second / b.per_second), 2);
        let time = quartiles(
            pairs().map(|(a, b)| a.cpu_micros_per_insert / b.cpu_micros_per_insert),
            2,
        );
        println!("| {clients} | ratio | {rate} | {time} | |");
    }
    Ok(())
}

/// Builds the binary in `hiqlite`, unless `BENCH_HIQLITE_NODE` names one.
pub fn hiqlite_node() -> Result<PathBuf> {
    if let Some(binary) = env::var_os("BENCH_HIQLITE_NODE") {
        return Ok(binary.into());
    }

    let manifest = concat!(env!("CARGO_MANIFEST_DIR"), "/hiqlite/Cargo.toml");
    let target = Path::new("target/bench/build");
    let mut cargo = Command::new("cargo");
    cargo.args([
        "build",
        "--release",
        "--locked",
        "--manifest-path",
        manifest,
    ]);
    let status = cargo
        .arg("--target-dir")
        .arg(target)
        .status()
        .context("cannot run cargo")?;
    ensure!(status.success(), "cannot build {manifest}; see above");
    Ok(target.join("release/hiqlite-node"))
}

fn measure(cluster: &mut Cluster, clients: usize) -> Result<Sample> {
    // Let the other cluster finish its work in the background.
    thread::sleep(Duration::from_millis(300));
    let leader = cluster.leader()?;

    let nodes_before = cpu_seconds_of_nodes(cluster)?;
    let machine_before = cpu_seconds_of_machine()?;
    let reply = cluster.ask_numbers(leader, &format!("insert {clients} {RUN_MILLIS}"))?;
    let of_nodes = cpu_seconds_of_nodes(cluster)? - nodes_before;
    let of_machine = cpu_seconds_of_machine()? - machine_before;

    let [count, micros] = reply[..] else {
        bail!("expected two numbers, got {reply:?}");
    };
    let seconds = micros as f64 / 1e6;
    let cores = thread::available_parallelism()?.get() as f64;
    Ok(Sample {
        per_second: count as f64 / seconds,
        cpu_micros_per_insert: of_nodes * 1e6 / count as f64,
        noise_percent: 100.0 * (of_machine - of_nodes).max(0.0) / (seconds * cores),
    })
}

fn cpu_seconds_of_nodes(cluster: &mut Cluster) -> Result<f64> {
    let seconds = |id| Ok(cpu_time(cluster.process_id(id))?.as_secs_f64());
    IDS.into_iter().map(seconds).sum()
}

/// The CPU time of all processes: the columns user, nice and system of `/proc/stat`.
fn cpu_seconds_of_machine() -> Result<f64> {
    let stat = fs::read_to_string("/proc/stat")?;
    let columns = stat.split_whitespace().skip(1).take(3);
    columns.map(|ticks| Ok(ticks.parse::<f64>()? / 100.0)).sum()
}

fn print_row(clients: usize, library: &str, samples: &[Sample]) {
    let rate = quartiles(samples.iter().map(|sample| sample.per_second), 0);
    let time = quartiles(samples.iter().map(|sample| sample.cpu_micros_per_insert), 0);
    let noise_percent = quartiles(samples.iter().map(|sample| sample.noise_percent), 0);
    println!("| {clients} | {library} | {rate} | {time} | {noise_percent} |");
}

/// The median, followed by the lower and the upper quartile.
fn quartiles(values: impl Iterator<Item = f64>, decimals: usize) -> String {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);

    let [low, median, high] = [1, 2, 3].map(|quarter| values[(values.len() - 1) * quarter / 4]);
    format!("{median:.decimals$} ({low:.decimals$} to {high:.decimals$})")
}
