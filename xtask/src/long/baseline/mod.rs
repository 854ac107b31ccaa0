//! The parts that compare this source with an earlier commit, the *baseline*.
//!
//! The command [exports](export) the baseline to a folder, where the process of a part finds it.

pub(super) mod interfaces;
mod rustdoc;
pub(super) mod upgrade;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};

use crate::checks::run_to_success;
use crate::{cargo, git};

/// The commit of the previous release, 0.4.0. It is the default baseline.
pub(crate) const PREVIOUS_RELEASE: &str = "f74d7e19";

/// Returns the short hash of the commit with this name.
fn find(name: &str) -> Result<String> {
    let is_shallow = git::output(&["rev-parse", "--is-shallow-repository"])?.trim() == "true";

    match git::output(&["rev-parse", "--short=8", &format!("{name}^{{commit}}")]) {
        Ok(commit) => Ok(commit.trim().to_owned()),
        Err(_) if is_shallow => {
            bail!("this shallow clone lacks the baseline `{name}`; run `git fetch --unshallow`")
        }
        Err(_) => bail!("git knows no commit `{name}`; name another one with --baseline"),
    }
}

/// Makes the commit with this name the baseline. If it is the baseline already, its files stay
/// untouched, so that cargo does not compile them again.
pub(crate) fn export(name: &str) -> Result<()> {
    let commit = find(name)?;
    if exported().as_ref() == Some(&commit) {
        return Ok(());
    }

    let source = source();
    if source.exists() {
        fs::remove_dir_all(&source)
            .with_context(|| format!("cannot remove {}", source.display()))?;
    }

    let archive = tempfile::NamedTempFile::new()?;
    git::output(&[
        "archive",
        &format!("--output={}", archive.path().display()),
        &commit,
    ])?;

    // With the times of the commit, cargo would take the build of another baseline for current.
    fs::create_dir_all(&source)?;
    let mut tar = Command::new("tar");
    run_to_success(
        tar.args(["--touch", "-xf"])
            .arg(archive.path())
            .current_dir(&source),
    )?;
    Ok(fs::write(commit_file(), commit)?)
}

/// A command of cargo for the baseline. It shares the dependencies in `target` with this source.
pub(crate) fn cargo_command(arguments: &[&str], target: &Path) -> Command {
    let mut command = cargo::command(arguments);
    command
        .arg("--target-dir")
        .arg(target)
        .current_dir(source());
    // Cargo keeps apart what each wrapper has compiled. `env` only calls the compiler.
    command.env("RUSTC_WORKSPACE_WRAPPER", "/usr/bin/env");
    command
}

/// The directory with the exported files of the baseline.
pub(crate) fn source() -> PathBuf {
    super::folder().join("baseline")
}

/// The file with the commit of the baseline. It exists once the export is complete.
fn commit_file() -> PathBuf {
    source().join(".commit")
}

/// The commit of the baseline.
pub(super) fn exported() -> Option<String> {
    fs::read_to_string(commit_file()).ok()
}
