//! Disaster recovery with [backup files](crate::client::backup_file).
//!
//! [`recover()`] creates a backup from the directories of stopped nodes. [`restore()`] creates the
//! data directories of a new cluster from a backup, unless it is damaged.

mod recover;
pub(crate) mod restore;

pub use recover::{Candidate, RecoverError, Recovered, recover, recover_state};
pub use restore::{REVISION_JUMP, RestoreError, RestoreOptions, Restored, restore};

raft_kv_client::debug_like_display!(RecoverError, RestoreError);
