//! Outages of nodes and of the network. Each ends with a healthy cluster.

use std::time::Duration;

use anyhow::{Result, ensure};

use super::cluster::Cluster;
use super::logs::{SNAPSHOT_INSTALLED, SNAPSHOT_TAKEN};
use super::wait_until;
use crate::abort;

/// Counts the snapshots that existing members have installed. Unlike a new member, they have a
/// state to replace, and clients that use it.
pub(super) const INSTALLED: &str = "snapshots installed on old members";

impl Cluster {
    /// Kills these nodes, and starts them again after a while.
    pub(super) fn crash(&mut self, ids: &[u8]) -> Result<()> {
        self.announce(&format!("kill the nodes {ids:?}"));
        for id in ids {
            self.kill(*id)?;
        }
        self.sleep_for_outage()?;

        for id in ids {
            self.start(*id)?;
        }
        self.wait_healthy()
    }

    /// Disconnects a node from the others for a while. Clients still reach it.
    pub(super) fn isolate(&mut self, id: u8) -> Result<()> {
        self.announce(&format!("isolate n{id}"));
        self.local.isolate(id)?;
        self.sleep_for_outage()?;

        // Sometimes break the connections. Otherwise, the messages from the partition arrive late.
        if self.random.bool() {
            self.local.network().break_connections(id);
        }
        self.local.network().heal();

        self.cases.add("partitions", 1);
        self.wait_healthy()
    }

    /// Disconnects a node until the others have compacted their logs, so that it needs a snapshot.
    pub(super) fn isolate_until_snapshot_needed(&mut self, id: u8) -> Result<()> {
        self.announce(&format!("isolate n{id} until it needs a snapshot"));
        let installed_before = self.logged(id, SNAPSHOT_INSTALLED)?.len();
        self.local.isolate(id)?;

        // A log keeps some entries before its snapshot, so one snapshot is not enough.
        let mut goals = Vec::new();
        for other in self.local.ids().into_iter().filter(|other| *other != id) {
            goals.push((other, self.logged(other, SNAPSHOT_TAKEN)?.len() + 2));
        }
        for (other, goal) in goals {
            wait_until(&format!("n{other} to take snapshots"), || {
                let taken = self.logged(other, SNAPSHOT_TAKEN)?.len();
                ensure!(taken >= goal, "it has taken {taken} of {goal}");
                Ok(())
            })?;
        }

        self.local.network().break_connections(id);
        self.local.network().heal();
        self.wait_healthy()?;

        let installed = self.logged(id, SNAPSHOT_INSTALLED)?.len() - installed_before;
        self.cases.add(INSTALLED, installed as u64);
        Ok(())
    }

    /// Stops the process of a node for a while, with SIGSTOP.
    pub(super) fn pause(&mut self, id: u8) -> Result<()> {
        self.announce(&format!("pause n{id}"));
        self.local.node(id)?.pause()?;
        self.sleep_for_outage()?;
        self.local.node(id)?.resume()?;

        self.cases.add("pauses", 1);
        self.wait_healthy()
    }

    /// Waits for the duration of an outage. Most last for about an election, and some last so long
    /// that the node needs a snapshot.
    fn sleep_for_outage(&mut self) -> Result<()> {
        let is_long = self.random.u8(..8) == 0;
        let millis = if is_long { 15_000..25_000 } else { 0..4_000 };
        abort::sleep(Duration::from_millis(self.random.u64(millis)))
    }
}
