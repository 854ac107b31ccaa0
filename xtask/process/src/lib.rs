//! Starts, signals, measures and stops the processes of tests and tools.
//!
//! All tests create their processes with [`hermetic_command`], so that they behave the same in
//! every developer's shell. A [`Process`] is killed when it is dropped, so a test that fails does
//! not leave it behind.
//!
//! Platform-specific code is in `system`. Windows has no signals, and cannot pause a process. This
//! crate knows nothing about Raft; the package xtask-cluster runs clusters of nodes.

mod hermetic;
pub mod mimalloc;
mod ports;
#[cfg_attr(unix, path = "system/unix.rs")]
#[cfg_attr(windows, path = "system/windows.rs")]
mod system;
pub mod usage;

use std::io::{self, ErrorKind, Read};
use std::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command, ExitStatus, Output};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

pub use hermetic::{hermetic_command, toolchain_command};
pub use ports::{free_port, free_ports};
#[cfg(unix)]
pub use system::{Signal, signal, signal_group};
pub use system::{raise_soft_limits, shield_from_ctrl_c};

/// How often [`Process::wait`] checks whether the process has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A child process. Dropping it kills the process.
#[derive(Debug)]
pub struct Process {
    /// Its standard input, if that is a pipe.
    pub stdin: Option<ChildStdin>,
    /// Its standard output, if that is a pipe.
    pub stdout: Option<ChildStdout>,
    /// Its standard error, if that is a pipe.
    pub stderr: Option<ChildStderr>,
    child: Child,
    /// Once the process is reaped, another one may get its id.
    is_reaped: bool,
}

impl Process {
    /// Starts a command.
    ///
    /// # Errors
    /// If it cannot be started. The message names the program.
    pub fn start(command: &mut Command) -> io::Result<Process> {
        command.spawn().map(Process::from).map_err(|error| {
            let program = command.get_program().display();
            io::Error::new(error.kind(), format!("cannot start {program}: {error}"))
        })
    }

    /// The id of the process.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Pauses the process with SIGSTOP, and waits until it has stopped.
    ///
    /// # Errors
    /// If it has ended. Always on Windows.
    pub fn pause(&self) -> io::Result<()> {
        system::pause(self)
    }

    /// Continues a paused process.
    ///
    /// # Errors
    /// If the process was reaped. Always on Windows.
    pub fn resume(&self) -> io::Result<()> {
        system::resume(self)
    }

    /// Asks the process to stop, with SIGTERM. Windows has no such signal, so there this closes the
    /// standard input of the process.
    ///
    /// # Errors
    /// If the process was reaped.
    pub fn ask_to_stop(&mut self) -> io::Result<()> {
        if self.is_reaped {
            return Err(has_ended());
        }
        system::ask_to_stop(self)
    }

    /// Kills the process unless it has ended, and reaps it.
    ///
    /// # Errors
    /// If the system cannot kill or reap it.
    pub fn kill(&mut self) -> io::Result<()> {
        self.child.kill()?;
        self.child.wait()?;
        self.is_reaped = true;
        Ok(())
    }

    /// Returns the exit status if the process has ended. Does not wait.
    ///
    /// # Errors
    /// If its state is unknown.
    pub fn reap(&mut self) -> io::Result<Option<ExitStatus>> {
        let status = self.child.try_wait()?;
        self.is_reaped = status.is_some();
        Ok(status)
    }

    /// Waits until the process has ended. Its standard input stays open.
    ///
    /// # Errors
    /// If it still runs after `within`.
    pub fn wait(&mut self, within: Duration) -> io::Result<ExitStatus> {
        let begun = Instant::now();
        loop {
            if let Some(status) = self.reap()? {
                return Ok(status);
            }
            if begun.elapsed() >= within {
                let message = format!("it still runs after {:.1} s", within.as_secs_f64());
                return Err(io::Error::new(ErrorKind::TimedOut, message));
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Closes standard input, waits until the process has ended, and returns its output.
    ///
    /// # Errors
    /// If it still runs after `within`. Then it is killed, and the message has its output.
    pub fn finish(mut self, within: Duration) -> io::Result<Output> {
        self.stdin = None;

        // Read both pipes on threads, because the process blocks when one of them is full.
        let stdout = read_on_thread(self.stdout.take());
        let stderr = read_on_thread(self.stderr.take());
        let ended = self.wait(within);

        // The threads end only when the pipes close.
        self.kill()?;
        let stdout = stdout.join().expect("reading does not panic")?;
        let stderr = stderr.join().expect("reading does not panic")?;

        match ended {
            Ok(status) => Ok(Output {
                status,
                stdout,
                stderr,
            }),
            Err(error) => {
                let stdout = String::from_utf8_lossy(&stdout);
                let stderr = String::from_utf8_lossy(&stderr);
                let message = format!("{error}; it wrote {stdout:?} and {stderr:?}");
                Err(io::Error::new(error.kind(), message))
            }
        }
    }
}

impl From<Child> for Process {
    /// Takes over a child that was not reaped yet.
    fn from(mut child: Child) -> Process {
        Process {
            stdin: child.stdin.take(),
            stdout: child.stdout.take(),
            stderr: child.stderr.take(),
            child,
            is_reaped: false,
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Nothing more can be done about a process that cannot be killed.
        let _ = self.kill();
    }
}

fn has_ended() -> io::Error {
    io::Error::other("it has ended")
}

fn read_on_thread(pipe: Option<impl Read + Send + 'static>) -> JoinHandle<io::Result<Vec<u8>>> {
    thread::spawn(move || {
        let mut bytes = Vec::new();
        if let Some(mut pipe) = pipe {
            pipe.read_to_end(&mut bytes)?;
        }
        Ok(bytes)
    })
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use std::fs;
    use std::os::unix::process::ExitStatusExt;
    use std::path::Path;
    use std::process::Stdio;

    use super::*;

    const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

    fn shell(script: &str) -> Process {
        let mut command = hermetic_command("sh");
        command.args(["-c", script]).stdin(Stdio::piped());
        Process::start(command.stdout(Stdio::piped()).stderr(Stdio::piped())).unwrap()
    }

    #[test]
    fn start_error_names_the_missing_executable() {
        let error = Process::start(&mut hermetic_command("/no/program")).unwrap_err();
        assert!(error.to_string().starts_with("cannot start /no/program: "));
    }

    #[test]
    fn finish_closes_the_input_and_reads_more_than_a_pipe_holds() {
        let script = "cat; head -c 200000 /dev/zero >&2; echo out; exit 3";
        let output = shell(script).finish(WAIT_TIMEOUT).unwrap();

        assert_eq!(output.status.code(), Some(3));
        assert_eq!(output.stdout, b"out\n");
        assert_eq!(output.stderr.len(), 200_000);
    }

    #[test]
    fn a_process_that_takes_too_long_is_killed_and_shows_its_output() {
        let mut process = shell("echo stuck >&2; echo; exec sleep 1000");
        process.stdout.take().unwrap().read_exact(&mut [0]).unwrap();

        let error = process.finish(Duration::ZERO).unwrap_err();
        assert_eq!(
            error.to_string(),
            r#"it still runs after 0.0 s; it wrote "" and "stuck\n""#
        );
    }

    #[test]
    fn a_paused_process_can_be_resumed_and_signalled() {
        let mut process = shell("exec sleep 1000");
        process.pause().unwrap();
        let status = fs::read_to_string(format!("/proc/{}/status", process.id())).unwrap();
        assert!(status.contains("(stopped)"), "{status}");

        process.resume().unwrap();
        process.signal(Signal::TERM).unwrap();
        let status = process.wait(WAIT_TIMEOUT).unwrap();
        assert_eq!(status.signal(), Some(Signal::TERM.as_raw()));

        let error = process.signal(Signal::TERM).unwrap_err();
        assert_eq!(error.to_string(), "it has ended");
    }

    #[test]
    fn dropping_a_process_kills_and_reaps_it() {
        let process = shell("exec sleep 1000");
        let folder = format!("/proc/{}", process.id());

        drop(process);
        assert!(!Path::new(&folder).exists());
    }
}
