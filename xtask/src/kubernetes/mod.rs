//! `cargo xtask kubernetes`: a real API server of Kubernetes on three nodes, under load and faults.
//!
//! No kubelet, scheduler or controller runs. They never talk to the store, and `load` makes the
//! API server as busy as they would.

mod api;
mod api_server_build;
mod informer;
mod load;
mod object;
mod processes;
mod storage;

use std::env;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Args;

use self::api::{Api, Metrics};
use self::load::{Ledger, Load};
use self::processes::{ApiServer, Store};
use crate::cargo::Binaries;
use crate::{abort, go};

/// Run kube-apiserver on a store of three nodes, put load on it, and kill nodes
///
/// No object may be lost, no change applied twice, no list may fail, and no cache may have to be
/// filled again.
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
    /// The kube-apiserver to run [default: that on the PATH, or else build one with Go]
    #[arg(long, value_name = "FILE")]
    api_server: Option<PathBuf>,
    /// Directory of raft-kv and raft-cli [default: build them]
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
    /// Run Kubernetes' own storage tests instead; needs Go
    #[arg(long, conflicts_with_all = ["machines", "pods", "churn", "seconds", "kill_every", "api_server"])]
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
        Some(binary) => binary,
        None => api_server_build::build_api_server()?,
    };
    let binaries = binaries()?;
    abort::on_signals()?;

    let folder = tempfile::tempdir()?;
    let outcome = Store::start(binaries, folder.path()).and_then(|store| {
        let server = ApiServer::new(&api_server, &store, arguments.compaction_seconds())?;
        run_load(arguments, store, server)
    });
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
    let mut candidates = env::split_paths(&path).map(|folder| folder.join("kube-apiserver"));
    candidates.find(|binary| binary.is_file())
}

/// Runs the load under faults, and checks the result.
fn run_load(arguments: &Arguments, mut store: Store, mut server: ApiServer) -> Result<()> {
    let api = server.start()?;
    println!("creating the objects in kube-apiserver {}", api.version()?);
    let mut load = Load::create(&api, arguments.machines.get(), arguments.pods.get())?;

    println!("load for {} s", arguments.seconds);
    let before = api.metrics()?;
    let faults = || kill_nodes(arguments, &mut store, &mut server, &api);
    load.run(arguments.churn.get(), faults)?;
    check_caches(&before, &api.metrics()?)?;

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
    println!("restarting the API server");
    server.kill()?;
    check(&server.start()?, &ledger).context("cannot confirm the objects in the store")?;

    let objects: usize = ledger.iter().map(|(_, objects)| objects.len()).sum();
    println!("all {objects} objects are as they were written");
    store.cluster.ensure_no_unexpected_exit()
}

/// Fails if the API server has filled a cache again between two readings of its metrics, or has
/// found that a cache differs from the store.
fn check_caches(before: &Metrics, after: &Metrics) -> Result<()> {
    const FILLS: &str = "apiserver_watch_cache_initializations_total";
    const CHECKS: &str = "apiserver_storage_consistency_checks_total";

    let fills = before.sum(FILLS, &[]);
    ensure!(fills > 0.0, "the API server has no metrics of its caches");
    let refills = after.sum(FILLS, &[]) - fills;
    ensure!(refills == 0.0, "{refills} caches were filled again");

    // The first of these checks runs after five minutes.
    let failed = after.sum(CHECKS, &["\"failure\""]);
    ensure!(failed == 0.0, "{failed} consistency checks have failed");
    let passed = after.sum(CHECKS, &["\"success\""]);
    println!("  consistency checks of the caches: {passed}");
    Ok(())
}

/// Compares all objects of the API server with the acknowledged writes.
fn check(api: &Api, ledger: &Ledger) -> Result<()> {
    ledger
        .iter()
        .try_for_each(|(kind, written)| object::compare(kind, written, &api.list(kind)?.objects))
}

/// Kills and restarts nodes until the load ends.
fn kill_nodes(
    arguments: &Arguments,
    store: &mut Store,
    server: &mut ApiServer,
    api: &Api,
) -> Result<()> {
    let begun = Instant::now();
    let mut sleep_until = |time: Duration, store: &mut Store| {
        // Sleep in short steps, to notice soon if a process has failed.
        while begun.elapsed() < time {
            server.ensure_no_unexpected_exit()?;
            store.cluster.ensure_no_unexpected_exit()?;
            abort::sleep(Duration::from_millis(100))?;
        }
        anyhow::Ok(())
    };

    let interval = Duration::from_secs(arguments.kill_every.into());
    // `--kill-every 0` means never: the division fails, and there are no rounds.
    let rounds = arguments.seconds.checked_div(arguments.kill_every);
    for round in 0..rounds.unwrap_or(0) {
        sleep_until(interval * round + interval / 3, store)?;

        let leader = abort::retry("a leader", || store.admin.leader())?;
        let victim = match round % 2 {
            0 => leader,
            _ => (leader + fastrand::u8(0..2)) % 3 + 1,
        };
        store.cluster.node(victim)?.kill()?;
        println!("  killed n{victim}; the leader was n{leader}");
        load::write_event(api).context("no write succeeds after a kill")?;

        sleep_until(interval * round + interval * 2 / 3, store)?;
        store.cluster.start(victim)?;
        store.wait_until_healthy()?;
    }

    sleep_until(Duration::from_secs(arguments.seconds.into()), store)
}
