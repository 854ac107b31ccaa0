//! Builds kube-apiserver from its source, with Go.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use crate::go;

/// The release of Kubernetes. Its libraries have the same numbers after `v0`.
const RELEASE: &str = "37.2";

/// Builds kube-apiserver, unless an earlier run has.
pub(super) fn build_api_server() -> Result<PathBuf> {
    let folder = go::output_folder(&format!("kubernetes/1.{RELEASE}"))?;
    let binary = folder.join("kube-apiserver");
    if !binary.exists() {
        write_module(&folder).context("kube-apiserver is not on the PATH")?;
        println!("building kube-apiserver 1.{RELEASE}, once; this takes about 10 minutes");
        let version = format!("-X k8s.io/component-base/version.gitVersion=v1.{RELEASE}");
        let mut build = go::command(&folder, &["build", "-mod=mod", "-ldflags", &version]);
        let status = build.arg("k8s.io/kubernetes/cmd/kube-apiserver").status()?;
        ensure!(status.success(), "the build failed; see above");
    }
    Ok(binary)
}

/// Writes a module that depends on Kubernetes. Kubernetes takes its libraries from its own
/// repository, which Go does not do for a dependency. So each is replaced by its release.
fn write_module(folder: &Path) -> Result<()> {
    go::ensure_installed()?;
    let theirs = go::download(folder, &format!("k8s.io/kubernetes@v1.{RELEASE}"), "GoMod")?;
    let mut module = format!("module test\ngo 1.26.0\nrequire k8s.io/kubernetes v1.{RELEASE}\n");

    for line in fs::read_to_string(theirs)?.lines() {
        if let Some((library, _)) = line.trim().split_once(" => ./staging/") {
            module.push_str(&format!("replace {library} => {library} v0.{RELEASE}\n"));
        }
    }

    Ok(fs::write(folder.join("go.mod"), module)?)
}
