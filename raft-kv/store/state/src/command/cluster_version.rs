//! Sets the cluster version, which allows leaders to use the features of a newer release.

use raft_kv_api::{CommandReply, SetClusterVersion};
use raft_node_protocol::release;

use super::{DeclaredWrites, Execute, Origin};
use crate::Store;

impl Execute for SetClusterVersion {
    fn writes(&self, _: &Store) -> DeclaredWrites<'_> {
        DeclaredWrites::Maintenance
    }

    fn execute(&self, store: &mut Store, _: Origin<'_>) -> CommandReply {
        // Two leaders may have proposed different versions. The higher version wins.
        if self.version > store.cluster_version {
            store.cluster_version = self.version;
            store.upgraded_by_release = release::truncate_release_name(&self.release).to_owned();
        }
        CommandReply::ClusterVersion(store.cluster_version)
    }
}
