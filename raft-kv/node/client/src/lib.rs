//! A client for any Raft state machine, which discovers the leader and retries requests safely.
//!
//! This crate is internal, and has no stable API. Applications use `raft-node` or `raft-kv-client`.
//!
//! - [`Client`] is the interface for async code. `io` connects it to the sockets.
//! - [`machine`] is the sans-I/O core. It uses no sockets or clock, so the simulator can run it
//!   too.
//! - [`Overview`] merges the status of all nodes, and describes their problems.
//!
//! # Guarantees
//!
//! - A write is applied at most once, however often it was sent, because it has a sequence number
//!   in a session (thesis §6.3).
//! - [`NotApplied`](machine::RequestOutcome::NotApplied) means that the write was not applied and
//!   never will be. If that is not certain, the outcome is
//!   [`Unknown`](machine::RequestOutcome::Unknown).
//! - Every request ends at its deadline at the latest.
//! - Stale reads may be old, but never older than what this client has already seen.
//! - Concurrent requests may be applied in any order.

mod admin;
mod backup;
mod client;
mod connector;
mod dial_queue;
mod divergence;
mod failure;
mod health;
mod in_process;
mod io;
pub mod machine;
mod membership_change;
mod overview;
mod poll_pause;
mod runtime_thread;
mod status_info;
mod status_table;

pub use admin::AdminError;
pub use backup::{BackupFailure, BackupStream};
pub use client::{Client, ConnectError, OpenedStream, Options, deadline_after, hide_credentials};
pub use connector::{HANDSHAKE_TIMEOUT, set_client_pings};
pub use divergence::{DivergenceCheckError, DivergenceReport, convert_report_ids};
pub use failure::{Cause, EndpointReport, EndpointState, Failure};
pub use health::Health;
pub use in_process::{LocalNode, ResponseCallback, SocketReservation};
pub use membership_change::{JoinAs, MemberChange, Members};
pub use overview::{Member, Overview};
pub use poll_pause::PollPause;
pub use runtime_thread::{RuntimeThread, client_runtime, open_in, paused_runtime};
pub use status_info::{ClusterInfo, MemberInfo, MemberKind, NodeInfo, member_infos, node_info};
pub use status_table::{Column, MemberRow, member_cell, member_row};

raft_node_protocol::debug_like_display!(ConnectError);
