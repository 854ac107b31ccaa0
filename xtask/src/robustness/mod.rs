//! `cargo xtask robustness`: etcd's validation judges the histories of real nodes under faults.
//!
//! This module builds and starts the driver. `xtask/go/robustness/main.go` describes it.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use clap::{Args, value_parser};

use crate::cargo::Binaries;
use crate::go;
use crate::local::free_ports;

const DEFAULT_SECONDS: u32 = 7;

/// Each of the three nodes has a port for its proxy, for peers, and for clients.
const PORTS: usize = 9;

/// Send etcd's test traffic to three nodes under faults, and validate the history; needs Go
///
/// etcd's own validation checks linearizability, watches, and reads at old revisions.
#[derive(Args)]
pub struct Arguments {
    /// Number of runs, each with a new cluster
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = value_parser!(u32).range(1..))]
    runs: u32,
    /// Seed of the first run; each further run takes the next one [default: random]
    #[arg(long)]
    seed: Option<u64>,
    /// Duration of the faults in each run
    #[arg(long, default_value_t = DEFAULT_SECONDS, value_parser = value_parser!(u32).range(1..))]
    seconds: u32,
    /// Inject only these faults, such as kill-leader,isolate [default: all]
    #[arg(long, value_name = "NAMES")]
    faults: Option<String>,
    /// Test this etcd instead, as a control
    #[arg(long, value_name = "FILE", conflicts_with = "programs")]
    etcd: Option<PathBuf>,
    /// Directory of raft-kv and raft-cli [default: build them]
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
}

/// Runs the validation for `cargo xtask long`.
pub(crate) fn long(seed: u64, runs: u64) -> Result<()> {
    run(&Arguments {
        runs: runs.try_into()?,
        seed: Some(seed),
        seconds: DEFAULT_SECONDS,
        faults: None,
        etcd: None,
        programs: None,
    })
}

/// Runs the validation for each seed, and prints each result.
///
/// # Errors
/// If a run fails, the runs prove too little, or a program is missing.
pub fn run(arguments: &Arguments) -> Result<()> {
    go::ensure_installed()?;
    let (server_flag, server) = match (&arguments.etcd, &arguments.programs) {
        (Some(etcd), _) => ("-etcd", etcd.clone()),
        (None, Some(folder)) => ("-raft-kv", Binaries::in_folder(folder)?.server),
        (None, None) => ("-raft-kv", Binaries::build_shipped(true)?.server),
    };
    let folder = go::output_folder("robustness")?;
    let seed = arguments.seed.unwrap_or_else(|| fastrand::u32(..).into());
    let address = |port| format!("127.0.0.1:{port}");
    let addresses: Vec<String> = free_ports(PORTS)?.into_iter().map(address).collect();

    let mut driver = Command::new(build_driver(&folder)?);
    driver.arg(server_flag).arg(server);
    driver.arg("-addresses").arg(addresses.join(","));
    driver.arg("-folder").arg(folder);
    driver.arg(format!("-seed={seed}"));
    driver.arg(format!("-runs={}", arguments.runs));
    driver.arg(format!("-duration={}s", arguments.seconds));
    if let Some(faults) = &arguments.faults {
        driver.arg("-faults").arg(faults);
    }

    // Ctrl-C reaches the driver too, and the kernel kills the nodes when the driver ends.
    let status = driver.status().context("cannot start the driver")?;
    ensure!(
        status.success(),
        "the runs from seed {seed} did not pass; see above"
    );
    Ok(())
}

fn build_driver(folder: &Path) -> Result<PathBuf> {
    println!("compiling etcd's validation; the first time, this takes some minutes");
    go::lint(&go::module().join("robustness"), &[])?;

    let status = go::command(&go::module(), &["test", "./robustness"]).status()?;
    ensure!(status.success(), "a test of the driver failed; see above");

    let driver = folder.join("driver");
    let mut build = go::command(&go::module(), &["build", "-o"]);
    let status = build.arg(&driver).arg("./robustness").status()?;
    ensure!(status.success(), "the build failed; see above");
    Ok(driver)
}
