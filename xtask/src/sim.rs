//! `cargo xtask sim`: builds `raft-kv-sim` and runs it with the given arguments.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use clap::Args;

use crate::{cargo, git, mutants};

/// The first seed of CI. A few coverage marks are so rare that not every range of seeds has them
/// all.
const CI_FIRST_SEED: u64 = 970_000_321;
/// How many seeds CI runs.
const CI_SEEDS: u64 = 160;
/// How many seeds CI runs with a database.
const CI_DATABASE_SEEDS: u64 = 60;
/// How many seeds CI runs with reads at all nodes.
const CI_READ_SEEDS: u64 = 12;

/// Simulate whole clusters under faults
#[derive(Args)]
#[command(disable_help_flag = true)]
pub struct Arguments {
    /// Options of the simulator; `cargo xtask sim --help` lists them
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<String>,
}

/// The binaries of the simulator and of the state space search.
pub(crate) struct SimBinaries {
    /// `raft-kv-sim`.
    pub(crate) simulator: PathBuf,
    /// `raft-core-search`.
    pub(crate) search: PathBuf,
}

impl SimBinaries {
    /// Builds both binaries.
    pub(crate) fn build() -> Result<SimBinaries> {
        SimBinaries::built_by(&mut cargo::command(&["build"]), "")
    }

    /// Builds both binaries with a `cargo build` command. Their names end with `suffix`.
    pub(crate) fn built_by(command: &mut Command, suffix: &str) -> Result<SimBinaries> {
        let packages = ["raft-kv-sim", "raft-core-search"];
        let names = packages.map(|package| format!("{package}{suffix}"));

        command.arg("--profile=sim");
        for (package, name) in packages.iter().zip(&names) {
            command.args(["--package", package, "--bin", name]);
        }

        let [simulator, search] =
            cargo::executables(command, names.each_ref().map(String::as_str))?;
        Ok(SimBinaries { simulator, search })
    }
}

/// Builds the simulator and runs it.
///
/// # Errors
/// The simulator cannot be built, or finds a violation.
pub fn run(arguments: &Arguments) -> Result<()> {
    let mut command = Command::new(SimBinaries::build()?.simulator);
    command.args(&arguments.arguments);
    if let Ok(commit) = git::commit() {
        command.env("RAFT_COMMIT", commit);
    }
    simulate(&mut command)
}

/// Simulates the seeds of CI, which must cover all coverage marks.
///
/// The optimized binary contains the mutants, but none is active. So `search`, `mutants`, `sim` and
/// `replay` share one build.
pub(crate) fn ci() -> Result<()> {
    let binary = mutants::build_binaries()?.simulator;
    let seeds = [
        format!("--first={CI_FIRST_SEED}"),
        format!("--seeds={CI_SEEDS}"),
    ];
    simulate(Command::new(&binary).args(seeds).arg("--marks"))?;

    let seeds = CI_READ_SEEDS.to_string();
    simulate(Command::new(&binary).args(["--reads-at-all-nodes", "--seeds", &seeds]))?;
    simulate(Command::new(&binary).args(["--orchestrated", "--seeds", &seeds]))?;

    let seeds = CI_DATABASE_SEEDS.to_string();
    simulate(Command::new(&binary).args(["--database", "--seeds", &seeds]))
}

/// Checks that a seed gives the same run in every build. The comparison with the binary of `test`
/// also shows that the mutants change nothing while they are inactive.
pub(crate) fn replay() -> Result<()> {
    let binary = mutants::build_binaries()?.simulator;
    // `cargo build` would choose other features than `cargo test`, and compile everything again.
    let mut build = cargo::command(&["test", "--no-run", "--test=raft-kv-sim"]);
    let [plain_binary] = cargo::executables(&mut build, ["raft-kv-sim"])?;

    let hashes = |binary: &Path| stdout_of(Command::new(binary).args(["--hashes", "--seeds", "2"]));
    let optimized = hashes(&binary)?;
    let again = hashes(&binary)?;
    let plain = hashes(&plain_binary)?;
    ensure!(
        optimized == again && optimized == plain,
        "a seed is another run in another build: optimized\n{optimized}again\n{again}not optimized\n{plain}"
    );

    println!("   the same runs twice, and without optimization");
    Ok(())
}

fn simulate(command: &mut Command) -> Result<()> {
    let status = command.status().context("cannot run the simulator")?;
    ensure!(
        status.success(),
        "the simulator ended with {status}; see above"
    );
    Ok(())
}

fn stdout_of(command: &mut Command) -> Result<String> {
    let output = command
        .stderr(Stdio::inherit())
        .output()
        .context("cannot run the simulator")?;
    ensure!(
        output.status.success(),
        "the simulator ended with {}",
        output.status
    );
    Ok(String::from_utf8(output.stdout)?)
}
