//! Sets the cluster version, which allows leaders to use the features of a newer release.

use serde::{Deserialize, Serialize};

use super::Describe;
use crate::RequestError;
use crate::limits::invalid;

/// The newest cluster version of the store that this release supports. The release can apply all
/// commands and read all snapshots of this version and of earlier ones.
pub const CLUSTER_VERSION_MAX: u16 = 1;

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

impl Describe for SetClusterVersion {
    fn name(&self) -> &'static str {
        "set_cluster_version"
    }

    fn validate(&self) -> Result<(), RequestError> {
        // If clients could send it, they could stop all nodes of an older release.
        invalid(
            "only the leader can raise the cluster version, when every member supports the next one",
        )
    }
}
