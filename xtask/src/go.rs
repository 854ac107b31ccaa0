//! Runs Go for the drivers in `xtask/go`, and lints our Go code.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::cargo::workspace_root;

/// The folder of our Go module.
pub(crate) fn module() -> PathBuf {
    workspace_root().join("xtask/go")
}

/// Creates a folder under `target`, unless it exists.
pub(crate) fn output_folder(name: &str) -> Result<PathBuf> {
    let folder = workspace_root().join("target").join(name);
    fs::create_dir_all(&folder).with_context(|| format!("cannot make {}", folder.display()))?;
    Ok(folder)
}

/// Fails if Go is missing. If it is too old, Go says so itself when it reads a module.
pub(crate) fn ensure_installed() -> Result<()> {
    let output = Command::new("go").arg("version").output();
    output.context("cannot run `go`; install Go 1.27 or later from https://go.dev")?;
    Ok(())
}

pub(crate) fn command(folder: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new("go");
    command.args(arguments).current_dir(folder);
    command.stdin(Stdio::null()).stderr(Stdio::inherit());
    command
}

/// Downloads a module, and returns its directory.
pub(crate) fn download(folder: &Path, module: &str) -> Result<PathBuf> {
    let output = command(folder, &["mod", "download", "-json", module]).output()?;
    let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    let path = report.get("Dir").and_then(Value::as_str).map(PathBuf::from);
    path.with_context(|| format!("cannot download {module}: {report}"))
}

/// Checks the package in a folder with `gofmt` and `go vet`.
pub(crate) fn lint(folder: &Path, build_flags: &[&str]) -> Result<()> {
    let output = Command::new("gofmt")
        .arg("-l")
        .arg(folder)
        .output()
        .context("cannot run `gofmt`; add Go's folder `bin` to the PATH")?;
    ensure!(
        output.status.success() && output.stdout.is_empty(),
        "some Go files are not formatted; run `gofmt -w {}`",
        folder.display()
    );

    let status = command(folder, &["vet"]).args(build_flags).status()?;
    ensure!(status.success(), "`go vet` has failed; see above");
    Ok(())
}
