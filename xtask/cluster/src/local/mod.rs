//! Local clusters: server processes, the network between them, and a client.
//!
//! [`LocalCluster`] is the harness of the demo, the tests, the long checks and the benchmark.
//!
//! A cluster owns its processes, their ports, their logs and the network between them:
//!
//! - `Settings::new` has free ports and default options.
//! - `Settings::serve_arguments` gives all nodes the same flags.
//! - `customize` and `use_tls` give each node its own flags or environment variables.
//! - `serve_arguments` and `Node::start_command` run a node under another command, such as
//!   `strace`.
//! - `Settings::forwarded` and `network` add latency or partitions.

mod client;
mod cluster;
mod forwarder;
mod frames;
mod logs;
mod node;
mod poll;

pub(crate) use client::ABSENT_KEY;
pub use client::{CliOutput, Client, Shell};
pub use cluster::{LocalCluster, Settings};
pub use forwarder::Forwarder;
pub use frames::{Message, MessageReport};
pub use logs::{Echo, Journal};
pub use node::{Node, NodeState};
pub use poll::wait_for;
pub use xtask_process::{free_port, free_ports};
