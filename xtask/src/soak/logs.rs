//! Reads the logs of the nodes. A log has the lines of all processes that have had its id.

use std::fs;

use anyhow::{Result, bail};

use super::cluster::{Cluster, IDS};

pub(super) const SNAPSHOT_TAKEN: &str = "snapshot taken";
pub(crate) const SNAPSHOT_INSTALLED: &str = "snapshot installed";

impl Cluster {
    /// Fails if a node has logged an error. Updates the count of snapshots.
    pub(super) fn check_logs(&self) -> Result<()> {
        let mut snapshots = 0;
        for id in IDS.filter(|id| self.local.log_file(*id).exists()) {
            if let Some(line) = self.logged(id, " ERROR ")?.first() {
                bail!("n{id} has logged an error: {line}");
            }
            snapshots += self.logged(id, SNAPSHOT_TAKEN)?.len() as u64;
        }

        self.cases.set("snapshots taken", snapshots);
        Ok(())
    }

    /// The lines of a node that contain `text`.
    pub(crate) fn logged(&self, id: u8, text: &str) -> Result<Vec<String>> {
        let log = fs::read_to_string(self.local.log_file(id))?;
        let lines = log.lines().filter(|line| line.contains(text));
        Ok(lines.map(str::to_owned).collect())
    }
}
