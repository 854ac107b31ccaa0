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
pub(crate) fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    let started = Instant::now();
    while !holds() {
        assert!(
            started.elapsed() < WAIT_TIMEOUT,
            "timed out waiting until {what}"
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
pub(crate) struct World {
    pub(crate) runtime: Runtime,
    pub(crate) cluster: FakeCluster,
}

impl World {
    pub(crate) fn new(nodes: u64) -> World {
        // The nodes of all tests share the limits of this process.
        xtask_process::raise_soft_limits();

        let runtime = Runtime::new().unwrap();
        let cluster = runtime.block_on(FakeCluster::start(nodes));
        World { runtime, cluster }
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
    pub(crate) fn cli(&self, arguments: &[&str]) -> Ran {
        self.run(command().args(arguments), "")
    }

    pub(crate) fn run(&self, command: &mut Command, input: &str) -> Ran {
        run(command.env("RAFT_ENDPOINTS", self.endpoints()), input)
    }

    /// Creates a `raft-cli` command for this cluster, which the test starts itself.
    pub(crate) fn command(&self, arguments: &[&str]) -> Command {
        let mut command = command();
        command
            .args(arguments)
            .env("RAFT_ENDPOINTS", self.endpoints());
        command
    }

    pub(crate) fn shell(&self, arguments: &[&str], input: &str) -> Ran {
        self.run(command().args(arguments).arg("shell"), input)
    }
}

/// The exit status and the output of a finished process.
#[derive(Debug)]
pub(crate) struct Ran {
    /// The command line, for the message of a failed assertion.
    command: String,
    pub(crate) status: i32,
    pub(crate) out: String,
    pub(crate) err: String,
    pub(crate) raw: Vec<u8>,
}

impl Ran {
    /// Parses each line of standard output as JSON.
    pub(crate) fn json(&self) -> Vec<Value> {
        self.out
            .lines()
            .map(|line| serde_json::from_str(line).unwrap_or_else(|e| panic!("{e}: {line}")))
            .collect()
    }

    #[track_caller]
    pub(crate) fn exits(&self, status: i32) -> &Ran {
        assert_eq!(self.status, status, "{}: {}", self.command, self.err);
        self
    }

    /// Asserts that the command failed with this status, and without output.
    #[track_caller]
    pub(crate) fn fails(&self, status: i32) -> &Ran {
        assert_eq!(self.exits(status).out, "", "{}", self.command);
        self
    }

    /// Asserts that the command succeeded without output, and with this note on standard error.
    #[track_caller]
    pub(crate) fn only_notes(&self, text: &str) -> &Ran {
        self.fails(0).says(text)
    }

    /// Asserts that standard error contains this text.
    #[track_caller]
    pub(crate) fn says(&self, text: &str) -> &Ran {
        assert!(self.err.contains(text), "{}: {}", self.command, self.err);
        self
    }

    /// Asserts that standard error starts with this text.
    #[track_caller]
    pub(crate) fn says_first(&self, text: &str) -> &Ran {
        assert!(self.err.starts_with(text), "{}: {}", self.command, self.err);
        self
    }

    /// Asserts that the command succeeded with this output.
    #[track_caller]
    pub(crate) fn ok(self, out: &str) -> Ran {
        assert_eq!(
            (self.status, self.out.as_str(), self.err.as_str()),
            (0, out, "")
        );
        self
    }
}

/// Creates a command that runs `raft-cli` with a long timeout.
pub(crate) fn command() -> Command {
    let mut command = hermetic_command(env!("CARGO_BIN_EXE_raft-cli"));
    command.env("RAFT_TIMEOUT", format!("{}s", WAIT_TIMEOUT.as_secs()));
    command
}

/// The path of `raft-cli`, quoted for a shell script.
pub(crate) fn quoted_program() -> String {
    shell_words::quote(env!("CARGO_BIN_EXE_raft-cli")).into_owned()
}

/// Runs `raft-cli` without a fake cluster.
pub(crate) fn alone(arguments: &[&str]) -> Ran {
    run(command().args(arguments), "")
}

/// Asserts that `raft-cli check` finds no replica divergence. Retries while a member responds too
/// late.
pub(crate) fn assert_equal_states(options: &[&str]) {
    wait_until("all members were compared", || {
        let ran = alone(&[options, &["-o", "json", "check"]].concat());
        if ran.status == 6 {
            return false;
        }
        assert_eq!(ran.exits(0).json()[0]["equal"], true);
        true
    });
}

/// Splits a command line at its spaces. Quotes have no special meaning.
pub(crate) fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

pub(crate) fn run(command: &mut Command, input: &str) -> Ran {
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
    Ran {
        command: format!("{command:?}"),
        status: status.code().expect("a signal ended it"),
        out: String::from_utf8_lossy(&stdout).into_owned(),
        err: String::from_utf8(stderr).unwrap(),
        raw: stdout,
    }
}
