//! Multi-Raft: many replicated counters, each in a Raft group of its own. README.md explains it.

pub mod client;
pub mod host;
mod network;
pub mod protocol;
mod replica;
mod storage;
