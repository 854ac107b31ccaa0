//! The parts that compile for another target, and run nothing.

use anyhow::Result;

use super::{cargo_for, run_to_success};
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
    clippy.args(["--workspace", "--all-features", "--keep-going"]);

    for library in C_LIBRARIES {
        clippy.arg(format!(
            "--config=target.{target}.{library}.rustc-link-lib=[]"
        ));
    }

    run_to_success(clippy.args(["--", "--deny", "warnings"]))
}

/// Builds raft-core for a target without an operating system.
pub(super) fn core(target: &str) -> Result<()> {
    if !needs::has_target(&format!("the build for {target}"), target) {
        return Ok(());
    }

    run_to_success(cargo_for(target, "build").args(["--package=raft-core", "--features=serde"]))
}
