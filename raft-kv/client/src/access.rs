//! The tokens with which users prove who they are, and the names that have a fixed meaning.

pub use raft_kv_api::access::{ADMIN, BACKUP, MONITOR, ROOT, Token, TokenHash};
