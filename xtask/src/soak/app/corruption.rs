//! Corrupts the state of nodes in ways that they repair by themselves. That excludes a wrong bit in
//! a value of a database, because SQLite has no checksums.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use anyhow::Result;

use super::{Kind, Run};
use crate::soak::corruption::{SNAPSHOTS, corrupt_files};

pub(super) const REPAIRED_AT_START: &str = "states repaired at a start";
pub(super) const REPAIRED_RUNNING: &str = "states repaired without a restart";

const MAIN_FILE: &str = "database/data.sqlite";
const PAGE_BYTES: usize = 4096;

impl Run<'_> {
    /// Corrupts the state of the leader while it runs.
    pub(super) fn corrupt_leader(&mut self, id: u8) -> Result<()> {
        self.cluster.make_leader(id)?;
        self.cluster
            .announce(&format!("corrupt the state of the leader n{id}"));
        let repairs_before = self.repairs(id)?;

        self.corrupt_state(id)?;
        self.wait_for_state(id, repairs_before, REPAIRED_RUNNING)
    }

    /// Kills all nodes, and corrupts two of them. The third has an intact state, but may have been
    /// behind.
    pub(super) fn corrupt_majority(&mut self) -> Result<()> {
        let ids = self.cluster.local.ids();
        let corrupted = self.cluster.random.choose_multiple(ids.clone(), 2);
        self.cluster.announce(&format!(
            "kill all nodes, and corrupt the states of {corrupted:?}"
        ));
        for id in &ids {
            self.cluster.kill(*id)?;
        }

        for id in &corrupted {
            self.corrupt_state(*id)?;
            if self.kind == Kind::Sqlite && self.cluster.random.bool() {
                fs::remove_file(self.cluster.local.data_dir(*id).join(MAIN_FILE))?;
            }
        }

        for id in ids {
            self.cluster.start(id)?;
        }
        for id in corrupted {
            self.wait_for_state(id, 0, REPAIRED_AT_START)?;
        }
        Ok(())
    }

    fn corrupt_state(&mut self, id: u8) -> io::Result<()> {
        self.cluster.monitor.expect_corruption(id);

        let data_dir = self.cluster.local.data_dir(id);
        match self.kind {
            Kind::State => corrupt_files(&data_dir, SNAPSHOTS, &mut self.cluster.random),
            Kind::Sqlite => erase_page_types(&data_dir.join(MAIN_FILE)),
        }
    }

    /// Waits until a node has an intact state again. A new snapshot or the WAL may cover the
    /// corruption, so there may be nothing to repair.
    fn wait_for_state(&self, id: u8, repairs_before: u64, case: &str) -> Result<()> {
        self.cluster.wait_repaired(id)?;
        self.cluster
            .cases
            .add(case, self.repairs(id)? - repairs_before);
        self.check_node(id)
    }

    fn repairs(&self, id: u8) -> Result<u64> {
        self.cluster.metrics(id)?.sum(match self.kind {
            Kind::State => r#"raft_kv_repairs_total{kind="snapshot"}"#,
            Kind::Sqlite => r#"raft_kv_repairs_total{kind="database"}"#,
        })
    }
}

/// Clears the first byte of each page but the first. In a B-tree, that is the type of the page. In
/// other pages, it is the highest byte of a page number, and 0 already.
fn erase_page_types(path: &Path) -> io::Result<()> {
    let file = File::options().write(true).open(path)?;
    for offset in (0..file.metadata()?.len()).step_by(PAGE_BYTES).skip(1) {
        file.write_all_at(&[0], offset)?;
    }
    Ok(())
}
