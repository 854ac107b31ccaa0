//! Compiles test binaries, lists their tests, and runs them.

use std::io::{self, BufRead, BufReader, Read};
use std::num::NonZero;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, Sender};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use xtask_process::Process;

use super::ignore_marks::{Mark, Tier};
use crate::cargo;
use crate::cargo_json::{self, Artifact, Package};
use crate::checks::{all_pass, needs};

/// The binary with real clusters under faults, which `cargo test` does not even compile.
const PROCESS: &str = "process";

/// Most slow tests wait for timers, so more of them run at a time than a small machine has cores.
const THREADS_MIN: usize = 3;

/// A compiled test binary.
pub(crate) struct TestBinary {
    /// The name of its package.
    package: String,
    /// The folder of its package, in which it runs.
    folder: PathBuf,
    /// Its name in the manifest.
    target: String,
    path: PathBuf,
}

pub(crate) struct Test {
    pub(crate) name: String,
    pub(crate) mark: Mark,
}

/// The environment and the timeout of a test binary.
#[derive(Default)]
pub(crate) struct Options {
    pub(crate) environment: Vec<(&'static str, String)>,
    /// Ends a binary that hangs. Its output shows which tests were still running.
    pub(crate) timeout: Option<Duration>,
}

impl TestBinary {
    /// The binaries of `cargo test`.
    pub(crate) fn of_cargo_test() -> Result<Vec<TestBinary>> {
        Self::compile(&["--tests"])
    }

    /// The binary of the process tests.
    pub(crate) fn of_process_tests() -> Result<Vec<TestBinary>> {
        Self::compile(&["--test", PROCESS])
    }

    /// All binaries, compiled with further `options` for cargo. The process tests come last,
    /// because those of the demo replace the `raft-kv` that other tests start.
    pub(crate) fn all(options: &[&str]) -> Result<Vec<TestBinary>> {
        let mut binaries = Self::compile(&[&["--tests"], options].concat())?;
        binaries.extend(Self::compile(&[&["--test", PROCESS], options].concat())?);
        Ok(binaries)
    }

    /// The binaries of one package. Cargo cannot select a single library without changing the
    /// features, so it also compiles the unit tests of the others.
    pub(super) fn of_package(name: &str) -> Result<Vec<TestBinary>> {
        let packages = cargo_json::packages()?;
        let Some(package) = packages.iter().find(|package| package.name == name) else {
            let names = packages.iter().map(|package| package.name.as_str());
            let names = Vec::from_iter(names).join(", ");
            bail!("there is no crate `{name}`; there are {names}");
        };

        let mut targets = Vec::new();
        for target in &package.targets {
            let name = target.name.as_str();
            match target.kind.first().map(String::as_str) {
                Some("test") => targets.extend(["--test", name]),
                Some("bin") if target.test => targets.extend(["--bin", name]),
                Some("lib") if target.test => targets.push("--lib"),
                _ => {}
            }
        }

        let mut binaries = Self::compile(&targets)?;
        binaries.retain(|binary| binary.package == name);
        Ok(binaries)
    }

    /// Compiles the binaries that `cargo test` would run with `targets`.
    fn compile(targets: &[&str]) -> Result<Vec<TestBinary>> {
        let packages = cargo_json::packages()?;
        let mut build = cargo::command(&["test", "--no-run"]);
        let artifacts = cargo_json::artifacts(build.args(targets))?;

        let mut binaries = Vec::new();
        for artifact in &artifacts {
            if artifact.profile.test {
                binaries.push(Self::described_by(artifact, &packages)?);
            }
        }
        binaries.sort_by(|one, other| one.path.cmp(&other.path));
        Ok(binaries)
    }

    fn described_by(artifact: &Artifact, packages: &[Package]) -> Result<TestBinary> {
        let target = &artifact.target.name;
        let package = packages
            .iter()
            .find(|package| package.manifest_path == artifact.manifest_path)
            .with_context(|| format!("the test {target} belongs to no package of the workspace"))?;
        let path = artifact
            .executable
            .clone()
            .with_context(|| format!("cargo names no binary for the test {target}"))?;

        Ok(TestBinary {
            package: package.name.clone(),
            folder: package.folder().to_path_buf(),
            target: target.clone(),
            path,
        })
    }

    /// Whether a file, given from the root of the workspace, is a source or a test of its package.
    pub(crate) fn package_contains(&self, file: &str) -> bool {
        let file = cargo::workspace_root().join(file);
        file.starts_with(self.folder.join("src")) || file.starts_with(self.folder.join("tests"))
    }

    /// All tests of the binary.
    pub(super) fn tests(&self) -> Result<Vec<Test>> {
        let ignored = self.names(&["--list", "--ignored"])?;
        let tier = match self.target.as_str() {
            PROCESS => Tier::Slow,
            _ => Tier::Quick,
        };

        let mut tests = Vec::new();
        for name in self.names(&["--list"])? {
            let mark = if ignored.contains(&name) {
                self.mark_of(&name)?
            } else {
                Mark { tier, needs: None }
            };
            tests.push(Test { name, mark });
        }
        Ok(tests)
    }

    fn mark_of(&self, test: &str) -> Result<Mark> {
        // Only an attempt to run an ignored test prints the reason.
        let printed = self.stdout_of(&["--color", "never", "--exact", test])?;
        let (_, rest) = printed.split_once(" ... ignored, ").unwrap_or_default();
        let reason = rest.lines().next().unwrap_or_default();
        Mark::parse(reason).with_context(|| format!("{}: {test}", self.package))
    }

    fn names(&self, arguments: &[&str]) -> Result<Vec<String>> {
        let printed = self.stdout_of(arguments)?;
        let names = printed
            .lines()
            .filter_map(|line| line.strip_suffix(": test"));
        Ok(names.map(str::to_owned).collect())
    }

    fn stdout_of(&self, arguments: &[&str]) -> Result<String> {
        let shown = self.path.display();
        let output = Command::new(&self.path)
            .args(arguments)
            .output()
            .with_context(|| format!("cannot run {shown}"))?;
        ensure!(output.status.success(), "{shown} cannot list its tests");
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Runs these tests, except those whose [needs] are not met.
    pub(super) fn run(&self, tests: &[Test], options: &Options) -> Result<()> {
        let mut together = Vec::new();
        let mut alone = Vec::new();
        for Test { name, mark } in tests {
            if let Some(needs) = &mark.needs
                && !needs::are_met(&format!("{}: {name}", self.package), needs)?
            {
                continue;
            }

            match mark.tier {
                Tier::Quick | Tier::Slow => together.push(name.as_str()),
                Tier::Alone => alone.push(name.as_str()),
            }
        }

        let cores = thread::available_parallelism().map_or(1, NonZero::get);
        all_pass([
            self.run_on_threads(&together, cores.max(THREADS_MIN), options),
            self.run_on_threads(&alone, 1, options),
        ])
    }

    fn run_on_threads(&self, tests: &[&str], threads: usize, options: &Options) -> Result<()> {
        // Without a name, the binary would run all of its tests.
        if tests.is_empty() {
            return Ok(());
        }
        println!("   {}: {}", self.package, self.path.display());

        let mut command = Command::new(&self.path);
        command.arg(format!("--test-threads={threads}"));
        command.args(["--include-ignored", "--exact"]).args(tests);
        command.envs(options.environment.iter().cloned());
        command.current_dir(&self.folder).stdout(Stdio::piped());
        let mut process = Process::start(&mut command)?;

        let output = process.stdout.take().expect("it is a pipe");
        let (sender, lines) = mpsc::channel();
        thread::spawn(move || show(output, &sender));
        let status = process
            .wait(options.timeout.unwrap_or(Duration::MAX))
            .with_context(|| format!("a test of {} hangs", self.package))?;

        // A process that a test has left behind may keep the pipe open.
        let deadline = Instant::now() + Duration::from_secs(5);
        let time_left = || deadline.checked_duration_since(Instant::now());
        let next = || lines.recv_timeout(time_left()?).ok();
        let output: String = std::iter::from_fn(next).collect();

        // The output of a whole CI run is long, so the error repeats why the tests have failed.
        let (names, panics): (Vec<_>, String) = (failures_in(&output).into_iter())
            .map(|failure| (failure.test, failure.panic))
            .unzip();
        ensure!(
            status.success(),
            "the tests of {} ended with {status}.\n{panics}To repeat those that failed:\n  {}",
            self.package,
            self.command_for(&names, options)
        );
        Ok(())
    }

    /// The command that runs some tests again.
    fn command_for(&self, tests: &[String], options: &Options) -> String {
        let mut words = Vec::new();
        for (name, value) in &options.environment {
            words.push(format!("{name}={value}"));
        }
        words.push(format!("cargo xtask test -p {}", self.package));
        words.extend_from_slice(tests);
        words.join(" ")
    }
}

/// A test that has failed.
#[derive(Debug, PartialEq)]
struct Failure {
    test: String,
    /// The location of its first panic and the first line of the message. Empty without a panic.
    panic: String,
}

/// The failures that the output of a test binary reports.
fn failures_in(output: &str) -> Vec<Failure> {
    let reports = output
        .split("\n---- ")
        .skip(1)
        .filter_map(|report| report.split_once(" stdout ----\n"));

    let failures = reports.map(|(test, printed)| {
        let panic = printed
            .lines()
            .skip_while(|line| !line.contains(" panicked at "));
        Failure {
            test: test.to_owned(),
            panic: panic.take(2).flat_map(|line| ["  ", line, "\n"]).collect(),
        }
    });
    failures.collect()
}

/// Shows the output of a test binary, and sends a copy of each line.
fn show(output: impl Read, lines: &Sender<String>) -> io::Result<()> {
    for line in BufReader::new(output).split(b'\n') {
        let line = String::from_utf8_lossy(&line?).into_owned();
        println!("{line}");

        // Nobody listens after a timeout.
        let _ = lines.send(line + "\n");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_failed_test_is_reported_with_only_its_own_panic() {
        let output = "\
failures:

---- returns stdout ----
Error: refused

---- panics stdout ----
seed 7
thread 'panics' panicked at a.rs:1:2:
too few
the log of node 1
";
        let expected = [
            ("returns", ""),
            (
                "panics",
                "  thread 'panics' panicked at a.rs:1:2:\n  too few\n",
            ),
        ];
        let expected = expected.map(|(test, panic)| Failure {
            test: test.into(),
            panic: panic.into(),
        });
        assert_eq!(failures_in(output), expected);
    }
}
