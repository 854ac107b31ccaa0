//! `cargo xtask bugs`: checks that the tests find the deliberate bugs in `raft-kv/sim/bugs/`.
//!
//! A copy of the source contains all bugs, each behind a switch. For each bug, the simulator, the
//! state space search or a test runs in a process of its own, with only this bug active.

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

use self::list::Bug;
use crate::cargo;
use crate::sim::Programs;

pub(crate) use self::copy::{SWITCH, copy_source};
pub(crate) use self::list::{faults, names};

/// How many other seeds to try if the one in the list no longer finds a bug, and how many variants
/// of that one.
const SEEDS: u64 = 500;

/// In the simulator, seeds that differ by a multiple of this have the same setup and faults.
const VARIANT: u64 = 1_000_000_000;

/// Run the mutation tests: check that the tests find every injected bug
///
/// raft-kv/sim/bugs/ lists the bugs. The simulator runs each with the seed in the list, or with
/// other seeds if that one no longer finds the bug.
#[derive(Args)]
pub struct Arguments {
    /// Bugs to check [default: all]
    #[arg(value_name = "NAME")]
    names: Vec<String>,
    /// Write new seeds into the list
    #[arg(long)]
    write: bool,
    /// Run the simulator with one bug and these options, such as `--seed 12`
    #[arg(last = true, value_name = "OPTION")]
    simulator: Vec<String>,
}

/// Checks the chosen bugs, or shows a run with one bug.
///
/// # Errors
/// A bug no longer fits the source, the copy cannot be built, or a bug is not found.
pub fn run(arguments: &Arguments) -> Result<()> {
    let root = cargo::workspace_root();
    let mut bugs = list::read(&root)?;
    let names = &arguments.names;
    for name in names {
        let listed = bugs.iter().any(|bug| bug.name == *name);
        ensure!(listed, "{} lists no bug named {name}", list::FOLDER);
    }

    let programs = copy::build(&root, &bugs)?;
    if !arguments.simulator.is_empty() {
        return show(&programs, names, &arguments.simulator);
    }

    bugs.retain(|bug| names.is_empty() || names.contains(&bug.name));
    check(&root, &programs, &bugs, arguments.write)?;
    by_test::check(&root, &bugs)
}

/// Checks the bugs that CI leaves out.
pub(crate) fn long() -> Result<()> {
    let root = cargo::workspace_root();
    by_test::check(&root, &list::read(&root)?)
}

/// Builds the programs with all bugs. None is active unless the environment names it.
pub(crate) fn programs() -> Result<Programs> {
    let root = cargo::workspace_root();
    copy::build(&root, &list::read(&root)?)
}

/// Checks the bugs that the simulator or a search has to find.
pub(crate) fn ci() -> Result<()> {
    let root = cargo::workspace_root();
    let bugs = list::read(&root)?;
    check(&root, &copy::build(&root, &bugs)?, &bugs, false)
}

/// Runs the simulator with these options and one bug.
fn show(programs: &Programs, names: &[String], options: &[String]) -> Result<()> {
    let [name] = names else {
        bail!("name one bug before `--`");
    };

    let status = Command::new(&programs.simulator)
        .args(options)
        .env(SWITCH, name)
        .status()
        .context("cannot run the simulator")?;
    println!("the simulator ended with {status}");
    Ok(())
}

/// Checks the bugs that name a seed or a search, on all cores.
fn check(root: &Path, programs: &Programs, bugs: &[Bug], write: bool) -> Result<()> {
    let begun = Instant::now();
    let is_wanted = |bug: &&Bug| bug.seed.is_some() || bug.search.is_some();
    let bugs: Vec<&Bug> = bugs.iter().filter(is_wanted).collect();

    // Some bugs take much longer than others, so each worker takes the next one when it is free.
    let next = AtomicUsize::new(0);
    let work = || {
        let mut checked = Vec::new();
        while let Some(bug) = bugs.get(next.fetch_add(1, Ordering::Relaxed)) {
            checked.push((bug, find(programs, bug, write)));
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

    let mut missed = Vec::new();
    let mut seeds = BTreeMap::new();
    for (bug, outcome) in checked {
        match outcome {
            Ok(seed) => seeds.extend(seed.map(|seed| (bug.name.as_str(), seed))),
            Err(error) => missed.push(format!("{}: {}: {error:#}", bug.listed_in, bug.name)),
        }
    }

    if write {
        list::write_seeds(root, &seeds)?;
    } else if !seeds.is_empty() {
        println!("these bugs have other seeds now; `cargo xtask bugs --write` updates the list:");
    }
    for (name, seed) in &seeds {
        println!("   {name}: seed = {seed}");
    }

    ensure!(missed.is_empty(), "{}", missed.join("\n"));
    let count = bugs.len();
    let seconds = begun.elapsed().as_secs();
    println!("the simulator and the search found their {count} deliberate bugs in {seconds} s");
    Ok(())
}

/// Looks for a bug in each way that the list names. Returns a seed that finds the bug if the one in
/// the list does not. With `write`, the seed in the list must pass without the bug too.
fn find(programs: &Programs, bug: &Bug, write: bool) -> Result<Option<u64>> {
    if let Some(search) = &bug.search {
        let why = search_with(programs, bug, search)?;
        println!("{:<26} search `{search}`: {why}", bug.name);
    }

    let Some(known) = &bug.seed else {
        return Ok(None);
    };
    let known = *known.get_ref();

    // Any change of the code can make a seed miss its bug, while another one finds it. For a rare
    // bug, a variant of the old seed is about ten times as likely to do so as any other seed.
    let others = (1..=SEEDS).flat_map(|nth| [nth, known % VARIANT + nth * VARIANT]);
    for seed in std::iter::once(known).chain(others) {
        if let Some(why) = simulate_with(programs, bug, &bug.name, seed)? {
            // The seeds in the list were checked when they were written.
            if (write || seed != known)
                && let Some(why) = simulate_with(programs, bug, "", seed)?
            {
                bail!("seed {seed} fails without this bug too: {why}");
            }
            println!("{:<26} seed {seed}: {why}", bug.name);
            return Ok((seed != known).then_some(seed));
        }
    }
    bail!("no seed up to {} finds this bug: {}", SEEDS, bug.mistake)
}

/// Runs a state space search with a bug, and returns what the search found.
fn search_with(programs: &Programs, bug: &Bug, search: &str) -> Result<String> {
    let run = |active: &str| {
        let mut command = Command::new(&programs.search);
        command.args(["--staged", search]).env(SWITCH, active);
        found_by(&mut command, "BROKEN: ")
    };

    let mut active = bug.name.clone();
    // Only both bugs together may break a property.
    if let Some(other) = &bug.besides {
        let found = run(other)?;
        ensure!(found.is_none(), "the search `{search}` finds {other} alone");
        active = format!("{active},{other}");
    }

    let found = run(&active)?;
    found.with_context(|| {
        format!(
            "the search `{search}` does not find this bug: {}",
            bug.mistake
        )
    })
}

/// Simulates a cluster of the kind that a bug needs, and returns what the simulator found. `active`
/// is the name of that bug, or empty.
fn simulate_with(
    programs: &Programs,
    bug: &Bug,
    active: &str,
    seed: u64,
) -> Result<Option<String>> {
    let mut command = Command::new(&programs.simulator);
    command.args(["--seed", &seed.to_string(), "--last", "0"]);
    if bug.database {
        command.arg("--database");
    }
    found_by(command.env(SWITCH, active), " violates ")
}

/// Runs a program that ends with status 1 when it finds something, and returns what the first line
/// with `mark` says after it.
fn found_by(command: &mut Command, mark: &str) -> Result<Option<String>> {
    let output = command.output().context("cannot run the test")?;
    let printed = String::from_utf8_lossy(&output.stdout);
    let mut found = printed.lines().filter_map(|line| line.split_once(mark));
    match (output.status.code(), found.next()) {
        (Some(0), _) => Ok(None),
        (Some(1), Some((_, why))) => Ok(Some(why.chars().take(80).collect())),
        _ => bail!(
            "the test ended with {}: {}",
            output.status,
            String::from_utf8_lossy(&output.stderr).trim_end()
        ),
    }
}
