//! The clients that write during an upgrade, and know what the cluster must contain.

use anyhow::Result;

use crate::soak::app::backups::Backup;
use crate::soak::app::writers::Writers;
use crate::soak::cluster::Cluster;
use crate::soak::store::{self, clients::Clients};

#[derive(Clone, Copy)]
pub(super) enum Load<'a> {
    /// Writes, watches, leases and locks of the store, through raft-cli and the etcd API.
    Store(&'a Clients),
    /// Writes and reads of `xtask/soak-app`, with a `State` or with a `Database`.
    App(&'a Writers),
}

impl Load<'_> {
    /// Waits until the clients have completed further requests.
    pub(super) fn wait_for_progress(self) -> Result<()> {
        match self {
            Load::Store(clients) => clients.wait_for_progress(),
            Load::App(writers) => writers.wait_acknowledged(20),
        }
    }

    /// Checks that the members are equal, raise no alarm, and have all acknowledged writes.
    pub(super) fn inspect(self, cluster: &Cluster) -> Result<()> {
        match self {
            Load::Store(clients) => store::inspect(cluster, clients),
            Load::App(writers) => {
                for endpoint in cluster.local.endpoints() {
                    writers.check(&endpoint, &writers.seen())?;
                }
                cluster.inspect()
            }
        }
    }

    /// Saves a backup of the leader and restores it, both with `cluster.binaries`. Checks that the
    /// restored node has all acknowledged writes.
    pub(super) fn check_backup(self, cluster: &Cluster) -> Result<()> {
        match self {
            Load::Store(clients) => store::backup::restore_and_compare(cluster, clients),
            Load::App(writers) => Backup::save(cluster, writers)?.restore(cluster, writers),
        }
    }
}
