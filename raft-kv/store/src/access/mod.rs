//! Access control: who may do what.
//!
//! Users, their rights and their tokens are one replicated document,
//! [`Access`](raft_kv_api::access::Access). While it is open, everyone may do everything, except
//! change the document. Once it is closed, everyone may do only what the document allows.
//!
//! - [`need`] lists what each request needs, in exhaustive matches.
//! - [`Rules`] is the document in a form that is fast to check.
//!
//! `Rules::authorize` compares the two. These functions call it:
//!
//! - `Store::execute_for`, when a replica applies a command. So the document as of that log entry
//!   counts, and all replicas decide the same.
//! - On a node, `read_store` and `Watchers::begin`, against the state that answers.
//! - On a node, `Admission::authorize`, when a request arrives. It refuses early what would fail
//!   later.

mod key_set;
pub mod need;
mod rules;
mod share;

pub use rules::Rules;
pub use share::Counts;
