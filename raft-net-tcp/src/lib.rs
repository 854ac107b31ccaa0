//! Frames over TCP. A [`Listener`] accepts connections, and a [`Client`] or a [`Peer`] opens them.
//!
// These definitions replace the links of README.md, which lead to files in the repository.
//! [raft-core/durable-counter/README.md]: #other-documents
//!
#![doc = include_str!("../README.md")]
//!
//! # Other documents
//!
//! Some links on this page refer to these files in the repository:
//!
//! - `raft-core/durable-counter/README.md`
#![cfg_attr(docsrs, feature(doc_cfg))]
#![warn(missing_debug_implementations)]

pub mod advanced;
mod channels;
mod client;
mod codec;
mod config;
mod connection;
mod connection_slots;
mod connection_task;
mod dial;
mod dns_cache;
mod error;
mod frame;
#[cfg(doc)]
pub mod frame_format;
mod handshake;
mod handshake_patience;
mod handshake_scheduler;
mod inbox;
mod linger;
mod link;
mod listener;
mod lock_and_waker;
mod only_tls;
mod peer;
mod peer_log;
mod platform;
mod receive_queue;
mod refusal;
mod send_queue;
mod socket;
#[cfg(feature = "tls")]
pub mod tls;
mod tls_mismatch;
mod transport;
mod tunnel;

pub use client::Client;
pub use config::{Backoff, NetworkConfig, NetworkConfigError, RoleConfig};
pub use dial::Dial;
pub use error::{
    BindError, CloseError, CloseReason, ConnectError, InboxCloseError, NotSent, RequestError,
    SendError,
};
pub use frame::{Body, Frame, HEADER_BYTES, KIND_MAX};
pub use handshake::{
    APPLICATION_BYTES_MAX, AdmitAll, BadHello, Hello, Local, OtherProtocol, Policy,
    ProcessIdentity, Role, UNKNOWN_CLUSTER, Versions,
};
pub use inbox::{Inbox, Incoming};
pub use link::{Link, Receiver, Sender};
pub use listener::Listener;
pub use peer::{Peer, PeerError, PeerInfo, PeerStatus};
pub use refusal::Refusal;
pub use send_queue::Overflow;
pub use transport::{Certificate, Plain, Security, Transport};
pub use tunnel::{Remote, Tunnel, Tunnels};
