//! Role-based access control (RBAC): checks the permissions of users.
//!
//! Users, their permissions and their tokens are one replicated document,
//! [`Access`](raft_kv_api::access::Access). While authentication is disabled, every client has full
//! access, but only admins may change the document. Once it is enabled, clients have only the
//! permissions in the document.
//!
//! - [`required_permissions`] lists the permissions that each request requires, in exhaustive
//!   matches.
//! - [`AccessRules`] is the document in a form that is fast to check.
//!
//! `AccessRules::authorize` compares the two. These functions call it:
//!
//! - `Store::execute_as_user`, when a replica applies a command. So the document as of that log
//!   entry counts, and all replicas decide the same.
//! - On a node, `read_store` and `Watchers::start_watch`, against the state that serves the
//!   request.
//! - On a node, `Admission::authorize`, when a request arrives. It rejects early a request that
//!   would fail later.

mod key_set;
pub mod required_permissions;
mod rules;
mod user_counts;

pub use rules::AccessRules;
pub use user_counts::UserCounts;
