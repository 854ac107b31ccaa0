//! Keeps the [`Picture`] up to date: follows the messages, the log entries and the status of the
//! nodes. None of that adds an entry to a log.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::mpsc::Receiver;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::now_ms;
use super::observed::{Process, Status};
use super::picture::Picture;
use crate::local::{MessageReport, NodeState};

/// How often to ask each node for its status. That continues while no page is open, because a node
/// cannot be asked any more when it is dead.
const STATUS_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a node may take to send its status.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Feed {
    picture: Mutex<Picture>,
    /// How long a message takes. Zero without `--slow`.
    message_delay: Duration,
}

impl Feed {
    pub(super) fn new(message_delay: Duration) -> Arc<Feed> {
        Arc::new(Feed {
            picture: Mutex::default(),
            message_delay,
        })
    }

    pub(super) fn picture(&self) -> MutexGuard<'_, Picture> {
        self.picture.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The response to `GET /feed?after=N`.
    pub(super) fn response(&self, after: u64) -> Value {
        self.picture()
            .to_json(after, self.message_delay.as_millis())
    }

    /// Adds the messages that the forwarder reports, until the forwarder is dropped.
    pub(super) fn follow_messages(self: &Arc<Feed>, reports: Receiver<MessageReport>) {
        let feed = Arc::clone(self);
        thread::spawn(move || {
            for report in reports {
                feed.picture().add_message(&report);
            }
        });
    }

    /// Adds the log entries that the nodes print, until the cluster is dropped.
    pub(super) fn follow_entries(self: &Arc<Feed>, lines: Receiver<String>) {
        let feed = Arc::clone(self);
        thread::spawn(move || {
            for line in lines {
                // The last line of a killed node may be incomplete.
                if let Ok(line) = serde_json::from_str(&line) {
                    feed.picture().add_entry(&line);
                }
            }
        });
    }

    /// Updates the state of the processes. Starts to ask new nodes for their status.
    pub(super) fn set_processes(self: &Arc<Feed>, processes: BTreeMap<u8, Process>) {
        let new_ids = self.picture().set_processes(processes);
        for id in new_ids {
            let feed = Arc::clone(self);
            // A paused node does not respond, so each node has its own thread.
            thread::spawn(move || feed.follow_status(id));
        }
    }

    /// Asks a node for its status repeatedly, while it runs. Ends when the node is removed.
    fn follow_status(&self, id: u8) {
        loop {
            let picture = self.picture();
            let Some(node) = picture.nodes.get(&id) else {
                return;
            };
            let process = node.process.clone();
            let generation = node.generation;
            drop(picture);

            if process.state == NodeState::Running {
                let status = fetch_status(&process.address).ok();
                self.picture().set_status(id, generation, status);
            }
            thread::sleep(STATUS_POLL_INTERVAL);
        }
    }
}

fn fetch_status(address: &str) -> Result<Status> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;

    // With HTTP/1.0, the connection ends after the response.
    let request = format!("GET /status.json HTTP/1.0\r\nHost: {address}\r\n\r\n");
    stream.write_all(request.as_bytes())?;

    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let (head, body) = response
        .split_once("\r\n\r\n")
        .context("the response is not HTTP")?;
    ensure!(head.split(' ').nth(1) == Some("200"), "{}", body.trim_end());
    Ok(Status::parse(&serde_json::from_str(body)?, now_ms()))
}
