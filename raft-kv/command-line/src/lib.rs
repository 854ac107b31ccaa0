//! What the command lines of `raft-kv` and `raft-cli` have in common.

pub mod documentation;
pub mod environment;
