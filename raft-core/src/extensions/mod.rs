//! Our additions to Raft. Neither the paper nor the thesis describes them.

pub(crate) mod health;
pub(crate) mod rollback;
