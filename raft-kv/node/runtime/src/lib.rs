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
//! - `inbox` has the queues through which the other modules reach the node loop.
//! - `node_loop` passes all events to the replica, and executes its actions.
//! - `threads` run the blocking work, above all disk I/O, outside the node loop.
//! - [`monitoring`] defines a node's status, health and metrics.

#![allow(missing_docs)]

mod any_service;
mod clients;
mod cluster_retirement;
mod config;
mod handle;
mod inbox;
mod launch;
mod leadership;
mod lifecycle;
pub mod monitoring;
mod new_cluster_marker;
mod node_control;
mod node_loop;
mod peers;
mod platform;
mod port;
mod scheduler;
mod service;
mod threads;

use std::hash::{BuildHasher, Hasher, RandomState};

pub use any_service::{AnyRules, AnyService};
pub use clients::admission::{Admission, Admitted, ObservedState, decode_client_request};
pub use clients::backup::BackupRequest;
pub use clients::forwarding::ForwardingCheck;
pub use clients::in_process::LocalClients;
pub use clients::metrics::RequestStart;
pub use clients::node_loop_requests::{
    PendingRead, ReadCallback, ReadWaiter, StreamRequest, Write, WriteCostPermit, WriteWaiter,
};
pub use clients::quota::Permit;
pub use clients::responder::{
    HeldResources, InFlight, OnSentCallback, OutgoingResponse, Responder, ResponseSender,
};
pub use clients::response::{
    PreparedResponse, applied_response, command_response, not_applied_error, response_header,
    response_header_at,
};
pub use clients::testing;
pub use config::{
    AddressError, COMMAND_BYTES_MAX, NodeConfig, NodeConfigError, dialable_address,
    initial_members_of,
};
pub use handle::{Changes, Handle};
pub use launch::{Application, StartError};
pub use leadership::Leadership;
pub use monitoring::status::{ClusterView, StatusInputs, status_of_node};
pub use node_control::{NodeControl, NodeError};
pub use peers::incoming::{decode_frame, disconnected_event};
pub use peers::process_verification::{UnverifiedConnection, VerifiedPeers};
pub use port::client_certificates::ClientCertificates;
pub use port::custom_transport::CustomTransport;
pub use port::failed_logins::FailedLogin;
pub use port::handshake::{
    AuthenticateClient, HandshakePolicy, NOT_CAUGHT_UP_MESSAGE, SharedHandshakePolicy,
};
pub use port::http::{HttpPort, ServeHttp};
pub use port::network_config::network_config_for_timeouts;
pub use port::security::NodeSecurity;
pub use raft_net_tcp::{BindError, Remote, Tunnel};
pub use raft_node_client::RuntimeThread;
pub use raft_node_protocol::RequestKind;
pub use scheduler::{BackgroundJob, ManualDriver, Scheduler};
pub use service::{
    AccessControlState, Admit, AdmitError, Authentication, BackendOf, Context, ErrorOf,
    NodePermission, PollOutcome, ProtocolOf, ReplicaOf, Service, ServiceMetrics, StatusViewer,
};
pub use threads::cached_value::Cached;
pub use threads::disk_use::DiskUse;

/// Returns a random number, seeded by the operating system through the keys of a `RandomState`.
pub(crate) fn random_u64() -> u64 {
    RandomState::new().build_hasher().finish()
}

raft_node_protocol::debug_like_display!(StartError);
