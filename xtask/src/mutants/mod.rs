//! `cargo xtask mutants`: checks that the tests find the mutants in `raft-kv/sim/mutants/`.
//!
//! A mutant is a copy of the product with one injected bug. To save builds, one copy of the source
//! contains all of these bugs, each behind a switch. For each mutant, the simulator, the state
//! space search or a test runs in a process of its own, with only that switch on.

mod by_test;
mod copy;
mod list;
mod seeds;

use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;

use self::list::Mutant;
use self::seeds::Seeds;
use crate::cargo;
use crate::sim::SimBinaries;

pub(crate) use self::copy::{SWITCH, copy_source, source_files};
pub(crate) use self::list::{mismatches, names};

/// The seed to begin with if none is recorded for a mutant.
const FIRST_SEED: u64 = 1;

/// How many other seeds, and how many variants of the recorded seed, to try if the recorded seed no
/// longer finds its mutant.
const OTHER_SEEDS_MAX: u64 = 500;

/// In the simulator, seeds that differ by a multiple of this step have the same setup and faults.
const VARIANT_STEP: u64 = 1_000_000_000;

/// Run the mutation tests: check that the tests find every mutant
///
/// A mutant is a copy of the product with one injected bug; raft-kv/sim/mutants/ lists them. The
/// simulator runs each mutant with its seed from raft-kv/sim/mutant-seeds.txt. It tries other seeds
/// if that seed no longer finds the mutant, or if the mutant has no seed yet.
#[derive(Args)]
pub struct Arguments {
    /// Mutants to check [default: all]
    #[arg(value_name = "NAME")]
    names: Vec<String>,
    /// Record the seeds that find the mutants in raft-kv/sim/mutant-seeds.txt
    #[arg(long)]
    write: bool,
    /// Run the simulator with one mutant and these options, such as `--seed 12`
    #[arg(last = true, value_name = "OPTION")]
    simulator: Vec<String>,
}

/// Checks the chosen mutants, or shows a run with one mutant.
///
/// # Errors
/// A mutant no longer fits the source, the copy cannot be built, or a mutant is not found.
pub fn run(arguments: &Arguments) -> Result<()> {
    let root = cargo::workspace_root();
    let mut mutants = list::read(&root)?;
    let names = &arguments.names;
    for name in names {
        let listed = mutants.iter().any(|mutant| mutant.name == *name);
        ensure!(listed, "{} lists no mutant named {name}", list::FOLDER);
    }

    let binaries = copy::build(&root, &mutants)?;
    if !arguments.simulator.is_empty() {
        return simulate_one_mutant(&binaries, names, &arguments.simulator);
    }

    mutants.retain(|mutant| names.is_empty() || names.contains(&mutant.name));
    check_by_simulator_and_search(&root, &binaries, &mutants, arguments.write)?;
    by_test::check(&root, &mutants)
}

/// Checks the mutants that an ordinary test has to find. CI leaves them to `cargo xtask long`.
pub(crate) fn long() -> Result<()> {
    let root = cargo::workspace_root();
    by_test::check(&root, &list::read(&root)?)
}

/// Builds the simulator and the search with all mutants. None is active unless [`SWITCH`] names it.
pub(crate) fn build_binaries() -> Result<SimBinaries> {
    let root = cargo::workspace_root();
    copy::build(&root, &list::read(&root)?)
}

/// Checks the mutants that the simulator or a search has to find.
pub(crate) fn ci() -> Result<()> {
    let root = cargo::workspace_root();
    let mutants = list::read(&root)?;
    check_by_simulator_and_search(&root, &copy::build(&root, &mutants)?, &mutants, false)
}

/// Runs the simulator with these options and one mutant.
fn simulate_one_mutant(binaries: &SimBinaries, names: &[String], options: &[String]) -> Result<()> {
    let [name] = names else {
        bail!("name one mutant before `--`");
    };

    let status = Command::new(&binaries.simulator)
        .args(options)
        .env(SWITCH, name)
        .status()
        .context("cannot run the simulator")?;
    println!("the simulator ended with {status}");
    Ok(())
}

/// Checks the mutants that the simulator or a search has to find, on all cores.
fn check_by_simulator_and_search(
    root: &Path,
    binaries: &SimBinaries,
    mutants: &[Mutant],
    write: bool,
) -> Result<()> {
    let begun = Instant::now();
    let recorded_seeds = seeds::read(root)?;
    let mutants: Vec<&Mutant> = mutants
        .iter()
        .filter(|mutant| mutant.is_simulated || mutant.search.is_some())
        .collect();

    // Some mutants take much longer than others, so each worker takes the next one when it is free.
    let next = AtomicUsize::new(0);
    let work = || {
        let mut checked = Vec::new();
        while let Some(mutant) = mutants.get(next.fetch_add(1, Ordering::Relaxed)) {
            let recorded_seed = recorded_seeds.get(&mutant.name).copied();
            checked.push((mutant, find_mutant(binaries, mutant, recorded_seed, write)));
        }
        checked
    };

    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let checked = std::thread::scope(|scope| {
        let workers: Vec<_> = (0..cores).map(|_| scope.spawn(work)).collect();
        let mut checked = Vec::new();
        for worker in workers {
            checked.extend(worker.join().expect("a worker does not panic"));
        }
        checked
    });

    let mut not_found = Vec::new();
    let mut new_seeds = Seeds::new();
    for (mutant, outcome) in checked {
        match outcome {
            Ok(seed) => new_seeds.extend(seed.map(|seed| (mutant.name.clone(), seed))),
            Err(error) => {
                not_found.push(format!("{}: {}: {error:#}", mutant.listed_in, mutant.name));
            }
        }
    }

    if write {
        seeds::update(root, &new_seeds)?;
    } else if !new_seeds.is_empty() {
        println!("new seeds find these mutants; `cargo xtask mutants --write` records them:");
    }
    for (name, seed) in &new_seeds {
        println!("   {name} {seed}");
    }

    ensure!(not_found.is_empty(), "{}", not_found.join("\n"));
    let count = mutants.len();
    let seconds = begun.elapsed().as_secs();
    println!("the simulator and the search found their {count} mutants in {seconds} s");
    Ok(())
}

/// Runs the search and the simulator, as far as they have to find the mutant. Returns the seed that
/// finds the mutant, unless it is the recorded seed. With `write`, the recorded seed must also pass
/// without the mutant.
fn find_mutant(
    binaries: &SimBinaries,
    mutant: &Mutant,
    recorded_seed: Option<u64>,
    write: bool,
) -> Result<Option<u64>> {
    if let Some(search) = &mutant.search {
        let violation = search_with(binaries, mutant, search)?;
        println!("{:<26} search `{search}`: {violation}", mutant.name);
    }

    if !mutant.is_simulated {
        return Ok(None);
    }
    let first_seed = recorded_seed.unwrap_or(FIRST_SEED);

    // Any change of the code can make a seed miss its mutant, while another one finds it. For a
    // rare mutant, a variant of the old seed is about ten times as likely to find it as any other
    // seed.
    let others =
        (1..=OTHER_SEEDS_MAX).flat_map(|nth| [nth, first_seed % VARIANT_STEP + nth * VARIANT_STEP]);
    for seed in std::iter::once(first_seed).chain(others) {
        if let Some(violation) = simulate_with(binaries, mutant, &mutant.name, seed)? {
            let is_new = recorded_seed != Some(seed);
            // The recorded seeds were checked when they were written.
            if (write || is_new)
                && let Some(violation) = simulate_with(binaries, mutant, "", seed)?
            {
                bail!("seed {seed} fails without this mutant too: {violation}");
            }
            println!("{:<26} seed {seed}: {violation}", mutant.name);
            return Ok(is_new.then_some(seed));
        }
    }
    bail!(
        "no seed up to {} finds this mutant: {}",
        OTHER_SEEDS_MAX,
        mutant.mistake
    )
}

/// Runs a state space search with a mutant, and returns the violation that the search found.
fn search_with(binaries: &SimBinaries, mutant: &Mutant, search: &str) -> Result<String> {
    let run = |active: &str| {
        let mut command = Command::new(&binaries.search);
        command.args(["--staged", search]).env(SWITCH, active);
        run_for_violation(&mut command, "BROKEN: ")
    };

    let mut active = mutant.name.clone();
    // The other mutant alone must not break a property.
    if let Some(other) = &mutant.companion {
        let found = run(other)?;
        ensure!(found.is_none(), "the search `{search}` finds {other} alone");
        active = format!("{active},{other}");
    }

    let found = run(&active)?;
    found.with_context(|| {
        format!(
            "the search `{search}` does not find this mutant: {}",
            mutant.mistake
        )
    })
}

/// Simulates the kind of cluster that `mutant` needs, and returns the violation that the simulator
/// found. `active` is the name of the mutant, or empty for a run without it.
fn simulate_with(
    binaries: &SimBinaries,
    mutant: &Mutant,
    active: &str,
    seed: u64,
) -> Result<Option<String>> {
    let mut command = Command::new(&binaries.simulator);
    command.args(["--seed", &seed.to_string(), "--last", "0"]);
    if mutant.needs_database {
        command.arg("--database");
    }
    run_for_violation(command.env(SWITCH, active), " violates ")
}

/// Runs the simulator or the search, which exit with status 1 after a violation. Returns the text
/// after the first `mark` in the output, or `None` if the run passed.
fn run_for_violation(command: &mut Command, mark: &str) -> Result<Option<String>> {
    let output = command.output().context("cannot run the test")?;
    let printed = String::from_utf8_lossy(&output.stdout);
    let mut found = printed.lines().filter_map(|line| line.split_once(mark));
    match (output.status.code(), found.next()) {
        (Some(0), _) => Ok(None),
        (Some(1), Some((_, violation))) => Ok(Some(violation.chars().take(80).collect())),
        _ => bail!(
            "the test ended with {}: {}",
            output.status,
            String::from_utf8_lossy(&output.stderr).trim_end()
        ),
    }
}
