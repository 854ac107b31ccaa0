//! `cargo xtask soak`: the soak test puts a cluster of real processes through a year's worth of
//! incidents in an hour.
//!
//! `store` has the clients and the schedule for the key-value store. The other modules know no
//! keys: `cluster` runs the nodes; `faults`, `corruption` and `member_replacement` inject the
//! incidents; and `monitor` watches the `alarms` and the `resource_growth` of the nodes.
//!
//! `app` has the shorter soak test of an application with a `State`.
//!
//! The first failure of any thread ends the run, and its files are kept.
//!
//! Three nodes run with TLS, authentication and 30 ms RTT. Each round has kills, a partition, a
//! pause, corrupt files, a replaced member, new certificates and a restored backup. No write may be
//! lost, no watch may miss a change, no lock may have two holders, no lease may expire early, and
//! no alarm may be false. One node is never restarted, and its resources must stop growing. A run
//! also fails if it has exercised too little.
//!
//! The clocks run at their usual speed, so no certificate expires and no daily task repeats. The
//! test needs the permission to trace its child processes, to read mimalloc's pages.

mod alarms;
pub mod app;
mod certificates;
mod chart;
pub(crate) mod cluster;
mod corruption;
mod coverage;
mod faults;
pub(crate) mod logs;
mod member_replacement;
mod monitor;
mod resource_growth;
pub(crate) mod store;

use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result};
use clap::{Args, value_parser};

use crate::abort;
use crate::cargo::{self, Binaries};

const DEFAULT_MINUTES: u64 = 60;

/// Soak-test a cluster under clients, faults and maintenance; needs etcdctl
///
/// Check that nothing acknowledged is lost, that no two clients hold one lock, that no alarm is
/// false, and that memory, descriptors, threads and disk stop growing.
#[derive(Args)]
pub struct Arguments {
    /// Begin new rounds of events for this long; a short run cannot judge growth
    #[arg(long, value_name = "N", default_value_t = DEFAULT_MINUTES, value_parser = value_parser!(u64).range(1..=10_000))]
    minutes: u64,
    /// Seed for the events and the clients; it cannot repeat their timing [default: random]
    #[arg(long, value_name = "S")]
    seed: Option<u64>,
    /// Directory of raft-kv and raft-cli [default: build them]
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
    /// Draw the resources of the nodes into this SVG file
    #[arg(long, value_name = "FILE")]
    chart: Option<PathBuf>,
}

/// Runs the soak test for `cargo xtask long`.
pub(crate) fn long(seed: u64) -> Result<()> {
    run(&Arguments {
        minutes: DEFAULT_MINUTES,
        seed: Some(seed),
        programs: None,
        chart: Some(cargo::workspace_root().join("target/long/soak.svg")),
    })
}

/// Runs the soak test, and prints its events and results.
///
/// # Errors
/// If a guarantee is broken, the run proves too little, or a program is missing.
pub fn run(arguments: &Arguments) -> Result<()> {
    if let Some(file) = &arguments.chart {
        // Write the chart now, so that a wrong path fails before the run and not after it.
        chart::save(file, &[], "The first round has not ended.")?;
    }

    let binaries = match &arguments.programs {
        Some(folder) => Binaries::in_folder(folder)?,
        // Another build may replace the binaries during the run.
        None => {
            let built = Binaries::build_shipped(true)?;
            built.kept_in(&built.server.with_file_name("soak"))?
        }
    };
    let seed = arguments.seed.unwrap_or_else(|| fastrand::u32(..).into());
    let duration = Duration::from_secs(arguments.minutes * 60);

    with_temporary_folder(seed, |folder| {
        store::run(binaries, folder, seed, duration, arguments.chart.as_deref())
    })
}

/// Gives a run a temporary folder, which stays if the run fails.
pub(crate) fn with_temporary_folder(
    seed: u64,
    run: impl FnOnce(&Path) -> Result<()>,
) -> Result<()> {
    abort::on_signals()?;
    let folder = tempfile::Builder::new().prefix("soak-").tempdir()?;
    println!("seed {seed}, in {}", folder.path().display());

    let outcome = abort::on_error(run(folder.path()));
    if outcome.is_err() && !abort::was_interrupted() {
        eprintln!("the logs and the data are in {}", folder.keep().display());
    }
    outcome.with_context(|| format!("seed {seed}"))
}

/// Like [`abort::retry`], with longer pauses, because most attempts start a process.
pub(crate) fn wait_until<T>(what: &str, mut ask: impl FnMut() -> Result<T>) -> Result<T> {
    abort::retry(what, || {
        let outcome = ask();
        if outcome.is_err() {
            abort::sleep(Duration::from_millis(300))?;
        }
        outcome
    })
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
