//! The faults. Each is the same for all sides, except that etcd has no priorities.

use std::time::Duration;

use anyhow::Result;
use clap::ValueEnum;
use tokio::time::sleep;

use super::firewall::{Firewall, group_of};
use crate::cluster::Cluster;

/// The default election timeout of raft-kv and of etcd.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);
/// For how long a voter has been dead when the others restart.
const DEAD_FOR: Duration = Duration::from_secs(10);

/// A fault. Its help is also its name in the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Fault {
    /// SIGKILL of the leader
    Kill,
    /// The leader freezes
    Freeze,
    /// The leader freezes, with priorities
    FreezePreferred,
    /// A follower restarts, and the other is dead
    Restart,
    /// A rolling restart, and one of five is dead
    RollingRestart,
    /// Large packets vanish, from the leader
    LargePackets,
    /// The preferred voter of five, which reaches only the leader
    CutOffPreferred,
    /// The preferred leader freezes ten times, for 1.7 s
    StallingPreferred,
}

/// The roles of the nodes in a fault.
pub(super) struct FaultSetup {
    leader: usize,
    followers: Vec<usize>,
    /// The nodes that clients of the etcd API use.
    pub(super) spared: Vec<usize>,
    firewall: Firewall,
}

impl Fault {
    /// The faults that need no firewall, and so no root.
    pub(crate) const DEFAULT: &str = "kill,freeze,freeze-preferred,restart,rolling-restart";

    pub(crate) fn title(self) -> String {
        let value = self.to_possible_value().expect("no fault is hidden");
        value.get_help().expect("each fault has help").to_string()
    }

    /// Whether a measurement takes only seconds. Its result depends on the random election timeout.
    pub(super) fn is_quick(self) -> bool {
        matches!(self, Self::Kill | Self::Freeze | Self::FreezePreferred)
    }

    pub(super) fn nodes(self) -> usize {
        match self {
            Self::RollingRestart | Self::CutOffPreferred => 5,
            _ => 3,
        }
    }

    /// The size of the values, if the fault depends on it.
    pub(super) fn value_size(self) -> Option<usize> {
        (self == Self::LargePackets).then_some(3000)
    }

    /// Prepares the cluster for the fault, before the measurement begins.
    pub(super) async fn prepare(self, cluster: &mut Cluster<'_>) -> Result<FaultSetup> {
        if matches!(self, Self::LargePackets | Self::CutOffPreferred) {
            for node in 0..cluster.len() {
                cluster.restart_in_group(node, group_of(node)).await?;
            }
        }

        let leader = cluster.wait_for_leader(60 * ELECTION_TIMEOUT).await?;
        let followers: Vec<usize> = (0..cluster.len()).filter(|node| *node != leader).collect();
        let mut spared = followers.clone();

        match self {
            Self::Kill | Self::Freeze | Self::LargePackets => {}
            Self::FreezePreferred => {
                cluster.set_priority(leader, 2)?;
                cluster.set_priority(followers[0], 1)?;
            }
            Self::StallingPreferred => cluster.set_priority(leader, 1)?,
            Self::CutOffPreferred => spared[0] = leader,
            Self::Restart | Self::RollingRestart => {
                cluster.kill(followers[0])?;
                spared[0] = leader;
                sleep(DEAD_FOR).await;
            }
        }

        Ok(FaultSetup {
            leader,
            followers,
            spared,
            firewall: Firewall::default(),
        })
    }

    /// Injects the fault. A fault without an end lasts until the setup and the cluster are dropped.
    pub(super) async fn inject(
        self,
        cluster: &mut Cluster<'_>,
        setup: &mut FaultSetup,
    ) -> Result<()> {
        let leader = setup.leader;
        let first = setup.followers[0];
        let others = &setup.followers[1..];

        match self {
            Self::Kill => cluster.kill(leader)?,
            Self::Freeze | Self::FreezePreferred => cluster.pause_node(leader)?,
            Self::Restart => cluster.restart_gracefully(others[0]).await?,
            Self::RollingRestart => {
                for &node in others.iter().chain([&leader]) {
                    cluster.restart_gracefully(node).await?;
                    sleep(ELECTION_TIMEOUT).await;
                }
            }
            Self::LargePackets => setup.firewall.drop_large_packets(leader)?,
            Self::CutOffPreferred => {
                for &other in others {
                    setup
                        .firewall
                        .drop_packets(first, cluster.peer_port(other))?;
                    setup
                        .firewall
                        .drop_packets(other, cluster.peer_port(first))?;
                }
                cluster.set_priority(first, 1)?;
                // Leave time for two leadership transfers.
                sleep(40 * ELECTION_TIMEOUT).await;
            }
            Self::StallingPreferred => {
                for _ in 0..10 {
                    cluster.pause_node(leader)?;
                    sleep(ELECTION_TIMEOUT.mul_f64(1.7)).await;
                    cluster.resume_node(leader)?;
                    sleep(4 * ELECTION_TIMEOUT).await;
                }
            }
        }
        Ok(())
    }
}
