//! What a test asks of all running nodes together: their leader, snapshots, and equal states.

use std::collections::BTreeSet;
use std::time::Duration;

use raft_node_client::machine::{Ask, End};
use raft_node_client::{Client, Options};
use raft_node_protocol::{Admin, Opaque};
use tokio::time::sleep;

use super::{Cluster, ClusterError, PAUSE, SNAPSHOT_EVERY, wait_for};
use crate::{NodeControl, NodeId, NodeStatus, ProblemKind};

/// On a busy machine, a node may answer too late for a comparison.
const COMPARISON_ATTEMPTS: u32 = 5;
const COMPARISON_PAUSE: Duration = Duration::from_millis(200);

/// Checks. All of them fail if a node has ended by itself.
impl Cluster {
    /// Checks that the nodes can take a [`snapshot`](Self::snapshot), and then
    /// [compares](Self::compare) them.
    ///
    /// It leaves the snapshot out while a member is down, a link is cut, the nodes run different
    /// versions, or the test has made snapshots rarer.
    ///
    /// # Errors
    /// The snapshot or the comparison has failed.
    pub async fn check(&self) -> Result<(), ClusterError> {
        self.snapshot_if_possible().await?;
        self.compare().await
    }

    /// Checks that all running nodes have the same state, as `raft-cli check` does.
    ///
    /// # Errors
    /// They differ, or one of them could not be compared.
    pub async fn compare(&self) -> Result<(), ClusterError> {
        let mut why = String::new();
        for _ in 0..COMPARISON_ATTEMPTS {
            let (_, leader) = self.find_leader().await?;
            match leader.compare_states().await {
                Ok(compared) if !compared.is_equal() => {
                    return Err(ClusterError::Different(Box::new(compared)));
                }
                Ok(compared) if compared.hashes.len() == self.running.len() => return Ok(()),
                Ok(_) => why = "a running node is unreachable, or no member".into(),
                Err(error) => why = error.to_string(),
            }
            sleep(COMPARISON_PAUSE).await;
        }
        Err(ClusterError::NotCompared(why))
    }

    /// Waits for a leader that reaches a majority, and returns its id.
    ///
    /// # Errors
    /// There is none in time.
    pub async fn leader(&self) -> Result<NodeId, ClusterError> {
        Ok(self.find_leader().await?.0)
    }

    /// Fills the log with entries that change no state, until each running node has replaced all
    /// earlier entries by a snapshot.
    ///
    /// # Errors
    /// A node cannot take the snapshot, or does not reach the leader.
    pub async fn snapshot(&self) -> Result<(), ClusterError> {
        let (id, leader) = self.find_leader().await?;
        let last = leader.status().await?.last;
        let client = self.client_of(id);

        wait_for("a snapshot", async {
            while !self.has_compacted(last).await? {
                // If this fails, the next round tries again.
                let _ = client.admin(Admin::HashState).await;
                sleep(PAUSE).await;
            }
            Ok(())
        })
        .await
    }

    pub(super) async fn snapshot_if_possible(&self) -> Result<(), ClusterError> {
        let mut configs = self.configs.values();
        let are_early = configs.all(|config| config.snapshot_every <= SNAPSHOT_EVERY);
        if !are_early || self.network.has_cuts() || self.ensure_none_has_ended().is_err() {
            return Ok(());
        }

        let statuses = self.statuses().await?;
        let versions: BTreeSet<_> = statuses.iter().map(|it| it.cluster_version_max).collect();
        let members = statuses.iter().flat_map(|status| &status.members);
        let members: BTreeSet<_> = members.map(|member| NodeId(member.id)).collect();
        if versions.len() == 1 && members.iter().eq(self.running.keys()) {
            self.snapshot().await?;
        }
        Ok(())
    }

    /// Whether this entry is in no log any more.
    async fn has_compacted(&self, index: u64) -> Result<bool, ClusterError> {
        let mut behind = self.statuses().await?;
        behind.retain(|status| status.first <= index);

        for status in &behind {
            let mut problems = status.problems.iter();
            if problems.any(|problem| problem.kind == ProblemKind::TaskFailed) {
                return Err(ClusterError::Snapshot {
                    node: NodeId(status.id),
                    why: status.problems_text(),
                });
            }
        }
        Ok(behind.is_empty())
    }

    async fn find_leader(&self) -> Result<(NodeId, &NodeControl), ClusterError> {
        wait_for("a leader", async {
            loop {
                self.ensure_none_has_ended()?;
                for (id, node) in &self.running {
                    if self.is_confirmed_leader(*id, node).await {
                        return Ok((*id, node));
                    }
                }
                sleep(PAUSE).await;
            }
        })
        .await
    }

    /// A leader that was just isolated still believes that it leads, but cannot confirm a read.
    async fn is_confirmed_leader(&self, id: NodeId, node: &NodeControl) -> bool {
        if !node.watch_cluster().borrow().is_leader {
            return false;
        }
        let end = self.client_of(id).ask(Ask::Confirm).await;
        matches!(end, End::Replied { header, .. } if header.node == id.0)
    }

    async fn statuses(&self) -> Result<Vec<NodeStatus>, ClusterError> {
        let mut statuses = Vec::new();
        for node in self.running.values() {
            let status = node.status().await;
            self.ensure_none_has_ended()?;
            statuses.push(status?);
        }
        Ok(statuses)
    }

    fn ensure_none_has_ended(&self) -> Result<(), ClusterError> {
        for (&node, control) in &self.running {
            if let Some(exit) = control.exit() {
                return Err(ClusterError::Ended { node, exit });
            }
        }
        Ok(())
    }

    /// The client of an operator, which asks this node first.
    fn client_of(&self, id: NodeId) -> Client<Opaque> {
        let config = self.config(id);
        let mut options = Options::default();
        // A test may have given the nodes ports.
        if config.transport.is_some() {
            options.tunnels = Some(self.network.admin_tunnels());
        }
        Client::connect([&config.listen], options).expect("a running node has a valid address")
    }
}
