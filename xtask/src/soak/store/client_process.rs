//! A client process that prints lines of JSON until it is stopped, such as `raft-cli watch`.

use std::process::Command;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use serde_json::Value;

use crate::local::{Echo, Journal, Node};

/// How long the process may take to clean up.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// A running client process. Dropping it kills the process.
pub(super) struct ClientProcess {
    /// The lines of its output. This field is dropped first, because the process waits for the
    /// thread that sends them.
    lines: Receiver<String>,
    process: Node,
}

impl ClientProcess {
    pub(super) fn start(command: &mut Command) -> Result<ClientProcess> {
        let (sender, lines) = mpsc::sync_channel(64);
        let mut process = Node::new(Journal::new(0, Echo::Off));
        process.output = Some(sender);
        process.start_command(command)?;
        Ok(ClientProcess { lines, process })
    }

    /// The next line, or none after `timeout`. Fails if the process has ended.
    pub(super) fn read(&mut self, timeout: Duration) -> Result<Option<Value>> {
        match self.lines.recv_timeout(timeout) {
            Ok(line) => serde_json::from_str(&line).context(line),
            Err(RecvTimeoutError::Timeout) => Ok(None),
            Err(RecvTimeoutError::Disconnected) => {
                let status = self.process.wait(STOP_TIMEOUT)?;
                let last = self.process.journal.last_line().unwrap_or_default();
                bail!("the program has ended with {status}: {last}")
            }
        }
    }

    /// Sends SIGTERM, and waits for a while.
    pub(super) fn stop(mut self) -> Result<()> {
        self.process.ask_to_stop()?;
        self.process.wait(STOP_TIMEOUT).map(drop)
    }
}
