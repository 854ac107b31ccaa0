//! Runs the named checks, called *parts*, of which `ci`, `long` and `portability` consist.
//!
//! A part runs in a process of its own, which reports an [`Outcome`] in a file. So its CPU time is
//! known, and not even its crash keeps the next part from running.

pub(crate) mod needs;
mod stage;
mod summary;

use std::fs::{self, File};
use std::io::{self, IsTerminal};
use std::os::unix::process::{CommandExt, parent_id};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::LazyLock;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Args;
use serde::{Deserialize, Serialize};
use xtask_process::{Signal, signal_group, usage};

use self::needs::SkippedCheck;
pub(crate) use self::stage::Stage;
pub(crate) use self::summary::{HEADINGS, conclude, print_table};

/// A check that can run alone.
pub(crate) struct Part<Run = fn() -> Result<()>> {
    pub(crate) name: &'static str,
    pub(crate) description: &'static str,
    pub(crate) run: Run,
}

// The options that choose parts. A doc comment would replace the help of each command.
#[derive(Args)]
pub(crate) struct Selection {
    /// Run only these parts
    #[arg(long, value_name = "PART,...", value_delimiter = ',')]
    only: Vec<String>,
    /// Leave out these parts
    #[arg(long, value_name = "PART,...", value_delimiter = ',')]
    skip: Vec<String>,
    /// List the parts
    #[arg(long)]
    list: bool,
    /// Run one part in this process, and write its outcome to this file
    #[arg(long, hide = true, requires = "only")]
    report_to: Option<PathBuf>,
}

/// The task that the command line gives to this process.
pub(crate) enum Task<'a, Run> {
    /// Call [`list`].
    List,
    /// Start a process for each of these parts.
    Start(Vec<&'a Part<Run>>),
    /// This is the process of a part: call [`report`] with this file.
    Report(&'a Part<Run>, &'a Path),
}

impl Selection {
    /// # Errors
    /// A part is unknown, or none is selected.
    pub(crate) fn task<'a, Run>(&'a self, parts: &'a [Part<Run>]) -> Result<Task<'a, Run>> {
        if self.list {
            return Ok(Task::List);
        }

        let known: Vec<&str> = parts.iter().map(|part| part.name).collect();
        for name in self.only.iter().chain(&self.skip) {
            ensure!(
                known.contains(&name.as_str()),
                "there is no part `{name}`; there are {}",
                known.join(", ")
            );
        }

        let selected: Vec<_> = parts
            .iter()
            .filter(|part| self.selects(part.name))
            .collect();
        let first = selected.first().context("--skip leaves no part to run")?;
        Ok(match &self.report_to {
            Some(file) => Task::Report(first, file),
            None => Task::Start(selected),
        })
    }

    fn selects(&self, part: &str) -> bool {
        let is_in = |names: &[String]| names.iter().any(|name| name == part);
        (self.only.is_empty() || is_in(&self.only)) && !is_in(&self.skip)
    }
}

/// How a part has ended.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Outcome {
    pub(crate) name: String,
    pub(crate) error: Option<String>,
    not_run: Vec<SkippedCheck>,
    elapsed: Duration,
    /// The CPU time of the part. Only Linux measures it.
    #[serde(rename = "processor_time")]
    cpu_time: Option<Duration>,
}

impl Outcome {
    /// Whether all of the part has run and passed.
    pub(crate) fn is_ok(&self) -> bool {
        self.error.is_none() && self.not_run.is_empty()
    }
}

/// How a part shares the machine and the terminal.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Mode {
    Foreground,
    /// At low priority. The output is shown at the end, so that it does not mix with other output.
    Background,
}

impl<Run> Part<Run> {
    /// Runs the part in a new process, and waits for it. `command` has the words after
    /// `cargo xtask`.
    pub(crate) fn start(&self, command: &[&str], mode: Mode) -> Outcome {
        let crashed = |error| Outcome {
            name: self.name.to_owned(),
            error: Some(format!("{error:#}")),
            ..Outcome::default()
        };
        self.try_start(command, mode).unwrap_or_else(crashed)
    }

    fn try_start(&self, command: &[&str], mode: Mode) -> Result<Outcome> {
        // Read the path only once, because Linux reports another one after cargo has replaced the
        // file.
        static XTASK: LazyLock<PathBuf> =
            LazyLock::new(|| std::env::current_exe().expect("this program has a path"));

        let folder = tempfile::tempdir().context("cannot create a temporary folder")?;
        let report = folder.path().join("outcome");
        let log = folder.path().join("log");

        let mut process = match mode {
            Mode::Foreground => {
                println!("── {}: {}", self.name, self.description);
                Command::new(&*XTASK)
            }
            Mode::Background => in_background(&XTASK, File::create(&log)?)?,
        };
        process.args(command).args(["--only", self.name]);
        process.arg("--report-to").arg(&report);
        let ended = run_to_its_end(&mut process);

        if mode == Mode::Background {
            let output = fs::read(&log)?;
            let output = String::from_utf8_lossy(&output);
            let Part {
                name, description, ..
            } = self;
            println!("── {name}, from the background: {description}\n{output}── end of {name}");
        }

        ended?;
        Ok(serde_json::from_slice(&fs::read(&report)?)?)
    }
}

/// Runs the process of a part. At a terminal, it stays in our process group, so that Ctrl-C and
/// Ctrl-Z reach it. Elsewhere it gets a group of its own, which ends with the part or the command.
fn run_to_its_end(command: &mut Command) -> Result<()> {
    if !io::stdin().is_terminal() {
        command.process_group(0);
    }
    let mut process = command.stdin(Stdio::null()).spawn()?;
    let status = process.wait()?;

    // Usually, nothing is left. But a test that hangs cannot stop its servers.
    let _ = signal_group(process.id(), Signal::KILL);
    ensure!(status.success(), "its process ended with {status}");
    Ok(())
}

fn in_background(binary: &Path, log: File) -> Result<Command> {
    let mut command = Command::new("nice");
    command.args(["-n", "15"]).arg(binary);
    command.stdout(log.try_clone()?).stderr(log);
    Ok(command)
}

/// Runs a part in this process, and writes its outcome to a file.
pub(crate) fn report(name: &str, file: &Path, run: impl FnOnce() -> Result<()>) -> Result<()> {
    end_with_parent();

    let begun = Instant::now();
    let result = run();
    let not_run = needs::take_skipped();

    let result = result.and(needs::fail_in_ci_if_skipped(&not_run));
    let error = result.err().map(|error| format!("{error:#}"));
    if let Some(error) = &error {
        eprintln!("error: {error}");
    }

    let outcome = Outcome {
        name: name.to_owned(),
        error,
        not_run,
        elapsed: begun.elapsed(),
        cpu_time: usage::cpu_time_with_children(std::process::id()).ok(),
    };
    fs::write(file, serde_json::to_vec(&outcome)?)
        .with_context(|| format!("cannot write {}", file.display()))
}

/// Ends the process group of this part when the command has ended, even by `kill -9`.
fn end_with_parent() {
    let parent = parent_id();
    thread::spawn(move || {
        while parent_id() == parent {
            thread::sleep(Duration::from_millis(100));
        }
        signal_group(std::process::id(), Signal::TERM)
    });
}

/// Prints what each part checks.
pub(crate) fn list<Run>(parts: &[Part<Run>]) {
    for part in parts {
        println!("{:<12}  {}", part.name, part.description);
    }
}

/// Runs a program that must succeed.
pub(crate) fn run_to_success(command: &mut Command) -> Result<()> {
    let program = command.get_program().display().to_string();
    let status = command
        .status()
        .with_context(|| format!("cannot run {program}"))?;

    ensure!(status.success(), "{program} ended with {status}; see above");
    Ok(())
}

/// Runs all steps, also after a failure, and combines their errors.
pub(crate) fn all_pass(steps: impl IntoIterator<Item = Result<()>>) -> Result<()> {
    let errors = steps.into_iter().filter_map(Result::err);
    let errors: Vec<String> = errors.map(|error| format!("{error:#}")).collect();
    ensure!(errors.is_empty(), "{}", errors.join("\n"));
    Ok(())
}
