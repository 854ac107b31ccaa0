//! What many clients cost a node, and what happens when they are too many.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use raft_kv::client::{Client, raw};
use raft_kv_api::{ProblemKind, wire};
use raft_net_tcp::{Dial, Link, Local, ProcessIdentity, Role};
use raft_node_protocol::forwarding::{ForwardRequest, decode_confirmation};
use xtask_process::{hermetic_command, usage};
use xtask_testing::free_ports;

use crate::binary_harness::{Node, command};
use crate::http;
use crate::node_harness::{
    client_of, long_timeout_options, network_with_long_timeouts, wait_for_some, wait_until,
    with_timeout,
};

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

async fn metric(address: &str, name: &str) -> usize {
    let address = address.to_owned();
    let response = tokio::task::spawn_blocking(move || http::get(&address, "/metrics"));
    let text = response.await.unwrap().body;
    let value = text.lines().find_map(|line| line.strip_prefix(name));
    value.unwrap().trim().parse().unwrap()
}

/// Connects to a node until this many clients wait for a slot there.
async fn fill(address: &str, waiting: usize) -> Vec<Link> {
    let mut links = Vec::new();
    while metric(address, "raft_kv_clients_waiting").await < waiting {
        links.extend(connect(address, address).await);
    }
    links
}

#[cfg(target_os = "linux")]
#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn forwarded_clients_share_one_socket_between_the_nodes() {
    let home = tempfile::tempdir().unwrap();
    let addresses = free_ports::addresses(2);
    let [first, second] = [1, 2].map(|id| &addresses[&id]);
    let cluster = format!("1={first},2={second}");
    let nodes = [1, 2].map(|id| start_with_few_files(id, &cluster, home.path()));
    let _opens_the_carrier = wait_for_some(async || connect(first, second).await).await;
    let open_files = || {
        let nodes = nodes.each_ref();
        nodes.map(|node| usage::descriptors(node.process.id()).unwrap())
    };
    let before = open_files();

    let links = join_all((0..60).map(|_| connect(first, second))).await;

    assert!(links.iter().all(Option::is_some));
    // The nodes may open a few files of their logs meanwhile.
    let after = open_files();
    assert!(after[0] < before[0] + 70, "{before:?} {after:?}");
    assert!(after[1] < before[1] + 10, "{before:?} {after:?}");
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn a_full_node_serves_holders_operators_and_probes() {
    let home = tempfile::tempdir().unwrap();
    let address = &free_ports::addresses(1)[&1];
    let _node = start_with_few_files(1, &format!("1={address}"), home.path());
    let first = client_of(address);
    let lease = first.grant(Duration::from_secs(600)).await.unwrap().id();
    first.close().await;
    let _crowd = fill(address, 5).await;

    let operator = client_of(address);
    let status = raw::status(&operator, address).await.unwrap();
    let problem = status.problem(&ProblemKind::TooManyConnections);
    assert!(problem.is_some(), "{:?}", status.problems);
    operator.put("key", "1").await.unwrap();
    assert!(operator.get("key").await.unwrap().kv.is_some());

    let probed = address.clone();
    let probe = tokio::task::spawn_blocking(move || http::get(&probed, "/readyz"));
    assert_eq!(probe.await.unwrap().status, 200);

    // A holder that has lost its connection gets a slot with its first renewal. A watch needs one.
    let holder = client_of(address);
    holder.keep_alive(lease).await.unwrap();
    let _watch = with_timeout(holder.watch("key")).await.unwrap();
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn a_client_of_a_full_node_learns_why_it_waits_and_gets_in_later() {
    let home = tempfile::tempdir().unwrap();
    let address = &free_ports::addresses(1)[&1];
    let node = start_with_few_files(1, &format!("1={address}"), home.path());
    client_of(address).put("key", "1").await.unwrap();
    let crowd = fill(address, 5).await;
    node.wait_for_log_line("so further clients must wait");

    let mut options = long_timeout_options();
    options.timeout = Duration::from_secs(2);
    let latecomer = Client::connect([address], options).unwrap();
    let error = latecomer.grant(Duration::from_secs(60)).await.unwrap_err();
    assert!(error.to_string().contains("must wait"), "{error}");

    drop(crowd);
    wait_until(async || latecomer.grant(Duration::from_secs(60)).await.is_ok()).await;
}

#[cfg(feature = "etcd")]
#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn clients_of_the_etcd_api_share_the_limit_and_cannot_keep_operators_out() {
    use std::io::Write;

    let home = tempfile::tempdir().unwrap();
    let address = &free_ports::addresses(1)[&1];
    let node = start_with_few_files(1, &format!("1={address}"), home.path());
    client_of(address).put("key", "1").await.unwrap();

    let connect = |_| {
        let mut stream = std::net::TcpStream::connect(address).unwrap();
        // The node answers or closes, so only one connection at a time awaits its request.
        let _ = stream.write_all(b"GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n");
        let _ = stream.peek(&mut [0]);
        stream
    };
    let _crowd: Vec<_> = (0..400).map(connect).collect();

    node.wait_for_log_line("so further clients must wait");
    let status = raw::status(&client_of(address), address).await.unwrap();
    assert!(status.problem(&ProblemKind::TooManyConnections).is_some());
}
