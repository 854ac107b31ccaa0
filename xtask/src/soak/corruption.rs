//! Corrupts the files of one node, and waits for their repair.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use fastrand::Rng;

use super::alarms::NOT_COMPARABLE;
use super::cluster::{Cluster, NEVER_STOPPED};
use super::wait_until;
use crate::abort;

/// A node serves the same metrics for up to this long.
const METRICS_AGE_MAX: Duration = Duration::from_millis(1100);

/// A kind of file in a data directory.
#[derive(Clone, Copy)]
pub(super) struct FileKind {
    /// Its label in `raft_kv_repairs_total`.
    pub(super) label: &'static str,
    /// Whether a file with this name is of this kind. Unfinished files are not.
    pub(super) has_name: fn(&str) -> bool,
}

pub(super) const SEGMENTS: FileKind = FileKind {
    label: "segment",
    has_name: |name| name.ends_with(".seg"),
};
pub(super) const SNAPSHOTS: FileKind = FileKind {
    label: "snapshot",
    has_name: |name| name.ends_with(".snap"),
};
pub(super) const DATA_FILES: FileKind = FileKind {
    label: "data",
    has_name: |name| name.starts_with("data-") && !name.contains('.'),
};
pub(super) const MEMBERS: FileKind = FileKind {
    label: "members",
    has_name: |name| name == "members",
};

impl FileKind {
    /// The name of the coverage counter for the repairs of this kind of file.
    pub(super) fn repair_case_name(self) -> String {
        format!("{} files repaired", self.label)
    }
}

impl Cluster {
    /// Corrupts each file of a kind, while the node runs or while it is stopped.
    ///
    /// The corruption may hit unused bytes, or a file that the node is about to remove. So only the
    /// count of repairs at the end shows whether a run has reached this case.
    pub(super) fn corrupt_and_repair(&mut self, id: u8, kind: FileKind) -> Result<()> {
        let stops = id != NEVER_STOPPED && self.random.bool();
        let state = if stops { "stopped" } else { "running" };
        self.announce(&format!(
            "corrupt the {} files of the {state} n{id}",
            kind.label
        ));

        let repairs = format!("raft_kv_repairs_total{{kind=\"{}\"}}", kind.label);
        let repairs_before = if stops {
            // After a kill, a corrupt last write would look like an interrupted write.
            self.stop(id)?;
            0
        } else {
            self.metrics(id)?.sum(&repairs)?
        };

        self.monitor.expect_corruption(id);
        corrupt_files(&self.local.data_dir(id), kind, &mut self.random)?;
        if stops {
            self.start(id)?;
        }
        self.wait_repaired(id)?;

        let repaired = self.metrics(id)?.sum(&repairs)? - repairs_before;
        self.cases.add(&kind.repair_case_name(), repaired);
        Ok(())
    }

    /// Lets a node scrub and repair its files. After that, an alarm about corruption is false
    /// again.
    pub(super) fn wait_repaired(&self, id: u8) -> Result<()> {
        wait_until(&format!("n{id} to repair its files"), || {
            self.admin(&format!("check --files --node {id}"))
        })?;
        self.wait_healthy()?;

        abort::sleep(METRICS_AGE_MAX)?;
        let metrics = wait_until(&format!("n{id} to end its alarms"), || {
            let metrics = self.metrics(id)?;
            metrics.ensure_zero("raft_kv_damaged_files")?;
            metrics.ensure_zero("raft_kv_entries_lost")?;
            metrics.ensure_zero(NOT_COMPARABLE)?;
            Ok(metrics)
        })?;
        self.monitor.end_corruption(id, metrics);
        Ok(())
    }
}

pub(super) fn corrupt_files(folder: &Path, kind: FileKind, random: &mut Rng) -> io::Result<()> {
    // Use a separate generator, because the number of files depends on timing, and must not change
    // later events.
    let mut random = random.fork();

    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if !(kind.has_name)(&entry.file_name().to_string_lossy()) {
            continue;
        }

        match corrupt_file(&entry.path(), &mut random) {
            // The node has just removed the file.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            outcome => outcome?,
        }
    }
    Ok(())
}

/// Overwrites up to 4 KiB at a random position.
fn corrupt_file(path: &Path, random: &mut Rng) -> io::Result<()> {
    let file = File::options().write(true).open(path)?;
    let length = file.metadata()?.len();
    if length == 0 {
        return Ok(());
    }

    let start = random.u64(..length);
    let end = length.min(start + random.u64(1..=4096));
    let garbage: Vec<u8> = (start..end).map(|_| random.u8(..)).collect();
    file.write_all_at(&garbage, start)?;
    file.sync_data()
}
