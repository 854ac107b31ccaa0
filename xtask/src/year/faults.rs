//! Outages of nodes and of the network. Each ends with a healthy cluster.

use std::time::Duration;

use anyhow::Result;

use super::cluster::Cluster;
use crate::abort;

impl Cluster {
    /// Kills these nodes, and starts them again after a while.
    pub(super) fn crash(&mut self, ids: &[u8]) -> Result<()> {
        self.announce(&format!("kill the nodes {ids:?}"));
        for id in ids {
            self.kill(*id)?;
        }
        self.outage()?;

        for id in ids {
            self.start(*id)?;
        }
        self.wait_healthy()
    }

    /// Disconnects a node from the others for a while. Clients still reach it.
    pub(super) fn isolate(&mut self, id: u8) -> Result<()> {
        self.announce(&format!("isolate n{id}"));
        self.local.isolate(id)?;
        self.outage()?;

        // Otherwise, the messages of that time arrive late.
        if self.random.bool() {
            self.local.network().break_connections(id);
        }
        self.local.network().heal();

        self.cases.add("partitions", 1);
        self.wait_healthy()
    }

    /// Stops the process of a node for a while, with SIGSTOP.
    pub(super) fn pause(&mut self, id: u8) -> Result<()> {
        self.announce(&format!("pause n{id}"));
        self.local.node(id)?.pause()?;
        self.outage()?;
        self.local.node(id)?.resume()?;

        self.cases.add("pauses", 1);
        self.wait_healthy()
    }

    /// Most outages last for about an election. Some last so long that the node needs a snapshot.
    fn outage(&mut self) -> Result<()> {
        let is_long = self.random.u8(..8) == 0;
        let millis = if is_long { 15_000..25_000 } else { 0..4_000 };
        abort::sleep(Duration::from_millis(self.random.u64(millis)))
    }
}
