//! Local clusters: server processes, the network between them, and a client.
//!
//! [`LocalCluster`] is the harness of the demo, the tests, the long checks and the benchmark.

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
