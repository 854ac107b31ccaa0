//! The command that upgrades the cluster version, which enables the features of a newer release.

use serde::{Deserialize, Serialize};

use super::DescribeCommand;
use crate::RequestError;
use crate::limits::invalid_request;

/// The newest cluster version of the store that this release supports. The release can apply all
/// commands and read all snapshots of this version and of earlier ones.
///
/// Version 2 raises the [limit on deletions](crate::deleted_max).
pub const CLUSTER_VERSION_MAX: u16 = 2;

/// Upgrades the cluster version in a rolling upgrade, and never lowers it. Only a leader proposes
/// this command, because only the leader knows whether every member supports the version.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SetClusterVersion {
    /// The new cluster version.
    pub version: u16,
    /// The leader's software release. A node that does not support the version tells the operator
    /// to start this release.
    pub release: String,
}

impl DescribeCommand for SetClusterVersion {
    fn name(&self) -> &'static str {
        "set_cluster_version"
    }

    fn validate(&self) -> Result<(), RequestError> {
        // Reject this command from any client, because it could stop all nodes of an older release.
        invalid_request(
            "only the leader can raise the cluster version, when every member supports the next one",
        )
    }
}
