//! Compares the public interfaces with those of the baseline, through cargo-semver-checks.
//!
//! The tool takes from the two version numbers what may change. If they are equal, nothing may
//! break. After a step such as from 0.1 to 0.2, anything may. The version rises only with a
//! release, so [`BROKEN_ON_PURPOSE`] can announce such a step before.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};

use super::rustdoc::Crates;
use crate::cargo;
use crate::checks::{needs, run_to_success};

/// A release whose interfaces the next one is meant to break. Once the source has another version,
/// this has no effect, so it cannot excuse a patch release.
const BROKEN_ON_PURPOSE: Option<&str> = None;

/// The libraries that users choose. The others count only as far as these export their items.
const PUBLIC: [&str; 6] = [
    "raft_core",
    "raft_kv",
    "raft_kv_client",
    "raft_log",
    "raft_net_tcp",
    "raft_node",
];

/// The arguments of cargo that document the public libraries and all libraries below them.
const DOC: [&str; 9] = [
    "doc",
    "--locked",
    "--no-deps",
    "--lib",
    "--all-features",
    "--workspace",
    "--exclude=xtask*",
    "--exclude=*-sim",
    "--exclude=raft-cli",
];

/// The tool needs private and hidden items to see what users can construct and implement.
const RUSTDOC_FLAGS: &str = "-Zunstable-options --output-format=json --cap-lints=allow \
    --document-private-items --document-hidden-items";

pub(crate) fn check() -> Result<()> {
    needs::run_with(
        "the comparison of the interfaces",
        "cargo-semver-checks",
        compare,
    )
}

fn compare() -> Result<()> {
    // With `RUSTC_BOOTSTRAP`, cargo would replace the ordinary build.
    let target = crate::long::folder().join("interfaces");
    let old = target.join("old.json");
    let new = target.join("new.json");
    describe(&mut super::cargo_command(&DOC, &target), &target, &old)?;
    describe(
        cargo::command(&DOC).arg("--target-dir").arg(&target),
        &target,
        &new,
    )?;

    let mut tool = cargo::command(&["semver-checks"]);
    let is_against_release =
        super::exported().is_some_and(|commit| commit.starts_with(super::PREVIOUS_RELEASE));
    let version = env!("CARGO_PKG_VERSION");
    if is_against_release && BROKEN_ON_PURPOSE == Some(version) {
        println!("   the release after {version} may break its interfaces");
        tool.arg("--release-type=major");
    }

    tool.arg("--baseline-rustdoc").arg(old);
    run_to_success(tool.arg("--current-rustdoc").arg(new))
}

/// Runs `cargo doc`, and writes the interface of all libraries to one file.
fn describe(doc: &mut Command, target: &Path, file: &Path) -> Result<()> {
    // The output folder may still have the files of the other commit.
    let output = target.join("doc");
    if output.exists() {
        fs::remove_dir_all(&output)?;
    }

    // The stable rustdoc writes JSON only with this variable.
    doc.env("RUSTC_BOOTSTRAP", "1");
    run_to_success(doc.env("RUSTDOCFLAGS", RUSTDOC_FLAGS))?;

    let mut crates = Crates::default();
    for entry in fs::read_dir(&output)? {
        let path = entry?.path();
        if path
            .extension()
            .is_some_and(|extension| extension == "json")
        {
            let description = serde_json::from_slice(&fs::read(&path)?);
            crates.add(description.with_context(|| format!("cannot parse {}", path.display()))?)?;
        }
    }
    Ok(fs::write(
        file,
        serde_json::to_vec(&crates.merge(&PUBLIC)?)?,
    )?)
}
