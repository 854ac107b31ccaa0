//! Replays simulated clusters in the specification (`raft-core/spec/Trace.tla`).

use std::collections::BTreeSet;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};

use super::tlc::{self, Tlc};
use crate::mutants;

/// Mutants that nearly every simulated run finds within its first seconds.
pub(super) const FREQUENT_MUTANTS: [&str; 4] = [
    "AcknowledgesBeforeDurable",
    "HalfIsAMajority",
    "PreVoteRaisesTerms",
    "VotesBeforeDurable",
];

/// Mutants that break a rule of the specification before the simulator ends the run.
pub(super) const MUTANTS: [&str; 16] = [
    "AcknowledgesBeforeDurable",
    "AdoptsAtCommit",
    "CommitsUnverified",
    "CountsItselfBeforeDurable",
    "CountsLearners",
    "CountsUnfinishedWrites",
    "CountsWhatWasSent",
    "HalfIsAMajority",
    "LeavesJointEarly",
    "NewHalfDecides",
    "OldHalfDecides",
    "PreVoteRaisesTerms",
    "SkipsJoint",
    "TruncatesWithoutConflict",
    "VotesBeforeDurable",
    "VotesForShortLogs",
];

/// The options of the simulator. Few clients keep the logs short. Corruption is left out, because
/// the traces do not say which data was destroyed.
const SIMULATOR_OPTIONS: &str =
    "--clients 2 --coordination 0,0,0,300 --horizon 30 --exactly all,-rot,-rollback,-standby";

/// One TLC process replays this number of seeds, and at most this number of runs with mutants.
const SEEDS_PER_BATCH: usize = 2;
const MUTANTS_PER_BATCH: usize = 4;

/// How many batches may run until every action was used, and every wrong trace was rejected.
const BATCHES_MAX: usize = 20;

/// The seeds among which to look for runs with a rare event, or for runs that find a mutant.
const SEARCHED_SEEDS: Range<u64> = 1..2000;

/// Checks that the specification accepts the traces of some seeds.
pub(super) fn check(tlc: &Tlc, first: u64, count: u64) -> Result<()> {
    let simulator = mutants::build_binaries()?.simulator;
    let seeds: Vec<u64> = (first..first.saturating_add(count)).collect();

    for (seeds, nodes) in seeds
        .chunks(SEEDS_PER_BATCH)
        .zip([3, 5, 3, 5, 3, 1].into_iter().cycle())
    {
        let batch = Batch::new(&simulator, "traces", nodes)?;
        let runs = seeds.iter().map(|&seed| batch.simulate(seed, None));
        batch.replay(tlc, "Trace", &runs.collect::<Result<Vec<_>>>()?)?;
    }
    Ok(())
}

/// Tests the specification itself: correct traces use each of its actions, and it rejects altered
/// traces and the traces of `mutants`. Tries further seeds until all of that was seen, so that the
/// result does not depend on one seed. The first batch is usually enough for four mutants.
pub(super) fn check_acceptance_and_rejection(tlc: &Tlc, mutants: &[&str]) -> Result<()> {
    check_examples(tlc)?;

    let simulator = mutants::build_binaries()?.simulator;
    let mut seeds = SEARCHED_SEEDS;
    let mut open_mutants: Vec<_> = mutants
        .iter()
        .map(|mutant| (*mutant, SEARCHED_SEEDS))
        .collect();
    let mut wanted: BTreeSet<String> = mutants
        .iter()
        .map(|mutant| format!("mutant {mutant}"))
        .collect();
    let mut shown = BTreeSet::new();

    for _ in 0..BATCHES_MAX {
        let batch = Batch::new(&simulator, "altered", 3)?;
        let mut runs = Vec::new();
        for _ in 0..SEEDS_PER_BATCH {
            runs.push(batch.find(&mut seeds, None, Run::has_rare_steps)?);
        }
        for (mutant, seeds) in open_mutants.iter_mut().take(MUTANTS_PER_BATCH) {
            runs.push(batch.find(seeds, Some(mutant), |run| run.has_failed)?);
        }

        let printed = batch.replay(tlc, "Altered", &runs)?;
        // The specification itself lists its actions and alterations, so this code needs no copy of
        // that list.
        wanted.extend(reported(&printed, "wanted"));
        shown.extend(reported(&printed, "used").chain(reported(&printed, "rejected")));
        // The specification may accept a failed run. Such a mutant is tried again with later seeds.
        open_mutants.retain(|(mutant, _)| !shown.contains(&format!("mutant {mutant}")));

        if wanted.is_subset(&shown) {
            let actions = wanted
                .iter()
                .filter(|name| name.starts_with("action "))
                .count();
            let mutants = mutants.len();
            let altered = wanted.len() - actions - mutants;
            println!("   the traces use all {actions} actions");
            println!("   {altered} altered traces and {mutants} mutants were rejected");
            return Ok(());
        }
    }

    let missing: Vec<_> = wanted.difference(&shown).cloned().collect();
    bail!("never used, or never rejected: {}", missing.join(", "))
}

/// Checks the verdicts on the traces of `Examples.tla`.
fn check_examples(tlc: &Tlc) -> Result<()> {
    let config = "INIT TraceInit\nNEXT TraceNext\nPROPERTY VerdictIsRight\n\
                  CONSTANTS\nNone = None\nCommands = {}\nFirstNodes = 1\nRuns <- ExampleRuns\n\
                  Nodes = {1, 2}\nFirstMembership <- RunMembership\n";

    let printed = tlc.run(&Tlc::folder("examples")?, "Examples", config, "")?;
    ensure!(
        tlc::has_completed(&printed),
        "{printed}\nTLC has failed on Examples.tla; see above"
    );
    Ok(())
}

/// The texts that `Trace.tla` has printed with this label.
fn reported(printed: &str, label: &str) -> impl Iterator<Item = String> {
    let start = format!("\"{label}: ");
    let lines = printed.lines();
    lines.filter_map(move |line| Some(line.strip_prefix(&start)?.strip_suffix('"')?.to_owned()))
}

/// A simulated cluster.
struct Run {
    name: String,
    seed: u64,
    has_mutant: bool,
    /// Whether the simulator has found a violation. The trace ends there.
    has_failed: bool,
    /// The output of the simulator, including its coverage marks.
    summary: String,
    trace: String,
}

impl Run {
    fn has_rare_steps(&self) -> bool {
        let marks = ["SnapshotInstalled ", "Joint "];
        marks.iter().all(|mark| self.summary.contains(mark))
    }

    fn in_tla(&self) -> String {
        let correct = if self.has_mutant { "FALSE" } else { "TRUE" };
        let Run { name, trace, .. } = self;
        format!("[name |-> \"{name}\", correct |-> {correct}, lines |->\n{trace}]")
    }
}

/// The work of one TLC process. Its clusters start with the same members.
struct Batch<'a> {
    simulator: &'a Path,
    folder: PathBuf,
    nodes: u64,
}

impl<'a> Batch<'a> {
    fn new(simulator: &'a Path, name: &str, nodes: u64) -> Result<Self> {
        let folder = Tlc::folder(name)?;
        Ok(Batch {
            simulator,
            folder,
            nodes,
        })
    }

    fn options(&self, seed: u64) -> String {
        format!("--seed {seed} --nodes {} {SIMULATOR_OPTIONS}", self.nodes)
    }

    fn simulate(&self, seed: u64, mutant: Option<&str>) -> Result<Run> {
        let file = self.folder.join("trace.txt");
        let output = Command::new(self.simulator)
            .args(self.options(seed).split(' '))
            .arg("--tla")
            .arg(&file)
            .env(mutants::SWITCH, mutant.unwrap_or_default())
            .output()
            .context("cannot run the simulator")?;
        ensure!(
            matches!(output.status.code(), Some(0 | 1)),
            "the simulator ended with {}: {}",
            output.status,
            String::from_utf8_lossy(&output.stderr).trim_end()
        );

        Ok(Run {
            name: mutant.map_or_else(
                || format!("seed {seed}"),
                |mutant| format!("mutant {mutant}"),
            ),
            seed,
            has_mutant: mutant.is_some(),
            has_failed: !output.status.success(),
            summary: String::from_utf8_lossy(&output.stdout).into_owned(),
            trace: fs::read_to_string(&file).context("cannot read the trace")?,
        })
    }

    /// Simulates seeds until a run satisfies the predicate. Simulating is much faster than
    /// replaying.
    fn find(
        &self,
        seeds: &mut Range<u64>,
        mutant: Option<&str>,
        is_wanted: fn(&Run) -> bool,
    ) -> Result<Run> {
        for seed in seeds {
            let run = self.simulate(seed, mutant)?;
            if is_wanted(&run) {
                return Ok(run);
            }
        }

        let what = mutant.unwrap_or("an installed snapshot and a joint membership");
        bail!("too few seeds in {SEARCHED_SEEDS:?} show {what}")
    }

    /// Replays runs with the module `Trace` or `Altered`. The runs without a mutant must be
    /// accepted. Returns what TLC has printed.
    fn replay(&self, tlc: &Tlc, module: &str, runs: &[Run]) -> Result<String> {
        let all: Vec<_> = runs.iter().map(Run::in_tla).collect();
        // TLC evaluates `Simulated` once. What it puts in for a constant, it evaluates at each use.
        let text = format!(
            "---- MODULE Batch ----\nEXTENDS {module}\nSimulated == <<{}>>\n\
             Cached == Simulated\n====\n",
            all.join(",\n")
        );
        fs::write(self.folder.join("Batch.tla"), text).context("cannot write the traces")?;

        let nodes = self.nodes;
        let config = format!(
            "INIT {module}Init\nNEXT {module}Next\nVIEW Position\nINVARIANT SafeAtTheEnd\n\
             CONSTANTS\nNone = None\nCommands = {{}}\nFirstNodes = {nodes}\nRuns <- Cached\n\
             Nodes <- RunNodes\nFirstMembership <- RunMembership\n"
        );

        let printed = tlc.run(&self.folder, "Batch", &config, "")?;
        // A counterexample has thousands of states.
        let start: String = printed.chars().take(20_000).collect();
        ensure!(
            tlc::has_completed(&printed),
            "{start}\nTLC has failed; see above"
        );

        for Run {
            name, seed, trace, ..
        } in runs.iter().filter(|run| !run.has_mutant)
        {
            let why: Vec<_> = reported(&printed, name).collect();
            ensure!(
                reported(&printed, "accepted").any(|accepted| accepted == *name),
                "the specification rejects {name}:\n{}\n\
                 hint: `cargo xtask sim {} --trace run.jsonl` writes all steps",
                why.join("\n").replace("\\\"", "\""),
                self.options(*seed)
            );

            let lines = trace.lines().filter(|line| line.contains('(')).count();
            println!("   {name}, {nodes} nodes: {lines} lines accepted");
        }

        Ok(printed)
    }
}
