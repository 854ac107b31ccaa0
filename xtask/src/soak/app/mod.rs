//! `cargo xtask soak-app`: the soak test of the application `xtask/soak-app`, with a `State`.
//!
//! First the cluster goes through all releases of the application, and loses each disk once. Then
//! it goes through identical rounds of faults, in which its resources must stop growing. Writers
//! run all the time.
//!
//! A run takes about 15 minutes and makes a few thousand writes, which reveal only a fast leak.
//! `--rounds 60` looks for slower ones.

pub(crate) mod backups;
mod connection;
mod corruption;
mod history;
mod upgrades;
pub(crate) mod writers;

use anyhow::Result;
use clap::{Args, value_parser};

use self::backups::Backup;
use self::connection::Connection;
use self::writers::Writers;
use super::cluster::{Cluster, NEVER_REPLACED, NEVER_STOPPED};
use super::corruption::SEGMENTS;
use super::member_replacement::Replacement;
use super::resource_growth::{self, Sample};
use super::{faults, with_temporary_folder};
use crate::cargo::{self, Binaries};

const LAST_RELEASE: u8 = 4;
/// The minimum number of rounds. Growth is judged by thirds of a run, and each third needs enough
/// samples of the heap.
const ROUNDS_MIN: u64 = 6;
/// With four rounds in a third, a leak of one descriptor or thread in each round is found.
const DEFAULT_ROUNDS: u64 = 12;
/// The writes after each fault. They cause a snapshot.
const WRITES_PER_EVENT: u64 = 100;

/// Soak-test an application with a State, in about 15 minutes
///
/// Upgrade it three times under load, and then repeat rounds of faults. Check that no write is lost
/// or doubled, that no alarm is false, and that its resources stop growing.
#[derive(Args)]
pub struct Arguments {
    /// Number of rounds of faults; more rounds find slower leaks
    #[arg(long, value_name = "N", default_value_t = DEFAULT_ROUNDS, value_parser = value_parser!(u64).range(ROUNDS_MIN..=500))]
    rounds: u64,
    /// Seed for the events and the writers; it cannot repeat their timing [default: random]
    #[arg(long, value_name = "S")]
    seed: Option<u64>,
}

/// The arguments that start this release of the application.
pub(crate) fn release_arguments(release: u8) -> Vec<String> {
    vec![format!("--release={release}")]
}

struct Run<'a> {
    cluster: Cluster,
    writers: &'a Writers,
    /// The heap of the node that keeps its process, after each event of the rounds.
    heap_bytes: Vec<u64>,
}

/// Runs a soak test of the application for `cargo xtask long`.
pub(crate) fn long(seed: u64) -> Result<()> {
    run(&Arguments {
        rounds: DEFAULT_ROUNDS,
        seed: Some(seed),
    })
}

/// Runs the soak test of the application, and prints its events and results.
///
/// # Errors
/// If a guarantee is broken, or the run proves too little.
pub fn run(arguments: &Arguments) -> Result<()> {
    let binaries = build()?;
    let seed = arguments.seed.unwrap_or_else(|| fastrand::u32(..).into());

    with_temporary_folder(seed, |folder| {
        let cluster = Cluster::bootstrap(binaries, release_arguments(1), &[], folder, seed)?;
        let writers = &Writers::new(&cluster);
        let mut run = Run {
            cluster,
            writers,
            heap_bytes: Vec::new(),
        };

        let outcome = run.run_upgrades_and_rounds(arguments.rounds);
        run.cluster.cases.print();
        outcome?;
        run.require_cases(arguments.rounds)
    })
}

/// Builds the application and `raft-cli` from the same libraries as `cargo test`, with all
/// assertions.
fn build() -> Result<Binaries> {
    let mut build = cargo::command(&[
        "build",
        "--profile=test",
        "--bin=xtask-soak-app",
        "--test=raft-cli",
    ]);
    let [server, built] = cargo::executables(&mut build, ["xtask-soak-app", "raft-cli"])?;

    // During the run, another build may replace `raft-cli` by one without TLS.
    let client = built.with_file_name("raft-cli-for-notes");
    cargo::keep_binary(&built, &client)?;
    Ok(Binaries { server, client })
}

impl Run<'_> {
    fn run_upgrades_and_rounds(&mut self, rounds: u64) -> Result<()> {
        let samples = self.writers.during(self.cluster.random.fork(), || {
            self.upgrade_through_all_releases()?;
            self.rounds(rounds)
        })?;
        let growth_verdict = resource_growth::judge_app(&samples, &self.heap_bytes);

        for id in self.cluster.local.ids() {
            self.check_node(id)?;
        }
        self.writers.check_complete()?;
        self.cluster.finish()?;
        growth_verdict
    }

    fn upgrade_through_all_releases(&mut self) -> Result<()> {
        let ids = self.cluster.local.ids();
        for (release, replaced) in (2..=LAST_RELEASE).zip(ids) {
            self.writers.wait_acknowledged(WRITES_PER_EVENT)?;
            self.upgrade(release, replaced)?;
            self.corrupt_majority()?;
        }
        Ok(())
    }

    /// Runs `count` rounds of faults, and returns the resource samples taken meanwhile.
    fn rounds(&mut self, count: u64) -> Result<Vec<Sample>> {
        let earlier_samples = self.cluster.monitor.samples().len();
        for _ in 0..count {
            self.round()?;
        }
        Ok(self.cluster.monitor.samples().split_off(earlier_samples))
    }

    fn round(&mut self) -> Result<()> {
        let mut events: [fn(&mut Self) -> Result<()>; _] = [
            Self::kill_leader,
            Self::isolate_leader,
            Self::corrupt_log,
            |run| run.cluster.isolate_until_snapshot_needed(NEVER_STOPPED),
            |run| run.corrupt_leader(NEVER_STOPPED),
            Self::replace_member,
            |run| Backup::save(&run.cluster, run.writers)?.restore(&run.cluster, run.writers),
        ];
        self.cluster.random.shuffle(&mut events);

        for event in events {
            event(self)?;
            self.writers.wait_acknowledged(WRITES_PER_EVENT)?;
            self.sample_heap()?;
        }
        self.cluster.inspect()
    }

    fn sample_heap(&mut self) -> Result<()> {
        let endpoint = self.cluster.local.endpoint(NEVER_STOPPED);
        let bytes = Connection::open(&endpoint)?.heap_bytes()?;
        self.cluster.announce(&format!(
            "  n{NEVER_STOPPED} has a heap of {} KiB",
            bytes >> 10
        ));
        self.heap_bytes.push(bytes);
        Ok(())
    }

    fn kill_leader(&mut self) -> Result<()> {
        self.cluster.make_leader(NEVER_REPLACED)?;
        self.cluster.crash(&[NEVER_REPLACED])
    }

    fn isolate_leader(&mut self) -> Result<()> {
        self.cluster.make_leader(NEVER_STOPPED)?;
        self.cluster.isolate(NEVER_STOPPED)
    }

    fn corrupt_log(&mut self) -> Result<()> {
        self.cluster.corrupt_and_repair(NEVER_STOPPED, SEGMENTS)?;
        self.cluster.corrupt_and_repair(NEVER_REPLACED, SEGMENTS)
    }

    fn replace_member(&mut self) -> Result<()> {
        let third = self.cluster.local.ids().pop().expect("there are nodes");
        let new = self.cluster.replace(third, Replacement::NewNode)?;
        self.check_node(new)
    }

    /// Waits until the application on a node serves, and checks the notes of all writers there.
    fn check_node(&self, id: u8) -> Result<()> {
        self.writers
            .check(&self.cluster.local.endpoint(id), &self.writers.seen())
    }

    fn require_cases(&self, rounds: u64) -> Result<()> {
        let cases = &self.cluster.cases;
        cases.require(writers::ACKNOWLEDGED, 2_500)?;
        cases.require(writers::READS, 300)?;
        cases.require(writers::UNKNOWN, 1)?;
        cases.require(upgrades::UPGRADES, 3)?;
        cases.require(backups::RESTORED, 6)?;
        cases.require("members replaced", 6)?;
        cases.require("snapshots taken", 50)?;
        cases.require(faults::INSTALLED, rounds / 2)?;
        cases.require(&SEGMENTS.repair_case_name(), 1)?;
        cases.require(corruption::REPAIRED_AT_START, 3)?;
        cases.require(corruption::REPAIRED_RUNNING, rounds / 3)?;

        // New commands are rejected while the releases are mixed.
        cases.require(writers::REJECTED, 1)
    }
}
