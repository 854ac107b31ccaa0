//! Servers with real files and sockets, in one process. The tests use them through the client.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_kv::client::{Client, raw};
use raft_kv::{Exit, Server, ServerConfig};
use raft_kv_api::Admin;
use raft_kv_api::wire::PROTOCOL_VERSIONS;
use raft_kv_api::{Advisor, CLUSTER_VERSION_MAX, KvStatus, NodeRole};
use raft_net_tcp::{AdmitAll, Listener, Local, ProcessIdentity};
use raft_node_protocol::release::Release;
use raft_node_replica::Fatal;
use raft_node_replica::bootstrap::BootstrapError;
use raft_node_replica::wire::{NodeInfo, encode_node_info};
use xtask_testing::free_ports::{addresses, port};

use crate::node_harness::{
    Nodes, SHORT_TIMEOUT, admin_rejection, client_of, is_healthy, long_timeout_options,
    network_with_long_timeouts, stop, wait_until, with_stable_leader, with_timeout,
};

/// Polls the status of the node at `address` until the text of its problems satisfies `what`.
async fn wait_for_problem(client: &Client, address: &str, what: impl Fn(&str) -> bool) {
    wait_until(async || what(&client.status(address).await.unwrap().problems_text())).await;
}

async fn wait_until_healthy(client: &Client, address: &str) {
    wait_until(async || is_healthy(&raw::status(client, address).await.unwrap())).await;
}

/// Settings for a node that has the membership in its directory, and so needs no list.
fn without_member_list(mut config: ServerConfig) -> ServerConfig {
    config.node.cluster = BTreeMap::new();
    config
}

fn add(id: u64, address: &str, voter: bool, force: bool) -> Admin {
    let address = address.to_owned();
    Admin::AddMember {
        id,
        address,
        voter,
        standby: false,
        force,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_node_leads_and_serves_reads_and_writes() {
    let mut nodes = Nodes::start(1).await;
    let client = nodes.client();
    let written = client.put("hello", "world").await.unwrap();
    let found = client.get("hello").await.unwrap();
    assert_eq!(found.kv.unwrap().value, "world");
    assert_eq!(found.header.revision, written.revision);
    assert!(found.header.applied >= written.header.applied);

    // The node measures its directory in the background.
    let status = async || raw::status(&client, &nodes.cluster[&1]).await.unwrap();
    wait_until(async || status().await.disk_bytes > 0).await;
    let status = status().await;
    assert_eq!((status.role, status.keys()), (NodeRole::Leader, Some(1)));
    assert!(is_healthy(&status), "{status:?}");
    assert_eq!((status.members.len(), status.first, status.boot), (1, 1, 1));
    // The first log file exists from the start. The next one may not be prepared yet.
    assert!(
        status.syncs > 0 && status.disk_bytes >= 512 << 10,
        "{status:?}"
    );
    nodes.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn three_nodes_keep_the_writes_of_many_concurrent_clients() {
    let mut nodes = Nodes::start(3).await;
    let client = nodes.client();
    let syncs_before = total_syncs(&client, &nodes.cluster).await;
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
    let syncs = total_syncs(&client, &nodes.cluster).await - syncs_before;
    println!("{syncs} syncs on three nodes for 500 writes");
    assert!(syncs < 500, "{syncs} syncs for 500 writes on three nodes");

    let leader = &nodes.cluster[&nodes.leader(&client).await];
    wait_until(async || {
        let members = raw::status(&client, leader).await.unwrap().members;
        let has_all = members
            .iter()
            .filter(|member| member.voter && member.match_index > 500);
        has_all.count() == 3
    })
    .await;
    client.close().await;

    nodes.stop_all().await;
    nodes.start_all(without_member_list).await;
    let client = nodes.client();
    for i in [0, 250, 499] {
        let found = client.get(format!("key {i:03}")).await.unwrap();
        assert_eq!(found.kv.unwrap().value, format!("value {i}"));
    }
    let written = client.put("one", "more").await.unwrap();
    assert_eq!(written.revision, 502);
    nodes.stop_all().await;
}

async fn total_syncs(client: &Client, cluster: &BTreeMap<u64, String>) -> u64 {
    let mut sum = 0;
    for address in cluster.values() {
        sum += raw::status(client, address).await.unwrap().syncs;
    }
    sum
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_write_fails_when_the_leader_stops_gracefully() {
    let (mut nodes, client) = Nodes::start_with_key(3).await;
    let leader = nodes.leader(&client).await;
    let mut writes = tokio::task::JoinSet::new();
    for i in 0..200 {
        let client = client.clone();
        writes.spawn(async move { client.put(format!("key {i}"), "x").await });
    }
    nodes.stop(leader).await;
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
    nodes.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_bootstraps_reports_which_nodes_it_waits_for() {
    let mut nodes = Nodes::new(3);
    nodes.start_node(1).await;
    let client = nodes.client();
    let status = client.status(&nodes.cluster[&1]).await.unwrap();
    assert_eq!(status.role, NodeRole::Forming);
    assert!(
        status.problems_text().contains("waiting for nodes 2, 3"),
        "{}",
        status.problems_text()
    );
    let failed = client
        .timeout(Duration::from_millis(600))
        .put("k", "v")
        .await
        .unwrap_err();
    assert!(!failed.maybe_applied(), "{failed}");
    nodes.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_node_does_not_start_and_the_others_continue() {
    let (mut nodes, client) = Nodes::start_with_key(3).await;
    nodes.stop(2).await;
    std::fs::remove_dir_all(nodes.config(2).node.data_dir).unwrap();
    let wiped = Server::start(nodes.config(2)).await.unwrap();
    let exit = with_timeout(wiped.ended()).await;
    let Exit::Fatal(Fatal::CannotBootstrap(BootstrapError::OtherIncarnation { member, .. })) = exit
    else {
        panic!("{exit}");
    };
    assert_eq!(member.node.0, 2);
    client.put("k", "w").await.unwrap();
    nodes.stop_all().await;
}

/// What a node with this identity sends in a handshake.
pub(crate) fn peer_hello(identity: ProcessIdentity) -> Local {
    Local {
        application: encode_node_info(&NodeInfo {
            release: Release::new("new", CLUSTER_VERSION_MAX),
            ..NodeInfo::default()
        }),
        ..Local::new(PROTOCOL_VERSIONS, identity)
    }
}

/// Simulates node 2 with a new data directory, which completes handshakes and does nothing else.
pub(crate) async fn fake_new_node_2(address: &str) -> Listener {
    let identity = ProcessIdentity {
        node: 2,
        incarnation: 1,
        boot: 1,
        ..ProcessIdentity::default()
    };
    let local = move || peer_hello(identity);
    let listener = Listener::bind(address, network_with_long_timeouts(), local, AdmitAll);
    listener.await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_replaced_member_is_not_reported_as_wiped() {
    let (mut nodes, client) = Nodes::start_with_key(3).await;
    nodes.stop(2).await;
    let mut listener = fake_new_node_2("127.0.0.1:0").await;
    let add = add(2, &listener.local_addr().to_string(), false, false);
    let _accept_task = tokio::spawn(async move {
        let mut links = Vec::new();
        loop {
            links.push(listener.accept().await);
        }
    });
    raw::admin(&client, add).await.unwrap();
    // The nodes check for wiped members at every tick.
    for _ in 0..50 {
        for node in nodes.running.keys() {
            let error = client
                .status(&nodes.cluster[node])
                .await
                .unwrap()
                .problems_text();
            assert!(!error.contains("new data directory"), "{error}");
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    nodes.stop_all().await;
}

/// The process goes on, so the system does not close the connections of the node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_members_notice_that_a_node_has_stopped() {
    let (mut nodes, client) = Nodes::start_with_key(3).await;
    // Only the leader sends messages to a follower. The other follower has to notice the stop too.
    let leader = nodes.leader(&client).await;
    let stopped = 1 + leader % 3;
    nodes.stop(stopped).await;
    for id in nodes.running.keys() {
        wait_for_problem(&client, &nodes.cluster[id], |error| {
            error.contains(&format!("cannot reach node {stopped}"))
        })
        .await;
    }
    nodes.stop_all().await;
}

/// As soon as a member connects to a wiped node, the node learns that it cannot start. So it may
/// stop before it has connected to any other node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_node_that_stops_at_once_is_reported() {
    let (mut nodes, client) = Nodes::start_with_key(3).await;
    nodes.stop(2).await;
    let mut listener = fake_new_node_2(&nodes.cluster[&2]).await;
    while listener.accept().await.hello.identity.node != 1 {}
    drop(listener);
    let expected = "node 2 has a new data directory";
    wait_for_problem(&client, &nodes.cluster[&1], |error| {
        error.contains("cannot reach node 2") && error.contains(expected)
    })
    .await;
    nodes.stop_all().await;
}

/// The advice for a wiped voter would add the standby again as an ordinary learner.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_status_says_that_the_leader_adds_a_wiped_standby_again() {
    let (mut nodes, client) = Nodes::start_with_key(1).await;
    let address = format!("127.0.0.1:{}", port());
    nodes.cluster.insert(2, address.clone());
    let mut joining = without_member_list(nodes.config(2));
    joining.node.join = true;
    nodes.start_node_with(joining.clone()).await;
    raw::admin(&client, add(2, &address, false, false))
        .await
        .unwrap();
    let id = 2;
    let standby = true;
    let flag = Admin::SetStandby { id, standby };
    raw::admin(&client, flag).await.unwrap();
    nodes.stop(2).await;
    std::fs::remove_dir_all(&joining.node.data_dir).unwrap();
    nodes.start_node_with(joining).await;
    wait_for_problem(&client, &nodes.cluster[&1], |error| {
        assert!(!error.contains("member add"), "{error}");
        error.contains("standby 2 has a new data directory")
    })
    .await;
    nodes.stop_all().await;
}

/// The other members cannot report the duplicate, because they talk to the real member.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_second_process_with_a_members_id_reports_why_it_waits() {
    let (mut nodes, client) = Nodes::start_with_stable_leader(3).await;
    let mut second = nodes.config(2);
    second.node.listen = "127.0.0.1:0".to_owned();
    second.node.data_dir = nodes.home.path().join("second");
    let second = Server::start(second).await.unwrap();
    let address = second.local_addr().to_string();
    let expected = "another process already runs as node 2";
    // The node learns of the duplicate when it has connected to one of the others.
    wait_for_problem(&client, &address, |error| error.contains(expected)).await;
    // The members must not consider the real member lost.
    for address in nodes.cluster.values() {
        let status = raw::status(&client, address).await.unwrap();
        assert!(is_healthy(&status), "{status:?}");
    }
    client.put("k", "w").await.unwrap();
    stop(&second).await;
    nodes.stop_all().await;
}

/// An operator has given a new node the id of a running member.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_running_member_is_replaced_only_with_force() {
    let (mut nodes, client) = Nodes::start_with_stable_leader(3).await;
    let id = 1 + nodes.leader(&client).await % 3;
    let mut other = nodes.config(id);
    other.node.data_dir = nodes.home.path().join("other");
    other.node.listen = "127.0.0.1:0".to_owned();
    other.node.cluster = BTreeMap::new();
    other.node.join = true;
    let other = Server::start(other).await.unwrap();
    let address = other.local_addr().to_string();
    let add = |force| add(id, &address, false, force);
    let rejected = admin_rejection(&client, add(false)).await;
    assert!(rejected.contains("still answers"), "{rejected}");
    // The status has a row for both, and says which one to stop.
    let impostor = async |address: &str| {
        let all = nodes.cluster.values().cloned().chain([address.to_owned()]);
        let overview = raw::overview(&Client::connect(all, long_timeout_options()).unwrap()).await;
        assert_eq!(overview.members.len(), 4, "{overview:?}");
        let name = format!("{address}: it has the id of member {id}, but is not a member");
        overview
            .notes(Advisor::default())
            .iter()
            .any(|note| note.starts_with(&name))
    };
    assert!(impostor(&address).await);
    raw::admin(&client, add(true)).await.unwrap();
    // Now the old node is the impostor.
    wait_until(async || impostor(&nodes.cluster[&id]).await).await;
    stop(&other).await;
    nodes.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn an_unreachable_node_reports_how_to_set_its_address() {
    let (mut nodes, client) = Nodes::start_with_key(3).await;
    let mut moved = nodes.config(3);
    moved.node.listen = "127.0.0.1:0".to_owned();
    let address = nodes.start_node_with(moved).await;
    let expected = format!(
        "no member can reach this node at {}, its address in the membership",
        nodes.cluster[&3]
    );
    wait_for_problem(&client, &address, |error| error.contains(&expected)).await;
    raw::admin(&client, update(3, &address)).await.unwrap();
    wait_until_healthy(&client, &address).await;
    nodes.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn adding_a_node_of_another_cluster_is_rejected_with_a_hint_to_join() {
    let mut nodes = Nodes::new(2);
    let alone = |mut config: ServerConfig| {
        config.node.cluster.retain(|id, _| *id == config.node.id);
        config
    };
    nodes.start_all(alone).await;
    client_of(&nodes.cluster[&2]).put("k", "v").await.unwrap();
    let client = client_of(&nodes.cluster[&1]);
    let add = add(2, &nodes.cluster[&2], true, false);
    let rejected = admin_rejection(&client, add).await;
    assert!(rejected.contains("belongs to cluster"), "{rejected}");
    assert!(rejected.contains("start it with --join"), "{rejected}");
    nodes.stop_all().await;
}

fn update(id: u64, address: &str) -> Admin {
    Admin::UpdateMember {
        id,
        address: address.to_owned(),
        force: false,
    }
}

/// Waits until the node at `address` reports how to correct the address of another node, and does
/// so.
async fn correct_member_address(client: &Client, address: &str, moved: u64, to: &str) {
    let command = format!("`raft-cli member update {moved} {to}`");
    wait_for_problem(client, address, |error| error.contains(&command)).await;
    raw::admin(client, update(moved, to)).await.unwrap();
}

/// With two voters, every commit needs both, also that of the corrected address.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_wrong_address_needs_force_and_is_corrected_with_a_dial_override() {
    let (mut nodes, client) = Nodes::start_with_key(2).await;
    let wrong = addresses(1)[&1].clone();
    let rejected = admin_rejection(&client, update(2, &wrong)).await;
    assert!(rejected.contains("--force"), "{rejected}");
    let other = admin_rejection(&client, update(2, &nodes.cluster[&1])).await;
    assert!(other.contains("address of node 1"), "{other}");

    let forced = Admin::UpdateMember {
        id: 2,
        address: wrong,
        force: true,
    };
    // The change cuts node 2 off, so it may never be committed.
    wait_until(async || {
        let _ = raw::admin(&client.timeout(SHORT_TIMEOUT), forced.clone()).await;
        let status = raw::status(&client, &nodes.cluster[&1]).await.unwrap();
        status.members[1].address != nodes.cluster[&2]
    })
    .await;

    let mut config = nodes.config(1);
    config.node.dial_override = nodes.cluster.clone();
    nodes.start_node_with(config).await;
    // A leader of two voters may not give itself an address that nobody else has tried.
    raw::admin(&client, Admin::TransferLeadership { to: 1 })
        .await
        .unwrap();
    raw::admin(&client, update(2, &nodes.cluster[&2]))
        .await
        .unwrap();
    nodes.start_node(1).await;
    client.put("k", "w").await.unwrap();
    wait_until_healthy(&client, &nodes.cluster[&1]).await;
    nodes.stop_all().await;
}

/// With two voters, there is no leader until one is given the new address of the other.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_quorum_a_dial_override_gives_the_address_of_a_moved_node() {
    let (mut nodes, client) = Nodes::start_with_key(2).await;
    let elsewhere = addresses(1).remove(&1).unwrap();
    let address = elsewhere.replace("127.0.0.1", "localhost");
    let mut moved = without_member_list(nodes.config(2));
    moved.node.listen = elsewhere;
    moved.node.advertise = Some(address.clone());
    nodes.start_node_with(moved).await;
    let ignored = format!("ignoring a process at {address} that claims to be node 2");
    let command = format!("`raft-cli member update 2 {address}`");
    wait_for_problem(&client, &nodes.cluster[&1], |error| {
        error.contains(&ignored) && error.contains("`dial_override`") && error.contains(&command)
    })
    .await;

    let mut config = nodes.config(1);
    config.node.dial_override.insert(2, address.clone());
    nodes.start_node_with(config).await;
    // A leader of two voters may not give itself an address that nobody else has tried.
    raw::admin(&client, Admin::TransferLeadership { to: 1 })
        .await
        .unwrap();
    raw::admin(&client, update(2, &address)).await.unwrap();

    // The outdated member list does no harm.
    nodes.start_node(1).await;
    client.put("k", "w").await.unwrap();
    wait_until_healthy(&client, &nodes.cluster[&1]).await;
    nodes.stop_all().await;
}

/// A deployment tool has written the future address of node 3 into the configuration.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_edited_member_list_does_not_cut_off_a_member() {
    let (mut nodes, client) = Nodes::start_with_key(3).await;
    for address in nodes.cluster.values() {
        wait_until(async || {
            client
                .status(address)
                .await
                .is_ok_and(|s| s.leader.is_some())
        })
        .await;
    }

    let future_address = format!("127.0.0.1:{}", port());
    for id in [1, 2] {
        let mut config = nodes.config(id);
        config.node.cluster.insert(3, future_address.clone());
        nodes.start_node_with(config).await;
    }

    // Now the quorum needs node 3.
    nodes.stop(2).await;
    client.put("k", "w").await.unwrap();
    nodes.stop_all().await;
}

/// The membership already has the right address, so `member update` would not help.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_status_names_a_wrong_dial_override() {
    let (mut nodes, client) = Nodes::start_with_key(2).await;
    let mut config = nodes.config(1);
    let wrong = format!("127.0.0.1:{}", port());
    config.node.dial_override.insert(2, wrong);
    nodes.start_node_with(config).await;

    wait_for_problem(&client, &nodes.cluster[&1], |error| {
        assert!(!error.contains("member update"), "{error}");
        error.contains("check this node's `dial_override`")
    })
    .await;
    nodes.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_with_all_new_addresses_continues_with_dial_overrides() {
    let (mut nodes, _) = Nodes::start_with_key(3).await;
    nodes.stop_all().await;

    let new = addresses(3);
    nodes.cluster = new.clone();
    let with_overrides = |mut config: ServerConfig| {
        config.node.dial_override = new.clone();
        with_stable_leader(config)
    };
    nodes.start_all(with_overrides).await;
    // The client knows only one node, and finds the leader.
    let client = client_of(&new[&1]);
    let found = client.get("k").await.unwrap();
    assert_eq!(found.kv.unwrap().value, "v");

    for (&id, address) in &new {
        raw::admin(&client, update(id, address)).await.unwrap();
    }
    for address in new.values() {
        wait_until(async || {
            let members = client.status(address).await.unwrap().members;
            members
                .iter()
                .map(|member| &member.address)
                .eq(new.values())
        })
        .await;
    }
    nodes.stop_all().await;

    // The membership contains the new addresses, so no list is needed.
    nodes.start_all(without_member_list).await;
    client.put("k", "w").await.unwrap();
    wait_until_healthy(&client, &new[&1]).await;
    nodes.stop_all().await;
}

/// Node 1 was bootstrapped on localhost, and restarted at an address that others can reach. Node 2
/// is being added.
struct BootstrappedOnLocalhost {
    nodes: Nodes,
    client: Client,
    one: String,
    two: String,
}

impl BootstrappedOnLocalhost {
    async fn start(advertise: Option<String>) -> Self {
        let one = port();
        let two = port();
        let mut nodes = Nodes::new(0);
        nodes.cluster.insert(1, format!("localhost:{one}"));
        nodes.start_node(1).await;
        let one = format!("127.0.0.2:{one}");
        let two = format!("127.0.0.2:{two}");
        let mut first = nodes.config(1);
        first.node.listen = one.clone();
        first.node.advertise = advertise;
        let mut second = without_member_list(nodes.config(2));
        second.node.listen = two.clone();
        second.node.join = true;
        nodes.start_node_with(first).await;
        nodes.start_node_with(second).await;
        let client = client_of(&one);
        raw::admin(&client, add(2, &two, true, false))
            .await
            .unwrap();
        Self {
            nodes,
            client,
            one,
            two,
        }
    }

    async fn wait_until_both_vote(&self) {
        wait_until(async || raw::overview(&self.client).await.voter_counts() == Some((2, 2))).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_bootstrapped_on_localhost_can_add_a_second_node() {
    let mut cluster = BootstrappedOnLocalhost::start(None).await;
    correct_member_address(&cluster.client, &cluster.two, 1, &cluster.one).await;
    cluster.wait_until_both_vote().await;
    wait_until_healthy(&cluster.client, &cluster.two).await;
    cluster.nodes.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_reports_that_a_new_node_cannot_reach_it() {
    let nowhere = Some("127.0.0.1:1".to_owned());
    let mut cluster = BootstrappedOnLocalhost::start(nowhere).await;
    let client = &cluster.client;
    let one = &cluster.one;
    let two = &cluster.two;
    let command = "`raft-cli member update 1 HOST:PORT`";
    wait_for_problem(client, one, |error| error.contains(command)).await;
    wait_for_problem(client, two, |error| error.contains("cannot reach node 1")).await;
    raw::admin(client, update(1, one)).await.unwrap();
    cluster.wait_until_both_vote().await;
    wait_until_healthy(client, one).await;
    cluster.nodes.stop_all().await;
}
