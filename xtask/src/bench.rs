//! `cargo xtask bench`: builds a benchmark with optimization, and runs it.
//!
//! A benchmark prints tables, and only `counts` judges them. One that compares with other libraries
//! is a package outside of the workspace, so that these are not in the workspace's lock file.

mod counts;

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};

use crate::cargo::{self, Binaries};

/// Run a benchmark, and print tables
#[derive(Args)]
#[command(disable_help_flag = true, arg_required_else_help = true)]
pub struct Arguments {
    /// What to measure
    benchmark: Benchmark,
    /// Options of the benchmark, which `--help` lists; paths are relative to the repository
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    options: Vec<String>,
}

#[derive(Clone, Copy, ValueEnum)]
enum Benchmark {
    /// Whole clusters on this machine, compared with etcd
    Cluster,
    /// The log, compared with raft-engine and a plain loop of write and fdatasync
    Log,
    /// The protocol core, compared with raft-rs
    Core,
    /// Instructions, allocations and system calls of an operation; fails if they have risen
    Counts,
}

/// Runs a benchmark.
///
/// # Errors
/// If a program cannot be built or started, or a response was wrong.
pub fn run(arguments: &Arguments) -> Result<()> {
    let mut command = cargo::command(&["run", "--release", "--locked"]);
    let package = match arguments.benchmark {
        Benchmark::Cluster => {
            // Only the shipped binaries have TLS and the etcd API.
            let binaries = Binaries::build_shipped(true)?;
            command.env("BENCH_RAFT_KV", binaries.server);
            command.env("BENCH_RAFT_CLI", binaries.client);
            "raft-kv"
        }
        Benchmark::Log => "raft-log",
        Benchmark::Core => "raft-core",
        Benchmark::Counts if arguments.options.is_empty() => return counts(),
        Benchmark::Counts => return counts::run(&arguments.options),
    };

    command.args(["--manifest-path", &format!("{package}/bench/Cargo.toml")]);
    command.args(["--target-dir", "target/bench/build", "--"]);
    let status = command
        .args(&arguments.options)
        .status()
        .context("cannot run cargo")?;
    ensure!(
        status.success(),
        "the benchmark ended with {status}; see above"
    );
    Ok(())
}

/// Compares the counts of all loads with the expected counts.
///
/// # Errors
/// If a count has risen, a tool is missing, or the figures are from other tools.
pub(crate) fn counts() -> Result<()> {
    counts::run(&[])
}
