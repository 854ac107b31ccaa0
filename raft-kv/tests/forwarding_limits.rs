//! The limits of forwarded connections. `raft-cli/tests/load_balancer.rs` tests their use.

use std::path::Path;
use std::process::Stdio;

use bytes::Bytes;
use raft_kv_api::wire;
use raft_net_tcp::{Dial, Link, Local, ProcessIdentity, Role};
use raft_node_protocol::forwarding::{ForwardRequest, decode_confirmation};
use xtask_process::hermetic_command;
use xtask_testing::free_ports;

use crate::binary_harness::{Node, command};
use crate::node_harness::{network_with_long_timeouts, wait_until, with_timeout};

fn start_with_few_files(id: u64, cluster: &str, home: &Path) -> Node {
    let mut limited = hermetic_command("sh");
    limited.args(["-c", "ulimit -n 400 && exec \"$0\" \"$@\""]);
    limited.arg(command().get_program());
    limited.args(["serve", "--id", &id.to_string(), "--cluster", cluster]);
    // A stall of the machine must not close the connection between the nodes.
    limited.arg("--election-timeout=30s");
    limited.arg("--data-dir").arg(home.join(id.to_string()));
    Node::spawn(limited.stderr(Stdio::piped()))
}

/// Asks the node at `via` for a connection to the member at `to`. None if it refuses.
async fn connect(via: &str, to: &str) -> Option<Link> {
    let request = ForwardRequest {
        address: to.to_owned(),
        hello: Bytes::new(),
    };
    let local = move || Local {
        application: request.encode(),
        ..Local::new(wire::PROTOCOL_VERSIONS, ProcessIdentity::default())
    };

    let dial = Dial::new(network_with_long_timeouts(), Role::Client, local);
    let mut link = with_timeout(dial.connect(via)).await.ok()?;
    let frames = with_timeout(link.receiver.recv_many()).await.ok()?;
    decode_confirmation(&frames[0]).map(|_| link)
}

async fn connect_until_refused(via: &str, to: &str) -> Vec<Link> {
    let mut links = Vec::new();
    while let Some(link) = connect(via, to).await {
        links.push(link);
    }
    links
}

/// Otherwise, clients without a limited share could take the file descriptors of the log.
#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn a_forwarded_connection_counts_as_two_sockets() {
    let home = tempfile::tempdir().unwrap();
    let addresses = free_ports::addresses(2);
    let [first, second] = [1, 2].map(|id| &addresses[&id]);
    let cluster = format!("1={first},2={second}");
    let _nodes = [1, 2].map(|id| start_with_few_files(id, &cluster, home.path()));
    wait_until(async || connect(first, second).await.is_some()).await;

    // Both nodes have the same limit, so the second one is half full when the first one refuses.
    let forwarded = connect_until_refused(first, second).await;
    let direct = connect_until_refused(second, second).await;
    assert!(forwarded.len() > 10, "{}", forwarded.len());
    assert!(direct.len() > 10, "{}", direct.len());
}
