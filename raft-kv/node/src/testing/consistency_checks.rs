//! The test cluster's operations on all running nodes: finding the leader, forcing snapshots, and
//! checking for replica divergence.

use std::time::Duration;

use raft_node_client::machine::{RequestOutcome, Submission};
use raft_node_client::{BackupFailure, Client, Options};
use raft_node_protocol::{Admin, Opaque};
use tokio::time::sleep;

use super::{Cluster, ClusterError, POLL_INTERVAL, WAIT_TIMEOUT, wait_for};
use crate::{MemberKind, NodeControl, NodeId, NodeInfo, ProblemKind};

/// The maximum number of filler entries that the test cluster appends to force a snapshot.
const FILLER_ENTRIES_MAX: u64 = 1000;
/// How often a divergence check is tried. On a busy machine, a node may respond too late.
const DIVERGENCE_CHECK_ATTEMPTS: u32 = 5;
const DIVERGENCE_CHECK_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Checks across all running nodes. Each check fails if a node has stopped unexpectedly.
impl Cluster {
    /// Checks that the nodes have the same state, and that their snapshots restore to that state.
    ///
    /// 1. The nodes take a [`snapshot`](Self::snapshot), and are [compared](Self::compare).
    /// 2. The leader takes a backup, and verifies that it can be read.
    /// 3. One follower is partitioned until it needs a snapshot. After it has installed the
    ///    snapshot, the nodes are compared again. **This step is skipped unless there is a quorum
    ///    without that follower**, so run at least three nodes.
    ///
    /// Only the divergence check runs if the test has [disabled
    /// snapshots](Self::without_snapshots). During a rolling upgrade, steps 2 and 3 are skipped.
    ///
    /// # Errors
    /// A snapshot cannot be taken or restored, or a divergence check has failed.
    pub async fn check(&self) -> Result<(), ClusterError> {
        self.snapshot_if_possible().await?;
        self.compare().await?;

        let (id, leader) = self.find_leader().await?;
        let nodes_at_version = wait_for("an upgrade", self.nodes_at_cluster_version(id, leader));
        let is_upgrading = nodes_at_version.await?.len() < self.running.len();
        if is_upgrading || self.node_without_snapshots().is_some() {
            return Ok(());
        }

        self.verify_backup(id).await?;
        match self.follower_not_needed_for_quorum(id, leader).await? {
            Some(follower) => self.verify_snapshot_installation(follower).await,
            None => Ok(()),
        }
    }

    /// Checks that all running nodes have the same state, as `raft-cli check` does.
    ///
    /// # Errors
    /// Fails if the replicas have diverged, or if a node could not be compared. Nodes whose state
    /// types differ cannot be compared, so first finish an upgrade that changes the type, for
    /// example with [`start_all`](Self::start_all).
    pub async fn compare(&self) -> Result<(), ClusterError> {
        let mut reason = String::new();
        for _ in 0..DIVERGENCE_CHECK_ATTEMPTS {
            let (id, leader) = self.find_leader().await?;
            let (reachable, _) = self.partition_members_by_reachability(id, leader);
            if let Some(NodeId(node)) = self.running.keys().find(|node| !reachable.contains(node)) {
                let reason = format!("node {node} is no member, or its link to the leader is cut");
                return Err(ClusterError::NotCompared(reason));
            }

            match leader.compare_states().await {
                Ok(compared) if compared.has_difference() => {
                    return Err(ClusterError::Diverged(Box::new(compared)));
                }
                Ok(compared) if compared.hashes.len() == self.running.len() => return Ok(()),
                Ok(_) => reason = "a node has not answered in time".into(),
                Err(error) => reason = error.to_string(),
            }
            sleep(DIVERGENCE_CHECK_RETRY_DELAY).await;
        }
        Err(ClusterError::NotCompared(reason))
    }

    /// Waits for a leader that can reach a quorum, and returns its id.
    ///
    /// # Errors
    /// Fails if there is no such leader before the timeout.
    pub async fn leader(&self) -> Result<NodeId, ClusterError> {
        Ok(self.find_leader().await?.0)
    }

    /// Forces a snapshot and log compaction. It appends entries that change no state until the
    /// nodes have compacted all entries from before this call.
    ///
    /// Members that cannot reach the leader fetch the snapshot later. During a rolling upgrade, the
    /// upgraded nodes take no snapshot, as in production.
    ///
    /// # Errors
    /// A node cannot take the snapshot, or there is no leader.
    pub async fn snapshot(&self) -> Result<(), ClusterError> {
        if let Some(node) = self.node_without_snapshots() {
            let reason = format!("its `snapshot_every` is above {FILLER_ENTRIES_MAX}");
            return Err(ClusterError::Snapshot { node, why: reason });
        }

        let (id, leader) = self.find_leader().await?;
        let client = self.admin_client(id);
        wait_for("a snapshot", async {
            let nodes = self.nodes_at_cluster_version(id, leader).await?;
            // Compact the next entry too, so that a disconnected member cannot catch up from the
            // log.
            let next_index = leader.status().await?.last + 1;
            while !self.have_compacted(&nodes, next_index).await? {
                // Append an entry that changes no state. If that fails, the next iteration tries
                // again.
                let _ = client.admin(Admin::HashState).await;
                sleep(POLL_INTERVAL).await;
            }
            Ok(())
        })
        .await
    }

    /// Takes a snapshot, unless they are turned off, or no majority is connected.
    pub(super) async fn snapshot_if_possible(&self) -> Result<(), ClusterError> {
        self.ensure_no_node_has_exited()?;

        let has_majority = self.running.iter().any(|(id, node)| {
            let (reachable, unreachable) = self.partition_members_by_reachability(*id, node);
            reachable.len() > unreachable.len()
        });
        if has_majority && self.node_without_snapshots().is_none() {
            self.snapshot().await?;
        }
        Ok(())
    }

    /// Fetches a backup to its end. The node sends the end only if the state restores.
    async fn verify_backup(&self, leader: NodeId) -> Result<(), ClusterError> {
        let fetch = async {
            let mut backup = self
                .admin_client(leader)
                .timeout(WAIT_TIMEOUT)
                .backup()
                .await?;
            while backup.next().await?.is_some() {}
            Ok(())
        };
        fetch
            .await
            .map_err(|error: BackupFailure| ClusterError::Snapshot {
                node: leader,
                why: error.to_string(),
            })
    }

    /// A running follower or learner without which the running voters are still a quorum.
    async fn follower_not_needed_for_quorum(
        &self,
        id: NodeId,
        leader: &NodeControl,
    ) -> Result<Option<NodeId>, ClusterError> {
        let members = leader.status().await?.members;
        let voters: Vec<NodeId> = members
            .iter()
            .filter(|member| member.kind == MemberKind::Voter)
            .map(|member| member.id)
            .collect();

        let is_spare = |follower: &NodeId| {
            let keeps_running =
                |voter: &&NodeId| *voter != follower && self.running.contains_key(voter);
            *follower != id && voters.iter().filter(keeps_running).count() > voters.len() / 2
        };
        Ok(self.running.keys().copied().rfind(is_spare))
    }

    /// Isolates a follower until it needs a snapshot, and checks its state after it has installed
    /// one.
    async fn verify_snapshot_installation(&self, follower: NodeId) -> Result<(), ClusterError> {
        let saved_links = self.network.restore_links_on_drop();
        self.isolate(follower);
        self.snapshot().await?;
        drop(saved_links);

        let (_, leader) = self.find_leader().await?;
        let applied = leader.status().await?.applied;
        wait_for("a follower to install a snapshot", async {
            while let Some(status) = self.statuses(&[follower]).await?.pop()
                && status.applied < applied
            {
                if has_failed_task(&status) {
                    return Err(ClusterError::Installation {
                        node: follower,
                        why: status.problems_text(),
                    });
                }
                sleep(POLL_INTERVAL).await;
            }
            Ok(())
        })
        .await?;

        // Report a divergence as a failed snapshot installation, because the states were equal
        // before.
        self.compare().await.map_err(|error| match error {
            ClusterError::Diverged(_) => ClusterError::Installation {
                node: follower,
                why: "its state now differs from the state of the other nodes".into(),
            },
            other => other,
        })
    }

    fn node_without_snapshots(&self) -> Option<NodeId> {
        let mut running = self.running.keys().copied();
        running.find(|id| self.config(*id).snapshot_every > FILLER_ENTRIES_MAX)
    }

    /// Splits the members into those that node `id` can reach, including itself, and the
    /// unreachable ones.
    fn partition_members_by_reachability(
        &self,
        id: NodeId,
        node: &NodeControl,
    ) -> (Vec<NodeId>, Vec<NodeId>) {
        let members = node.watch_cluster().borrow().members.clone();
        let is_reachable = |member: &NodeId| {
            self.running.contains_key(member) && !self.network.is_cut(id, *member)
        };
        members.into_keys().partition(is_reachable)
    }

    /// The members that the leader reaches and whose newest supported version is the current
    /// cluster version. If all members support a newer version, this first waits for the upgrade.
    async fn nodes_at_cluster_version(
        &self,
        id: NodeId,
        leader: &NodeControl,
    ) -> Result<Vec<NodeId>, ClusterError> {
        let (reachable, unreachable) = self.partition_members_by_reachability(id, leader);
        loop {
            let cluster_version = leader.watch_cluster().borrow().version;
            let mut statuses = self.statuses(&reachable).await?;
            statuses.retain(|status| status.cluster_version_max <= cluster_version);

            let is_upgrade_due = statuses.is_empty() && unreachable.is_empty();
            if !is_upgrade_due {
                return Ok(statuses.iter().map(|status| status.id).collect());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether all of `nodes` have compacted the log entry at `index`.
    async fn have_compacted(&self, nodes: &[NodeId], index: u64) -> Result<bool, ClusterError> {
        let mut behind = self.statuses(nodes).await?;
        behind.retain(|status| status.first <= index);

        for status in &behind {
            if has_failed_task(status) {
                return Err(ClusterError::Snapshot {
                    node: status.id,
                    why: status.problems_text(),
                });
            }
        }
        Ok(behind.is_empty())
    }

    async fn find_leader(&self) -> Result<(NodeId, &NodeControl), ClusterError> {
        wait_for("a leader", async {
            loop {
                self.ensure_no_node_has_exited()?;
                for (id, node) in &self.running {
                    if self.is_confirmed_leader(*id, node).await {
                        return Ok((*id, node));
                    }
                }
                sleep(POLL_INTERVAL).await;
            }
        })
        .await
    }

    /// Whether a node is the leader and can confirm that with a quorum. A leader that was just
    /// isolated still believes that it leads, but cannot confirm a read.
    async fn is_confirmed_leader(&self, id: NodeId, node: &NodeControl) -> bool {
        if !node.watch_cluster().borrow().is_leader {
            return false;
        }
        let outcome = self.admin_client(id).submit(Submission::Confirm).await;
        matches!(outcome, RequestOutcome::Replied { header, .. } if header.node == id.0)
    }

    async fn statuses(&self, ids: &[NodeId]) -> Result<Vec<NodeInfo>, ClusterError> {
        let mut statuses = Vec::new();
        for node in ids.iter().filter_map(|id| self.running.get(id)) {
            let status = node.status().await;
            self.ensure_no_node_has_exited()?;
            statuses.push(status?);
        }
        Ok(statuses)
    }

    fn ensure_no_node_has_exited(&self) -> Result<(), ClusterError> {
        for (&node, control) in &self.running {
            if let Some(exit) = control.exit() {
                return Err(ClusterError::Ended { node, exit });
            }
        }
        Ok(())
    }

    /// Creates an admin client that contacts node `id` first.
    fn admin_client(&self, id: NodeId) -> Client<Opaque> {
        let config = self.config(id);
        let mut options = Options::default();
        // Use the in-memory network, unless the test has configured real TCP ports.
        if config.transport.is_some() {
            options.tunnels = Some(self.network.admin_tunnels());
        }
        Client::connect([&config.listen], options).expect("a running node has a valid address")
    }
}

fn has_failed_task(status: &NodeInfo) -> bool {
    let mut problems = status.problems.iter();
    problems.any(|problem| problem.kind == ProblemKind::TaskFailed)
}
