//! Runs test programs.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use super::{TESTED, needs};
use crate::cargo;

/// A compiled test program.
///
/// For only some packages, `cargo test` would choose other features, and compile the dependencies
/// again. So the programs of all packages are compiled, and some of them are run.
pub(super) struct TestProgram {
    /// The folder of its package in this workspace.
    pub(super) package: PathBuf,
    path: PathBuf,
}

impl TestProgram {
    /// Compiles the programs that `cargo test` would run with `targets`.
    pub(super) fn compile(targets: &[&str]) -> Result<Vec<TestProgram>> {
        let mut build = cargo::command(&["test", "--no-run"]);
        let artifacts = cargo::artifacts(build.args(targets).args(TESTED))?;
        let tests = artifacts.iter().filter_map(|artifact| {
            if !artifact.pointer("/profile/test")?.as_bool()? {
                return None;
            }
            let path = |name| artifact.get(name)?.as_str().map(PathBuf::from);
            let manifest = path("manifest_path")?;
            let folder = manifest.parent()?;
            let package = folder.strip_prefix(cargo::workspace_root());
            Some(TestProgram {
                package: package.unwrap_or(folder).to_path_buf(),
                path: path("executable")?,
            })
        });
        Ok(tests.collect())
    }

    /// Runs the tests that a filter selects, except those whose [needs] are not met.
    ///
    /// Ends them if they hang. The limit is ten times what the slowest program takes on a slow
    /// machine. The output shows which tests were still running.
    pub(super) fn run(&self, filter: &[&str], environment: &[(&str, &str)]) -> Result<()> {
        println!("   {} {}", self.path.display(), filter.join(" "));
        let tests = self.runnable(filter)?;
        // Without a name, the program would run all of its tests.
        if tests.is_empty() {
            return Ok(());
        }

        let mut command = Command::new("env");
        // Other systems may not have `timeout`.
        if cfg!(target_os = "linux") {
            command.args(["timeout", "--foreground", "900"]);
        }
        command.arg(&self.path);
        command.args(["--include-ignored", "--exact"]).args(tests);
        command.envs(environment.iter().copied());
        command.current_dir(cargo::workspace_root().join(&self.package));

        let status = command.status().context("cannot run the tests")?;
        ensure!(
            status.success(),
            "a test of {} failed, or was still running after 15 minutes (status 124): {status}",
            self.package.display()
        );
        Ok(())
    }

    /// The names of the tests that a filter selects, and that can run on this machine.
    fn runnable(&self, filter: &[&str]) -> Result<Vec<String>> {
        let mut tests = self.list(filter)?;

        for test in self.list(&[filter, &["--ignored"]].concat())? {
            // Only an attempt to run an ignored test prints the reason.
            let printed = self.printed(&["--color", "never", "--exact", &test])?;
            let needs = needs_in(&printed)
                .with_context(|| format!("{test} is ignored, but does not say what it needs"))?;

            if !needs::are_met(&format!("{}: {test}", self.package.display()), needs)? {
                tests.retain(|other| *other != test);
            }
        }
        Ok(tests)
    }

    fn list(&self, filter: &[&str]) -> Result<Vec<String>> {
        let printed = self.printed(&[&["--list"], filter].concat())?;
        let names = printed
            .lines()
            .filter_map(|line| line.strip_suffix(": test"));
        Ok(names.map(str::to_owned).collect())
    }

    fn printed(&self, arguments: &[&str]) -> Result<String> {
        let shown = self.path.display();
        let output = Command::new(&self.path).args(arguments).output();
        let output = output.with_context(|| format!("cannot run {shown}"))?;
        ensure!(output.status.success(), "{shown} cannot list its tests");
        Ok(String::from_utf8(output.stdout)?)
    }
}

/// What an ignored test needs, according to the output of its program.
fn needs_in(printed: &str) -> Option<&str> {
    let (_, rest) = printed.split_once(" ... ignored, needs ")?;
    rest.lines().next()
}
