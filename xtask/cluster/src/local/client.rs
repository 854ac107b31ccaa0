//! Runs `raft-cli`: one process per command, or a shell for many commands.

use std::ffi::OsStr;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, TryRecvError};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use serde_json::Value;
use xtask_process::{Process, hermetic_command};

/// A key that does not exist. Deleting it is a write that must be committed, but it does not change
/// the revision.
pub(crate) const ABSENT_KEY: &str = "xtask:absent-key";

/// How long `raft-cli` may run after its own time limit before it counts as hanging.
const HANG_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// Runs `raft-cli` with certain endpoints.
#[derive(Clone, Debug)]
pub struct Client {
    binary: PathBuf,
    endpoints: Vec<String>,
    timeout: Duration,
    tls_dir: Option<PathBuf>,
}

/// The result of a `raft-cli` process.
#[derive(Clone, Debug)]
pub struct CliOutput {
    /// The exit status. None if a signal ended the process.
    pub status: Option<i32>,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

impl CliOutput {
    /// Parses the last line of standard output.
    ///
    /// # Errors
    /// If it is not JSON. The message has the whole output.
    pub fn json(&self) -> Result<Value> {
        let line = self
            .stdout
            .trim_end()
            .lines()
            .next_back()
            .unwrap_or_default();
        serde_json::from_str(line).with_context(|| format!("not a line of JSON: {self:?}"))
    }

    /// Returns standard output if the command succeeded.
    ///
    /// # Errors
    /// If it failed. The message has the exit status and standard error.
    pub fn success(self) -> Result<String> {
        let stderr = self.stderr.trim_end();
        match self.status {
            Some(0) => Ok(self.stdout),
            Some(status) => bail!("raft-cli ended with status {status}: {stderr}"),
            None => bail!("a signal ended raft-cli: {stderr}"),
        }
    }
}

impl Client {
    /// A client with a time limit of 5 s.
    #[must_use]
    pub fn new(binary: &Path, endpoints: Vec<String>) -> Client {
        Client {
            binary: binary.to_path_buf(),
            endpoints,
            timeout: Duration::from_secs(5),
            tls_dir: None,
        }
    }

    /// A client with another time limit for each command.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Client {
        Client {
            timeout,
            ..self.clone()
        }
    }

    /// A client with other endpoints.
    #[must_use]
    pub fn with_endpoints(&self, endpoints: Vec<String>) -> Client {
        Client {
            endpoints,
            ..self.clone()
        }
    }

    /// A client with the certificate in `tls_dir`.
    #[must_use]
    pub fn with_tls(&self, tls_dir: PathBuf) -> Client {
        Client {
            tls_dir: Some(tls_dir),
            ..self.clone()
        }
    }

    /// The command line up to the options, for callers that start the process themselves.
    #[must_use]
    pub fn command(&self) -> Command {
        let mut command = hermetic_command(&self.binary);
        command.arg("--endpoints").arg(self.endpoints.join(","));
        command
            .arg("--timeout")
            .arg(format!("{}ms", self.timeout.as_millis()));
        if let Some(tls_dir) = &self.tls_dir {
            command.arg("--tls-dir").arg(tls_dir);
        }
        command
    }

    /// Runs a command without standard input.
    ///
    /// # Errors
    /// If it cannot be started, or does not end within its time limit.
    pub fn run<S: AsRef<OsStr>>(&self, arguments: &[S]) -> Result<CliOutput> {
        let mut command = self.command();
        command.args(arguments).stdin(Stdio::null());
        run_to_end(&mut command, self.timeout + HANG_GRACE_PERIOD)
    }

    /// Runs a command with `-o json`. Returns its result or its error.
    ///
    /// # Errors
    /// Like [`Client::run`], and if the output is not JSON.
    pub fn json(&self, arguments: &[&str]) -> Result<Value> {
        self.run(&[&["-o", "json"], arguments].concat())?.json()
    }

    /// Makes a write that changes nothing.
    ///
    /// # Errors
    /// If no leader acknowledges it in time.
    pub fn acknowledged_write(&self) -> Result<()> {
        self.run(&["delete", ABSENT_KEY])?.success().map(drop)
    }

    /// The members in `raft-cli status`.
    ///
    /// # Errors
    /// If no member responds.
    pub fn members(&self) -> Result<Vec<Value>> {
        let status = self.json(&["status"])?;
        let members = status.get("members").and_then(Value::as_array);
        Ok(members
            .with_context(|| format!("no members in {status}"))?
            .clone())
    }

    /// The leader. If several nodes claim to lead, the one with the highest term: the others are
    /// disconnected and do not know of it.
    ///
    /// # Errors
    /// If there is none.
    pub fn leader(&self) -> Result<u8> {
        let members = self.members()?;
        let leaders = members
            .iter()
            .filter(|member| member.get("role").and_then(Value::as_str) == Some("leader"));
        let leader = leaders.max_by_key(|member| member.get("term").and_then(Value::as_u64));
        let id = leader
            .and_then(|member| member.get("id"))
            .and_then(Value::as_u64);
        id.and_then(|id| u8::try_from(id).ok())
            .ok_or_else(|| anyhow!("there is no leader: {}", roles(&members)))
    }

    /// Starts a shell.
    ///
    /// # Errors
    /// If it cannot be started.
    pub fn shell(&self) -> Result<Shell> {
        let mut command = self.command();
        command.args(["-o", "json", "shell"]);
        Shell::start(&mut command, self.timeout + HANG_GRACE_PERIOD)
    }
}

/// Lists the role of each member.
fn roles(members: &[Value]) -> String {
    let role = |member: &Value| {
        let id = member.get("id").and_then(Value::as_u64);
        let role = member.get("role").and_then(Value::as_str).unwrap_or("?");
        format!(
            "n{} {role}",
            id.map_or_else(|| "?".to_owned(), |id| id.to_string())
        )
    };
    members.iter().map(role).collect::<Vec<_>>().join(", ")
}

/// A running `raft-cli shell` with JSON output. Dropping it kills the process.
pub struct Shell {
    process: Process,
    responses: Receiver<String>,
    timeout: Duration,
}

impl Shell {
    fn start(command: &mut Command, timeout: Duration) -> Result<Shell> {
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        let mut process = Process::start(command)?;

        let output = process
            .stdout
            .take()
            .context("the shell has no standard output")?;
        let (sender, responses) = mpsc::channel();
        thread::spawn(move || {
            for line in BufReader::new(output).lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    return;
                }
            }
        });

        Ok(Shell {
            process,
            responses,
            timeout,
        })
    }

    /// Runs a command. Returns its result, or `{"error": …}`.
    ///
    /// # Errors
    /// If the shell has ended, does not respond within its time limit, or prints no JSON.
    pub fn ask(&mut self, line: &str) -> Result<Value> {
        self.send(line)?;

        match self.responses.recv_timeout(self.timeout) {
            Ok(response) => serde_json::from_str(&response)
                .with_context(|| format!("`{line}` was answered with {response:?}")),
            Err(RecvTimeoutError::Timeout) => {
                bail!("`{line}` got no answer within {:?}", self.timeout)
            }
            Err(RecvTimeoutError::Disconnected) => bail!("the shell ended at `{line}`"),
        }
    }

    /// Starts a command. [`try_receive`](Self::try_receive) returns its result.
    ///
    /// # Errors
    /// If the shell has ended.
    pub(crate) fn send(&mut self, line: &str) -> Result<()> {
        let input = self
            .process
            .stdin
            .as_mut()
            .context("the shell was closed")?;
        writeln!(input, "{line}")
            .and_then(|()| input.flush())
            .context("the shell has ended")
    }

    /// The result of the command that was sent, or none if it still runs.
    ///
    /// # Errors
    /// If the shell has ended, or prints no JSON.
    pub(crate) fn try_receive(&mut self) -> Result<Option<Value>> {
        match self.responses.try_recv() {
            Ok(response) => Ok(Some(serde_json::from_str(&response)?)),
            Err(TryRecvError::Empty) => Ok(None),
            Err(TryRecvError::Disconnected) => bail!("the shell has ended"),
        }
    }

    /// Closes standard input, and waits for the shell to end.
    ///
    /// # Errors
    /// If it does not end.
    pub fn finish(mut self) -> Result<ExitStatus> {
        self.process.stdin = None;
        let ended = self.process.wait(self.timeout);
        ended.context("the shell does not end")
    }
}

/// Runs a command, and returns its output. Kills it if it takes longer than `within`.
fn run_to_end(command: &mut Command, within: Duration) -> Result<CliOutput> {
    let process = Process::start(command.stdout(Stdio::piped()).stderr(Stdio::piped()))?;
    let output = process.finish(within).with_context(|| {
        // The command's own format would list its whole environment.
        let arguments = command.get_args().map(OsStr::to_string_lossy);
        let arguments = shell_words::join(arguments);
        format!("`raft-cli {arguments}` does not end")
    })?;

    Ok(CliOutput {
        status: output.status.code(),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_of_a_failed_command_has_its_exit_status_and_stderr() {
        let output = |status| CliOutput {
            status,
            stdout: "out".to_owned(),
            stderr: "error: no\n".to_owned(),
        };
        let error = |status| output(status).success().unwrap_err().to_string();

        assert_eq!(output(Some(0)).success().unwrap(), "out");
        assert_eq!(error(Some(6)), "raft-cli ended with status 6: error: no");
        assert_eq!(error(None), "a signal ended raft-cli: error: no");
    }
}
