//! The `bench` command: measures the throughput and latency of a cluster.

mod load;
mod report;

use std::io::{self, IsTerminal};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use clap::{Args, ValueEnum};
use indicatif::{ProgressBar, ProgressStyle};
use raft_kv_client::api::KeyRange;
use raft_kv_client::{Client, ReadFrom, WriteError};
use tokio::time::{Instant, sleep};

use self::load::{
    Connection, KeySpace, Load, LoadResults, ObservedValue, Op, RequestFailure, value,
};
use self::report::BenchReport;
use crate::arg_parsers::parse_nonzero_duration;
use crate::context::{self, Context, GlobalOptions, SESSION_CLOSE_TIMEOUT};
use crate::failure::{Exit, Failure, Outcome};
use crate::paging_and_batching::DELETION_STEP_KEYS;

/// How many clients share a connection by default.
const CLIENTS_PER_CONNECTION: u32 = 64;
/// The most connections that are opened without `--connections`.
const DEFAULT_CONNECTIONS_MAX: u32 = 4;
/// How many keys are written at a time before a test that reads them.
const PREFILL_WRITES_IN_FLIGHT: usize = 256;
/// How often to move the progress bar, and to check for an interrupt.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// Measure throughput and latency
///
/// Each client waits for a response and checks it before it sends the next request. The benchmark
/// uses new keys under bench/ and deletes them at the end, even after Ctrl-C.
#[derive(Args, Debug, Clone)]
#[command(
    after_help = "Example:\n  raft-cli bench --op put --clients 64 --seconds 10 --value-size 256"
)]
pub(crate) struct BenchArgs {
    /// Kind of request
    #[arg(long, default_value = "put")]
    op: OpArg,
    /// Number of clients, each with one request at a time
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    clients: u32,
    /// Number of connections [default: one per 64 clients, at most 4]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1000))]
    connections: Option<u32>,
    /// With --op get or mix: send reads to all nodes in turn, not only to the leader
    #[arg(long)]
    all_nodes: bool,
    /// Duration in seconds
    #[arg(long, value_name = "S", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    seconds: u64,
    /// Seconds to run before measuring starts
    #[arg(long, value_name = "S", default_value_t = 1, value_parser = clap::value_parser!(u64).range(0..=3600))]
    warm_up: u64,
    /// Size of each value in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 256, value_parser = clap::value_parser!(u32).range(32..=1_048_576))]
    value_size: u32,
    /// Number of keys
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    keys: u32,
    /// Give up on a request after this time [default: RAFT_TIMEOUT or 5s]
    // This replaces the global option of the same name.
    #[arg(long, value_name = "TIME", value_parser = parse_nonzero_duration)]
    timeout: Option<Duration>,
}

/// The values of `--op`.
#[derive(ValueEnum, Debug, Clone, Copy)]
enum OpArg {
    /// Writes
    Put,
    /// Linearizable reads
    Get,
    /// One write for nine reads
    Mix,
}

/// A connection that writes keys under a prefix.
#[derive(Clone)]
struct BenchClient {
    client: Client,
    prefix: Arc<str>,
}

impl BenchClient {
    fn key(&self, number: u64) -> Bytes {
        Bytes::from(format!("{}{number:08}", self.prefix))
    }

    /// Deletes the keys with numbers below `count`. There may be too many for one request.
    async fn delete_keys(&self, count: u64) -> Result<(), WriteError> {
        for first in (0..count).step_by(DELETION_STEP_KEYS) {
            let end = first + DELETION_STEP_KEYS as u64;
            let keys = KeyRange::Range(self.key(first), Some(self.key(end)));
            self.client.delete(keys).await?;
        }
        Ok(())
    }
}

impl Connection for BenchClient {
    type PutError = WriteError;

    async fn put(&mut self, key: u64, value: Vec<u8>) -> Result<u64, WriteError> {
        Ok(self.client.put(self.key(key), value).await?.revision)
    }

    async fn get(&mut self, key: u64) -> Result<Option<ObservedValue>, RequestFailure> {
        let reply = self
            .client
            .get(self.key(key))
            .await
            .map_err(RequestFailure::not_applied)?;
        Ok(reply.kv.map(|kv| ObservedValue {
            revision: kv.mod_revision,
            write_number: value::decode(key, &kv.value),
        }))
    }
}

pub(super) async fn bench(context: &mut Context, args: BenchArgs) -> Outcome {
    if args.all_nodes && matches!(args.op, OpArg::Put) {
        return Err(Failure::usage("--all-nodes is only for reads").hint("add --op get"));
    }

    // Give this run's keys a random prefix, so that concurrent benchmarks do not share keys.
    let run_id = fastrand::u32(..);
    let prefix: Arc<str> = format!("bench/{run_id:08x}/").into();
    let connections = connect(context, &args, &prefix)?;
    let first = connections
        .first()
        .expect("there is at least one connection");

    let op = match args.op {
        OpArg::Put => Op::Put,
        OpArg::Get => Op::Get,
        OpArg::Mix => Op::Mix,
    };
    let keys = Arc::new(KeySpace::new(args.keys, args.value_size as usize));

    let interrupted = Arc::new(AtomicBool::new(false));
    // Ctrl-C only ends the test early, because its keys must still be deleted.
    let caught = context.interrupt.catch_next_signal();
    let on_interrupt = interrupted.clone();
    let interrupt = tokio::spawn(async move {
        caught.wait_for_signal().await;
        on_interrupt.store(true, Ordering::Relaxed);
    });

    // Write all keys first if the benchmark reads them.
    let filled = match op {
        Op::Put => Ok(()),
        Op::Get | Op::Mix => {
            keys.fill(&connections, PREFILL_WRITES_IN_FLIGHT, &interrupted)
                .await
        }
    };
    let results = match filled {
        Ok(()) => Ok(run_measurement(&connections, &keys, op, &args, &interrupted).await),
        Err(error) => Err(error),
    };

    // Delete the keys even after an error, because some keys may have been written.
    let deleted = first.delete_keys(args.keys.into()).await;
    interrupt.abort();
    for connection in &connections {
        connection
            .client
            .timeout(SESSION_CLOSE_TIMEOUT)
            .close()
            .await;
    }
    let results = results?;

    let report = BenchReport {
        op,
        clients: args.clients,
        connections: connections.len(),
        value_size: args.value_size,
        keys: args.keys,
        interrupted: interrupted.load(Ordering::Relaxed),
        results,
    };

    let output = &mut context.output;
    if output.is_json() {
        output.write_json(&report.json())?;
    } else {
        output.write_text(report.text())?;
    }

    if let Some(failure) = report.failure() {
        return Err(failure.without_json_error());
    }
    deleted.map(drop).map_err(|error| {
        let message = format!("cannot delete the keys under {prefix}: {error}");
        Failure::new(Exit::Other, message).without_json_error()
    })
}

fn connect(
    context: &Context,
    args: &BenchArgs,
    prefix: &Arc<str>,
) -> Result<Vec<BenchClient>, Failure> {
    let default = args
        .clients
        .div_ceil(CLIENTS_PER_CONNECTION)
        .min(DEFAULT_CONNECTIONS_MAX);
    // Open at most one connection per client, because further ones would stay unused.
    let connections = args.connections.unwrap_or(default).clamp(1, args.clients);

    let global = GlobalOptions {
        timeout: args.timeout.unwrap_or(context.global.timeout),
        ..context.global.clone()
    };
    let mut options = context::client_options(&global)?;
    if args.all_nodes {
        options = options.read_from(ReadFrom::AllNodes);
    }

    let connect = |_| {
        let client = Client::connect(global.endpoints.iter().cloned(), options.clone())?;
        let prefix = prefix.clone();
        Ok(BenchClient { client, prefix })
    };
    (0..connections).map(connect).collect()
}

async fn run_measurement(
    connections: &[BenchClient],
    keys: &Arc<KeySpace>,
    op: Op,
    args: &BenchArgs,
    interrupted: &AtomicBool,
) -> LoadResults {
    let mut load = Load::start(connections, keys, op, args.clients);
    let warm_up = Duration::from_secs(args.warm_up);
    sleep_with_progress(warm_up, interrupted, |_| {}).await;
    load.start_measuring();

    let bar = if io::stderr().is_terminal() {
        ProgressBar::new(args.seconds * 10)
    } else {
        ProgressBar::hidden()
    };
    if let Ok(style) = ProgressStyle::with_template("{bar:40} {msg}") {
        bar.set_style(style);
    }

    // Count the warm-up requests, to leave them out of the displayed request rate.
    let warm_up_requests = load.completed_requests();
    let show_progress = |elapsed: Duration| {
        let rate =
            (load.completed_requests() - warm_up_requests) as f64 / elapsed.as_secs_f64().max(0.1);
        bar.set_position(u64::try_from(elapsed.as_millis() / 100).unwrap_or_default());
        bar.set_message(format!("{rate:.0} per second"));
    };
    sleep_with_progress(
        Duration::from_secs(args.seconds),
        interrupted,
        show_progress,
    )
    .await;

    bar.finish_and_clear();
    load.finish().await
}

/// Sleeps for `time`, or until an interrupt. Calls `on_progress` with the elapsed time.
async fn sleep_with_progress(
    time: Duration,
    interrupted: &AtomicBool,
    on_progress: impl Fn(Duration),
) {
    let started = Instant::now();
    while !interrupted.load(Ordering::Relaxed) && started.elapsed() < time {
        let left = time.saturating_sub(started.elapsed());
        sleep(PROGRESS_INTERVAL.min(left)).await;
        on_progress(started.elapsed());
    }
}
