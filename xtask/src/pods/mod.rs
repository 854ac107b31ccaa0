//! `cargo xtask pods`: the Helm chart and the container image on real pods.
//!
//! `kubernetes.sh` starts an isolated Kubernetes, `scenarios.sh` has the tests, and `manifest.sh`
//! renders `docs/kubernetes.yml`.
//!
//! The suites delete pods and volumes, scale, copy the namespace, and upgrade from the previous
//! release. No write may fail or be lost. The isolated Kubernetes needs root, cgroup v1, micromamba
//! and iptables. With `--kubeconfig`, no namespace is copied.
//!
//! These parts of the chart are only rendered, and have never run: the certificate of cert-manager,
//! required anti-affinity, Services of other types, and the probe's `initialDelaySeconds` for
//! Kubernetes before 1.34. No test drains or loses a machine, so the disruption budget is never
//! used. Argo CD, Flux and OpenShift were never tried. The Dockerfile was built only with buildah,
//! on local base images whose `cargo` copied finished binaries.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use clap::Args;

use crate::cargo::{self, Binaries};
use crate::long::baseline;
use crate::package;

/// The groups of scenarios in `scenarios.sh`. Each installs its own release.
const SUITES: [&str; 8] = [
    "lifecycle",
    "copy",
    "upgrade",
    "rendered",
    "rendered-upgrade",
    "manifest",
    "repair",
    "names",
];

/// Install the Helm chart on real pods, and upgrade, scale, copy, break and recover it under writes
///
/// By default, this starts an isolated Kubernetes on this machine. That needs root, Debian, cgroup
/// v1 and micromamba, and downloads its tools to target/pods. No acknowledged write may be lost.
#[derive(Args, Default)]
pub struct Arguments {
    /// Directory of raft-kv and raft-cli [default: build them]
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
    /// Directory of raft-kv and raft-cli of the previous release [default: build them]
    #[arg(long, value_name = "DIR", conflicts_with = "kubeconfig")]
    old_programs: Option<PathBuf>,
    /// Run only this group of scenarios [default: all]
    #[arg(long, value_name = "SUITE", value_parser = SUITES)]
    only: Option<String>,
    /// Use this Kubernetes instead, in new namespaces; needs kubectl and helm. The variable
    /// KUBECONFIG and ~/.kube/config are never used
    #[arg(long, value_name = "FILE", requires = "image")]
    kubeconfig: Option<PathBuf>,
    /// With --kubeconfig: the image of this commit, in a registry that its machines can reach
    #[arg(long, value_name = "NAME:TAG", requires = "kubeconfig")]
    image: Option<String>,
    /// With --kubeconfig: the image of the previous release [default: upgrade only the chart]
    #[arg(long, value_name = "NAME:TAG", requires = "kubeconfig")]
    old_image: Option<String>,
}

/// Runs all scenarios for `cargo xtask long`.
pub(crate) fn long() -> Result<()> {
    run(&Arguments::default())
}

/// Runs the selected scenarios.
///
/// # Errors
/// If a scenario fails, or Kubernetes cannot be started.
pub fn run(arguments: &Arguments) -> Result<()> {
    baseline::export(baseline::PREVIOUS_RELEASE)?;
    let binaries = match &arguments.programs {
        Some(folder) => Binaries::in_folder(folder)?,
        None => Binaries::build_shipped(true)?,
    };
    let binaries_folder = binaries.client.parent().expect("a file is in a directory");

    let mut command = Command::new("bash");
    if let (Some(kubeconfig), Some(image)) = (&arguments.kubeconfig, &arguments.image) {
        let kubeconfig = kubeconfig
            .canonicalize()
            .with_context(|| format!("cannot find {}", kubeconfig.display()))?;
        command.env("KUBECONFIG", kubeconfig).env("IMAGE", image);
        command.env("OLD_IMAGE", arguments.old_image.as_ref().unwrap_or(image));
    } else {
        command.args([script("kubernetes.sh"), "bash".into()]);
        command.env("TOOLS", folder());
        command.env("OLD_IMAGE_ARCHIVE", create_old_image(arguments)?);
        command.env("IMAGE_ARCHIVE", package::image_for_test(binaries_folder)?);
    }

    command.arg(script("scenarios.sh"));
    match &arguments.only {
        Some(suite) => command.arg(suite),
        None => command.args(SUITES),
    };
    command.env(
        "OLD_CHART",
        baseline::source().join("packaging/helm/raft-kv"),
    );
    command.env(
        "OLD_MANIFEST",
        baseline::source().join("docs/kubernetes.yml"),
    );
    command.env("PROGRAMS", std::path::absolute(binaries_folder)?);
    let status = command.status().context("cannot run bash")?;
    ensure!(status.success(), "the test on pods failed ({status})");
    Ok(())
}

/// Creates an image with the binaries of the previous release, and returns the path of its archive.
fn create_old_image(arguments: &Arguments) -> Result<PathBuf> {
    let binaries = if let Some(folder) = &arguments.old_programs {
        Binaries::in_folder(folder)?
    } else {
        // In the usual target directory, this build could replace the binaries of `--programs`.
        let mut build = baseline::cargo_command(&["build", "--locked"], &folder().join("build"));
        Binaries::built_by(
            build
                .args(cargo::BINARY_PACKAGES)
                .args(cargo::SHIPPED_FEATURES),
        )?
    };
    let binaries_folder = binaries.client.parent().expect("a file is in a directory");

    // Creating the next image empties the directory of this one.
    let archive = folder().join("old-image.tar");
    fs::create_dir_all(folder())?;
    fs::copy(package::image_for_test(binaries_folder)?, &archive)?;
    Ok(archive)
}

/// The directory for the tools, and for the build of the previous release.
fn folder() -> PathBuf {
    cargo::workspace_root().join("target/pods")
}

fn script(name: impl AsRef<Path>) -> PathBuf {
    cargo::workspace_root().join("xtask/src/pods").join(name)
}
