//! Tests of the packages.
//!
//! They install the Debian package on a temporary copy of this machine, and use it as an operator
//! would. Nothing on the machine itself changes.

mod container;
mod guide;
mod install;
mod machine_copy;
mod manual;
mod nodes;
mod service;
mod systemd;

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use clap::ValueEnum;

use self::machine_copy::Machine;
use super::{Release, debian, image};

/// How long to wait for something that must happen, on a busy machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Set in the process that has its own mounts.
const OWN_MOUNTS_VARIABLE: &str = "XTASK_PACKAGE_TEST";

/// The programs that only the complete tests need, and their Debian packages.
const TOOLS: [(&str, &str); 6] = [
    ("fish", "fish"),
    ("lintian", "lintian"),
    ("skopeo", "skopeo"),
    ("systemd-nspawn", "systemd-container"),
    ("umoci", "umoci"),
    ("zsh", "zsh"),
];

/// How much to test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Extent {
    /// What CI runs
    Short,
    /// Only the commands of the operations guide, on servers in network namespaces
    Guide,
    /// All that `short` tests, with shells, lintian, a real systemd, and tools for containers
    Full,
}

/// Whether this process has its own mounts.
pub(super) fn has_own_mounts() -> bool {
    std::env::var_os(OWN_MOUNTS_VARIABLE).is_some()
}

/// Starts this binary again with its own mounts and processes. All of them disappear with it, even
/// if it is killed. Returns only if that is impossible.
pub(super) fn rerun_with_own_mounts() -> Result<()> {
    ensure!(
        rustix::process::geteuid().is_root(),
        "only root can install packages; run the tests as root"
    );

    let mut unshare = Command::new("unshare");
    unshare.args(["--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]);
    unshare
        .arg(std::env::current_exe()?)
        .args(std::env::args_os().skip(1));
    Err(anyhow!(unshare.env(OWN_MOUNTS_VARIABLE, "1").exec()).context("cannot run unshare"))
}

/// Fails if a program that the complete tests need is missing.
pub(super) fn ensure_tools_installed() -> Result<()> {
    let is_missing = |tool: &str| Command::new(tool).arg("--version").output().is_err();
    let missing: Vec<&str> = TOOLS
        .into_iter()
        .filter(|(tool, _)| is_missing(tool))
        .map(|(_, package)| package)
        .collect();

    ensure!(
        missing.is_empty(),
        "the complete tests need more tools; run `apt-get install {}`",
        missing.join(" ")
    );
    Ok(())
}

/// Tests the packages.
pub(super) fn run(
    release: &Release,
    extent: Extent,
    debian: Option<&Path>,
    image: Option<&Path>,
) -> Result<()> {
    if extent == Extent::Guide {
        let package = debian.context("the guide needs the Debian package")?;
        return step("the guide works on servers", || {
            guide::works_on_servers(package)
        });
    }
    let full = extent == Extent::Full;

    step("the manual has no errors", || {
        manual::has_no_errors(release)
    })?;

    if let Some(package) = debian {
        test_debian(release, package, full)?;
    }

    if let Some(archive) = image {
        step("the image is the same each time", || {
            is_reproducible(archive, || image::create(release))
        })?;
        if full {
            step("tools accept the image", || {
                container::is_accepted(release, archive)
            })?;
            step("the image forms a cluster with other nodes", || {
                container::works(release)
            })?;
        }
    }

    Ok(())
}

fn test_debian(release: &Release, package: &Path, full: bool) -> Result<()> {
    // Not a `TempDir`: deleting one would also delete the devices that are mounted in it. This
    // process has its own mounts, so nobody else sees this one.
    let machine = Machine::new(Path::new("/mnt"))?;

    step("the package is the same each time", || {
        is_reproducible(package, || debian::create(release, 1))
    })?;
    if full {
        step("lintian finds no errors", || {
            install::satisfies_lintian(release, package)
        })?;
    }

    let before = machine.installed_files()?;
    step("the package installs", || {
        install::installs(&machine, package)
    })?;

    step("the services are valid and restricted", || {
        install::has_safe_services(&machine)
    })?;
    step("system updates restart no node", || {
        install::needrestart_skips_the_service(&machine)
    })?;
    step("the manual is there", || manual::is_found(&machine))?;
    let shells: &[&str] = if full {
        &["bash", "fish", "zsh"]
    } else {
        &["bash"]
    };
    for shell in shells {
        step(&format!("{shell} completes commands"), || {
            manual::completes(&machine, shell)
        })?;
    }

    step("the service reports to systemd", || {
        service::check_systemd_notifications(&machine)
    })?;
    if full {
        step("the services run under systemd", || {
            systemd::runs_services(&machine)
        })?;
    }

    let next = debian::create(release, 2)?;
    step("a cluster survives an upgrade under load", || {
        service::survives_upgrade(&machine, &next)
    })?;

    step("only the data is left", || {
        install::leaves_only_data(&machine, &before)
    })
}

/// Whether the package has the same bytes when it is created again from the same binaries.
fn is_reproducible(package: &Path, create: impl FnOnce() -> Result<PathBuf>) -> Result<()> {
    let first = fs::read(package)?;
    ensure!(first == fs::read(create()?)?, "the second one differs");
    Ok(())
}

/// Runs a test, and prints its name and time.
fn step(name: &str, test: impl FnOnce() -> Result<()>) -> Result<()> {
    let begun = Instant::now();
    test().map_err(|error| error.context(format!("not true: {name}")))?;
    println!("{:>6.1} s  {name}", begun.elapsed().as_secs_f64());
    Ok(())
}
