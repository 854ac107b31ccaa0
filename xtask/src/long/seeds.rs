//! The parts that try other seeds than CI does.

use std::process::Command;

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};

use crate::checks::needs;
use crate::sim::SimBinaries;
use crate::test::{self, Options, Test, TestBinary};
use crate::{git, spec};

/// The options of the simulator for many replacements by standbys.
pub(super) const STANDBY: [&str; 2] = [
    "--exactly",
    "standby,partition,loss,reorder,replay,reset,black-hole",
];

/// The tests of the log open it millions of times here, which pays for an optimized build.
const OPTIMIZED_LOG: [&str; 2] = [
    "--config=profile.test.package.raft-log.opt-level=2",
    "--config=profile.test.package.raft-log-sim.opt-level=2",
];

/// Consecutive seeds.
#[derive(Clone, Copy, Deserialize, Serialize)]
pub(super) struct Seeds {
    pub(super) first: u64,
    pub(super) count: u64,
}

impl Seeds {
    /// Draws the first seed. CI uses lower ones, and for the simulator, higher ones are variants.
    pub(super) fn fresh(count: u64) -> Seeds {
        let first = fastrand::u64(1_000_000..900_000_000);
        Seeds { first, count }
    }

    pub(super) fn divided_by(self, divisor: u64) -> Seeds {
        Seeds {
            first: self.first,
            count: self.count.div_ceil(divisor),
        }
    }
}

/// Runs a campaign of the simulator, which saves its progress under this name.
pub(super) fn simulate(name: &str, seeds: Seeds, options: &[&str]) -> Result<()> {
    let commit = git::commit()?;
    let progress = super::folder().join(format!("{name}-{commit}-{}.jsonl", seeds.first));

    let mut simulator = Command::new(SimBinaries::build()?.simulator);
    simulator.env("RAFT_COMMIT", commit).args(options);
    simulator.arg(format!("--first={}", seeds.first));
    simulator.arg(format!("--seeds={}", seeds.count));
    let status = simulator.arg("--resume").arg(&progress).status()?;

    // Only a campaign that a signal has ended is continued. A failed one runs again.
    if status.code().is_some() && progress.exists() {
        std::fs::remove_file(progress)?;
    }
    ensure!(
        status.success(),
        "the simulator ended with {status}; see above"
    );
    Ok(())
}

pub(super) fn traces(seeds: Seeds) -> Result<()> {
    needs::run_with("the TLA+ specification", "java", || {
        spec::check_traces(seeds.first, seeds.count)
    })
}

/// Runs all tests of the crates that have random ones. So a new test needs no entry in a list.
pub(super) fn properties(seeds: Seeds) -> Result<()> {
    let random_tests = git::output(&[
        "grep",
        "-lE",
        "xtask_testing::.*seed|proptest",
        "--",
        "*.rs",
    ])?;
    let mut binaries = TestBinary::all(&OPTIMIZED_LOG)?;
    binaries.retain(|binary| {
        random_tests
            .lines()
            .any(|file| binary.package_contains(file))
    });

    let factor = seeds.divided_by(200).count;
    let options = Options {
        environment: vec![
            ("PROPTEST_RNG_SEED", seeds.first.to_string()),
            ("PROPTEST_CASES", seeds.count.to_string()),
            ("PROPTEST_MAX_GLOBAL_REJECTS", seeds.count.to_string()),
            ("RAFT_FIRST_SEED", seeds.first.to_string()),
            ("RAFT_SEED_FACTOR", factor.to_string()),
            ("RAFT_EVERY_BIT", "1".to_owned()),
        ],
        timeout: Some(test::TIMEOUT * factor.try_into()?),
    };
    let needs_only_rust = |test: &Test| test.mark.needs.is_none();
    test::run_selected(&binaries, needs_only_rust, &options)
}

/// Runs the tests of the Multi-Raft example, which is outside of the workspace.
pub(super) fn multi_raft(seeds: Seeds) -> Result<()> {
    let test = [
        "test",
        "--locked",
        "--manifest-path=raft-core/multi-raft/Cargo.toml",
        "--target-dir=target/multi-raft",
        "--",
        "--nocapture",
    ];
    crate::ci::cargo_passes(&test, &[("RAFT_SEED", &seeds.first.to_string())])
}
