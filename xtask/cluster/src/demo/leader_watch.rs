//! Reports changes of the leader.

use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::sync::mpsc::{self, Receiver};
use std::thread;

use anyhow::{Context, Result};
use serde_json::Value;
use xtask_process::Process;

use crate::local::Client;

/// How many statuses in a row must lack a leader before that is reported. Every election has a
/// moment without one.
const LEADERLESS_POLLS_MIN: u32 = 3;

/// A running `raft-cli status --watch`. Dropping it ends the process.
pub(super) struct LeaderWatch {
    _process: Process,
    changes: Receiver<Option<u64>>,
}

impl LeaderWatch {
    /// Starts to watch. `leader` is the one that was already reported.
    ///
    /// # Errors
    /// If `raft-cli` cannot be started.
    pub(super) fn start(client: &Client, leader: u64) -> Result<LeaderWatch> {
        let mut command = client.command();
        command
            .args(["-o", "json", "status", "--watch"])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        let mut process = Process::start(&mut command)?;

        let output = process.stdout.take().context("raft-cli has no output")?;
        let (sender, changes) = mpsc::channel();
        thread::spawn(move || {
            let mut debounce = Debounce::new(leader);
            for line in BufReader::new(output).lines().map_while(Result::ok) {
                let Ok(status) = serde_json::from_str::<Value>(&line) else {
                    continue;
                };
                let leader = status.get("leader").and_then(Value::as_u64);
                if debounce.should_report(leader) && sender.send(leader).is_err() {
                    return;
                }
            }
        });

        Ok(LeaderWatch {
            _process: process,
            changes,
        })
    }

    /// The next change: the new leader, or `Some(None)` if there is none.
    pub(super) fn next(&self) -> Option<Option<u64>> {
        self.changes.try_recv().ok()
    }
}

/// Decides which changes of the leader are reported.
struct Debounce {
    reported: Option<u64>,
    leaderless_polls: u32,
}

impl Debounce {
    fn new(leader: u64) -> Debounce {
        Debounce {
            reported: Some(leader),
            leaderless_polls: 0,
        }
    }

    fn should_report(&mut self, leader: Option<u64>) -> bool {
        self.leaderless_polls = if leader.is_none() {
            self.leaderless_polls + 1
        } else {
            0
        };

        let is_settled = leader.is_some() || self.leaderless_polls >= LEADERLESS_POLLS_MIN;
        let is_news = is_settled && leader != self.reported;
        if is_news {
            self.reported = leader;
        }
        is_news
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leader_change_is_reported_once_and_a_brief_leaderless_gap_is_not() {
        let mut debounce = Debounce::new(1);
        let seen = [
            Some(1),
            None,
            Some(2),
            Some(2),
            None,
            None,
            None,
            None,
            Some(2),
        ];

        let news = seen.map(|leader| debounce.should_report(leader));
        let expected = [false, false, true, false, false, false, true, false, true];
        assert_eq!(news, expected);
    }
}
