//! A server process that can be started, stopped, paused and killed.

use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};
use std::sync::mpsc::SyncSender;
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use xtask_process::{Process, hermetic_command, shield_from_ctrl_c};

use super::Journal;
use super::logs::send_lines;

/// The state of a node's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeState {
    /// The process runs.
    Running,
    /// Stopped by SIGSTOP.
    Paused,
    /// There is no process.
    Down,
}

/// A node with at most one process. Dropping it kills the process.
pub struct Node {
    /// The output of its processes.
    pub journal: Journal,
    /// Gets the lines of standard output instead of the journal.
    pub output: Option<SyncSender<String>>,
    /// The running process. Its standard input stays open, because a node started with
    /// `--exit-with-stdin` ends when that closes. So the node also ends if this process is killed.
    process: Option<Process>,
    is_paused: bool,
    /// The threads that copy the output of the process to the journal.
    readers: Vec<JoinHandle<()>>,
}

impl Node {
    /// Creates a node without a process.
    #[must_use]
    pub fn new(journal: Journal) -> Node {
        Node {
            journal,
            output: None,
            process: None,
            is_paused: false,
            readers: Vec::new(),
        }
    }

    /// Starts `binary` with these arguments.
    ///
    /// # Errors
    /// If the node is already running, or the binary cannot be started.
    pub fn start(&mut self, binary: &Path, arguments: &[String]) -> Result<()> {
        let mut command = hermetic_command(binary);
        command.args(arguments);
        self.start_command(&mut command)
    }

    /// Starts a command that runs the node, for example `strace`.
    ///
    /// # Errors
    /// Like [`Node::start`].
    pub fn start_command(&mut self, command: &mut Command) -> Result<()> {
        if self.state() != NodeState::Down {
            bail!("it runs already");
        }

        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        // Ctrl-C must reach only this process, which stops the nodes gracefully.
        shield_from_ctrl_c(command);
        let mut process = Process::start(command)?;

        let stdout = process.stdout.take().expect("it is a pipe");
        let stderr = process.stderr.take().expect("it is a pipe");
        let output = match &self.output {
            Some(lines) => send_lines(stdout, lines.clone()),
            None => self.journal.follow(stdout),
        };
        self.readers = vec![output, self.journal.follow(stderr)];
        self.process = Some(process);
        Ok(())
    }

    /// The last known state of the process. [`Node::reap`] updates it.
    #[must_use]
    pub fn state(&self) -> NodeState {
        match &self.process {
            None => NodeState::Down,
            Some(_) if self.is_paused => NodeState::Paused,
            Some(_) => NodeState::Running,
        }
    }

    /// The id of the process.
    #[must_use]
    pub fn pid(&self) -> Option<u32> {
        self.process.as_ref().map(Process::id)
    }

    /// Checks whether the process has ended. If so, its output is complete.
    ///
    /// # Errors
    /// If its state is unknown.
    pub fn reap(&mut self) -> Result<Option<ExitStatus>> {
        let Some(process) = &mut self.process else {
            return Ok(None);
        };

        let status = process.reap()?;
        if status.is_some() {
            self.clean_up_after_exit();
        }
        Ok(status)
    }

    /// Kills the process.
    ///
    /// # Errors
    /// If there is none.
    pub fn kill(&mut self) -> Result<()> {
        self.running()?.kill()?;
        self.clean_up_after_exit();
        Ok(())
    }

    /// Pauses the process with SIGSTOP, and waits until it has stopped.
    ///
    /// # Errors
    /// If there is none, or it is already paused. Always on Windows.
    pub fn pause(&mut self) -> Result<()> {
        if self.is_paused {
            bail!("it is paused already");
        }

        self.running()?.pause()?;
        self.is_paused = true;
        Ok(())
    }

    /// Continues a paused process.
    ///
    /// # Errors
    /// If there is none, or it is not paused.
    pub fn resume(&mut self) -> Result<()> {
        if self.state() == NodeState::Running {
            bail!("it is not paused");
        }

        self.running()?.resume()?;
        self.is_paused = false;
        Ok(())
    }

    /// Sends SIGTERM, or closes standard input on Windows. A paused process is continued first.
    ///
    /// # Errors
    /// If there is no process.
    pub fn ask_to_stop(&mut self) -> Result<()> {
        self.running()?.ask_to_stop()?;
        if self.is_paused {
            self.resume()?;
        }
        Ok(())
    }

    /// Asks the process to stop, and waits until it has ended.
    ///
    /// # Errors
    /// If there is no process, it is still running after `within`, or its exit status is not 0.
    pub fn stop(&mut self, within: Duration) -> Result<()> {
        self.ask_to_stop()?;
        let status = self.wait(within)?;
        ensure!(status.success(), "it has stopped with {status}");
        Ok(())
    }

    /// Waits until the process has ended.
    ///
    /// # Errors
    /// If it is still running after `within`, or there is none.
    pub fn wait(&mut self, within: Duration) -> Result<ExitStatus> {
        let status = self.running()?.wait(within)?;
        self.clean_up_after_exit();
        Ok(status)
    }

    fn running(&mut self) -> Result<&mut Process> {
        self.process.as_mut().context("it does not run")
    }

    /// Reads the rest of the output of a process that has ended.
    fn clean_up_after_exit(&mut self) {
        self.process = None;
        self.is_paused = false;
        for reader in self.readers.drain(..) {
            let _ = reader.join();
        }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // This also waits for the rest of the output. It fails if there is no process.
        let _ = self.kill();
    }
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::super::{Echo, wait_for};
    use super::*;

    fn shell(script: &str) -> Node {
        let mut node = Node::new(Journal::new(1, Echo::Off));
        node.start(Path::new("/bin/sh"), &["-c".to_owned(), script.to_owned()])
            .unwrap();
        node
    }

    const WAIT_TIMEOUT: Duration = Duration::from_secs(10);

    #[test]
    fn the_last_output_of_a_process_is_kept() {
        let mut node = shell("echo out; echo the end >&2; exit 3");
        assert_eq!(node.wait(WAIT_TIMEOUT).unwrap().code(), Some(3));
        assert_eq!(node.state(), NodeState::Down);

        let mut lines = node.journal.lines();
        lines.sort();
        assert_eq!(lines, ["out", "the end"]);
        assert_eq!(node.kill().unwrap_err().to_string(), "it does not run");
    }

    #[test]
    fn a_paused_process_can_be_resumed_and_stopped() {
        let mut node = shell("trap 'exit 7' TERM; echo ready; while :; do sleep 0.01; done");
        let ready = |node: &Node| node.journal.last_line().context("no line yet");
        wait_for("the trap", WAIT_TIMEOUT, || ready(&node)).unwrap();

        assert_eq!(
            node.start(Path::new("/bin/true"), &[])
                .unwrap_err()
                .to_string(),
            "it runs already"
        );
        assert_eq!(node.resume().unwrap_err().to_string(), "it is not paused");

        node.pause().unwrap();
        assert_eq!(node.state(), NodeState::Paused);
        node.resume().unwrap();
        node.pause().unwrap();

        node.ask_to_stop().unwrap();
        assert_eq!(node.wait(WAIT_TIMEOUT).unwrap().code(), Some(7));
    }

    #[test]
    fn dropping_a_node_kills_its_process() {
        let mut node = shell("exec sleep 1000");
        let pid = node.pid().unwrap();
        node.pause().unwrap();

        drop(node);
        assert!(!Path::new(&format!("/proc/{pid}")).exists());
    }
}
