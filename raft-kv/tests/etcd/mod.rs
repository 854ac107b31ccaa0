//! The etcd API of real nodes.

mod administration;
#[cfg(feature = "tls")]
mod authentication;
#[cfg(feature = "tls")]
mod certificates;
mod compatibility_edge_cases;
mod conformance;
mod documented_commands;
mod follower_reads;
mod grpc;
pub(crate) mod json_client;
mod limits;
mod lock_cleanup;
mod many_clients;
mod read_transactions;
mod reads_after_restart_or_removal;
mod status_codes;
mod watches;

use raft_kv_etcd::proto;

/// The front end translates requests for the client library, and does not reach into the node.
#[test]
fn the_etcd_crate_does_not_depend_on_node_internals() {
    let allowed = [
        "raft-kv-api",
        "raft-kv-client",
        "raft-net-tcp",
        "raft-node-protocol",
    ];
    let manifest = include_str!("../../etcd/Cargo.toml");
    for line in manifest.lines().filter(|line| line.starts_with("raft-")) {
        let name = line.split(['.', ' ']).next().unwrap();
        assert!(allowed.contains(&name), "{line}");
    }
}
