//! A copy of the source with all mutants in it, so that one build serves all of them.
//!
//! The variable [`SWITCH`] names the mutants that are active in a process, separated by commas.

use std::collections::BTreeSet;
use std::collections::btree_map::{BTreeMap, Entry};
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};

use super::list::{self, Mutant};
use crate::sim::SimBinaries;
use crate::{cargo, git};

/// The environment variable that activates mutants.
pub(crate) const SWITCH: &str = "RAFT_MUTANTS";

/// The suffix of the binaries with mutants, so that they do not overwrite the real binaries.
const BINARY_SUFFIX: &str = "-with-mutants";

/// Files of the core whose assertions are off while a mutant is active, so that another check has
/// to find the mutant.
const FILES_WITHOUT_ASSERTIONS: [&str; 3] = [
    "raft-core/src/invariants.rs",
    "raft-core/src/membership/log.rs",
    "raft-core/src/replication/progress.rs",
];

/// The start of the module `mutants`, which is appended to each mutated crate. A switch for each of
/// the crate's mutants follows it.
const SWITCH_MODULE_START: &str = r#"
mod mutants {
    extern crate std;
    use std::sync::LazyLock;

    pub(crate) static ANY: LazyLock<bool> =
        LazyLock::new(|| std::env::var_os("RAFT_MUTANTS").is_some());

    fn is_active(mutant: &str) -> bool {
        std::env::var("RAFT_MUTANTS").is_ok_and(|active| active.split(',').any(|name| name == mutant))
    }

    macro_rules! assert_without_mutants {
        ($holds:expr $(, $($why:tt)*)?) => {
            ::core::assert!(*crate::mutants::ANY || $holds $(, $($why)*)?)
        }
    }
    pub(crate) use assert_without_mutants;

"#;

/// Updates the mutated copy of the source, and builds the simulator and the search in it.
pub(super) fn build(root: &Path, mutants: &[Mutant]) -> Result<SimBinaries> {
    let target = root.join("target");
    let copy = prepare(root, mutants)?;

    let mut command = cargo::command(&["build", "--target-dir"]);
    // Both trees share the compiled dependencies. Cargo stores what a wrapper has compiled
    // separately, so they do not replace each other's crates. `env` only calls the compiler.
    command.arg(&target).current_dir(&copy);
    SimBinaries::built_by(command.env("RUSTC_WORKSPACE_WRAPPER", "env"), BINARY_SUFFIX)
}

/// Updates the mutated copy of the source, and returns its path.
pub(super) fn prepare(root: &Path, mutants: &[Mutant]) -> Result<PathBuf> {
    let copy = root.join("target/mutants");
    update(root, &copy, mutants)?;
    Ok(copy)
}

/// Makes `copy` equal to the source, with the mutants injected. Unchanged files keep their
/// modification times, so that cargo compiles only what has changed.
fn update(root: &Path, copy: &Path, mutants: &[Mutant]) -> Result<()> {
    let (mut changed, errors) = list::inject(root, mutants)?;
    if !errors.is_empty() {
        bail!("{}", errors.join("\n"));
    }

    let packages: BTreeSet<String> = changed
        .keys()
        .filter_map(|file| file.split_once("/src/"))
        .map(|(package, _)| package.to_owned())
        .collect();
    for package in packages {
        let lib_text = editable_text(root, &mut changed, &format!("{package}/src/lib.rs"))?;
        *lib_text = with_switches(&package, lib_text, mutants);
    }

    // These assertions would catch some mutants first, and hide whether the tests can find them.
    for file in FILES_WITHOUT_ASSERTIONS {
        let text = editable_text(root, &mut changed, file)?;
        text.push_str("use crate::mutants::assert_without_mutants as assert;\n");
    }

    // Both trees share a target directory, so the binaries with mutants need other names.
    for package in ["raft-kv/sim", "raft-core/search"] {
        let manifest = editable_text(root, &mut changed, &format!("{package}/Cargo.toml"))?;
        *manifest = with_suffix(manifest)?;
    }
    let variable = "CARGO_BIN_EXE_raft-kv-sim";
    let test = editable_text(root, &mut changed, "raft-kv/sim/tests/campaign.rs")?;
    *test = test.replace(variable, &format!("{variable}{BINARY_SUFFIX}"));

    copy_source(root, copy, changed)
}

/// Makes `copy` the same as the source, except for the texts of the `changed` files.
pub(crate) fn copy_source(
    root: &Path,
    copy: &Path,
    mut changed: BTreeMap<String, String>,
) -> Result<()> {
    let files = source_files(root)?;
    for file in &files {
        let from = root.join(file);
        let to = copy.join(file);
        let content = match changed.remove(file) {
            Some(text) => text.into_bytes(),
            None => fs::read(&from).with_context(|| format!("cannot read {file}"))?,
        };

        if fs::read(&to).is_ok_and(|old| old == content) {
            continue;
        }

        let folder = to.parent().unwrap_or(copy);
        fs::create_dir_all(folder)
            .and_then(|()| fs::write(&to, content))
            .with_context(|| format!("cannot write {}", to.display()))?;
    }

    remove_stale_files(copy, copy, &files)
}

/// Returns the text of `file` for editing, after reading it into `changed` if necessary.
fn editable_text<'a>(
    root: &Path,
    changed: &'a mut BTreeMap<String, String>,
    file: &str,
) -> Result<&'a mut String> {
    match changed.entry(file.to_owned()) {
        Entry::Occupied(entry) => Ok(entry.into_mut()),
        Entry::Vacant(entry) => {
            let text = fs::read_to_string(root.join(file));
            Ok(entry.insert(text.with_context(|| format!("cannot read {file}"))?))
        }
    }
}

/// Adds [`BINARY_SUFFIX`] to the name of the binary in a manifest.
fn with_suffix(manifest: &str) -> Result<String> {
    let (before, from_name) = manifest
        .split_once("[[bin]]\nname = \"")
        .context("a manifest has no [[bin]] that begins with its name")?;
    let (name, after) = from_name.split_once('"').context("a name has no end")?;
    Ok(format!(
        "{before}[[bin]]\nname = \"{name}{BINARY_SUFFIX}\"{after}"
    ))
}

/// Returns the text of a crate's `lib.rs`, with a switch for each mutant that changes the crate.
fn with_switches(package: &str, lib_text: &str, mutants: &[Mutant]) -> String {
    let mut text = format!("#![allow(warnings)] {lib_text}{SWITCH_MODULE_START}");
    for Mutant { name, .. } in mutants
        .iter()
        .filter(|mutant| mutant.changes_package(package))
    {
        text.push_str(&format!(
            "    pub(crate) static {name}: LazyLock<bool> = LazyLock::new(|| is_active(\"{name}\"));\n"
        ));
    }
    text + "}\n"
}

/// The files that git tracks, and new ones that it does not ignore.
pub(crate) fn source_files(root: &Path) -> Result<BTreeSet<String>> {
    let arguments = [
        "ls-files",
        "-z",
        "--cached",
        "--others",
        "--exclude-standard",
    ];

    let names = git::output(&arguments)?;
    // A file that was deleted but not committed is still in git's list.
    let files = names.split_terminator('\0').map(str::to_owned);
    Ok(files.filter(|file| root.join(file).is_file()).collect())
}

/// Removes files that are no longer in the source: cargo would still find binaries and tests there.
fn remove_stale_files(copy: &Path, folder: &Path, files: &BTreeSet<String>) -> Result<()> {
    let failed = || format!("cannot clean up {}", folder.display());
    for entry in fs::read_dir(folder).with_context(failed)? {
        let path = entry.with_context(failed)?.path();
        if path.is_dir() {
            remove_stale_files(copy, &path, files)?;
            continue;
        }

        let name = path.strip_prefix(copy).unwrap_or(&path).to_string_lossy();
        // Cargo writes the lock file again if necessary.
        if !files.contains(name.as_ref()) {
            fs::remove_file(&path).with_context(failed)?;
        }
    }
    Ok(())
}
