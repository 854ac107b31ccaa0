//! Role-based access control (RBAC): users, roles and permissions.
//!
//! Users, their permissions and their tokens are one replicated document, [`Access`]. While
//! authentication is disabled, every client has full access, except that only admins may change the
//! document. Once authentication is enabled, a client may do only what the document allows.

mod denied;
mod document;

pub use denied::{Denied, DeniedAction, WouldReject};
pub use document::{
    ACCESS_BYTES_MAX, Access, AccessToken, KeyGrant, NAMES_MAX, Permissions, Role, User,
};
pub use raft_node_protocol::access::*;

/// The role whose users are admins too, as in etcd. They may use all keys, and administer the
/// cluster and its users.
pub const ROOT: &str = "root";
