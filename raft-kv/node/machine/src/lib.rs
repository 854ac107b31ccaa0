//! The state machines that a node replicates, with sessions, snapshots and backups.
//!
//! This crate is internal, and has no stable API. Applications use `raft-node`.
//!
//! - [`StateMachine`]: what a node replicates. [`State`] is the simple way to write one.
//! - [`HostedMachine`]: what a node needs in addition. [`AnyMachine`] adds it to any state machine.
//! - [`Sessions`]: make retries safe. A [`SessionTable`] does that without a state machine.
//! - [`wire`]: the encodings of memberships, and of the headers of snapshots.
//! - [`backup_file`]: reads, writes and verifies backups.

pub mod backup_file;
pub mod cluster_creation_time;
mod empty_state_check;
pub mod hash;
mod hosted_machine;
mod sessions;
mod snapshot_verification;
mod state;
mod state_machine;
mod system;
pub mod wire;
#[cfg(doc)]
pub mod wire_format;

pub use hash::hash_of_snapshot;
pub use hosted_machine::{AnyMachine, CommandValidator, HostedMachine};
pub use sessions::{
    AppliedCommand, ChangesEnd, EntryContent, EntryReply, SessionSettings, SessionTable, Sessions,
    Subscriber, decode_entry_content,
};
pub use snapshot_verification::{read_while_writing, restore_exact, with_read_back};
pub use state::{Machine, OldState, State, StateError, assert_convertible, assert_deterministic};
pub use state_machine::{ApplyError, StateMachine, StateSnapshot};
