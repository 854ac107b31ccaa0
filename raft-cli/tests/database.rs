//! `raft-cli` with nodes that replicate a `Database`, on their own ports and through `--tunnel`.

#[path = "../../raft-kv/node/examples/redb.rs"]
#[allow(dead_code, reason = "the tests have their own `main`")]
pub(crate) mod example;

use std::os::fd::AsFd;
use std::path::Path;
use std::time::Duration;

use raft_node::database::DatabaseHandle;
use raft_node::{CustomTransport, NodeConfig, Remote, Tunnel};
use redb::{ReadableDatabase, ReadableTable};
use serde_json::Value;
use tokio::net::{UnixListener, UnixStream};
use tokio::runtime::Runtime;
use xtask_testing::free_ports::addresses;
use xtask_testing::socket_path::socket_path;
use xtask_testing::timeouts::WAIT_TIMEOUT;

use crate::common::{assert_no_divergence, run_without_cluster};

type Node = DatabaseHandle<example::Counters>;

/// The name of the only counter. The fixtures of the releases contain it.
const COUNTER: &str = "n";
/// With this number of commands, the nodes compact their logs.
const COMMANDS_UNTIL_COMPACTION: u64 = 30;

/// The settings of all nodes of a new cluster. They elect quickly, and compact their logs often.
fn node_configs(home: &Path, count: u64) -> Vec<NodeConfig> {
    let cluster = addresses(count);
    let config = |id: u64| {
        let mut config = NodeConfig::new(id, home.join(id.to_string()), cluster.clone());
        config.election_timeout = Duration::from_millis(500);
        config.heartbeat = Duration::from_millis(50);
        config.segment_bytes = 1 << 20;
        config.snapshot_every = 10;
        config.snapshot_tail = 2;
        config
    };
    (1..=count).map(config).collect()
}

pub(crate) async fn start(config: NodeConfig) -> Node {
    let started = tokio::time::timeout(WAIT_TIMEOUT, Node::start(config, example::open)).await;
    started.unwrap().unwrap().timeout(WAIT_TIMEOUT)
}

/// Starts all nodes at the same time, because each waits for the others.
async fn start_all(configs: &[NodeConfig]) -> Vec<Node> {
    let spawn = |config: &NodeConfig| tokio::spawn(start(config.clone()));
    let starting: Vec<_> = configs.iter().map(spawn).collect();

    let mut nodes = Vec::new();
    for node in starting {
        nodes.push(node.await.unwrap());
    }
    nodes
}

pub(crate) async fn stop(node: &Node) {
    node.stop();
    node.ended().await;
}

pub(crate) async fn increment(node: &Node, times: u64) {
    for _ in 0..times {
        node.propose(COUNTER).await.unwrap();
    }
}

pub(crate) async fn count(node: &Node) -> u64 {
    let read = node.read(|db| {
        let counts = db.begin_read()?.open_table(example::COUNTS)?;
        Ok(counts.get(COUNTER.as_bytes())?.unwrap().value())
    });
    read.await.unwrap()
}

/// Runs `raft-cli`, which must succeed.
#[track_caller]
fn cli(options: &[&str], arguments: &[&str]) -> Value {
    let arguments = [&["--timeout", "30s", "-o", "json"], options, arguments].concat();
    run_without_cluster(&arguments)
        .assert_exit_code(0)
        .json_lines()
        .remove(0)
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn an_operator_replaces_a_dead_node_and_saves_a_backup() {
    let home = tempfile::tempdir().unwrap();
    let runtime = Runtime::new().unwrap();
    let old = node_configs(&home.path().join("old"), 3);
    let nodes = runtime.block_on(start_all(&old));
    runtime.block_on(increment(&nodes[0], COMMANDS_UNTIL_COMPACTION));
    let options = ["--endpoints", &old[0].listen];

    let status = cli(&options, &["status"]);
    assert_eq!(status["members"].as_array().unwrap().len(), 3);
    let release = raft_node::Release::default().name;
    assert!(status.to_string().contains(&release), "{status}");

    // The same id, on a new disk and at another address.
    runtime.block_on(stop(&nodes[2]));
    let address = &addresses(1)[&1];
    let joining = NodeConfig::joining(3, home.path().join("replacement"), address);
    let replacement = runtime.spawn(start(joining));
    cli(&options, &["member", "add", "3", address, "--voter"]);
    let replacement = runtime.block_on(replacement).unwrap();
    assert_no_divergence(&options);

    // Now there is no majority without the new node.
    runtime.block_on(stop(&nodes[1]));
    runtime.block_on(increment(&nodes[0], COMMANDS_UNTIL_COMPACTION));
    let expected = 2 * COMMANDS_UNTIL_COMPACTION;
    assert_eq!(runtime.block_on(count(&replacement)), expected);

    let backup = home.path().join("backup");
    let file = backup.to_str().unwrap();
    let saved = cli(&options, &["snapshot", "save", file]);
    assert_eq!(cli(&options, &["snapshot", "verify", file]), saved);

    let config = node_configs(&home.path().join("new"), 1).remove(0);
    raft_node::restore(&config, &backup).unwrap();
    let restored = runtime.block_on(start(config));
    assert_eq!(runtime.block_on(count(&restored)), expected);
}

/// Not a test: the command of `--tunnel` runs the test harness with only this function.
#[tokio::test]
async fn helper_process_relays_the_tunnel() {
    let Ok(address) = std::env::var("RAFT_TEST_RELAY_TO") else {
        return;
    };
    let cli = std::io::stdin().as_fd().try_clone_to_owned().unwrap();
    let cli = std::os::unix::net::UnixStream::from(cli);
    cli.set_nonblocking(true).unwrap();

    let mut cli = UnixStream::from_std(cli).unwrap();
    let mut node = UnixStream::connect(address).await.unwrap();
    let _ = tokio::io::copy_bidirectional(&mut cli, &mut node).await;
}

/// Starts a node that has no port. Its address is the path of a Unix socket.
async fn start_on_socket(mut config: NodeConfig) -> Node {
    let transport = CustomTransport::new(|address| async move {
        let stream = UnixStream::connect(address).await?;
        Ok(Tunnel::new(stream, Remote::AnyNode))
    });
    config.transport = Some(transport.clone());

    let socket = UnixListener::bind(&config.listen).unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = socket.accept().await {
            transport.accept(Tunnel::new(stream, Remote::AnyNode));
        }
    });
    start(config).await
}

#[test]
fn a_tunnel_reaches_a_node_without_a_port() {
    let home = tempfile::tempdir().unwrap();
    let path = |name: &str| home.path().join(name).to_str().unwrap().to_owned();
    let runtime = Runtime::new().unwrap();
    let socket = socket_path(home.path()).display().to_string();
    let config = NodeConfig::new(1, path("data"), [(1, &socket)]);
    let node = runtime.block_on(start_on_socket(config));
    runtime.block_on(increment(&node, COMMANDS_UNTIL_COMPACTION));

    // The test harness's own output must not get into the tunnel.
    let script = r#"RAFT_TEST_RELAY_TO="$1" exec "$0" database::helper_process_relays_the_tunnel --exact > /dev/null"#;
    let harness = std::env::current_exe().unwrap();
    let tunnel = shell_words::join(["sh", "-c", script, harness.to_str().unwrap()]);
    let options = ["--tunnel", &tunnel, "--endpoints", &socket];

    let members = cli(&options, &["member", "list"]);
    assert_eq!(members["members"][0]["address"], socket);
    let saved = cli(&options, &["snapshot", "save", &path("backup")]);
    assert_eq!(cli(&[], &["snapshot", "verify", &path("backup")]), saved);
}
