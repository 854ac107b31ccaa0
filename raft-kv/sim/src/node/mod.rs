//! A machine with the process of a node.
//!
//! The node is the production code. Only its tokio tasks are replaced: the node loop (`process`),
//! the log writer (`disk`) and the snapshot threads (`snapshots`).

pub(crate) mod backend;
pub(crate) mod database;
pub(crate) mod disk;
pub(crate) mod host;
mod notices;
pub(crate) mod process;
pub(crate) mod recording_machine;
pub(crate) mod requests;
pub(crate) mod serving;
mod shutdown;
pub(crate) mod snapshots;
