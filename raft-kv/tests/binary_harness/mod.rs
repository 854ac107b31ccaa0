//! Test harness that runs the `raft-kv` binary, either to completion or as a node.
#![allow(dead_code, reason = "not every test file needs all of it")]

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use rustix::thread::{CapabilitySet, CapabilitySets, set_capabilities, set_no_new_privs};
use xtask_process::{Process, Signal, hermetic_command};

pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn command() -> Command {
    let mut command = hermetic_command(env!("CARGO_BIN_EXE_raft-kv"));
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// Runs the binary and returns its output. Panics if the process does not exit.
pub(crate) fn run(arguments: &[&str]) -> Output {
    let child = command().args(arguments).spawn().unwrap();
    finish(child)
}

pub(crate) fn finish(child: Child) -> Output {
    Process::from(child).finish(WAIT_TIMEOUT).unwrap()
}

/// The last line on standard error, without hints. It must be the only one that starts with
/// `error:`.
pub(crate) fn error_of(output: &Output) -> String {
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    let last = text
        .lines()
        .rfind(|line| !line.starts_with("hint: "))
        .unwrap_or_default()
        .to_owned();
    assert!(last.starts_with("error: "), "{text}");
    assert_eq!(
        text.lines()
            .filter(|line| line.starts_with("error"))
            .count(),
        1,
        "{text}"
    );
    last
}

pub(crate) fn assert_fails(arguments: &[&str], status: i32, expected_text: &[&str]) {
    let output = run(arguments);
    let output_text = error_of(&output);
    assert_eq!(
        output.status.code(),
        Some(status),
        "{arguments:?}: {output_text}"
    );
    for word in expected_text {
        assert!(
            output_text.contains(word),
            "{word:?} is not in {output_text:?}"
        );
    }
}

/// A running node, with its log.
pub(crate) struct Node {
    pub(crate) process: Process,
    lines: mpsc::Receiver<String>,
}

impl Node {
    pub(crate) fn start(arguments: &[&str]) -> Self {
        Self::spawn(command().args(arguments))
    }

    pub(crate) fn spawn(command: &mut Command) -> Self {
        let mut process = Process::start(command.stdin(Stdio::piped())).unwrap();
        let (sender, lines) = mpsc::channel();
        // The test may have redirected standard error.
        if let Some(stderr) = process.stderr.take() {
            let mut lines = BufReader::new(stderr).lines().map_while(Result::ok);
            std::thread::spawn(move || lines.try_for_each(|line| sender.send(line)));
        }
        Self { process, lines }
    }

    /// Waits for a log line that contains `text`, and returns it.
    pub(crate) fn wait_for_log_line(&self, text: &str) -> String {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        let mut seen = String::new();
        while let Ok(line) = self
            .lines
            .recv_timeout(deadline.saturating_duration_since(Instant::now()))
        {
            if line.contains(text) {
                return line;
            }
            seen.push_str(&line);
            seen.push('\n');
        }
        panic!("it never said {text:?}:\n{seen}");
    }

    /// All further log lines, up to the end of the node.
    pub(crate) fn remaining_log_lines(&self) -> Vec<String> {
        self.lines.iter().collect()
    }

    pub(crate) fn signal(&self, signal: Signal) {
        self.process.signal(signal).unwrap();
    }

    /// Waits for the process to exit. Returns its exit status, or None if a signal has ended it.
    pub(crate) fn wait_for_exit(self) -> Option<i32> {
        self.process.finish(WAIT_TIMEOUT).unwrap().status.code()
    }
}

/// The arguments of a one-node cluster.
pub(crate) fn single_node_arguments(dir: &Path, port: u16) -> Vec<String> {
    let dir = dir.to_str().unwrap();
    [
        "serve",
        "--id",
        "1",
        "--data-dir",
        dir,
        "--cluster",
        &format!("1=127.0.0.1:{port}"),
        "--election-timeout",
        "300ms",
    ]
    .into_iter()
    .map(String::from)
    .collect()
}

pub(crate) fn start(arguments: &[String]) -> Node {
    Node::start(&arguments.iter().map(String::as_str).collect::<Vec<_>>())
}

pub(crate) fn assert_fails_with(arguments: &[String], status: i32, expected_text: &[&str]) {
    assert_fails(
        &arguments.iter().map(String::as_str).collect::<Vec<_>>(),
        status,
        expected_text,
    );
}

/// Runs a command that has to obey the permissions of files, even if root runs the tests.
///
/// The command keeps the current user, because no other user may be able to reach the temporary
/// directory.
pub(crate) fn run_unprivileged(command: &mut Command) -> Output {
    // Capabilities belong to a thread, so the caller keeps its own.
    let child = std::thread::scope(|scope| {
        let starter = scope.spawn(|| {
            let none = CapabilitySet::empty();
            let sets = CapabilitySets {
                effective: none,
                permitted: none,
                inheritable: none,
            };
            set_capabilities(None, sets).unwrap();
            // Otherwise, a child of root would get all capabilities again.
            set_no_new_privs(true).unwrap();

            command.spawn().unwrap()
        });
        starter.join().unwrap()
    });
    finish(child)
}
