//! Replicates any state machine with the Raft consensus algorithm. It combines raft-core, raft-log
//! and raft-net-tcp into a node.
//!
//! Implement [`State`], and start a node on each machine:
//!
//! ```no_run
//! use raft_node::{NodeConfig, Replicated, State};
//!
//! #[derive(Default, serde::Serialize, serde::Deserialize)]
//! struct Counter(u64);
//!
//! impl State for Counter {
//!     type Command = u64;
//!     type Output = u64;
//!
//!     fn apply(&mut self, add: u64) -> u64 {
//!         self.0 = self.0.saturating_add(add);
//!         self.0
//!     }
//! }
//!
//! # async fn run() -> Result<(), Box<dyn std::error::Error>> {
//! let nodes = [(1, "127.0.0.1:7201"), (2, "127.0.0.1:7202"), (3, "127.0.0.1:7203")];
//! let counter = Replicated::<Counter>::start(NodeConfig::new(1, "data", nodes)).await?;
//! let count = counter.apply(3).await?;
//! assert!(counter.read(|counter| counter.0).await? >= count);
//! # Ok(())
//! # }
//! ```
//!
//! The [guide] leads from a first application through tests and upgrades to recovery. For your own
//! encoding, implement [`StateMachine`], and start it with [`NodeHandle::start`].
//!
//! The handle of a node also changes the membership ([`NodeControl`]) and saves backups
//! ([`NodeHandle::backup`]). [`restore`] creates a new cluster from one. Without a backup,
//! [`recovery`] builds one from the surviving data directories.
//!
//! # Features
//!
//! - `memory`, by default: state machines in memory. An application that has only a database
//!   compiles faster without it.
//! - `database`: state machines on disk, in the module `database`.
//! - `http`: the web UI, health checks and metrics on the port of a node.
//! - `testing`: a cluster for your application's tests, in the module `testing`.
//! - `tls`: TLS for all connections, see [`NodeConfig::tls_dir`].
#![cfg_attr(docsrs, feature(doc_cfg))]
#![warn(missing_debug_implementations)]

#[cfg(any(feature = "memory", feature = "database"))]
mod common_handle_methods;
#[cfg(feature = "database")]
pub mod database;
#[cfg(feature = "database")]
mod database_import;
pub mod error;
#[cfg(feature = "memory")]
mod node_handle;
#[cfg(feature = "memory")]
pub mod recovery;
#[cfg(feature = "memory")]
mod replicated;
mod restore;
#[cfg(feature = "testing")]
pub mod testing;

// Without a kind of state, there is no node that could serve HTTP.
#[cfg(all(feature = "http", not(any(feature = "memory", feature = "database"))))]
use raft_node_http as _;

// Exports for a state machine that is encoded with serde.
pub use raft_node_machine::{
    Machine, OldState, State, StateError, assert_convertible, assert_deterministic,
};
#[cfg(feature = "memory")]
pub use replicated::{Replicated, StateChanges};

// Exports for a state machine with its own encoding.
pub use bytes::Bytes;
pub use raft_core::{Index, LogId, Term};
pub use raft_node_machine::{AppliedCommand, ApplyError, ChangesEnd, StateMachine, StateSnapshot};
pub use raft_node_protocol::release::Release;
pub use raft_node_protocol::wire::Encoded;

// Exports for running and controlling a node.
#[cfg(feature = "memory")]
pub use node_handle::NodeHandle;
pub use raft_node_protocol::Opaque;
pub use raft_node_runtime::{
    COMMAND_BYTES_MAX, Changes, ClusterView, Leadership, NodeConfig, NodeControl,
};

// Exports for carrying the node's connections over the application's own port.
pub use raft_node_runtime::{CustomTransport, Remote, Tunnel};

// Exports for the membership and the status of a cluster.
pub use raft_core::{ClusterId, NodeId};
pub use raft_node_client::{JoinAs, MemberKind};
pub use raft_node_protocol::{
    Advisor, AlarmKind, CorruptFile, FileKind, LeaderHint, NodeRole, Problem, ProblemKind,
    ScrubReport, StateKind,
};
pub use raft_node_replica::Divergence;

/// The status that a node reports.
pub type NodeInfo = raft_node_client::NodeInfo<NodeId>;
/// A member, as a node sees it.
pub type MemberInfo = raft_node_client::MemberInfo<NodeId>;
/// The statuses of all nodes, collected at about the same time.
pub type ClusterInfo = raft_node_client::ClusterInfo<NodeId>;
/// A change of the membership. The leader makes one at a time.
pub type MemberChange = raft_node_client::MemberChange<NodeId>;
/// The membership after a [`MemberChange`].
pub type Members = raft_node_client::Members<NodeId>;
/// The hashes of the members' states after the same log entry.
pub type DivergenceReport = raft_node_client::DivergenceReport<NodeId>;

// Exports for backup and restore.
pub use raft_node_machine::backup_file::{BackupError, JumpTooFar, NewerBackup, Summary};
pub use restore::{RestoreError, restore, restore_checked};

// The error types. The types of their causes are in the module `error`.
pub use raft_node_disk::DirectoryError;
pub use raft_node_protocol::RequestError;
pub use raft_node_replica::bootstrap::InitialMembersError;
pub use raft_node_replica::{Exit, Fatal, ReplicaError};
pub use raft_node_runtime::{AddressError, NodeConfigError, NodeError, StartError};

raft_node_protocol::debug_like_display!(RestoreError);

/// Compiles the examples of the README.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;

/// The guide: from a first application through tests and upgrades to recovery.
///
// These definitions replace the links of GUIDE.md, which lead to files in the repository.
/// [custom transport]: crate::CustomTransport
/// [state machine]: crate::StateMachine
/// [docs/guide/databases.md]: #other-documents
/// [docs/guide/databases.md#async-engines]: #other-documents
/// [docs/guide/databases.md#import-and-disaster-recovery-after-quorum-loss]: #other-documents
/// [docs/operations/backups.md#restore-a-backup]: #other-documents
/// [docs/operations/members.md]: #other-documents
/// [docs/operations/monitoring.md]: #other-documents
/// [docs/operations/recovery.md#disaster-recovery-after-quorum-loss]: #other-documents
/// [docs/operations/tls.md#enable-mutual-tls-mtls]: #other-documents
/// [docs/operations/troubleshooting.md#replica-divergence]: #other-documents
/// [raft-kv/node/examples/job_queue.rs]: #other-documents
/// [raft-kv/node/examples/shared_state.rs]: #other-documents
/// [machine/src/state/mod.rs]: crate::State
/// [raft-cli/README.md]: #other-documents
/// [raft-kv/sim/README.md]: #other-documents
///
#[cfg(any(doc, doctest))]
#[doc = include_str!("../GUIDE.md")]
///
/// # Other documents
///
/// Some links on this page refer to these files in the repository:
///
/// - `docs/guide/databases.md`
/// - `docs/operations/backups.md`
/// - `docs/operations/members.md`
/// - `docs/operations/monitoring.md`
/// - `docs/operations/recovery.md`
/// - `docs/operations/tls.md`
/// - `docs/operations/troubleshooting.md`
/// - `raft-cli/README.md`
/// - `raft-kv/node/examples/job_queue.rs`
/// - `raft-kv/node/examples/shared_state.rs`
/// - `raft-kv/sim/README.md`
pub mod guide {}
