//! Authentication tokens, and the names of the built-in users and of the root role.

pub use raft_kv_api::access::{ADMIN, BACKUP, MONITOR, ROOT, Token, TokenHash};
