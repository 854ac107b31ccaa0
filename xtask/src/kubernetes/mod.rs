//! `cargo xtask kubernetes`: a real API server of Kubernetes on three nodes, under load and faults.
//!
//! No kubelet, scheduler or controller runs. They never talk to the store, and `load` makes the
//! API server as busy as they would.

mod api;
mod informer;
mod load;
mod object;
mod processes;
mod source;
mod storage;
mod table;

use std::env;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Args;

use self::api::Api;
use self::load::{Ledger, Load};
use self::processes::{ApiServer, Store};
use self::table::Table;
use crate::cargo::Binaries;
use crate::{abort, go};

/// Run kube-apiserver on a store of three nodes, put load on it, and kill nodes
///
/// No object may be lost, no change applied twice, no list may fail, and no cache may have to be
/// filled again. Print a table of the results at the end.
#[derive(Args)]
pub struct Arguments {
    /// Number of machines; each renews its Lease every 10 s
    #[arg(long, value_name = "N", default_value = "1000")]
    machines: NonZeroUsize,
    /// Number of Pods, of 8 KB each
    #[arg(long, value_name = "N", default_value = "10000")]
    pods: NonZeroUsize,
    /// Pods that are updated or replaced per second
    #[arg(long, value_name = "N", default_value = "50")]
    churn: NonZeroUsize,
    /// Duration of the load, after all objects were created
    #[arg(long, default_value_t = 120)]
    seconds: u32,
    /// Kill the leader and a follower in turn, at this interval; 0 for never
    #[arg(long, value_name = "SECONDS", default_value_t = 30)]
    kill_every: u32,
    /// Afterwards, run the same on three nodes of this etcd, and compare
    #[arg(long, value_name = "FILE")]
    etcd: Option<PathBuf>,
    /// The kube-apiserver to run [default: that on the PATH, or else build one with Go]
    #[arg(long, value_name = "FILE")]
    api_server: Option<PathBuf>,
    /// Directory of raft-kv and raft-cli [default: build them]
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
    /// Run Kubernetes' own storage tests instead; needs Go
    #[arg(long, conflicts_with_all = ["machines", "pods", "churn", "seconds", "kill_every", "etcd", "api_server"])]
    storage_tests: bool,
}

impl Arguments {
    /// The interval of the API server's compactions. It is five minutes as in Kubernetes, unless a
    /// shorter one lets the run include some. Less than 30 s could make lists fail.
    fn compaction_seconds(&self) -> u32 {
        match self.seconds / 4 {
            quarter @ 30..300 => quarter,
            _ => 300,
        }
    }
}

/// Runs the load or the storage tests.
///
/// # Errors
/// If a check fails, or a program is missing.
pub fn run(arguments: &Arguments) -> Result<()> {
    let binaries = || match &arguments.programs {
        Some(folder) => Binaries::in_folder(folder),
        None => Binaries::build_shipped(true),
    };
    if arguments.storage_tests {
        go::ensure_installed()?;
        return storage::run(&binaries()?.server);
    }

    let api_server = match arguments.api_server.clone().or_else(installed_api_server) {
        Some(program) => program,
        None => source::build_api_server()?,
    };
    let binaries = binaries()?;
    abort::on_signals()?;

    let folder = tempfile::tempdir()?;
    let compare = || {
        let certs = processes::create_certificates(&binaries, folder.path())?;
        let measure = |store: Store| {
            let server = ApiServer::new(&api_server, &store, arguments.compaction_seconds())?;
            measure(arguments, store, server)
        };

        let mut tables = vec![measure(Store::raft_kv(&binaries, &certs)?)?];
        if let Some(etcd) = &arguments.etcd {
            let table = Store::etcd(etcd, &certs).and_then(measure);
            tables.push(table.inspect_err(|_| table::print(&tables))?);
        }

        table::print(&tables);
        // Only the results of raft-kv are checked. Those of etcd are shown for comparison.
        tables.first().map_or(Ok(()), Table::check)
    };

    let outcome = compare();
    if outcome.is_err() && !abort::was_interrupted() {
        eprintln!("the logs are in {}", folder.keep().display());
    }
    outcome
}

/// Builds the server, and runs Kubernetes' storage tests against it.
pub(crate) fn storage_tests() -> Result<()> {
    go::ensure_installed()?;
    storage::run(&Binaries::build_shipped(true)?.server)
}

fn installed_api_server() -> Option<PathBuf> {
    let path = env::var_os("PATH")?;
    let mut programs = env::split_paths(&path).map(|folder| folder.join("kube-apiserver"));
    programs.find(|program| program.is_file())
}

/// Runs all steps on one store.
fn measure(arguments: &Arguments, mut store: Store, mut server: ApiServer) -> Result<Table> {
    let mut table = Table::new(store.name);
    let api = server.start()?;
    table.text("kube-apiserver", api.version()?);

    println!("{}: creating the objects", store.name);
    let empty = api.metrics()?;
    let spent = store.processor_time();
    let begun = Instant::now();
    let mut load = Load::create(&api, arguments.machines.get(), arguments.pods.get())?;
    table.time("creating all objects", begun.elapsed());
    table.time(
        "  processor time of the nodes",
        store.processor_time().saturating_sub(spent),
    );

    let filled = api.metrics()?;
    table.store_latency("create", &empty, &filled);

    println!("{}: load for {} s", store.name, arguments.seconds);
    let spent = store.processor_time();
    let begun = Instant::now();
    let faults = || kill_nodes(arguments, &mut store, &mut server, &api);
    let mut samples = load.run(arguments.churn.get(), faults)?;
    table.time("load", begun.elapsed());
    table.time(
        "  processor time of the nodes",
        store.processor_time().saturating_sub(spent),
    );

    let loaded = api.metrics()?;
    table.store_latency("create", &filled, &loaded);
    table.store_latency("update", &filled, &loaded);
    table.latencies(&mut samples);
    table.text("  requests that were repeated", api.repeated_requests());
    table.incidents(&samples, &filled, &loaded)?;

    // The first interval only notes a revision, and a kill can make a compaction fail.
    if arguments.seconds >= 4 * arguments.compaction_seconds() {
        ensure!(
            store.is_compacted()?,
            "the API server could not compact the history"
        );
    }

    let ledger = load.ledger();
    check(&api, &ledger).context("cannot confirm the objects in the API server's cache")?;

    // A new API server knows only what is in the store.
    println!("{}: restarting the API server", store.name);
    server.kill()?;
    let begun = Instant::now();
    let api = server.start()?;
    table.time("start of an API server with all objects", begun.elapsed());

    let lists = ["operation=\"list", "resource=\"pods\""];
    let (reading, _) = api.metrics()?.store_requests(&lists);
    table.time("  reading the Pods from the store", reading);

    check(&api, &ledger).context("cannot confirm the objects in the store")?;
    let objects: usize = ledger.iter().map(|(_, objects)| objects.len()).sum();
    table.text("objects that are as they were written", objects);

    let memory = format!("{} MiB", store.peak_memory_mib());
    table.text("peak memory of a node", memory);
    store.all_well()?;
    Ok(table)
}

/// Compares all objects of the API server with the acknowledged writes.
fn check(api: &Api, ledger: &Ledger) -> Result<()> {
    ledger
        .iter()
        .try_for_each(|(kind, written)| object::compare(kind, written, &api.list(kind)?.objects))
}

/// Kills and restarts nodes until the load ends. Returns the pause of writes after each kill of a
/// leader.
fn kill_nodes(
    arguments: &Arguments,
    store: &mut Store,
    server: &mut ApiServer,
    api: &Api,
) -> Result<Vec<Duration>> {
    let begun = Instant::now();
    let mut sleep_until = |time: Duration, store: &mut Store| {
        // Sleep in short steps, to notice soon if a process has failed.
        while begun.elapsed() < time {
            server.all_well()?;
            store.all_well()?;
            abort::sleep(Duration::from_millis(100))?;
        }
        anyhow::Ok(())
    };

    let interval = Duration::from_secs(arguments.kill_every.into());
    // `--kill-every 0` means never: the division fails, and there are no rounds.
    let rounds = arguments.seconds.checked_div(arguments.kill_every);
    let mut pauses = Vec::new();
    for round in 0..rounds.unwrap_or(0) {
        sleep_until(interval * round + interval / 3, store)?;

        let leader = store.leader()?;
        let victim = match round % 2 {
            0 => leader,
            _ => (leader + fastrand::usize(1..3)) % 3,
        };
        store.kill(victim)?;

        let pause = load::time_until_a_write_succeeds(api)?;
        let role = if victim == leader {
            "the leader"
        } else {
            "a follower"
        };
        println!("  killed {role}; a write succeeded after {pause:.2?}");
        pauses.extend((victim == leader).then_some(pause));

        sleep_until(interval * round + interval * 2 / 3, store)?;
        store.start(victim)?;
        store.wait_until_healthy()?;
    }

    sleep_until(Duration::from_secs(arguments.seconds.into()), store)?;
    Ok(pauses)
}
