//! Access control: who may do what.
//!
//! Users, their rights and their tokens are one replicated document, [`Access`]. While it is open,
//! everyone may do everything, except change the document. Once it is closed, everyone may do only
//! what the document allows.

mod denied;
mod document;

pub use denied::{Denied, DeniedAction, WouldRefuse};
pub use document::{
    ACCESS_BYTES_MAX, Access, AccessToken, KeyGrant, NAMES_MAX, Rights, Role, User,
};
pub use raft_node_protocol::access::*;

/// The role whose users are admins too, as in etcd. They may use all keys, and administer the
/// cluster and its users.
pub const ROOT: &str = "root";
