//! Runs the tests of raft-core, raft-log and raft-net-tcp for another target.

use std::process::Command;

use anyhow::Result;

use super::wine::{WINDOWS, Wine};
use super::{AARCH64, cargo_for, is_installed, run_to_success};

const LEAVES: [&str; 3] = [
    "--package=raft-core",
    "--package=raft-log",
    "--package=raft-net-tcp",
];

/// Tests that try thousands of cases, or need a fast machine. They are too slow under an emulator.
const SLOW: [&str; 16] = [
    "bulk_frames_do_not_delay_heartbeats",
    "crash",
    "corruption",
    "faults::",
    "hostile::",
    "killed_then_power_lost",
    "lying_disk::",
    "many_idle_connections",
    "model::",
    "parsing_a_corrupt_certificate",
    "partial_partitions::",
    "random",
    "salvage::",
    "slow_",
    "tables::",
    "peak_memory_does_not_grow",
];

/// Tests that need other programs, or the permission to mount.
const NEED_TOOLS: [&str; 2] = ["full_disk::", "strace::"];

/// Tests that reuse the name of an open file. Windows allows that, but Wine 8 does not.
const NEED_REAL_WINDOWS: [&str; 1] = ["the_operating_system_frees_the_name_of_an_open_file"];

/// Tests that start their own binary again. Linux cannot start it without qemu.
const START_THEMSELVES: [&str; 1] = ["directory_lock_rejects_a_second_process"];

pub(super) fn under_wine() -> Result<()> {
    if !is_installed("the tests under Wine", WINDOWS, "mingw, wine")? {
        return Ok(());
    }

    let wine = Wine::prepare()?;
    let mut tests = tests_for(WINDOWS, &NEED_REAL_WINDOWS);
    tests.env("CARGO_TARGET_X86_64_PC_WINDOWS_GNU_RUNNER", "wine");
    run_to_success(wine.configure(&mut tests))
}

pub(super) fn under_qemu() -> Result<()> {
    if !is_installed("the tests under qemu", AARCH64, "aarch64-gcc, qemu")? {
        return Ok(());
    }

    let mut tests = tests_for(AARCH64, &START_THEMSELVES);
    tests.env(
        "CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER",
        "aarch64-linux-gnu-gcc",
    );
    tests.env(
        "CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUNNER",
        "qemu-aarch64 -L /usr/aarch64-linux-gnu",
    );
    run_to_success(&mut tests)
}

/// Creates the command that runs all tests, except the slow ones and those in `skipped`.
fn tests_for(target: &str, skipped: &[&str]) -> Command {
    let mut tests = cargo_for(target, "test");
    // The profile for tests optimizes raft-log, which pays only for the slow tests.
    tests.args(LEAVES).args(["--tests", "--profile=dev"]);
    tests.args(["--no-fail-fast", "--", "--include-ignored"]);

    for name in SLOW.iter().chain(&NEED_TOOLS).chain(skipped) {
        tests.args(["--skip", name]);
    }
    tests
}
