//! Corrupts the state of nodes in ways that they repair by themselves.

use std::io;

use anyhow::Result;

use super::Run;
use crate::soak::corruption::{SNAPSHOTS, corrupt_files};

pub(super) const REPAIRED_AT_START: &str = "states repaired at a start";
pub(super) const REPAIRED_RUNNING: &str = "states repaired without a restart";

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
        corrupt_files(&data_dir, SNAPSHOTS, &mut self.cluster.random)
    }

    /// Waits until a node has an intact state again. A new snapshot may cover the corruption, so
    /// there may be nothing to repair.
    fn wait_for_state(&self, id: u8, repairs_before: u64, case: &str) -> Result<()> {
        self.cluster.wait_repaired(id)?;
        self.cluster
            .cases
            .add(case, self.repairs(id)? - repairs_before);
        self.check_node(id)
    }

    fn repairs(&self, id: u8) -> Result<u64> {
        let metrics = self.cluster.metrics(id)?;
        metrics.sum(r#"raft_kv_repairs_total{kind="snapshot"}"#)
    }
}
