//! The etcd API of real nodes.

#[cfg(feature = "tls")]
mod certificates;
pub(crate) mod client;
mod conformance;
mod crowds;
mod document;
mod follower_reads;
mod grpc;
mod limits;
mod lock_cleanup;
#[cfg(feature = "tls")]
mod login;
mod operators;
mod read_transactions;
mod readability;
mod traps;
mod watches;

use raft_kv_etcd::proto;

/// The front end translates requests for the client library, and does not reach into the node.
#[test]
fn the_front_end_uses_only_the_client_library() {
    let allowed = [
        "raft-kv-api",
        "raft-kv-client",
        "raft-net-tcp",
        "raft-node-budget",
        "raft-node-protocol",
    ];
    let manifest = include_str!("../../etcd/Cargo.toml");
    for line in manifest.lines().filter(|line| line.starts_with("raft-")) {
        let name = line.split(['.', ' ']).next().unwrap();
        assert!(allowed.contains(&name), "{line}");
    }
}
