//! The "permission denied" error of access control.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::ADMIN;
use crate::{KeyRange, LeaseId};

/// A "permission denied" error: the user, and the action that was denied.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Denied {
    /// The user. Empty for connections without TLS.
    pub user: String,
    /// The denied action. It reveals only data that the request itself contained.
    pub action: DeniedAction,
}

/// The action that access control has denied to a user.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum DeniedAction {
    /// Any request, because the cluster does not know the user.
    Anything,
    /// Reading keys.
    Read(Box<KeyRange>),
    /// Writing keys.
    Write(Box<KeyRange>),
    /// Using a lease.
    UseLease(LeaseId),
    /// Revoking a lease, which deletes its keys.
    RevokeLease(LeaseId),
    /// An administrative request, which only admins may send.
    Administer,
    /// Changing users, roles and grants.
    ChangeAccess,
}

impl DeniedAction {
    /// Creating a lease. No lease has the id 0, and every client can decode this variant.
    pub const CREATE_LEASE: Self = Self::UseLease(0);
}

impl fmt::Display for Denied {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.action, self.user.as_str()) {
            (action, "") => write!(f, "a request without a user may not {action}"),
            (DeniedAction::Anything, user) => write!(f, "unknown user {user}"),
            (action, user) => write!(f, "user {user} may not {action}"),
        }
    }
}

impl fmt::Display for DeniedAction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Anything => f.write_str("do anything"),
            Self::Read(keys) => write!(f, "read \"{keys}\""),
            Self::Write(keys) => write!(f, "write \"{keys}\""),
            &Self::CREATE_LEASE => f.write_str("create leases, because it may write no key"),
            Self::UseLease(lease) => write!(f, "use lease {lease:x}"),
            Self::RevokeLease(lease) => {
                write!(
                    f,
                    "revoke lease {lease:x}, because it has keys that the user may not write"
                )
            }
            Self::Administer => write!(f, "do this; only {ADMIN} may"),
            Self::ChangeAccess => write!(f, "change users and permissions; only {ADMIN} may"),
        }
    }
}

/// Requests of a user that would have been denied if authentication were enabled.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct WouldReject {
    /// The most recent request that would have been denied.
    pub last: Denied,
    /// The time since the request in `last`, in milliseconds.
    pub ago_ms: u64,
    /// The number of requests that would have been denied, as counted by the responding node.
    pub count: u64,
}
