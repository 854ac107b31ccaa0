//! Nodes that share their application's port, through the tunnels of the example `one_port`.

#[path = "../examples/one_port/port.rs"]
mod port;
#[path = "../examples/one_port/tunnel.rs"]
mod tunnel;

use std::path::Path;
use std::sync::Arc;

use axum::Router;
use raft_net_tcp::{Dial, Local, NetworkConfig, ProcessIdentity, Role, Tunnels};
use raft_node::{CustomTransport, NodeConfig, Remote, Replicated, Tunnel};
use raft_node_client::{Cause, Client, Options};
use raft_node_protocol::{Opaque, RequestError, wire};
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;
use xtask_testing::free_ports::addresses;

use crate::helpers::{Counter, WAIT_TIMEOUT, wait_for_some, with_timeout};

const SECRET: &str = "secret";

/// Starts these nodes on one port, and returns them in the same order.
async fn start_application(port: String, configs: Vec<NodeConfig>) -> Vec<Replicated<Counter>> {
    let mut app = Router::new();
    let mut starts = Vec::new();
    for mut config in configs {
        let (transport, route) = tunnel::transport(SECRET);
        config.transport = Some(transport);
        app = app.route(config.listen.strip_prefix(&port).unwrap(), route);
        starts.push(tokio::spawn(Replicated::<Counter>::start(config)));
    }
    let listener = TcpListener::bind(port).await.unwrap();
    tokio::spawn(port::serve(listener, app));

    let mut nodes = Vec::new();
    for start in starts {
        nodes.push(
            with_timeout(start)
                .await
                .unwrap()
                .unwrap()
                .timeout(WAIT_TIMEOUT),
        );
    }
    nodes
}

fn runtime() -> Runtime {
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(1).enable_all().build().unwrap()
}

/// Each application has its own runtime, and dropping it closes all connections abruptly.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn two_clusters_share_three_ports_and_survive_the_crash_of_an_application() {
    let home = tempfile::tempdir().unwrap();
    let ports = addresses(3);
    let start = |id: u64| {
        let config = |group: &str| {
            let cluster = ports
                .iter()
                .map(|(&id, port)| (id, format!("{port}/{group}")));
            NodeConfig::new(id, home.path().join(format!("{group}{id}")), cluster)
        };
        let runtime = runtime();
        let nodes = runtime.spawn(start_application(
            ports[&id].clone(),
            vec![config("a"), config("b")],
        ));
        (runtime, nodes)
    };

    let test = runtime();
    let ready = |(runtime, nodes): (Runtime, JoinHandle<Vec<Replicated<Counter>>>)| {
        (runtime, test.block_on(nodes).unwrap())
    };
    let add = |nodes: &[Replicated<Counter>]| {
        [(0, 1), (1, 100)].map(|(group, add)| test.block_on(nodes[group].apply(add)).unwrap())
    };

    // At least two of the applications forward their commands to the leader.
    let mut applications = Vec::from([1, 2, 3].map(start).map(ready));
    for (count, (_, nodes)) in (1..).zip(&applications) {
        assert_eq!(add(nodes), [count, 100 * count]);
    }

    let status = test.block_on(applications[0].1[0].status()).unwrap();
    let leader = status.leader.map_or(1, |leader| leader.0);
    drop(applications.remove(leader as usize - 1));
    assert_eq!(add(&applications[0].1), [4, 400]);

    let (_runtime, nodes) = ready(start(leader));
    assert_eq!(add(&nodes), [5, 500]);
    test.block_on(nodes[0].backup(home.path().join("backup")))
        .unwrap();

    let rejected = test.block_on(tunnel::open(&format!("{}/a", ports[&1]), "guess"));
    assert!(rejected.unwrap_err().to_string().contains("401"));
}

#[tokio::test]
async fn a_node_is_added_while_idle_connections_fill_the_port() {
    let home = tempfile::tempdir().unwrap();
    let ports = addresses(2);
    let address = |id: u64| format!("{}/a", ports[&id]);
    let first = NodeConfig::new(1, home.path().join("1"), [(1, address(1))]);
    let first = start_application(ports[&1].clone(), vec![first])
        .await
        .remove(0);
    assert_eq!(first.apply(1).await.unwrap(), 1);

    // These clients send nothing. One more than the limit closes the oldest connection.
    let mut idle_clients = Vec::new();
    for _ in 0..=port::CONNECTIONS_MAX {
        idle_clients.push(TcpStream::connect(&ports[&1]).await.unwrap());
    }
    assert_eq!(
        with_timeout(idle_clients[0].read(&mut [0])).await.unwrap(),
        0
    );
    with_timeout(tunnel::open(&address(1), SECRET))
        .await
        .unwrap();

    let second = NodeConfig::joining(2, home.path().join("2"), address(2));
    let second = tokio::spawn(start_application(ports[&2].clone(), vec![second]));
    first.control().add_member(2, address(2)).await.unwrap();
    let second = second.await.unwrap().remove(0);
    assert_eq!(second.apply(1).await.unwrap(), 2);

    // Only a voter can lead.
    wait_for_some(async || {
        first
            .control()
            .transfer_leadership(Some(2.into()))
            .await
            .ok()
    })
    .await;
    assert_eq!(first.apply(1).await.unwrap(), 3);
}

/// Returns tunnels to `node`. The node sees them as coming from `caller`, and the dialing side sees
/// them as leading to `callee`.
fn tunnels(node: &CustomTransport, caller: Remote, callee: Remote) -> Tunnels {
    let node = node.clone();
    Tunnels::new(move |_| {
        let (near, far) = tokio::io::duplex(4096);
        node.accept(Tunnel::new(far, caller.clone()));
        std::future::ready(Ok(Tunnel::new(near, callee.clone())))
    })
}

#[tokio::test]
async fn a_tunnel_has_only_the_permissions_of_the_identity_that_the_application_gives_it() {
    let home = tempfile::tempdir().unwrap();
    let transport = CustomTransport::new(|_| async { Err(std::io::Error::other("alone")) });
    let mut config = NodeConfig::new(1, home.path(), [(1, "one")]);
    config.transport = Some(transport.clone());
    let _node = with_timeout(Replicated::<Counter>::start(config.clone()))
        .await
        .unwrap();
    let user = |name: &str| Remote::User(name.into());

    let connect_as = |caller| {
        let mut options = Options::default().timeout(WAIT_TIMEOUT);
        options.tunnels = Some(tunnels(&transport, caller, Remote::Node(1)));
        Client::<Opaque>::connect(["one"], options).unwrap()
    };

    connect_as(user("admin")).confirm_quorum().await.unwrap();

    let guest = connect_as(user("guest")).confirm_quorum().await;
    let denied = Cause::Rejected(RequestError::Unauthenticated);
    assert_eq!(guest.unwrap_err().cause, denied);

    // A node may become a member at any time, so its client keeps trying.
    let non_member = connect_as(Remote::Node(9));
    let refused = wait_for_some(async || {
        let failure = non_member.deadline_failure();
        failure.to_string().contains("not a member").then_some(())
    });
    tokio::select! {
        confirmed = non_member.confirm_quorum() => panic!("a non-member got {confirmed:?}"),
        () = refused => {}
    }

    // Each caller poses as node 2, and wants to reach node 1.
    for (caller, callee, why) in [
        (user("admin"), Remote::Node(1), "has to be for 2.node"),
        (Remote::Node(3), Remote::Node(1), "has to be for 2.node"),
        (Remote::Node(2), Remote::Node(3), "not to node 1"),
    ] {
        let identity = ProcessIdentity {
            node: 2,
            ..ProcessIdentity::default()
        };
        let mut network = NetworkConfig::default();
        network.connect_timeout = WAIT_TIMEOUT;
        let dial = Dial::new(network, Role::Peer, move || {
            Local::new(wire::PROTOCOL_VERSIONS, identity)
        })
        .transport(Arc::new(tunnels(&transport, caller, callee)))
        .expect_node(1);
        let error = dial.connect("one").await.unwrap_err().to_string();
        assert!(error.contains(why), "{error}");
    }

    let other = tempfile::tempdir().unwrap();
    config.data_dir = other.path().into();
    let second = Replicated::<Counter>::start(config).await.err().unwrap();
    assert!(
        second.to_string().contains("give each node its own"),
        "{second}"
    );
}

fn count_dir_entries(dir: &str) -> usize {
    std::fs::read_dir(dir).unwrap().count()
}

fn bytes_in(dir: &Path) -> u64 {
    let files = std::fs::read_dir(dir).unwrap();
    // A running node may rename a file meanwhile.
    files
        .filter_map(|file| Some(file.unwrap().metadata().ok()?.len()))
        .sum()
}

/// With `RAFT_IS_ALONE=1` and `--nocapture`, this prints the resources that the nodes use.
#[cfg(target_os = "linux")]
#[test]
#[ignore = "slow; use cargo xtask test"]
fn idle_nodes_are_cheap() {
    const NODES: usize = 100;

    // The test counts the threads of its process, so it runs in a new process.
    if std::env::var_os("RAFT_IS_ALONE").is_none() {
        let mut alone = xtask_process::hermetic_command(std::env::current_exe().unwrap());
        alone.args(["one_port::idle_nodes_are_cheap", "--exact", "--nocapture"]);
        alone.arg("--include-ignored");
        let output = alone.env("RAFT_IS_ALONE", "1").output().unwrap();

        let printed = String::from_utf8_lossy(&output.stdout);
        assert!(printed.contains("ok. 1 passed"), "{output:?}");
        return;
    }

    let home = tempfile::tempdir().unwrap();
    let port = addresses(1)[&1].clone();
    let dir = |group: usize| home.path().join(group.to_string());
    let config = |group| NodeConfig::new(1, dir(group), [(1, format!("{port}/{group}"))]);
    runtime().block_on(async {
        let nodes = start_application(port.clone(), (0..NODES).map(config).collect()).await;
        for node in &nodes {
            assert_eq!(node.apply(1).await.unwrap(), 1);
        }

        // Expect two threads for each node, and a few for the process and for scrubbing.
        wait_for_some(async || {
            (count_dir_entries("/proc/self/task") <= 2 * NODES + 10).then_some(())
        })
        .await;
        let disk = (0..NODES).map(|group| bytes_in(&dir(group))).max().unwrap();
        assert!(disk <= 2 << 20, "{disk}");
        let descriptors = count_dir_entries("/proc/self/fd");
        assert!(descriptors <= 12 * NODES, "{descriptors}");

        let threads = count_dir_entries("/proc/self/task");
        println!("{threads} threads, {descriptors} descriptors, and {disk} bytes for each node");
    });
}
