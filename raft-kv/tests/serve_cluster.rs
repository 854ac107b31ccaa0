//! Servers with real files and sockets, in one process. The tests use them through the client.

#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a test that finds nothing there has failed"
)]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use raft_kv::api::Admin;
use raft_kv::client::{Client, Options};
use raft_kv::node::bootstrap::BootstrapError;
use raft_kv::node::replica::Fatal;
use raft_kv::node::{Exit, NodeConfig, Server};
use raft_kv::wire::PROTOCOL;
use raft_net_tcp::{AdmitAll, Config, Identity, Listener, Local};

use crate::free_ports::{addresses, port};

fn config(home: &Path, id: u64, cluster: &BTreeMap<u64, String>) -> NodeConfig {
    NodeConfig {
        election_timeout: Duration::from_millis(500),
        heartbeat: Duration::from_millis(50),
        segment_bytes: 1 << 20,
        ..NodeConfig::new(id, dir(home, id), cluster.clone())
    }
}

fn dir(home: &Path, id: u64) -> PathBuf {
    home.join(format!("n{id}"))
}

async fn start(home: &Path, id: u64, cluster: &BTreeMap<u64, String>) -> Server {
    Server::start(config(home, id, cluster)).await.unwrap()
}

async fn start_all(home: &Path, cluster: &BTreeMap<u64, String>) -> BTreeMap<u64, Server> {
    let mut servers = BTreeMap::new();
    for &id in cluster.keys() {
        servers.insert(id, start(home, id, cluster).await);
    }
    servers
}

async fn stop(server: Server) {
    server.stop();
    assert_eq!(server.ended().await, Exit::Stopped);
}

fn client(cluster: &BTreeMap<u64, String>) -> Client {
    let options = Options {
        timeout: Duration::from_secs(30),
        ..Options::default()
    };
    Client::connect(cluster.values().cloned(), options).unwrap()
}

/// Asks the node at an address for its status until `what` is true for its error.
async fn until_it_says(client: &Client, address: &str, what: impl Fn(&str) -> bool) {
    let says = async {
        while !what(&client.status(address).await.unwrap().error) {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), says)
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_node_is_a_cluster() {
    let home = tempfile::tempdir().unwrap();
    let cluster = addresses(1);
    let server = start(home.path(), 1, &cluster).await;
    let client = client(&cluster);
    let written = client.put("hello", "world").await.unwrap();
    let found = client.get("hello").await.unwrap();
    assert_eq!(found.kv.unwrap().value, "world");
    assert_eq!(found.header.revision, written.revision);
    assert!(found.header.applied >= written.header.applied);
    let status = client.status(&cluster[&1]).await.unwrap();
    assert_eq!(
        (status.role.as_str(), status.keys, status.error.as_str()),
        ("leader", Some(1), "")
    );
    assert_eq!((status.members.len(), status.first, status.boot), (1, 1, 1));
    // The first log file exists from the start, and the next one is prepared in the background.
    assert!(
        status.syncs > 0 && status.disk_bytes >= 1 << 20,
        "{status:?}"
    );
    stop(server).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_nodes_keep_the_writes_of_many_concurrent_clients() {
    let home = tempfile::tempdir().unwrap();
    let cluster = addresses(3);
    let mut servers = Vec::new();
    for id in 1..=3 {
        servers.push(start(home.path(), id, &cluster).await);
    }
    let client = client(&cluster);
    let syncs_before = syncs(&client, &cluster).await;
    let mut writes = tokio::task::JoinSet::new();
    for i in 0..500 {
        let client = client.clone();
        writes.spawn(async move {
            client
                .put(format!("key {i:03}"), format!("value {i}"))
                .await
        });
    }
    let mut revisions: Vec<u64> = writes
        .join_all()
        .await
        .into_iter()
        .map(|written| written.unwrap().revision)
        .collect();
    revisions.sort_unstable();
    assert_eq!(
        revisions,
        (2..=501).collect::<Vec<u64>>(),
        "each was applied once, and they were in some order"
    );
    // Group commit: commands that wait together are synced together.
    let syncs = syncs(&client, &cluster).await - syncs_before;
    println!("{syncs} syncs on three nodes for 500 writes");
    assert!(syncs < 500, "{syncs} syncs for 500 writes on three nodes");

    let overview = client.overview().await;
    let leader = overview.leader().unwrap().clone();
    assert_eq!(leader.members.len(), 3);
    assert!(
        leader
            .members
            .iter()
            .all(|member| member.voter && member.match_index > 500),
        "{leader:?}"
    );
    client.close().await;

    for server in servers {
        stop(server).await;
    }
    let mut servers = Vec::new();
    for id in 1..=3 {
        // The list of the initial members is no longer needed.
        let listen = cluster[&id].clone();
        let config = NodeConfig {
            cluster: BTreeMap::new(),
            listen,
            ..config(home.path(), id, &cluster)
        };
        servers.push(Server::start(config).await.unwrap());
    }
    let client = self::client(&cluster);
    for i in [0, 250, 499] {
        let found = client.get(format!("key {i:03}")).await.unwrap();
        assert_eq!(found.kv.unwrap().value, format!("value {i}"));
    }
    let written = client.put("one", "more").await.unwrap();
    assert_eq!(written.revision, 502);
    for server in servers {
        stop(server).await;
    }
}

async fn syncs(client: &Client, cluster: &BTreeMap<u64, String>) -> u64 {
    let mut sum = 0;
    for address in cluster.values() {
        sum += client.status(address).await.unwrap().syncs;
    }
    sum
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopping_leader_answers_open_requests_and_another_takes_over() {
    let home = tempfile::tempdir().unwrap();
    let cluster = addresses(3);
    let mut servers = start_all(home.path(), &cluster).await;
    let client = client(&cluster);
    client.put("warm", "up").await.unwrap();
    let leader = client.overview().await.leader().unwrap().id;
    let mut writes = tokio::task::JoinSet::new();
    for i in 0..200 {
        let client = client.clone();
        writes.spawn(async move { client.put(format!("key {i}"), "x").await });
    }
    stop(servers.remove(&leader).unwrap()).await;
    let results = writes.join_all().await;
    let failed: Vec<_> = results
        .iter()
        .filter_map(|result| result.as_ref().err())
        .collect();
    assert!(
        failed.is_empty(),
        "the client had time to find the next leader: {failed:?}"
    );
    let range = raft_kv::api::KeyRange::Prefix("key ".into());
    assert_eq!(client.range(range).count_only().await.unwrap().count, 200);
    for (_, server) in servers {
        stop(server).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_bootstraps_reports_which_nodes_it_waits_for() {
    let home = tempfile::tempdir().unwrap();
    let cluster = addresses(3);
    let server = start(home.path(), 1, &cluster).await;
    let client = client(&cluster);
    let status = client.status(&cluster[&1]).await.unwrap();
    assert_eq!(status.role, "forming");
    assert!(
        status.error.contains("waiting for nodes 2, 3"),
        "{}",
        status.error
    );
    let failed = client
        .timeout(Duration::from_millis(600))
        .put("k", "v")
        .await
        .unwrap_err();
    assert!(!failed.maybe_applied(), "{failed}");
    stop(server).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_node_does_not_start_and_the_others_continue() {
    let home = tempfile::tempdir().unwrap();
    let cluster = addresses(3);
    let mut servers = start_all(home.path(), &cluster).await;
    let client = client(&cluster);
    client.put("k", "v").await.unwrap();
    stop(servers.remove(&2).unwrap()).await;
    std::fs::remove_dir_all(dir(home.path(), 2)).unwrap();
    let wiped = start(home.path(), 2, &cluster).await;
    let exit = tokio::time::timeout(Duration::from_secs(20), wiped.ended())
        .await
        .unwrap();
    let Exit::Fatal(Fatal::CannotBootstrap(BootstrapError::OtherIncarnation { member, .. })) = exit
    else {
        panic!("{exit}");
    };
    assert_eq!(member.node.0, 2);
    client.put("k", "w").await.unwrap();
    for (_, server) in servers {
        stop(server).await;
    }
}

/// A node with a new data directory, which answers handshakes and nothing else.
async fn new_node_2(address: &str) -> Listener {
    let identity = Identity {
        node: 2,
        incarnation: 1,
        boot: 1,
        ..Identity::default()
    };
    let local = move || Local::new(PROTOCOL, identity);
    let listener = Listener::bind(address, Config::default(), local, AdmitAll);
    listener.await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replaced_member_is_not_reported_as_wiped() {
    let home = tempfile::tempdir().unwrap();
    let cluster = addresses(3);
    let mut servers = start_all(home.path(), &cluster).await;
    let client = client(&cluster);
    client.put("k", "v").await.unwrap();
    stop(servers.remove(&2).unwrap()).await;
    let mut listener = new_node_2("127.0.0.1:0").await;
    let add = Admin::AddMember {
        id: 2,
        address: listener.local_addr().to_string(),
        voter: false,
        force: false,
    };
    let _answers = tokio::spawn(async move {
        let mut links = Vec::new();
        loop {
            links.push(listener.accept().await);
        }
    });
    client.admin(add).await.unwrap();
    // The nodes check this at every tick.
    for _ in 0..50 {
        for node in servers.keys() {
            let error = client.status(&cluster[node]).await.unwrap().error;
            assert!(!error.contains("new data directory"), "{error}");
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    for (_, server) in servers {
        stop(server).await;
    }
}

/// The process goes on, so the system does not close the connections of the node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_members_notice_that_a_node_has_stopped() {
    let home = tempfile::tempdir().unwrap();
    let cluster = addresses(3);
    let mut servers = start_all(home.path(), &cluster).await;
    let client = client(&cluster);
    client.put("k", "v").await.unwrap();
    // Only the leader sends messages to a follower. The other follower has to notice it too.
    let leader = client.leader().await.unwrap().node;
    let stopped = 1 + leader % 3;
    stop(servers.remove(&stopped).unwrap()).await;
    for id in servers.keys() {
        until_it_says(&client, &cluster[id], |error| {
            error.contains(&format!("cannot reach node {stopped}"))
        })
        .await;
    }
    for (_, server) in servers {
        stop(server).await;
    }
}

/// As soon as a member connects to it, it learns that it cannot start. So it may stop before it has
/// connected to any other node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_node_that_stops_at_once_is_reported() {
    let home = tempfile::tempdir().unwrap();
    let cluster = addresses(3);
    let mut servers = start_all(home.path(), &cluster).await;
    let client = client(&cluster);
    client.put("k", "v").await.unwrap();
    stop(servers.remove(&2).unwrap()).await;
    let mut listener = new_node_2(&cluster[&2]).await;
    while listener.accept().await.hello.identity.node != 1 {}
    drop(listener);
    let expected = "node 2 has a new data directory";
    until_it_says(&client, &cluster[&1], |error| {
        error.contains("cannot reach node 2") && error.contains(expected)
    })
    .await;
    for (_, server) in servers {
        stop(server).await;
    }
}

/// The other members cannot report this, because they talk to the real member.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_process_with_a_members_id_reports_why_it_waits() {
    let home = tempfile::tempdir().unwrap();
    let cluster = addresses(3);
    let servers = start_all(home.path(), &cluster).await;
    let client = client(&cluster);
    client.put("k", "v").await.unwrap();
    let second = NodeConfig {
        listen: "127.0.0.1:0".to_owned(),
        data_dir: home.path().join("second"),
        ..config(home.path(), 2, &cluster)
    };
    let second = Server::start(second).await.unwrap();
    let address = second.local_addr().to_string();
    let expected = "already belongs to a cluster, and expects node 2 at another address";
    // The node learns it when it has connected to one of the others.
    until_it_says(&client, &address, |error| error.contains(expected)).await;
    // They must not take the real member for lost.
    for address in cluster.values() {
        assert_eq!(client.status(address).await.unwrap().error, "");
    }
    client.put("k", "w").await.unwrap();
    stop(second).await;
    for (_, server) in servers {
        stop(server).await;
    }
}

/// Somebody has given a new node the id of a member.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_answers_is_not_replaced_by_mistake() {
    let home = tempfile::tempdir().unwrap();
    let cluster = addresses(3);
    let servers = start_all(home.path(), &cluster).await;
    let client = client(&cluster);
    client.put("k", "v").await.unwrap();
    let id = 1 + client.leader().await.unwrap().node % 3;
    let other = NodeConfig {
        data_dir: home.path().join("other"),
        listen: "127.0.0.1:0".to_owned(),
        cluster: BTreeMap::new(),
        join: true,
        ..config(home.path(), id, &cluster)
    };
    let other = Server::start(other).await.unwrap();
    let address = other.local_addr().to_string();
    let add = |force| Admin::AddMember {
        id,
        address: address.clone(),
        voter: false,
        force,
    };
    let quick = client.timeout(Duration::from_secs(2));
    let refused = quick.admin(add(false)).await.unwrap_err().to_string();
    assert!(refused.contains("still answers"), "{refused}");
    // The status has a row for both, and says which one to stop.
    let impostor = async |address: &str| {
        let options = Options::default();
        let all = cluster.values().cloned().chain([address.to_owned()]);
        let overview = Client::connect(all, options).unwrap().overview().await;
        assert_eq!(overview.members.len(), 4, "{overview:?}");
        let name = format!("{address}: it has the id of member {id}, but is not a member");
        overview.notes().iter().any(|note| note.starts_with(&name))
    };
    assert!(impostor(&address).await);
    client.admin(add(true)).await.unwrap();
    // Now the old one is the impostor.
    let swapped = async { while !impostor(&cluster[&id]).await {} };
    let patience = Duration::from_secs(20);
    tokio::time::timeout(patience, swapped).await.unwrap();
    stop(other).await;
    stop_all(servers).await;
}

/// The address that the node announces does not work either.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unreachable_node_reports_how_to_set_its_address() {
    let home = tempfile::tempdir().unwrap();
    let cluster = addresses(3);
    let mut servers = start_all(home.path(), &cluster).await;
    let client = client(&cluster);
    client.put("k", "v").await.unwrap();
    stop(servers.remove(&3).unwrap()).await;
    let moved = NodeConfig {
        listen: "127.0.0.1:0".to_owned(),
        advertise: Some("127.0.0.1:1".to_owned()),
        ..config(home.path(), 3, &cluster)
    };
    let moved = Server::start(moved).await.unwrap();
    let address = moved.local_addr().to_string();
    let expected = format!(
        "no member can reach this node at {}, its address in the membership",
        cluster[&3]
    );
    until_it_says(&client, &address, |error| error.contains(&expected)).await;
    client.admin(update(3, &address)).await.unwrap();
    until_it_says(&client, &address, str::is_empty).await;
    servers.insert(3, moved);
    stop_all(servers).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_of_another_cluster_is_not_added_and_the_error_explains_how() {
    let home = tempfile::tempdir().unwrap();
    let addresses = addresses(2);
    let mut servers = Vec::new();
    for (&id, address) in &addresses {
        let alone = BTreeMap::from([(id, address.clone())]);
        servers.push(start(home.path(), id, &alone).await);
    }
    let other = client(&BTreeMap::from([(2, addresses[&2].clone())]));
    other.put("k", "v").await.unwrap();
    let client = client(&BTreeMap::from([(1, addresses[&1].clone())]));
    let add = Admin::AddMember {
        id: 2,
        address: addresses[&2].clone(),
        voter: true,
        force: false,
    };
    let refused = client.admin(add).await.unwrap_err().to_string();
    assert!(refused.contains("belongs to cluster"), "{refused}");
    assert!(refused.contains("start it with --join"), "{refused}");
    for server in servers {
        stop(server).await;
    }
}

fn update(id: u64, address: &str) -> Admin {
    Admin::UpdateMember {
        id,
        address: address.to_owned(),
        force: false,
    }
}

async fn stop_all(servers: BTreeMap<u64, Server>) {
    for (_, server) in servers {
        stop(server).await;
    }
}

/// Waits until the node at `address` reports how to correct the address of another node, and does
/// so.
async fn correct(client: &Client, address: &str, moved: u64, to: &str) {
    let command = format!("`raft-cli member update {moved} {to}`");
    until_it_says(client, address, |error| error.contains(&command)).await;
    client.admin(update(moved, to)).await.unwrap();
}

/// With two voters, every commit needs both, also that of the corrected address.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_with_a_wrong_address_stays_connected() {
    let home = tempfile::tempdir().unwrap();
    let cluster = addresses(2);
    let servers = start_all(home.path(), &cluster).await;
    let client = client(&cluster);
    client.put("k", "v").await.unwrap();
    let wrong = addresses(1)[&1].clone();
    let hasty = client.timeout(Duration::from_secs(2));
    let refused = hasty.admin(update(2, &wrong)).await.unwrap_err();
    assert!(refused.to_string().contains("--force"), "{refused}");
    let other = hasty.admin(update(2, &cluster[&1])).await.unwrap_err();
    assert!(other.to_string().contains("address of node 1"), "{other}");

    let forced = Admin::UpdateMember {
        id: 2,
        address: wrong,
        force: true,
    };
    client.admin(forced).await.unwrap();
    stop_all(servers).await;
    let mut servers = BTreeMap::new();
    for (&id, listen) in &cluster {
        let alone = NodeConfig {
            listen: listen.clone(),
            ..config(home.path(), id, &BTreeMap::new())
        };
        servers.insert(id, Server::start(alone).await.unwrap());
    }
    correct(&client, &cluster[&1], 2, &cluster[&2]).await;
    client.put("k", "w").await.unwrap();
    until_it_says(&client, &cluster[&1], str::is_empty).await;
    stop_all(servers).await;
}

/// With two voters, there is no leader until one finds the other at its new address.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_at_a_new_address_is_found_and_the_others_show_the_command() {
    let home = tempfile::tempdir().unwrap();
    let cluster = addresses(2);
    let mut servers = start_all(home.path(), &cluster).await;
    let client = client(&cluster);
    client.put("k", "v").await.unwrap();
    stop(servers.remove(&2).unwrap()).await;
    let elsewhere = addresses(1).remove(&1).unwrap();
    let address = elsewhere.replace("127.0.0.1", "localhost");
    let moved = NodeConfig {
        listen: elsewhere,
        advertise: Some(address.clone()),
        ..config(home.path(), 2, &BTreeMap::new())
    };
    let moved = Server::start(moved).await.unwrap();
    correct(&client, &cluster[&1], 2, &address).await;
    until_it_says(&client, &cluster[&1], str::is_empty).await;
    servers.insert(2, moved);
    stop_all(servers).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_with_all_new_addresses_continues_with_a_new_member_list() {
    let home = tempfile::tempdir().unwrap();
    let old = addresses(3);
    let servers = start_all(home.path(), &old).await;
    client(&old).put("k", "v").await.unwrap();
    stop_all(servers).await;

    let new = addresses(3);
    let servers = start_all(home.path(), &new).await;
    // The client knows only one node, and finds the leader.
    let client = client(&BTreeMap::from([(1, new[&1].clone())]));
    let found = client.get("k").await.unwrap();
    assert_eq!(found.kv.unwrap().value, "v");
    for (&id, address) in &new {
        let neighbour = &new[&(id % 3 + 1)];
        correct(&client, neighbour, id, address).await;
    }
    stop_all(servers).await;

    // The membership contains the new addresses, so no list is needed.
    let mut servers = BTreeMap::new();
    for (&id, listen) in &new {
        let config = NodeConfig {
            listen: listen.clone(),
            ..config(home.path(), id, &BTreeMap::new())
        };
        servers.insert(id, Server::start(config).await.unwrap());
    }
    client.put("k", "w").await.unwrap();
    until_it_says(&client, &new[&1], str::is_empty).await;
    stop_all(servers).await;
}

/// Node 1 was bootstrapped on localhost, and restarted at an address that others can reach. Node 2
/// is being added.
struct FoundedOnLocalhost {
    servers: BTreeMap<u64, Server>,
    client: Client,
    one: String,
    two: String,
}

impl FoundedOnLocalhost {
    async fn start(home: &Path, advertise: Option<String>) -> Self {
        let (one, two) = (port(), port());
        let founded = BTreeMap::from([(1, format!("localhost:{one}"))]);
        stop(start(home, 1, &founded).await).await;
        let (one, two) = (format!("127.0.0.2:{one}"), format!("127.0.0.2:{two}"));
        let first = NodeConfig {
            listen: one.clone(),
            advertise,
            ..config(home, 1, &founded)
        };
        let second = NodeConfig {
            listen: two.clone(),
            join: true,
            ..config(home, 2, &BTreeMap::new())
        };
        let servers = BTreeMap::from([
            (1, Server::start(first).await.unwrap()),
            (2, Server::start(second).await.unwrap()),
        ]);
        let client = client(&BTreeMap::from([(1, one.clone())]));
        let add = Admin::AddMember {
            id: 2,
            address: two.clone(),
            voter: true,
            force: false,
        };
        client.admin(add).await.unwrap();
        Self {
            servers,
            client,
            one,
            two,
        }
    }

    async fn until_both_vote(&self) {
        let votes = async {
            while self.client.overview().await.voters() != Some((2, 2)) {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), votes)
            .await
            .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_bootstrapped_on_localhost_can_add_a_second_node() {
    let home = tempfile::tempdir().unwrap();
    let cluster = FoundedOnLocalhost::start(home.path(), None).await;
    cluster.until_both_vote().await;
    correct(&cluster.client, &cluster.two, 1, &cluster.one).await;
    until_it_says(&cluster.client, &cluster.two, str::is_empty).await;
    stop_all(cluster.servers).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_reports_that_a_new_node_cannot_reach_it() {
    let home = tempfile::tempdir().unwrap();
    let nowhere = Some("127.0.0.1:1".to_owned());
    let cluster = FoundedOnLocalhost::start(home.path(), nowhere).await;
    let (client, one, two) = (&cluster.client, &cluster.one, &cluster.two);
    let command = "`raft-cli member update 1 HOST:PORT`";
    until_it_says(client, one, |error| error.contains(command)).await;
    until_it_says(client, two, |error| error.contains("cannot reach node 1")).await;
    client.admin(update(1, one)).await.unwrap();
    cluster.until_both_vote().await;
    until_it_says(client, one, str::is_empty).await;
    stop_all(cluster.servers).await;
}
