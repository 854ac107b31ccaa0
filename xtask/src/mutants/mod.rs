//! `cargo xtask mutants`: checks that the tests find the mutants in `raft-kv/sim/mutants/`.
//!
//! A mutant is a copy of the product with one injected bug. To save builds, one copy of the source
//! contains all of these bugs, each behind a switch. For each mutant, the simulator, the state
//! space search or a test runs in a process of its own, with only that switch on.

mod by_test;
mod copy;
mod list;

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;

use self::list::Mutant;
use crate::cargo;
use crate::sim::SimBinaries;

pub(crate) use self::copy::{SWITCH, copy_source, source_files};
pub(crate) use self::list::{mismatches, names};

/// How many other seeds, and how many variants of the listed seed, to try if the listed seed no
/// longer finds its mutant.
const OTHER_SEEDS_MAX: u64 = 500;

/// In the simulator, seeds that differ by a multiple of this step have the same setup and faults.
const VARIANT_STEP: u64 = 1_000_000_000;

/// Run the mutation tests: check that the tests find every mutant
///
/// A mutant is a copy of the product with one injected bug; raft-kv/sim/mutants/ lists them. The
/// simulator runs each mutant with its listed seed, or with other seeds if that seed no longer
/// finds it.
#[derive(Args)]
pub struct Arguments {
    /// Mutants to check [default: all]
    #[arg(value_name = "NAME")]
    names: Vec<String>,
    /// Write new seeds into the list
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

/// Checks the mutants that name a seed or a search, on all cores.
fn check_by_simulator_and_search(
    root: &Path,
    binaries: &SimBinaries,
    mutants: &[Mutant],
    write: bool,
) -> Result<()> {
    let begun = Instant::now();
    let has_seed_or_search = |mutant: &&Mutant| mutant.seed.is_some() || mutant.search.is_some();
    let mutants: Vec<&Mutant> = mutants.iter().filter(has_seed_or_search).collect();

    // Some mutants take much longer than others, so each worker takes the next one when it is free.
    let next = AtomicUsize::new(0);
    let work = || {
        let mut checked = Vec::new();
        while let Some(mutant) = mutants.get(next.fetch_add(1, Ordering::Relaxed)) {
            checked.push((mutant, find_mutant(binaries, mutant, write)));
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
    let mut seeds = BTreeMap::new();
    for (mutant, outcome) in checked {
        match outcome {
            Ok(seed) => seeds.extend(seed.map(|seed| (mutant.name.as_str(), seed))),
            Err(error) => {
                not_found.push(format!("{}: {}: {error:#}", mutant.listed_in, mutant.name));
            }
        }
    }

    if write {
        list::write_seeds(root, &seeds)?;
    } else if !seeds.is_empty() {
        println!(
            "other seeds find these mutants now; `cargo xtask mutants --write` updates the list:"
        );
    }
    for (name, seed) in &seeds {
        println!("   {name}: seed = {seed}");
    }

    ensure!(not_found.is_empty(), "{}", not_found.join("\n"));
    let count = mutants.len();
    let seconds = begun.elapsed().as_secs();
    println!("the simulator and the search found their {count} mutants in {seconds} s");
    Ok(())
}

/// Runs the search and the seed that the list names for a mutant. Returns another seed that finds
/// the mutant if the listed seed does not. With `write`, the listed seed must also pass without the
/// mutant.
fn find_mutant(binaries: &SimBinaries, mutant: &Mutant, write: bool) -> Result<Option<u64>> {
    if let Some(search) = &mutant.search {
        let violation = search_with(binaries, mutant, search)?;
        println!("{:<26} search `{search}`: {violation}", mutant.name);
    }

    let Some(listed_seed) = &mutant.seed else {
        return Ok(None);
    };
    let listed_seed = *listed_seed.get_ref();

    // Any change of the code can make a seed miss its mutant, while another one finds it. For a
    // rare mutant, a variant of the old seed is about ten times as likely to find it as any other
    // seed.
    let others = (1..=OTHER_SEEDS_MAX)
        .flat_map(|nth| [nth, listed_seed % VARIANT_STEP + nth * VARIANT_STEP]);
    for seed in std::iter::once(listed_seed).chain(others) {
        if let Some(violation) = simulate_with(binaries, mutant, &mutant.name, seed)? {
            // The seeds in the list were checked when they were written.
            if (write || seed != listed_seed)
                && let Some(violation) = simulate_with(binaries, mutant, "", seed)?
            {
                bail!("seed {seed} fails without this mutant too: {violation}");
            }
            println!("{:<26} seed {seed}: {violation}", mutant.name);
            return Ok((seed != listed_seed).then_some(seed));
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
