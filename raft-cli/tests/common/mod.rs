//! Helpers that run `raft-cli`, with or without a fake cluster, and assert on its output.

#![allow(dead_code, reason = "each test file uses its own part")]

use std::io::Write;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use raft_kv::client::{Client, Options};
use raft_kv::fake::FakeCluster;
use serde_json::Value;
use tokio::runtime::Runtime;
use xtask_process::hermetic_command;

/// The timeout for an event that must happen. It is long enough for a busy machine.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The `--timeout` for tests that let it expire. After a stall of two seconds, the client still has
/// time to send its request, and to learn why the request fails.
pub(crate) const SHORT_TIMEOUT: &str = "3s";

/// Waits until a condition holds.
pub(crate) fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(
            started.elapsed() < WAIT_TIMEOUT,
            "timed out waiting until {description}"
        );
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Checks all cases at the same time, so that their timeouts do not add up.
pub(crate) fn in_parallel<T: Send>(cases: impl IntoIterator<Item = T>, check: impl Fn(T) + Sync) {
    std::thread::scope(|scope| {
        for case in cases {
            scope.spawn(|| check(case));
        }
    });
}

/// A fake cluster, and its runtime.
pub(crate) struct TestEnv {
    pub(crate) runtime: Runtime,
    pub(crate) cluster: FakeCluster,
}

impl TestEnv {
    pub(crate) fn new(nodes: u64) -> TestEnv {
        // The nodes of all tests share the limits of this process.
        xtask_process::raise_soft_limits();

        let runtime = Runtime::new().unwrap();
        let cluster = runtime.block_on(FakeCluster::start(nodes));
        TestEnv { runtime, cluster }
    }

    /// The value of `--endpoints`.
    pub(crate) fn endpoints(&self) -> String {
        self.cluster.endpoints().join(",")
    }

    /// A client in the same runtime as the cluster.
    pub(crate) fn client(&self) -> Client {
        let _guard = self.runtime.enter();
        let mut options = Options::default();
        options.timeout = WAIT_TIMEOUT;
        Client::connect(self.cluster.endpoints(), options).unwrap()
    }

    /// Runs `raft-cli` with these arguments.
    pub(crate) fn run_cli(&self, arguments: &[&str]) -> CliOutput {
        self.run_with_input(cli_command().args(arguments), "")
    }

    pub(crate) fn run_with_input(&self, command: &mut Command, input: &str) -> CliOutput {
        run_with_input(command.env("RAFT_ENDPOINTS", self.endpoints()), input)
    }

    /// Creates a `raft-cli` command for this cluster, which the test starts itself.
    pub(crate) fn cli_command(&self, arguments: &[&str]) -> Command {
        let mut command = cli_command();
        command
            .args(arguments)
            .env("RAFT_ENDPOINTS", self.endpoints());
        command
    }

    pub(crate) fn run_shell(&self, arguments: &[&str], input: &str) -> CliOutput {
        self.run_with_input(cli_command().args(arguments).arg("shell"), input)
    }
}

/// The exit status and the output of a finished process.
#[derive(Debug)]
pub(crate) struct CliOutput {
    /// The command line, for the message of a failed assertion.
    command_line: String,
    pub(crate) status: i32,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
    pub(crate) stdout_bytes: Vec<u8>,
}

impl CliOutput {
    /// Parses each line of standard output as JSON.
    pub(crate) fn json_lines(&self) -> Vec<Value> {
        self.stdout
            .lines()
            .map(|line| serde_json::from_str(line).unwrap_or_else(|e| panic!("{e}: {line}")))
            .collect()
    }

    #[track_caller]
    pub(crate) fn assert_exit_code(&self, status: i32) -> &CliOutput {
        assert_eq!(
            self.status, status,
            "{}: {}",
            self.command_line, self.stderr
        );
        self
    }

    /// Asserts that the command failed with this status, and without output.
    #[track_caller]
    pub(crate) fn assert_fails_with(&self, status: i32) -> &CliOutput {
        assert_eq!(
            self.assert_exit_code(status).stdout,
            "",
            "{}",
            self.command_line
        );
        self
    }

    /// Asserts that the command succeeded without output, and with this note on standard error.
    #[track_caller]
    pub(crate) fn assert_only_note(&self, text: &str) -> &CliOutput {
        self.assert_fails_with(0).assert_stderr_has(text)
    }

    /// Asserts that standard error contains this text.
    #[track_caller]
    pub(crate) fn assert_stderr_has(&self, text: &str) -> &CliOutput {
        assert!(
            self.stderr.contains(text),
            "{}: {}",
            self.command_line,
            self.stderr
        );
        self
    }

    /// Asserts that standard error starts with this text.
    #[track_caller]
    pub(crate) fn assert_stderr_starts_with(&self, text: &str) -> &CliOutput {
        assert!(
            self.stderr.starts_with(text),
            "{}: {}",
            self.command_line,
            self.stderr
        );
        self
    }

    /// Asserts that the command succeeded with this output.
    #[track_caller]
    pub(crate) fn assert_prints(self, out: &str) -> CliOutput {
        assert_eq!(
            (self.status, self.stdout.as_str(), self.stderr.as_str()),
            (0, out, "")
        );
        self
    }
}

/// Creates a command that runs `raft-cli` with a long timeout.
pub(crate) fn cli_command() -> Command {
    let mut command = hermetic_command(env!("CARGO_BIN_EXE_raft-cli"));
    command.env("RAFT_TIMEOUT", format!("{}s", WAIT_TIMEOUT.as_secs()));
    command
}

/// The path of `raft-cli`, quoted for a shell script.
pub(crate) fn quoted_binary_path() -> String {
    shell_words::quote(env!("CARGO_BIN_EXE_raft-cli")).into_owned()
}

/// Runs `raft-cli` without a fake cluster.
pub(crate) fn run_without_cluster(arguments: &[&str]) -> CliOutput {
    run_with_input(cli_command().args(arguments), "")
}

/// Asserts that `raft-cli check` finds no replica divergence. Retries while a member responds too
/// late.
pub(crate) fn assert_no_divergence(options: &[&str]) {
    wait_until("all members were compared", || {
        let result = run_without_cluster(&[options, &["-o", "json", "check"]].concat());
        if result.status == 6 {
            return false;
        }
        assert_eq!(result.assert_exit_code(0).json_lines()[0]["equal"], true);
        true
    });
}

/// Splits a command line at its spaces. Quotes have no special meaning.
pub(crate) fn split_words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

pub(crate) fn run_with_input(command: &mut Command, input: &str) -> CliOutput {
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    // This fails if the process has ended without reading its input.
    let _ = child.stdin.take().unwrap().write_all(input.as_bytes());
    let Output {
        status,
        stdout,
        stderr,
    } = child.wait_with_output().unwrap();
    CliOutput {
        command_line: format!("{command:?}"),
        status: status.code().expect("a signal ended it"),
        stdout: String::from_utf8_lossy(&stdout).into_owned(),
        stderr: String::from_utf8(stderr).unwrap(),
        stdout_bytes: stdout,
    }
}
