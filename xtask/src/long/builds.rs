//! The parts that check dependencies and benchmarks, and start no node.

use std::process::Command;

use anyhow::Result;

use crate::checks::{all_pass, needs, run_to_success};
use crate::ci::{cargo_passes, package_compiles};
use crate::{cargo, go};

/// Runs a check of cargo-deny, with the rules in `deny.toml`.
pub(super) fn cargo_deny(check: &str) -> Result<()> {
    needs::run_with(&format!("cargo deny check {check}"), "cargo-deny", || {
        cargo_passes(&["deny", "--locked", "check", check], &[])
    })
}

/// Checks the benchmarks, except the package `raft-kv/bench`, which `cargo xtask ci` lints.
pub(super) fn benchmarks() -> Result<()> {
    all_pass([
        package_compiles("raft-log/bench/Cargo.toml", &[]),
        package_compiles("raft-core/bench/Cargo.toml", &[]),
        tool_passes("cc", "-fsyntax-only -Wall -Werror raft-kv/bench/floor.c"),
        needs::run_with("the build of etcd-load", "go", || {
            go::lint(
                &cargo::workspace_root().join("raft-kv/bench/etcd-load"),
                &[],
            )
        }),
    ])
}

/// Runs a program other than cargo in the repository.
fn tool_passes(tool: &str, arguments: &str) -> Result<()> {
    println!("   {tool} {arguments}");
    let mut command = Command::new(tool);
    command.current_dir(cargo::workspace_root());
    run_to_success(command.args(arguments.split(' ')))
}
