//! The archive with both binaries, and the archive of the Helm chart.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Result, ensure};

use super::image::tar;
use super::root_dir::{Root, read};
use super::{Release, architecture, output};
use crate::cargo::workspace_root;

const CHART: &str = "packaging/helm/raft-kv";

pub(super) fn binaries(release: &Release) -> Result<PathBuf> {
    let name = format!("raft-kv_{}_linux_{}", release.version, architecture()?);
    let root = Root::new(release.folder.join(&name));

    root.write_executable("raft-kv", read(&release.binaries.server)?)?;
    root.write_executable("raft-cli", read(&release.binaries.client)?)?;
    for file in ["CHANGELOG.md", "LICENSE-APACHE", "LICENSE-MIT"] {
        root.write(file, read(workspace_root().join(file))?)?;
    }
    root.write("LICENSES-OF-DEPENDENCIES", &release.licences)?;
    output(
        Command::new("cp")
            .args(["--recursive", "man", "completions", &name])
            .current_dir(&release.folder),
    )?;

    compress(release, &name, &format!("{name}.tar.gz"))
}

/// Creates what `helm package` would, without needing Helm.
pub(super) fn chart(release: &Release) -> Result<PathBuf> {
    let version = &release.version;
    let description = fs::read_to_string(workspace_root().join(CHART).join("Chart.yaml"))?;
    for field in ["version", "appVersion"] {
        ensure!(
            description
                .lines()
                .any(|line| line == format!("{field}: {version}")),
            "set `{field}` in {CHART}/Chart.yaml to {version}"
        );
    }

    // The modes of the copy depend only on the packager's umask.
    let mut copy = Command::new("cp");
    copy.args(["--recursive", "--no-preserve=mode"]);
    output(copy.arg(workspace_root().join(CHART)).arg(&release.folder))?;
    compress(release, "raft-kv", &format!("raft-kv-{version}.tgz"))
}

/// Replaces a folder of the release with a compressed archive of it.
fn compress(release: &Release, folder: &str, name: &str) -> Result<PathBuf> {
    let plain = release.folder.join("archive.tar");
    tar(release, &release.folder, &plain, "0", &[folder])?;
    let level = if release.is_test { "-1" } else { "-9" };
    output(Command::new("gzip").args([level, "--no-name"]).arg(&plain))?;

    let archive = release.folder.join(name);
    fs::rename(plain.with_extension("tar.gz"), &archive)?;
    fs::remove_dir_all(release.folder.join(folder))?;
    Ok(archive)
}
