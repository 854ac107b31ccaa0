//! Optional: the client's limits and backoff, and what a long-running tool such as raft-cli needs
//! to know about its connections.

use crate::{Cause, Client};

pub use raft_node_client::machine::Config as MachineConfig;

/// The failure that makes retrying pointless: [`Cause::Refusing`] or a
/// [cluster mismatch](Cause::is_cluster_mismatch). Returns `None` if waiting for the cluster may still help.
pub fn permanent_failure(client: &Client) -> Option<Cause> {
    client.inner.permanent_failure()
}

/// Waits until there is a [permanent failure](permanent_failure).
pub async fn wait_for_permanent_failure(client: &Client) {
    client.inner.wait_for_permanent_failure().await;
}

/// All addresses that a client knows: first the connected ones, then the other members, then the
/// other given endpoints.
pub fn known_addresses(client: &Client) -> Vec<String> {
    client.inner.known_addresses()
}
