//! The parts that compare this source with an earlier commit, the *baseline*.
//!
//! The command [exports](export) the baseline to a folder, where the process of a part finds it.

pub(super) mod interfaces;
mod rustdoc;
pub(super) mod upgrade;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::checks::{needs, passes};
use crate::{cargo, git};

/// The commit with this name, or else that of the newest release before `HEAD`, if there is one.
pub(super) fn find(name: Option<&str>) -> Result<Option<String>> {
    let tags = git::output(&["tag", "--merged", "HEAD", "--no-contains", "HEAD"])?;
    let Some(name) = name.or(newest_release(&tags)) else {
        return Ok(None);
    };

    let commit = git::output(&["rev-parse", "--short=8", &format!("{name}^{{commit}}")]).ok();
    let commit = commit.with_context(|| format!("--baseline: git knows no commit `{name}`"))?;
    Ok(Some(commit.trim().to_owned()))
}

/// The highest of the tags that have the form `v1.2.3`.
fn newest_release(tags: &str) -> Option<&str> {
    let version = |tag: &str| -> Option<Vec<u64>> {
        let numbers = tag.strip_prefix('v')?.split('.');
        numbers.map(|number| number.parse().ok()).collect()
    };
    let releases = tags.lines().filter(|tag| version(tag).is_some());
    releases.max_by_key(|tag| version(tag))
}

/// Makes this commit the baseline, or leaves none.
pub(super) fn export(commit: Option<&str>) -> Result<()> {
    let source = source();
    if commit.is_some() && exported().as_deref() == commit {
        return Ok(());
    }
    if source.exists() {
        fs::remove_dir_all(&source)
            .with_context(|| format!("cannot remove {}", source.display()))?;
    }
    let Some(commit) = commit else {
        return Ok(());
    };

    let archive = tempfile::NamedTempFile::new()?;
    git::output(&[
        "archive",
        &format!("--output={}", archive.path().display()),
        commit,
    ])?;

    // With the times of the commit, cargo would take the build of another baseline for current.
    fs::create_dir_all(&source)?;
    let mut tar = Command::new("tar");
    passes(
        tar.args(["--touch", "-xf"])
            .arg(archive.path())
            .current_dir(&source),
    )?;
    Ok(fs::write(commit_file(), commit)?)
}

/// Runs a check if there is a baseline. Otherwise it does not pass: a clone may just lack the tags.
pub(super) fn run_with(check: &str, run: fn() -> Result<()>) -> Result<()> {
    let Some(commit) = exported() else {
        let advice = "add --baseline COMMIT, or fetch a release tag such as v0.1.0";
        needs::note_not_run(check, advice);
        return Ok(());
    };
    run().with_context(|| format!("with --baseline {commit}"))
}

/// A command of cargo for the baseline. It shares the dependencies in `target` with this source.
fn cargo_command(arguments: &[&str], target: &Path) -> Command {
    let mut command = cargo::command(arguments);
    command
        .arg("--target-dir")
        .arg(target)
        .current_dir(source());
    // Cargo keeps apart what each wrapper has compiled. `env` only calls the compiler.
    command.env("RUSTC_WORKSPACE_WRAPPER", "/usr/bin/env");
    command
}

fn source() -> PathBuf {
    super::folder().join("baseline")
}

/// Exists when the export is complete.
fn commit_file() -> PathBuf {
    source().join(".commit")
}

/// The commit of the baseline.
pub(super) fn exported() -> Option<String> {
    fs::read_to_string(commit_file()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_release_has_the_highest_numbers() {
        assert_eq!(
            newest_release("v0.10.0\nv0.9.1\nv1.0.0-rc1\nwork\n"),
            Some("v0.10.0")
        );
        assert_eq!(newest_release("verified\n"), None);
    }
}
