//! Controls a server process, which never outlives this one.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use rustix::process::{Pid, Signal, kill_process, setpriority_process};

/// A server process. Dropping it kills it.
pub(crate) struct Process {
    child: Child,
    log: PathBuf,
}

impl Process {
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
    ) -> Result<Process> {
        let unwritable = || format!("cannot write {}", log.display());
        let output = File::options()
            .append(true)
            .create(true)
            .open(log)
            .with_context(unwritable)?;
        // `setpriv` asks the kernel to kill the server with this program.
        let child = Command::new("setpriv")
            .args(["--pdeathsig", "KILL", "--"])
            .args(wrapper.split_whitespace())
            .arg(program)
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(output.try_clone().with_context(unwritable)?)
            .stderr(output)
            .spawn()
            .context("cannot run setpriv, which ends the servers with this program (Debian: apt-get install util-linux)")?;
        Ok(Process {
            child,
            log: log.to_path_buf(),
        })
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns an error with the last lines of the log if the process has ended by itself.
    pub(crate) fn check(&mut self) -> Result<()> {
        if let Some(status) = self.child.try_wait()? {
            let said = fs::read_to_string(&self.log).unwrap_or_default();
            let lines: Vec<&str> = said.lines().collect();
            let last = lines[lines.len().saturating_sub(5)..].join("\n");
            bail!("a server ended unexpectedly ({status}); its last output:\n{last}");
        }
        Ok(())
    }

    /// Suspends the process until [`resume`](Process::resume).
    pub(crate) fn pause(&self) -> Result<()> {
        self.signal(Signal::STOP)
    }

    pub(crate) fn resume(&self) -> Result<()> {
        self.signal(Signal::CONT)
    }

    /// Suspends the process for nine tenths of each period, as a quota of Linux would.
    pub(crate) fn throttle(&self, period: Duration) -> Result<Throttle> {
        let pid = self.id()?;
        let (keep, dropped) = mpsc::channel();
        std::thread::spawn(move || {
            while dropped.recv_timeout(period / 10) == Err(RecvTimeoutError::Timeout) {
                // This fails only if the process has ended.
                let _ = kill_process(pid, Signal::STOP);
                std::thread::sleep(period * 9 / 10);
                let _ = kill_process(pid, Signal::CONT);
            }
        });
        Ok(Throttle { _keep: keep })
    }

    /// Gives all threads of the process the lowest priority, for good.
    pub(crate) fn lower_priority(&self) -> Result<()> {
        for thread in fs::read_dir(format!("/proc/{}/task", self.pid()))? {
            let id = thread?.file_name().to_string_lossy().parse()?;
            // This fails only if the thread has ended.
            let _ = setpriority_process(Pid::from_raw(id), 19);
        }
        Ok(())
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        kill_process(self.id()?, signal).context("cannot signal a server")
    }

    fn id(&self) -> Result<Pid> {
        let pid = i32::try_from(self.child.id()).ok().and_then(Pid::from_raw);
        pid.context("no process id")
    }
}

/// Dropping this lets a throttled process run normally again.
pub(crate) struct Throttle {
    _keep: mpsc::Sender<()>,
}

impl Drop for Process {
    fn drop(&mut self) {
        // This fails if the process has already ended.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The user and system time that a process has used.
pub(crate) fn cpu_seconds(pid: u32) -> Result<f64> {
    // After the name of the process, which may contain any characters, the times are the 12th and
    // 13th field, in hundredths of a second on every platform.
    let stat = read(pid, "stat")?;
    let fields = stat.rsplit(')').next().unwrap_or_default();
    let times = fields.split_whitespace().skip(11).take(2);
    times.map(|time| Ok(time.parse::<f64>()? / 100.0)).sum()
}

/// The resident memory of a process.
pub(crate) fn resident_mib(pid: u32) -> Result<f64> {
    let status = read(pid, "status")?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.context("no VmRSS")?.trim().trim_end_matches(" kB");
    Ok(kib.parse::<f64>()? / 1024.0)
}

fn read(pid: u32, file: &str) -> Result<String> {
    fs::read_to_string(format!("/proc/{pid}/{file}"))
        .with_context(|| format!("process {pid} has ended"))
}
