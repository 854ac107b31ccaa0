//! Sets the cluster version, which allows leaders to use the features of a newer release.

use serde::{Deserialize, Serialize};

use super::{CommandReply, Execute, Origin};
use crate::Store;
use crate::api::RequestError;
use crate::limits::invalid;
use crate::release;

/// Raises the cluster version in a rolling upgrade. It never lowers it. Only a leader proposes it,
/// because only the leader knows whether every member supports the version.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SetClusterVersion {
    /// The new version.
    pub version: u16,
    /// The leader's release: a node that does not support the version names it as the release to
    /// start.
    pub release: String,
}

impl Execute for SetClusterVersion {
    fn name(&self) -> &'static str {
        "set_cluster_version"
    }

    fn validate(&self) -> Result<(), RequestError> {
        // If clients could send it, they could stop all nodes of an older release.
        invalid(
            "only the leader can raise the cluster version, when every member supports the next one",
        )
    }

    fn execute(&self, store: &mut Store, _: Origin<'_>) -> CommandReply {
        // Two leaders may have proposed versions. The higher one counts.
        if self.version > store.cluster_version {
            store.cluster_version = self.version;
            store.raised_by = release::clip(&self.release).to_owned();
        }
        CommandReply::ClusterVersion(store.cluster_version)
    }
}
