//! The commands that grant, revoke, expire and checkpoint leases.

use std::hash::{BuildHasher, RandomState};

use serde::{Deserialize, Serialize};

use super::DescribeCommand;
use crate::limits::invalid_request;
use crate::wire::packed;
use crate::{LeaseId, RequestError, Revision};

/// The shortest time to live of a lease, in milliseconds.
pub const TTL_MS_MIN: u64 = 1_000;
/// The longest time to live of a lease, in milliseconds: about a year.
pub const TTL_MS_MAX: u64 = 366 * 24 * 3_600_000;

/// Grants a lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Grant {
    /// The time to live (TTL), in milliseconds. The lease expires if it is not renewed for this
    /// long.
    pub ttl_ms: u64,
    /// The id of the new lease. It must not be 0 or already in use.
    pub lease: LeaseId,
}

impl Grant {
    /// Creates a grant with a random lease id. Sequential ids would repeat in a restored or new
    /// cluster, where a client of the old cluster could then renew another client's lease.
    #[must_use]
    pub fn new(ttl_ms: u64) -> Self {
        // Get a random number from `RandomState`, whose keys come from the operating system.
        let random = RandomState::new().hash_one(());
        // Keep the id in the range of a positive `i64`, as etcd clients expect.
        let lease = (random >> 1).max(1);
        Self { ttl_ms, lease }
    }
}

/// The reply to a [`Grant`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GrantReply {
    /// The id of the granted lease.
    pub lease: LeaseId,
}

/// Revokes a lease and deletes the keys that are bound to it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Revoke {
    /// The lease to revoke.
    pub lease: LeaseId,
}

/// The reply to a command that revokes or expires leases.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RevokeReply {
    /// The number of keys that were deleted.
    pub count: u64,
    /// The revision of the store after the command.
    pub revision: Revision,
}

/// Expires leases that were not renewed in time. Only a leader proposes it, by its own clock.
/// Replicas read no clock when they apply a command.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Expire {
    /// The leases to expire. Leases that no longer exist are skipped.
    #[serde(deserialize_with = "packed::list")]
    pub leases: Vec<LeaseId>,
    /// The last log index at which the listed leases may have been granted. A lease that was
    /// granted later only reuses the id, and is skipped.
    pub granted_until_index: u64,
}

/// Records how much time leases have left, so that a new leader continues from there. Only a leader
/// proposes it, for leases with a long time to live.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct LeaseCheckpoint {
    /// The leases in ascending order, each with its remaining time in milliseconds. Leases that no
    /// longer exist are skipped.
    #[serde(deserialize_with = "packed::list")]
    pub leases: Vec<(LeaseId, u64)>,
    /// The last log index at which the listed leases may have been granted. A lease that was
    /// granted later only reuses the id, and is skipped.
    pub granted_until_index: u64,
}

impl DescribeCommand for Grant {
    fn name(&self) -> &'static str {
        "grant"
    }

    fn validate(&self) -> Result<(), RequestError> {
        if self.lease == 0 {
            return invalid_request("a lease needs an id other than 0");
        }

        match self.ttl_ms {
            TTL_MS_MIN..=TTL_MS_MAX => Ok(()),
            ttl_ms => invalid_request(&format!(
                "a lease of {ttl_ms} ms; {TTL_MS_MIN} to {TTL_MS_MAX} ms are allowed"
            )),
        }
    }
}

impl DescribeCommand for Revoke {
    fn name(&self) -> &'static str {
        "revoke"
    }

    fn validate(&self) -> Result<(), RequestError> {
        match self.lease {
            0 => invalid_request("there is no lease 0"),
            _ => Ok(()),
        }
    }
}

impl DescribeCommand for Expire {
    fn name(&self) -> &'static str {
        "expire"
    }

    fn validate(&self) -> Result<(), RequestError> {
        invalid_request("only the leader can expire a lease; revoke it instead")
    }
}

impl DescribeCommand for LeaseCheckpoint {
    fn name(&self) -> &'static str {
        "lease_checkpoint"
    }

    fn validate(&self) -> Result<(), RequestError> {
        invalid_request("only the leader can record the remaining times of leases")
    }
}
