//! Runs a replica on tokio, and connects it to the disk, to other nodes and to clients.
//!
//! This crate is internal, and has no stable API. Applications use `raft-node` or `raft-kv`.
//!
//! [`Handle::start`] starts a node for a [`Service`]. [`AnyService`] is the service for an
//! arbitrary application's state machine.
//!
//! - `port` accepts connections, and decides who may connect. An HTTP server can be attached to it
//!   ([`HttpPort`]).
//! - `peers` exchanges messages with the other nodes.
//! - `clients` checks requests, limits them, and sends the responses.
//! - `node_loop` passes all events to the replica, and executes its actions.
//! - `threads` run the blocking work, above all disk I/O, outside the node loop.
//! - [`monitoring`] defines a node's status, health and metrics.

#![allow(missing_docs)]

mod any_service;
mod clients;
mod config;
mod control;
mod handle;
mod launch;
mod leadership;
mod lifecycle;
pub mod monitoring;
mod node_loop;
mod peers;
mod port;
mod retirement;
mod scheduler;
mod service;
mod system;
mod threads;

use std::hash::{BuildHasher, Hasher, RandomState};

pub use any_service::{AnyRules, AnyService};
pub use clients::admission::{Admission, Admitted, Observed, decode};
pub use clients::backup::BackupRequest;
pub use clients::forwarding::ForwardingCheck;
pub use clients::in_process::LocalClients;
pub use clients::metrics::RequestStart;
pub use clients::quota::Permit;
pub use clients::requests::{
    ClientRead, ClientWrite, PendingRead, ReadCallback, StreamRequest, WorkPermit, Write,
};
pub use clients::responder::{Held, InFlight, OnSent, Outgoing, Outlet, Responder};
pub use clients::response::{
    PreparedResponse, for_applied, for_command, header, header_at, not_applied,
};
pub use clients::testing;
pub use config::{
    AddressError, COMMAND_BYTES_MAX, NodeConfig, NodeConfigError, initial_members_of, reachable,
};
pub use control::{NodeControl, NodeError};
pub use handle::{Changes, Handle};
pub use launch::{Application, StartError};
pub use leadership::Leadership;
pub use monitoring::status::{ClusterView, Inspection, status_of_node};
pub use peers::incoming::{decode_frame, disconnected_event};
pub use peers::verification::{UnverifiedConnection, VerifiedPeers};
pub use port::custom::CustomTransport;
pub use port::handshake::{Admits, HandshakePolicy, MAY_LACK_USERS, SharedHandshakePolicy};
pub use port::http::{HttpPort, ServeHttp};
pub use port::network::network;
pub use port::security::NodeSecurity;
pub use raft_net_tcp::{BindError, Remote, Tunnel};
pub use raft_node_protocol::Kind;
pub use scheduler::{BackgroundJob, ManualDriver, Scheduler};
pub use service::{
    Access, Admit, AdmitError, Authentication, BackendOf, Context, ErrorOf, Polled, ProtocolOf,
    ReplicaOf, Right, Service, ServiceMetrics, Viewer,
};
pub use threads::cached::Cached;
pub use threads::disk_use::DiskUse;
pub use threads::runtime::RuntimeThread;

/// Returns a random number, seeded by the operating system through the keys of a `RandomState`.
pub(crate) fn random() -> u64 {
    RandomState::new().build_hasher().finish()
}

raft_node_protocol::debug_like_display!(StartError);

/// Compiles the example of the README.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
