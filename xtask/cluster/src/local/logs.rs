//! Collects the output of the nodes.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::Path;
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::Context;

use super::wait_for;

/// How many of the last lines of a node are kept.
const LINES_KEPT: usize = 2_000;

/// Where to copy the output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Echo {
    /// Nowhere. Only the last lines are kept.
    Off,
    /// To standard error, as `n1 | line`.
    Plain,
    /// To a file for each node, next to its directory.
    Files,
}

/// The last lines of a node, also from before a restart.
#[derive(Clone)]
pub struct Journal {
    id: u8,
    echo: Echo,
    file: Option<Arc<File>>,
    lines: Arc<Mutex<VecDeque<String>>>,
}

impl Journal {
    /// Creates an empty journal for node `id`.
    #[must_use]
    pub fn new(id: u8, echo: Echo) -> Journal {
        Journal {
            id,
            echo,
            file: None,
            lines: Arc::default(),
        }
    }

    /// Creates an empty journal that also appends every line to a file.
    ///
    /// # Errors
    /// If the file cannot be opened.
    pub fn with_file(id: u8, path: &Path) -> io::Result<Journal> {
        let file = File::options().create(true).append(true).open(path)?;
        Ok(Journal {
            file: Some(Arc::new(file)),
            ..Journal::new(id, Echo::Files)
        })
    }

    /// Starts a thread that reads lines from `source` until it ends.
    pub(super) fn follow(&self, source: impl Read + Send + 'static) -> JoinHandle<()> {
        let journal = self.clone();
        thread::spawn(move || {
            let mut source = BufReader::new(source);
            let mut line = Vec::new();
            // Show invalid UTF-8 too.
            while source
                .read_until(b'\n', &mut line)
                .is_ok_and(|length| length > 0)
            {
                journal.add(String::from_utf8_lossy(&line).trim_end());
                line.clear();
            }
        })
    }

    fn add(&self, line: &str) {
        let id = self.id;
        if self.echo == Echo::Plain {
            // Write the line at once, so that no other output gets between. Ignore errors: the user
            // has closed standard error.
            let shown = format!("n{id} | {line}\n");
            let _ = io::stderr().lock().write_all(shown.as_bytes());
        }

        if let Some(mut file) = self.file.as_deref() {
            // If the disk is full, the node must continue. The last lines are still kept below.
            let _ = file.write_all(format!("{line}\n").as_bytes());
        }

        let mut lines = self.lines.lock().unwrap_or_else(PoisonError::into_inner);
        if lines.len() == LINES_KEPT {
            lines.pop_front();
        }
        lines.push_back(line.to_owned());
    }

    /// The kept lines, oldest first.
    #[must_use]
    pub fn lines(&self) -> Vec<String> {
        self.lines
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .iter()
            .cloned()
            .collect()
    }

    /// Waits until one of the kept lines contains `text`, and returns that line.
    ///
    /// # Errors
    /// If there is no such line after `within`.
    pub fn wait_for_line(&self, text: &str, within: Duration) -> anyhow::Result<String> {
        wait_for(&format!("n{} to log {text:?}", self.id), within, || {
            let line = self.lines().into_iter().find(|line| line.contains(text));
            line.with_context(|| self.last_line().unwrap_or_default())
        })
    }

    /// The last line that is not empty.
    #[must_use]
    pub fn last_line(&self) -> Option<String> {
        self.lines()
            .into_iter()
            .rev()
            .find(|line| !line.trim().is_empty())
    }
}

/// Starts a thread that sends the lines of `source`, until it ends or nobody receives them.
pub(super) fn send_lines(
    source: impl Read + Send + 'static,
    lines: SyncSender<String>,
) -> JoinHandle<()> {
    thread::spawn(move || {
        for line in BufReader::new(source).lines().map_while(Result::ok) {
            if lines.send(line).is_err() {
                return;
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn journal_keeps_only_the_newest_lines() {
        let journal = Journal::new(1, Echo::Off);
        let mut text: Vec<u8> = (0..LINES_KEPT + 5)
            .flat_map(|n| format!("line {n}\n").into_bytes())
            .collect();
        text.extend(b"not \xff UTF-8\n\n");

        journal.follow(io::Cursor::new(text)).join().unwrap();
        let lines = journal.lines();
        assert_eq!(lines.len(), LINES_KEPT);
        assert_eq!(lines[0], "line 7");
        assert_eq!(journal.last_line().unwrap(), "not \u{fffd} UTF-8");
    }

    #[test]
    fn log_file_keeps_the_lines_of_earlier_runs() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("n1.log");

        for line in ["one\n", "two\n"] {
            let journal = Journal::with_file(1, &path).unwrap();
            journal.follow(io::Cursor::new(line)).join().unwrap();
        }

        assert_eq!(std::fs::read_to_string(path).unwrap(), "one\ntwo\n");
    }
}
