//! The parts for replicated SQLite: generated statements, and the versions of rusqlite.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result};

use super::seeds::Seeds;
use crate::checks::{all_pass, run_to_success};
use crate::ci::cargo_passes;
use crate::{cargo, mutants};

/// The packages that are optimized, because the differential test spends its time in them. They
/// keep their assertions.
const OPTIMIZED: [&str; 3] = [
    "--config=profile.test.package.libsqlite3-sys.opt-level=1",
    "--config=profile.test.package.rusqlite.opt-level=2",
    "--config=profile.test.package.raft-sqlite.opt-level=2",
];
const TEST: [&str; 3] = ["test", "--package=raft-sqlite", "--package=raft-node"];

/// Cargo allows only one version of libsqlite3-sys in a binary, and these crates use it too.
const OTHER_SQLITE_USERS: [&str; 2] = ["sqlx", "diesel"];

/// Runs the differential tests. With the default number of seeds, replicas get a million
/// statements, and real nodes 3,500.
pub(super) fn statements(seeds: Seeds) -> Result<()> {
    all_pass([
        differential("differential::replicas", seeds.divided_by(10)),
        differential("differential::nodes", seeds.divided_by(200)),
    ])
}

fn differential(test: &str, seeds: Seeds) -> Result<()> {
    let filter = ["--lib", test, "--", "--ignored", "--nocapture"];
    let environment = [
        ("RAFT_FIRST_SEED", &*seeds.first.to_string()),
        ("RAFT_SEED_FACTOR", &*seeds.count.to_string()),
        // On a disk, syncs would take most of the time.
        ("TMPDIR", "/dev/shm"),
    ];
    cargo_passes(&[&TEST[..], &OPTIMIZED, &filter].concat(), &environment)
}

pub(super) fn versions() -> Result<()> {
    all_pass([
        resolves_with_sqlx_and_diesel(),
        passes_after(&["update", "rusqlite", "--precise", &oldest_rusqlite()?]),
        passes_after(&["update", "rusqlite"]),
    ])
}

fn resolves_with_sqlx_and_diesel() -> Result<()> {
    let project = super::folder().join("neighbours");
    fs::create_dir_all(project.join("src"))?;
    fs::write(project.join("src/lib.rs"), "")?;
    let manifest = "[package]\nname = \"service\"\nedition = \"2024\"\n[workspace]\n";
    fs::write(project.join("Cargo.toml"), manifest)?;

    // This asks for the newest release, so that cargo cannot fall back on an old one.
    for name in OTHER_SQLITE_USERS {
        let add = ["add", name, "--features=sqlite", "--ignore-rust-version"];
        cargo_in(&project, &add)?;
    }
    cargo_in(&project, &["add", "--path=../../../raft-kv/node/sqlite"])?;
    cargo_in(&project, &["generate-lockfile"])
}

/// Runs the tests of raft-sqlite in a copy of the source, after a change of its lock file.
fn passes_after(update: &[&str]) -> Result<()> {
    let copy = super::folder().join("rusqlite");
    mutants::copy_source(&cargo::workspace_root(), &copy, BTreeMap::new())?;
    cargo_in(&copy, update)?;

    let test = ["test", "--package=raft-sqlite", "--tests", "--no-fail-fast"];
    let rest = ["--target-dir=../rusqlite-build", "--", "--include-ignored"];
    cargo_in(&copy, &[&test[..], &rest].concat())
}

fn oldest_rusqlite() -> Result<String> {
    let manifest = fs::read_to_string(cargo::workspace_root().join("Cargo.toml"))?;
    let range = manifest.split_once("\nrusqlite = { version = \">=");
    let ends = range.and_then(|(_, rest)| rest.split_once(','));
    let (oldest, _) = ends.context("Cargo.toml has no range of versions for rusqlite")?;
    Ok(oldest.to_owned())
}

fn cargo_in(folder: &Path, arguments: &[&str]) -> Result<()> {
    println!("   cargo {}", arguments.join(" "));
    let mut command = cargo::command(arguments);
    run_to_success(command.current_dir(folder).env("CARGO_INCREMENTAL", "0"))
}
