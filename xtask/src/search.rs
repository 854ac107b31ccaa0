//! `cargo xtask search`: visits every state of a small cluster of the real core.
//!
//! Builds and runs `raft-core/search`.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};

use crate::mutants;
use crate::sim::SimBinaries;

/// Search every reachable state of a small cluster
#[derive(Args)]
pub struct Arguments {
    /// Size of the search
    #[arg(long, default_value = "full")]
    bound: Bound,
}

#[derive(Clone, Copy, ValueEnum)]
enum Bound {
    /// All faults combined: plan at least an hour, and 10 GiB of memory
    Combined,
    /// Minutes
    Full,
    /// Seconds
    Ci,
}

/// Runs the search.
///
/// # Errors
/// The search cannot be built, or finds a state that violates a safety property.
pub fn run(arguments: &Arguments) -> Result<()> {
    let bound = match arguments.bound {
        Bound::Combined => "combined",
        Bound::Full => "full",
        Bound::Ci => "ci",
    };

    let mut command = Command::new(SimBinaries::build()?.search);
    run_search(command.args(["--bound", bound]))
}

/// Runs the small searches, which take seconds. Like `sim::ci`, this uses the binary that was built
/// for `mutants`, with no mutant active.
pub(crate) fn ci() -> Result<()> {
    let mut command = Command::new(mutants::build_binaries()?.search);
    run_search(command.args(["--bound", "ci"]))
}

fn run_search(command: &mut Command) -> Result<()> {
    let status = command.status().context("cannot run the search")?;
    ensure!(
        status.success(),
        "the search ended with {status}; see above"
    );
    Ok(())
}
