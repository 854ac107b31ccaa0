//! Observes nodes from outside: their status, memory and files.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use serde_json::Value;
use tempfile::NamedTempFile;
use xtask::local::Shell;

use crate::harness::{TestCluster, WAIT_TIMEOUT, eventually, wait_for_text};

impl TestCluster {
    /// The row of a member in `raft-cli status`.
    pub(crate) fn status_row(&self, id: u8) -> Result<Value> {
        let members = self.client().members()?;
        let mut rows = members.into_iter();
        let row = rows.find(|row| row["id"] == id);
        row.with_context(|| format!("the status has no row for n{id}"))
    }

    /// The highest term of all members.
    pub(crate) fn term(&self) -> u64 {
        let members = self.client().members().unwrap();
        let terms = members.iter().filter_map(|row| row["term"].as_u64());
        terms.max().unwrap()
    }

    /// The commit index of the leader.
    pub(crate) fn commit_index(&self) -> u64 {
        eventually("the leader's commit index", || {
            let row = self.status_row(self.client().leader()?)?;
            row["commit"].as_u64().context("it does not answer")
        })
    }

    /// Waits until the log of a node contains `words`.
    pub(crate) fn wait_for_log(&mut self, id: u8, words: &str) {
        let journal = &self.node(id).unwrap().journal;
        journal.wait_for_line(words, WAIT_TIMEOUT).unwrap();
    }

    /// Waits until the status of the members contains `words`.
    pub(crate) fn wait_for_status(&self, words: &str) {
        wait_for_text(words, || {
            Ok(serde_json::to_string(&self.client().members()?)?)
        });
    }

    /// A node that is not the leader.
    pub(crate) fn follower(&self) -> u8 {
        let leader = self.leader();
        self.ids().into_iter().find(|id| *id != leader).unwrap()
    }

    /// Waits until the row of a member satisfies `is`, and returns it.
    pub(crate) fn wait_for_row(&self, id: u8, what: &str, is: impl Fn(&Value) -> bool) -> Value {
        eventually(what, || {
            let row = self.status_row(id)?;
            anyhow::ensure!(is(&row), "{row}");
            Ok(row)
        })
    }

    /// Waits until all members have applied the same entries, and compares their states.
    pub(crate) fn assert_states_equal(&self) {
        for id in self.ids() {
            self.wait_for_row(id, "it to have all", |row| row["lag"] == 0);
        }
        let client = self.client().with_timeout(WAIT_TIMEOUT);
        let check = client.json(&["check"]).unwrap();
        let compared = check["members"].as_array().map_or(0, Vec::len);
        assert_eq!(check["equal"], true, "{check}");
        assert_eq!(compared, self.ids().len(), "{check}");
    }

    /// The resident memory of a node, without the code of its binary, which is large in tests.
    pub(crate) fn memory_bytes(&mut self, id: u8) -> u64 {
        let pid = self.node(id).unwrap().pid().unwrap();
        xtask_process::usage::anonymous_kib(pid).unwrap() * 1024
    }

    /// The names of a node's files.
    pub(crate) fn files(&self, id: u8) -> Vec<String> {
        names(&self.data_dir(id))
    }

    /// The total size of a node's log files, and of its snapshots, including unfinished ones. A
    /// file may be deleted at the same time.
    pub(crate) fn directory_bytes(&self, id: u8) -> (u64, u64) {
        let dir = self.data_dir(id);
        let mut log = 0;
        let mut snapshots = 0;
        for name in names(&dir) {
            let bytes = fs::metadata(dir.join(&name)).map_or(0, |metadata| metadata.len());
            if name.contains(".snap") {
                snapshots += bytes;
            } else {
                log += bytes;
            }
        }
        (log, snapshots)
    }

    /// Waits until no data directory has an unfinished file.
    pub(crate) fn wait_for_no_unfinished_files(&self) {
        for id in self.ids() {
            eventually("no temporary file to be left", || {
                let files = self.files(id);
                let unfinished = files.iter().any(|name| name.ends_with(".tmp"));
                anyhow::ensure!(!unfinished, "n{id}: {files:?}");
                Ok(())
            });
        }
    }

    /// A shell with a long time limit.
    pub(crate) fn shell_with_long_timeout(&self) -> Shell {
        self.client().with_timeout(WAIT_TIMEOUT).shell().unwrap()
    }
}

fn names(dir: &Path) -> Vec<String> {
    let files = fs::read_dir(dir).unwrap();
    files
        .map(|file| file.unwrap().file_name().into_string().unwrap())
        .collect()
}

/// Makes a write that must succeed.
pub(crate) fn put(shell: &mut Shell, key: &str, value: &str) -> Value {
    let response = shell.ask(&format!("put {key} {value}")).unwrap();
    assert!(response["revision"].is_u64(), "{key}: {response}");
    response
}

/// A large value in a file. An unoptimized shell takes seconds to parse a megabyte in a command.
pub(crate) struct LargeValue(NamedTempFile);

impl LargeValue {
    pub(crate) fn new(bytes: usize) -> Self {
        let file = NamedTempFile::new().unwrap();
        fs::write(&file, "v".repeat(bytes)).unwrap();
        Self(file)
    }

    /// The argument for [`put`].
    pub(crate) fn argument(&self) -> String {
        let path = self.0.path().to_str().unwrap();
        format!("--file {}", shell_words::quote(path))
    }
}
