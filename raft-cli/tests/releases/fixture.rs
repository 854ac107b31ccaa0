//! The files of one fixture, in a temporary folder, and the settings of its node.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use raft_node::NodeConfig;
use serde_json::Value;
use tempfile::TempDir;
use xtask_testing::free_ports::addresses;

use crate::common::wait_until;

/// The name of the data directory in a fixture.
pub(super) const DATA_DIR: &str = "data";

pub(super) struct Fixture(TempDir);

impl Fixture {
    pub(super) fn empty() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    pub(super) fn copy_of(folder: &Path) -> Self {
        let fixture = Self::empty();
        copy_tree(folder, fixture.0.path());
        println!(
            "{} is a copy of {}",
            fixture.0.path().display(),
            folder.display()
        );
        fixture
    }

    pub(super) fn save(&self, folder: &Path) {
        copy_tree(self.0.path(), folder);
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    pub(super) fn backup_path(&self) -> PathBuf {
        self.path("backup")
    }

    /// The settings of a single node in this directory. Its entries stay in the log.
    pub(super) fn config(&self, directory: &str) -> NodeConfig {
        // The membership stores this address. A real port could later belong to another test.
        let mut config = NodeConfig::new(1, self.path(directory), [(1, "127.0.0.1:1")]);
        config.listen = addresses(1)[&1].clone();
        config.election_timeout = Duration::from_millis(500);
        config.heartbeat = Duration::from_millis(50);
        config.segment_bytes = 8 << 10;
        config
    }

    /// The settings with which the node soon replaces its entries by a snapshot.
    pub(super) fn compacting_config(&self) -> NodeConfig {
        let mut config = self.config(DATA_DIR);
        config.snapshot_every = 5;
        config.snapshot_tail = 0;
        config
    }

    /// Waits for a file in the data directory whose name contains `substring`. Returns the last
    /// such file.
    pub(super) fn wait_for_data_file(&self, substring: &str) -> PathBuf {
        let is_wanted = |file: &PathBuf| {
            let name = file.file_name().unwrap().to_str().unwrap();
            name.contains(substring) && !name.ends_with(".tmp")
        };

        let mut found = None;
        wait_until(&format!("a file has {substring} in its name"), || {
            found = files_in(&self.path(DATA_DIR)).into_iter().rfind(is_wanted);
            found.is_some()
        });
        found.unwrap()
    }

    /// Saves the replies of this version as JSON lines.
    pub(super) fn record_replies(&self, name: &str, replies: &[Value]) {
        let lines: Vec<_> = replies.iter().map(Value::to_string).collect();
        fs::write(self.path(name), lines.join("\n") + "\n").unwrap();
    }

    /// Asserts that the replies are the recorded ones. They may have more fields.
    #[track_caller]
    pub(super) fn assert_recorded(&self, name: &str, replies: &[Value]) {
        let file = self.path(name);
        let lines = fs::read_to_string(&file).unwrap();
        let file = file.display();

        for (line, reply) in lines.lines().zip(replies) {
            let recorded = serde_json::from_str(line).unwrap();
            assert!(
                equals_except_for_new_fields(reply, &recorded),
                "{file}:\nwas {line}\nis  {reply}"
            );
        }
        assert_eq!(replies.len(), lines.lines().count(), "{file}");
    }
}

/// Whether the values are equal, apart from fields that only the new one has.
fn equals_except_for_new_fields(new: &Value, old: &Value) -> bool {
    match (new, old) {
        (Value::Object(new), Value::Object(old)) => old.iter().all(|(name, old)| {
            new.get(name)
                .is_some_and(|new| equals_except_for_new_fields(new, old))
        }),
        (Value::Array(new), Value::Array(old)) => {
            new.len() == old.len()
                && new
                    .iter()
                    .zip(old)
                    .all(|(new, old)| equals_except_for_new_fields(new, old))
        }
        _ => new == old,
    }
}

/// The files and folders in a folder, sorted by name.
pub(super) fn files_in(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).unwrap();
    let mut files: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    files.sort();
    files
}

pub(super) fn copy_tree(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for file in files_in(from) {
        let copy = to.join(file.file_name().unwrap());
        if file.is_dir() {
            copy_tree(&file, &copy);
        } else {
            fs::copy(file, copy).unwrap();
        }
    }
}
