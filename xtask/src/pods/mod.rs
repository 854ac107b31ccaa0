//! `cargo xtask pods`: the Helm chart and the container image on real pods.
//!
//! `kubernetes.sh` starts an isolated Kubernetes, `scenarios.sh` has the tests, and `manifest.sh`
//! renders `docs/kubernetes.yml`.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use clap::Args;

use crate::cargo::{self, Binaries};
use crate::package;

/// Install the Helm chart on real pods, and upgrade, scale, break and recover it under writes
///
/// By default, this starts an isolated Kubernetes on this machine. That needs root, Debian, cgroup
/// v1 and micromamba, and downloads its tools to target/pods. No acknowledged write may be lost.
#[derive(Args, Default)]
pub struct Arguments {
    /// Directory of raft-kv and raft-cli [default: build them]
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
    /// Use this Kubernetes instead, in two new namespaces; needs kubectl and helm. The variable
    /// KUBECONFIG and ~/.kube/config are never used
    #[arg(long, value_name = "FILE", requires = "image")]
    kubeconfig: Option<PathBuf>,
    /// With --kubeconfig: the image of this commit, in a registry that its machines can reach
    #[arg(long, value_name = "NAME:TAG", requires = "kubeconfig")]
    image: Option<String>,
}

/// Makes the run of the long checks.
pub(crate) fn long() -> Result<()> {
    run(&Arguments::default())
}

/// Runs all scenarios.
///
/// # Errors
/// If a scenario fails, or Kubernetes cannot be started.
pub fn run(arguments: &Arguments) -> Result<()> {
    let binaries = match &arguments.programs {
        Some(folder) => Binaries::in_folder(folder)?,
        None => Binaries::build_shipped(true)?,
    };
    let programs = binaries.client.parent().expect("a file is in a directory");

    let mut command = Command::new("bash");
    if let (Some(kubeconfig), Some(image)) = (&arguments.kubeconfig, &arguments.image) {
        let kubeconfig = kubeconfig
            .canonicalize()
            .with_context(|| format!("cannot find {}", kubeconfig.display()))?;
        command.env("KUBECONFIG", kubeconfig).env("IMAGE", image);
    } else {
        command.args([script("kubernetes.sh"), "bash".into()]);
        command.env("TOOLS", cargo::workspace_root().join("target/pods"));
        command.env("IMAGE_ARCHIVE", package::image_for_test(programs)?);
    }

    command.arg(script("scenarios.sh"));
    command.env("PROGRAMS", std::path::absolute(programs)?);
    let status = command.status().context("cannot run bash")?;
    ensure!(status.success(), "the test on pods failed ({status})");
    Ok(())
}

fn script(name: impl AsRef<Path>) -> PathBuf {
    cargo::workspace_root().join("xtask/src/pods").join(name)
}
