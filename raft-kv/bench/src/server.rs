//! Controls a server process, which never outlives this one.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use rustix::process::{Pid, setpriority_process};
use xtask_process::{Process, Signal, signal};

/// A server process. Dropping it kills it.
pub(crate) struct Server {
    pub(crate) process: Process,
    log: PathBuf,
}

impl Server {
    /// Starts a program, and appends its output to the file `log`. `wrapper` is a command that runs
    /// the program, or empty.
    ///
    /// Call this in the main thread: the kernel kills the process when the thread that started it
    /// ends, for whatever reason.
    ///
    /// # Errors
    /// If the log cannot be written, or `setpriv` cannot be run.
    pub(crate) fn start(
        wrapper: &str,
        program: &Path,
        arguments: &[String],
        log: &Path,
    ) -> Result<Server> {
        let unwritable = || format!("cannot write {}", log.display());
        let output = File::options()
            .append(true)
            .create(true)
            .open(log)
            .with_context(unwritable)?;

        // `setpriv` asks the kernel to kill the server with this program.
        let mut command = Command::new("setpriv");
        command
            .args(["--pdeathsig", "KILL", "--"])
            .args(wrapper.split_whitespace())
            .arg(program)
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(output.try_clone().with_context(unwritable)?)
            .stderr(output);
        let process = Process::start(&mut command)
            .context("cannot run setpriv, which ends the servers with this program (Debian: apt-get install util-linux)")?;

        Ok(Server {
            process,
            log: log.to_path_buf(),
        })
    }

    /// Returns an error with the last lines of the log if the process has ended by itself.
    pub(crate) fn check(&mut self) -> Result<()> {
        if let Some(status) = self.process.reap()? {
            let said = fs::read_to_string(&self.log).unwrap_or_default();
            let lines: Vec<&str> = said.lines().collect();
            let last = lines[lines.len().saturating_sub(5)..].join("\n");
            bail!("a server ended unexpectedly ({status}); its last output:\n{last}");
        }
        Ok(())
    }

    /// Suspends the process for nine tenths of each period, as a quota of Linux would.
    pub(crate) fn throttle(&self, period: Duration) -> Throttle {
        let id = self.process.id();
        let (keep, dropped) = mpsc::channel();
        std::thread::spawn(move || {
            while dropped.recv_timeout(period / 10) == Err(RecvTimeoutError::Timeout) {
                // This fails only if the process has ended.
                let _ = signal(id, Signal::STOP);
                std::thread::sleep(period * 9 / 10);
                let _ = signal(id, Signal::CONT);
            }
        });
        Throttle { _keep: keep }
    }

    /// Gives all threads of the process the lowest priority, for good.
    pub(crate) fn lower_priority(&self) -> Result<()> {
        for thread in fs::read_dir(format!("/proc/{}/task", self.process.id()))? {
            let id = thread?.file_name().to_string_lossy().parse()?;
            // This fails only if the thread has ended.
            let _ = setpriority_process(Pid::from_raw(id), 19);
        }
        Ok(())
    }
}

/// Dropping this lets a throttled process run normally again.
pub(crate) struct Throttle {
    _keep: mpsc::Sender<()>,
}
