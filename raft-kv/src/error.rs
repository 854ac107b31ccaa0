//! The error types of other crates that appear as causes in this crate's errors.

pub use raft_core::{
    CompletionError, ConfigError, Fork, MembershipError, RecoverError, StartError as CoreStartError,
};
pub use raft_log::{OpenError, OptionsError, ReadError};
pub use raft_node_disk::{DiskError, NoRepair};
pub use raft_node_machine::ApplyError;
pub use raft_node_protocol::wire::DecodeError;
pub use raft_node_replica::bootstrap::BootstrapError;
pub use raft_node_runtime::BindError;
