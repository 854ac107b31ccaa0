//! Visits every state that a small cluster of the real core can reach, and checks the safety
//! properties of Raft in each.
//!
//! ```text
//! cargo xtask search                   all searches that are too long for CI
//! cargo xtask search --bound combined  three terms, three messages, a crash and a repeated message
//! cargo xtask search --bound ci        small searches, and a comparison with complete ones
//! cargo xtask mutants                  the mutation tests, some of which use the search
//! ```
//!
//! A state consists of the nodes with their disks and pending writes, the messages in flight, and a
//! history: who led, and what was committed (`safety.rs`). From each state, the search tries every
//! possible action (`world.rs`). A message arrives, once or repeatedly, or is lost. A write becomes
//! durable. A node crashes after some of its writes have reached the disk, and restarts. Corruption
//! shortens its log, or its disk is rolled back. An election timeout passes. A leader accepts a
//! command or a membership change.
//!
//! The real core computes each step (`node.rs`). The same input on the same node has the same
//! result, so each combination is computed once (`interning.rs`). The search is breadth-first, so
//! the path to a violation is short (`explore.rs`).
//!
//! # Bounds
//!
//! Searches with these bounds can be completed. Any message may be lost. Logs hold at most two
//! entries, except in the third row.
//!
//! | start | terms | messages in flight | crashes | duplicates |
//! | --- | --- | --- | --- | --- |
//! | three empty nodes | 3 | 3 | 0 | 0 |
//! | three empty nodes | 2 | 3 | 1 | 1 |
//! | two voters, and a learner that becomes a voter | 2 | 2 | 1 | 0 |
//! | three empty nodes, `--bound combined` | 3 | 3 | 1 | 1 |
//!
//! Plan minutes for the first three, and at least an hour and 10 GiB of memory for the last one.
//!
//! # What the model simplifies
//!
//! - **Time.** Timeouts can come at any moment, and disks may be arbitrarily slow. To start an
//!   election, time passes on a node until it campaigns. Its messages before that are lost.
//!   Heartbeats are sent only in searches that need them.
//! - **Pre-votes.** They decide nothing, so a campaign and the pre-votes for it are one step. One
//!   search has them as separate messages.
//! - **Crashes.** A node that is down does nothing, so a crash and the restart are one step.
//! - **Surveys.** A survey only restricts its node, so nodes that were never rolled back skip it.
//!   It never times out. A request and its response are one step, but anything can happen between
//!   the responses of two voters. A response to a forgotten boot is always recognized.
//! - **Numbers.** Requests and writes are renamed in their order, and ages are capped
//!   (`raft-core/src/test_hooks/canonical_state.rs`). Responses to earlier boots, terms or
//!   campaigns have no effect, and are lost at once.
//! - **Duplicates.** Two copies of a message are the same as one that arrives twice.
//! - **`AppendEntries`.** Each message has one entry, and only one is in flight to each follower.
//!   Applying takes no time. Leadership transfers and snapshots are not included. The random tests
//!   cover them.
//!
//! # Which states the search skips
//!
//! The search skips a state if it visits another one that can do everything that this one can, and
//! for which the safety properties require at least as much.
//!
//! - **Node ids.** If all nodes vote and campaign, states that only differ in node ids are
//!   equivalent (`symmetry.rs`, `raft-core/src/test_hooks/symmetry.rs`).
//! - **Lost messages.** A message stays in flight until there are too many. Then every possible
//!   selection is lost. A state with fewer messages can do nothing more than the same state with
//!   more.
//! - **Fewer faults.** A state is skipped if it was reached with fewer crashes or repeated
//!   messages. So a printed path has the lowest number of faults, not of steps.
//! - **Leader contact.** A voter that hears a leader ignores `RequestVote` messages, as if they
//!   were lost. So followers always count as not having heard one. A leader counts as silent when a
//!   `RequestVote` deposes it, when it supports another candidate, or when its own entries are not
//!   durable yet.
//! - **Later terms.** A response with a later term tells only this term. So a node can learn any
//!   term on another disk at any time (`Action::LearnTerm`), and messages without another effect
//!   are lost at once. The core confirms that they have none (`obsolete_messages.rs`). Searches
//!   with rollbacks, lost disks or membership changes use neither this reduction nor the next one.
//! - **Rejected votes.** A candidate that was rejected does the same as one that still waits.
//!
//! `reduction_check.rs` compares this with a search that visits every state. `cargo xtask search
//! --bound ci` runs it with small limits.
//!
//! Only a 64-bit fingerprint of each state is stored. With n states, the probability that two have
//! the same one is about n² / 2^65. For 10^8 states, this is 1 in 3,700.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, unreachable_pub)]

mod describe;
mod explore;
mod interning;
mod mutant_scenarios;
mod node;
mod reduction_check;
mod safety;
mod scenarios;
mod world;

use std::process::ExitCode;

use explore::{SearchResult, explore};
use scenarios::Scenario;

/// The limit for the number of states, which need about 10 GiB of memory. If a search reaches it,
/// choose smaller limits.
const STATES_MAX: usize = 300_000_000;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let passed = match words.as_slice() {
        ["--bound", "combined"] => passes(&scenarios::combined()),
        ["--bound", "full"] => scenarios::full().iter().all(passes),
        ["--bound", "ci"] => {
            scenarios::ci().iter().all(passes)
                && scenarios::small()
                    .iter()
                    .all(reduction_check::reductions_miss_nothing)
                && mutant_scenarios::all().iter().all(passes)
                && mutant_scenarios::all()
                    .into_iter()
                    .all(fails_without_survey)
        }
        ["--staged", name] => match mutant_scenarios::all()
            .iter()
            .find(|staged| staged.name == *name)
        {
            Some(scenario) => passes(scenario),
            None => {
                eprintln!(
                    "there is no staged search named `{name}`; see raft-core/search/src/mutant_scenarios.rs"
                );
                false
            }
        },
        _ => {
            eprintln!("usage: raft-core-search --bound combined|full|ci, or --staged NAME");
            false
        }
    };

    if passed {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Runs a search. Returns whether it visited all states and found no violation.
fn passes(scenario: &Scenario) -> bool {
    println!("{}: {}", scenario.name, scenario.description);
    println!("   {}", describe::bounds(&scenario.bounds));
    let explored = search(scenario);
    print_result(&explored);
    explored.is_complete
}

/// Repeats a search that has a rollback without the survey. Returns whether it then finds a
/// violation. Otherwise its limits are too small to test the survey.
fn fails_without_survey(mut scenario: Scenario) -> bool {
    if scenario.bounds.rollback.is_none() {
        return true;
    }

    println!("{}, without the survey", scenario.name);
    scenario.bounds.surveys = false;
    let violation = search(&scenario).violation;
    match &violation {
        Some(violation) => println!("   fails as it should: {}", violation.description),
        None => println!("   NO VIOLATION: raise the limits of this search"),
    }
    violation.is_some()
}

fn search(scenario: &Scenario) -> SearchResult {
    let (mut world, start) = scenario.world();
    let explored = explore(&mut world, start, STATES_MAX, &mut |_| {});
    let [nodes, messages, histories] = world.table_sizes();
    println!("   made of {nodes} nodes, {messages} messages, {histories} histories");
    explored
}

fn print_result(explored: &SearchResult) {
    println!(
        "   {} states, {} transitions, depth {}, {:.1} s, {} MiB at most",
        explored.states,
        explored.transitions,
        explored.depth,
        explored.duration.as_secs_f64(),
        peak_memory_mib()
    );

    match &explored.violation {
        Some(violation) => {
            println!("   BROKEN: {}", violation.description);
            violation.path.iter().for_each(|line| println!("   {line}"));
        }
        None if explored.is_complete => println!("   nothing left to explore, and nothing broken"),
        None => println!("   GIVEN UP: more states than there is room for"),
    }
}

/// The highest memory use of this process.
fn peak_memory_mib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let kib = peak.and_then(|rest| rest.trim().trim_end_matches(" kB").parse::<u64>().ok());
    kib.unwrap_or(0) / 1024
}
