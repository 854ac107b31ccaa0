//! The parts that compile for another target, and run nothing.

use std::process::Command;

use anyhow::Result;

use super::{MACOS, WINDOWS_MSVC, cargo_for, run_to_success};
use crate::cargo;
use crate::checks::needs;

/// The C libraries of our dependencies, by the `links` in their manifests. A check links nothing.
/// So it leaves them out, and needs no C compiler for the target.
const C_LIBRARIES: [&str; 2] = ["mimalloc", "ring_core_0_17_14_"];

/// Lints all libraries and binaries, with all features.
pub(super) fn workspace(target: &str) -> Result<()> {
    if !needs::has_target(&format!("the check for {target}"), target) {
        return Ok(());
    }

    let mut clippy = cargo_for(target, "clippy");
    select_workspace(&mut clippy, &[target]);
    run_to_success(clippy.args(["--", "--deny", "warnings"]))
}

/// Checks that all libraries and binaries compile for macOS and Windows. This is the short form for
/// CI: it does not lint, and uses the build scripts and macros in the usual target directory.
pub(crate) fn ci() -> Result<()> {
    let mut targets = vec![MACOS, WINDOWS_MSVC];
    targets.retain(|target| needs::has_optional_target(&format!("the check for {target}"), target));
    if targets.is_empty() {
        return Ok(());
    }

    let mut check = cargo::command(&["check", "--locked"]);
    for target in &targets {
        check.args(["--target", target]);
    }
    select_workspace(&mut check, &targets);
    run_to_success(&mut check)
}

/// Makes a command of cargo check all crates with all features, but without their C code.
fn select_workspace(cargo: &mut Command, targets: &[&str]) {
    cargo.args(["--workspace", "--all-features", "--keep-going"]);

    for target in targets {
        for library in C_LIBRARIES {
            cargo.arg(format!(
                "--config=target.{target}.{library}.rustc-link-lib=[]"
            ));
        }
    }
}

/// Builds raft-core for a target without an operating system.
pub(super) fn core(target: &str) -> Result<()> {
    if !needs::has_target(&format!("the build for {target}"), target) {
        return Ok(());
    }

    run_to_success(cargo_for(target, "build").args(["--package=raft-core", "--features=serde"]))
}
