//! Runs the external load generators. Each prints one line of JSON, with the same field names.

use std::io::{BufRead, BufReader, Read};
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use serde_json::Value;
use xtask_process::Process;

use super::loads::{KEYS, VALUE_BYTES};
use crate::cluster::Cluster;
use crate::load::Op;
use crate::programs::{Tool, run_for_stdout, standard_output};
use crate::run::Run;
use crate::table::Sample;

pub(super) const RATE: &str = "operations/s";
pub(super) const P50: &str = "p50 µs";
pub(super) const P99: &str = "p99 µs";
pub(crate) const SERVER_CPU_TIME: &str = "servers' CPU µs/op";
const CLIENT_CPU_TIME: &str = "client's CPU µs/op";
const OTHER_CORES: &str = "other cores";

/// The columns, each with its field in the JSON.
const FIELDS: [(&str, &str); 7] = [
    (SERVER_CPU_TIME, "server_cpu_us_per_op"),
    (RATE, "ops_per_second"),
    (P50, "p50_us"),
    (P99, "p99_us"),
    (CLIENT_CPU_TIME, "client_cpu_us_per_op"),
    (OTHER_CORES, "other_cores"),
    ("errors", "errors"),
];

/// How often the CPU time of the servers is read while `raft-cli` runs.
const READING_INTERVAL: Duration = Duration::from_millis(50);
/// The timeout for a load generator to exit, once its measurement is over.
const EXIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Writes the keys that the loads of `etcd-load` read.
pub(super) fn fill(run: &Run, cluster: &Cluster<'_>) -> Result<()> {
    run_for_stdout(&mut etcd_load_command(run, cluster, "-op fill -whole")).map(drop)
}

/// Measures a load through etcd's API.
pub(super) fn etcd_load(run: &Run, cluster: &Cluster<'_>, options: &str) -> Result<Sample> {
    let mut command = etcd_load_command(run, cluster, options);
    command.arg(format!("-duration={}ms", run.time.as_millis()));
    parse(&run_for_stdout(&mut command)?)
}

/// Measures a load while a second load lists keys. The lists have their own process, so the
/// measured requests do not wait in the client for the decoding of lists.
pub(super) fn etcd_load_beside(
    run: &Run,
    cluster: &Cluster<'_>,
    options: &str,
    list_options: &str,
) -> Result<Sample> {
    // Without a duration, `etcd-load` prints a line after its warm-up, and runs until input ends.
    let mut command = etcd_load_command(run, cluster, list_options);
    let mut lists = Process::start(command.stdin(Stdio::piped()).stdout(Stdio::piped()))?;
    let mut output = BufReader::new(lists.stdout.take().expect("it is piped"));
    output.read_line(&mut String::new())?;

    let mut sample = etcd_load(run, cluster, options)?;

    lists.stdin = None;
    let mut report = String::new();
    output.read_to_string(&mut report)?;
    let list_sample = parse(&report).context("the lists have failed; see above")?;

    // The CPU time of the two loads cannot be told apart.
    sample.retain(|(column, _)| ![SERVER_CPU_TIME, OTHER_CORES].contains(column));
    sample.push(("lists/s", rate(&list_sample)?));
    Ok(sample)
}

/// Creates a command of `etcd-load` for all nodes. It has no duration yet.
pub(crate) fn etcd_load_command(run: &Run, cluster: &Cluster<'_>, options: &str) -> Command {
    let ids: Vec<String> = cluster.pids().iter().map(u32::to_string).collect();
    let mut command = Command::new(run.tool(Tool::EtcdLoad));
    command.args([
        format!("-endpoints={}", cluster.client_endpoints().join(",")),
        format!("-pids={}", ids.join(",")),
        format!("-warm-up={}ms", run.warm_up.as_millis()),
        format!("-keys={KEYS}"),
        format!("-value-size={VALUE_BYTES}"),
    ]);
    // Later options override earlier ones.
    command.args(options.split(' '));
    command
}

/// Measures a load through raft-kv's own protocol. `raft-cli` only takes whole seconds.
pub(super) fn raft_cli(run: &Run, cluster: &Cluster<'_>, op: Op, clients: u32) -> Result<Sample> {
    let seconds = run.time.as_secs_f64().ceil();
    let mut command = Command::new(&run.programs.raft_cli);
    command.args(["bench", "--output=json"]).args([
        format!("--endpoints={}", cluster.endpoints().join(",")),
        format!("--op={}", op.name()),
        format!("--clients={clients}"),
        format!("--keys={KEYS}"),
        format!("--value-size={VALUE_BYTES}"),
        format!("--seconds={seconds}"),
        format!("--warm-up={}", run.warm_up.as_secs_f64().round()),
    ]);
    let mut process = Process::start(command.stdout(Stdio::piped()).stderr(Stdio::piped()))?;

    let mut readings = Vec::new();
    while process.reap()?.is_none() {
        readings.push(Reading {
            at: Instant::now(),
            used: cluster.cpu_seconds()?,
        });
        sleep(READING_INTERVAL);
    }
    let mut sample = parse(&standard_output(&command, process.finish(EXIT_TIMEOUT)?)?)?;

    let cores = busy_cores(&readings, Duration::from_secs_f64(seconds))
        .context("the machine is too busy to measure the CPU time")?;
    sample.insert(0, (SERVER_CPU_TIME, cores * 1e6 / rate(&sample)?));
    Ok(sample)
}

/// The seconds of CPU time that the servers had used at some moment.
struct Reading {
    at: Instant,
    used: f64,
}

/// How many cores the servers kept busy during a measurement of `raft-cli` that took `time`.
///
/// `raft-cli` writes its keys before the measurement, and deletes them afterwards. Neither counts.
fn busy_cores(readings: &[Reading], time: Duration) -> Option<f64> {
    const DELETION_MAX: Duration = Duration::from_millis(100);

    let end = readings.last()?.at;
    let first = readings
        .iter()
        .find(|reading| end - reading.at < time - READING_INTERVAL)?;
    let last = readings
        .iter()
        .rfind(|reading| end - reading.at >= DELETION_MAX)?;
    (last.at > first.at).then(|| (last.used - first.used) / (last.at - first.at).as_secs_f64())
}

/// Measures the physical limit for an operation of `floor.c`.
pub(super) fn floor(run: &Run, operation: &str) -> Result<Sample> {
    let mut command = Command::new(run.tool(Tool::Floor));
    command.arg(operation).arg(run.data_dir());
    parse(&run_for_stdout(
        command.arg(run.time.as_secs_f64().to_string()),
    )?)
}

/// Parses the output of a load generator.
pub(crate) fn parse(line: &str) -> Result<Sample> {
    let mut report = serde_json::from_str::<Value>(line)
        .with_context(|| format!("expected a line of JSON, but got {line:?}"))?;

    // `raft-cli` counts the writes with an unknown outcome separately.
    if let (Some(errors), Some(unknown)) = (report["errors"].as_u64(), report["unknown"].as_u64()) {
        report["errors"] = (errors + unknown).into();
    }
    // A median would hide the errors of a single turn.
    if let Some(errors @ 1..) = report["errors"].as_u64() {
        let reason = report["first_error"].as_str().unwrap_or("unknown");
        println!("Failed requests: {errors}. The first reason: {reason}");
    }

    let cell = |(column, field)| Some((column, report.get::<&str>(field)?.as_f64()?));
    Ok(FIELDS.into_iter().filter_map(cell).collect())
}

/// The operations per second in a sample.
pub(crate) fn rate(sample: &Sample) -> Result<f64> {
    let cell = sample.iter().find(|(column, _)| *column == RATE);
    Ok(cell.context("the program has printed no rate")?.1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_cores_excludes_writing_and_deleting_the_keys() {
        // Two cores for the keys, and half a core for the second of measurement between.
        let cores = [[2.0; 10].as_slice(), &[0.5; 20], &[2.0]].concat();
        let mut at = Instant::now();
        let mut used = 0.0;
        let mut readings = Vec::new();
        for cores in cores {
            at += READING_INTERVAL;
            used += cores * READING_INTERVAL.as_secs_f64();
            readings.push(Reading { at, used });
        }

        let measured = busy_cores(&readings, Duration::from_secs(1)).unwrap();
        assert!((measured - 0.5).abs() < 1e-9, "{measured}");
    }
}
