//! The command-line code that `raft-kv` and `raft-cli` share.
//!
//! This crate is internal, and has no stable API.

pub mod address;
pub mod advice;
pub mod completions_and_man;
pub mod duration;
pub mod environment;
pub mod quoting;
pub mod text_file;
