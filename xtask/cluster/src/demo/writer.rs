//! The client that makes the page's writes, one at a time.
//!
//! All writes use one session, so each of them adds one entry to the log. Each is a single command
//! of that session: if the client has to retry it, the nodes still apply it once.

use std::collections::VecDeque;
use std::time::Duration;

use anyhow::Result;
use serde_json::Value;

use super::feed::Feed;
use super::{print_event, print_line};
use crate::local::{ABSENT_KEY, Client, Forwarder, Shell};

/// How long the client tries a write. A user may leave a cluster without a quorum for a while.
const WRITE_TIMEOUT: Duration = Duration::from_mins(10);

struct QueuedWrite {
    key: String,
    /// The nodes to isolate as soon as the write is in the leader's log. No entry reaches or leaves
    /// them until then. So the leader takes the write however slow the machine is.
    isolate: Vec<u8>,
}

/// The command whose response the client awaits.
enum Running {
    /// The first write of a session, which also adds the entry that opens the session.
    Opening,
    Write(QueuedWrite),
}

/// Dropping it ends the client, also in the middle of a write.
pub(super) struct Writer {
    client: Client,
    shell: Option<Shell>,
    running: Option<Running>,
    queue: VecDeque<QueuedWrite>,
}

impl Writer {
    /// Starts the client, and opens its session.
    ///
    /// # Errors
    /// If `raft-cli` cannot be started.
    pub(super) fn start(client: &Client) -> Result<Writer> {
        let mut writer = Writer {
            client: client.with_timeout(WRITE_TIMEOUT),
            shell: None,
            running: Some(Running::Opening),
            queue: VecDeque::new(),
        };
        writer.send(&format!("delete {ABSENT_KEY}"))?;
        Ok(writer)
    }

    pub(super) fn enqueue(&mut self, key: String, isolate: Vec<u8>) {
        self.queue.push_back(QueuedWrite { key, isolate });
    }

    /// Calls off the isolations that have not happened yet.
    pub(super) fn cancel_isolations(&mut self, network: &Forwarder) {
        for write in &mut self.queue {
            write.isolate.clear();
        }
        if let Some(Running::Write(write)) = &mut self.running {
            write.isolate.clear();
        }
        network.hold_entries(&[]);
    }

    /// Does what can be done without waiting.
    pub(super) fn advance(&mut self, feed: &Feed, network: &Forwarder) {
        if let Some(Running::Write(write)) = &mut self.running
            && !write.isolate.is_empty()
            && feed.picture().is_in_a_log(&write.key)
        {
            for id in write.isolate.drain(..) {
                network.isolate(id);
            }
            network.hold_entries(&[]);
        }

        if let Some(outcome) = self.take_outcome()
            && let Some(Running::Write(write)) = self.running.take()
        {
            network.hold_entries(&[]);
            report_write(feed, &write.key, outcome);
        }

        if self.running.is_none()
            && let Some(write) = self.queue.pop_front()
        {
            network.hold_entries(&write.isolate);
            match self.send(&format!("put {} 1", write.key)) {
                Ok(()) => self.running = Some(Running::Write(write)),
                Err(error) => {
                    network.hold_entries(&[]);
                    report_write(feed, &write.key, Err(format!("{error:#}")));
                }
            }
        }
    }

    /// Sends a command. Starts a new shell if the last one has failed.
    fn send(&mut self, command: &str) -> Result<()> {
        let mut shell = match self.shell.take() {
            Some(shell) => shell,
            None => self.client.shell()?,
        };
        shell.send(command)?;
        self.shell = Some(shell);
        Ok(())
    }

    /// The outcome of the running command, if it has ended.
    fn take_outcome(&mut self) -> Option<Result<(), String>> {
        match self.shell.as_mut()?.try_receive() {
            Ok(response) => Some(outcome_of_write(&response?)),
            Err(error) => {
                self.shell = None;
                Some(Err(format!("{error:#}")))
            }
        }
    }
}

/// The outcome of a command, from the JSON that `raft-cli` has printed.
pub(super) fn outcome_of(response: &Value) -> Result<(), String> {
    match response.pointer("/error/message").and_then(Value::as_str) {
        // A shell begins its errors with the number of the line.
        Some(message) => Err(match message.split_once(": ") {
            Some((line, reason)) if line.starts_with("line ") => reason.to_owned(),
            _ => message.to_owned(),
        }),
        None => Ok(()),
    }
}

/// Like [`outcome_of`], but in plain words for a write that found no working leader. The message of
/// `raft-cli` lists the state of each address, which the page shows anyway.
pub(super) fn outcome_of_write(response: &Value) -> Result<(), String> {
    let reason = match response.pointer("/error/code").and_then(Value::as_str) {
        Some("unavailable") => "no leader committed it in time, so the key was not written",
        Some("unknown") => "no leader confirmed it in time, so the key may or may not be written",
        _ => return outcome_of(response),
    };
    Err(reason.to_owned())
}

/// Shows the outcome of a write in the terminal and on the page.
pub(super) fn report_write(feed: &Feed, key: &str, outcome: Result<(), String>) {
    match &outcome {
        Ok(()) => print_line(&format!("wrote {key}")),
        Err(error) => print_event(&format!("error: cannot write {key}: {error}")),
    }
    feed.picture().end_write(key, outcome);
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn failed_write_says_whether_its_key_may_be_written() {
        for (code, end) in [
            ("unavailable", "the key was not written"),
            ("unknown", "the key may or may not be written"),
            ("refused", "the reason"),
        ] {
            let response = json!({"error": {"code": code, "message": "line 2: the reason"}});
            let error = outcome_of_write(&response).unwrap_err();
            assert!(error.ends_with(end), "{error}");
        }
        assert_eq!(outcome_of_write(&json!({"revision": 2})), Ok(()));
    }
}
