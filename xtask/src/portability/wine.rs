//! Runs binaries for Windows under Wine.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

use super::{cargo_for, is_installed, run_to_success, target_dir};
use crate::cargo;
use crate::local::free_ports;

/// The target for Windows that Linux can link.
pub(super) const WINDOWS: &str = "x86_64-pc-windows-gnu";

/// An installation of Wine in the target directory. Dropping it ends its processes.
pub(super) struct Wine {
    prefix: PathBuf,
}

impl Wine {
    /// Creates the installation, unless an earlier run has done so.
    pub(super) fn prepare() -> Result<Wine> {
        let wine = Wine {
            prefix: target_dir().join("wine"),
        };

        // Each Rust binary needs this library.
        let library = wine
            .prefix
            .join("drive_c/windows/system32/bcryptprimitives.dll");
        if !library.exists() {
            fs::create_dir_all(&wine.prefix)
                .with_context(|| format!("cannot make {}", wine.prefix.display()))?;
            run_to_success(wine.command("wine").args(["wineboot", "--init"]))?;
        }

        // Wine 8 lacks it.
        if !library.exists() {
            let mut gcc = Command::new("x86_64-w64-mingw32-gcc");
            gcc.arg(source("bcryptprimitives.c"));
            run_to_success(gcc.args(["-shared", "-ladvapi32", "-o"]).arg(library))?;
        }
        Ok(wine)
    }

    /// Makes a command and its children use this installation.
    pub(super) fn configure<'a>(&self, command: &'a mut Command) -> &'a mut Command {
        command
            .env("WINEPREFIX", &self.prefix)
            .env("WINEDEBUG", "-all")
            // Do not offer to download .NET and a browser.
            .env("WINEDLLOVERRIDES", "mscoree,mshtml=")
            .stdin(Stdio::null())
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        self.configure(&mut command);
        command
    }

    /// Creates the command that runs a script of the demo, in `folder`.
    fn demo(&self, folder: &Path, port: u16, script: &str) -> Command {
        let binaries_folder = target_dir().join(WINDOWS).join("debug");

        let mut demo = self.command("wine");
        demo.arg(binaries_folder.join("xtask-cluster.exe"));
        demo.args(["--programs", &windows_path(&binaries_folder)]);
        demo.args(["--data-dir", &windows_path(&folder.join("cluster"))]);
        demo.args(["--base-port", &port.to_string()]);
        demo.args(["--script", &windows_path(&source(script))]);
        demo.current_dir(folder);
        demo
    }
}

impl Drop for Wine {
    fn drop(&mut self) {
        // This fails if no process is left.
        let _ = self.command("wineserver").arg("--kill").status();
    }
}

/// Builds the demo, the server and raft-cli for Windows, and breaks a cluster with them.
pub(super) fn demo() -> Result<()> {
    if !is_installed("the demo under Wine", WINDOWS, "mingw, wine")? {
        return Ok(());
    }

    let mut build = cargo_for(WINDOWS, "build");
    build.args(cargo::BINARY_PACKAGES);
    run_to_success(build.args(["--package=xtask-cluster", "--bins"]))?;

    // The logs stay there after a failure.
    let folder = target_dir().join("wine-demo");
    let _ = fs::remove_dir_all(&folder);
    fs::create_dir(&folder).with_context(|| format!("cannot make {}", folder.display()))?;

    let wine = Wine::prepare()?;
    let port = *free_ports(4)?.first().context("there is no free port")?;
    run_to_success(&mut wine.demo(&folder, port, "faults.txt"))?;
    pause_is_rejected(&mut wine.demo(&folder, port, "pause.txt"))
}

/// Checks that the demo starts again with its data, and then explains why it cannot pause a node.
fn pause_is_rejected(demo: &mut Command) -> Result<()> {
    let output = demo.output().context("cannot run wine")?;
    let events = String::from_utf8_lossy(&output.stderr);

    ensure!(
        output.status.code() == Some(1) && events.contains("Windows cannot pause a process"),
        "the demo did not refuse to pause a node ({}):\n{events}",
        output.status
    );
    ensure!(
        !events.contains("was killed"),
        "the nodes did not stop gracefully:\n{events}"
    );
    Ok(())
}

/// A file beside this one.
fn source(name: &str) -> PathBuf {
    let folder = cargo::workspace_root().join("xtask/src/portability");
    folder.join(name)
}

/// The name of an absolute path under Wine, which shows the root as drive Z.
fn windows_path(path: &Path) -> String {
    format!("Z:{}", path.display()).replace('/', "\\")
}
