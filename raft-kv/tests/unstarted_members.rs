//! Members that are added before their nodes run, and nodes that run before they are added.

use std::time::Duration;

use bytes::Bytes;
use raft_core::{Incarnation, LogId, MemberId, Membership, NodeId};
use raft_kv::ServerConfig;
use raft_kv::client::{Client, raw};
use raft_kv_api::MemberStatus;
use raft_kv_api::{Admin, AdminReply};
use raft_kv_command_line::advice;
use raft_net_tcp::Role;
use raft_node_machine::wire::cluster_id;
use raft_node_replica::bootstrap::{Bootstrap, Formed, Verdict};
use tokio::net::TcpStream;
use xtask_testing::free_ports::port;

use crate::node_harness::{Nodes, client_of, stop, wait_for_some, wait_until, with_timeout};
use crate::serve_cluster::fake_new_node_2;

fn add(id: u64, address: &str, voter: bool) -> Admin {
    Admin::AddMember {
        id,
        address: address.to_owned(),
        voter,
        standby: false,
        force: false,
    }
}

/// Sends an admin request, and returns whether the membership has changed.
async fn change_membership(client: &Client, admin: Admin) -> bool {
    match raw::admin(client, admin).await.unwrap() {
        AdminReply::Members { changed, .. } => changed,
        other => panic!("{other:?}"),
    }
}

/// Waits until the leader has a member that fulfils a condition.
async fn wait_for_member(
    client: &Client,
    id: u64,
    holds: fn(&MemberStatus) -> bool,
) -> MemberStatus {
    wait_for_some(async || {
        let overview = raw::overview(client).await;
        let mut members = overview.leader()?.members.iter();
        members
            .find(|member| member.id == id && holds(member))
            .cloned()
    })
    .await
}

/// Chooses the address of a further node.
fn reserve_address(nodes: &mut Nodes, id: u64) -> String {
    let address = format!("127.0.0.1:{}", port());
    nodes.cluster.insert(id, address.clone());
    address
}

fn joining(nodes: &Nodes, id: u64) -> ServerConfig {
    let mut config = nodes.config(id);
    config.node.cluster.clear();
    config.node.join = true;
    config
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_member_counts_in_no_majority_until_its_node_has_joined() {
    let (mut nodes, client) = Nodes::start_with_key(3).await;
    let address = reserve_address(&mut nodes, 4);
    assert!(change_membership(&client, add(4, &address, true)).await);
    assert!(!change_membership(&client, add(4, &address, true)).await);

    // Two of four voters would be no majority.
    let leader = nodes.leader(&client).await;
    nodes.stop(leader).await;
    client.put("k", "w").await.unwrap();
    wait_for_member(&client, 4, MemberStatus::is_unstarted).await;
    let notes = raw::overview(&client).await.notes(advice::STORE).join("\n");
    let command = format!("raft-kv serve --id 4 --listen {address} --data-dir DIR --join");
    for part in ["not a voter yet", &command, "raft-cli member promote 4"] {
        assert!(notes.contains(part), "{notes}");
    }

    // The next leader binds the member to its node.
    nodes.start_node_with(joining(&nodes, 4)).await;
    wait_for_member(&client, 4, |member| member.voter).await;
    assert!(!change_membership(&client, add(4, &address, true)).await);
    client.put("k", "x").await.unwrap();
    nodes.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_is_bound_to_one_data_directory() {
    let (mut nodes, client) = Nodes::start_with_key(1).await;
    let address = reserve_address(&mut nodes, 2);
    change_membership(&client, add(2, &address, false)).await;

    // As in etcd, the node may be started with the list of all members.
    nodes.start_node(2).await;
    let bound = wait_for_member(&client, 2, |member| member.match_index > 0).await;
    assert!(!bound.voter && !bound.promotable, "{bound:?}");

    // The member is not unstarted again because its node is away.
    nodes.stop(2).await;
    let quick = client.timeout(Duration::from_secs(2));
    raw::admin(&quick, add(2, &address, false))
        .await
        .unwrap_err();

    std::fs::remove_dir_all(nodes.config(2).node.data_dir).unwrap();
    nodes.start_node_with(joining(&nodes, 2)).await;
    wait_until(async || {
        let status = client.status(&nodes.cluster[&1]).await.unwrap();
        status
            .problems_text()
            .contains("node 2 has a new data directory")
    })
    .await;
    // The leader looks for nodes to bind at every tick.
    for _ in 0..20 {
        let member = wait_for_member(&client, 2, |_| true).await;
        assert_eq!(member.incarnation, bound.incarnation);
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    nodes.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_member_is_not_bound_to_a_removed_node_that_still_runs() {
    let (mut nodes, client) = Nodes::start_with_stable_leader(3).await;
    let id = 1 + nodes.leader(&client).await % 3;
    let old = wait_for_member(&client, id, |_| true).await;
    let removed = nodes.running.remove(&id).unwrap();
    change_membership(&client, Admin::RemoveMember { id, force: false }).await;

    // The others still have the old address in `--cluster`.
    let address = reserve_address(&mut nodes, id);
    change_membership(&client, add(id, &address, true)).await;
    // The leader looks for nodes to bind at every tick.
    for _ in 0..20 {
        assert!(wait_for_member(&client, id, |_| true).await.is_unstarted());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }

    let mut config = joining(&nodes, id);
    config.node.data_dir = nodes.home.path().join("new");
    nodes.start_node_with(config).await;
    let new = wait_for_member(&client, id, |member| member.voter).await;
    assert_ne!(new.incarnation, old.incarnation);
    stop(&removed).await;
    nodes.stop_all().await;
}

/// A machine that loses power does not close its connections.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_is_not_bound_over_a_connection_to_a_removed_node() {
    let (mut nodes, client) = Nodes::start_with_key(1).await;
    let address = reserve_address(&mut nodes, 2);
    let mut listener = fake_new_node_2(&address).await;
    change_membership(&client, add(2, &address, false)).await;
    let mut link = with_timeout(listener.accept()).await;
    while link.hello.role != Role::Peer {
        link = with_timeout(listener.accept()).await;
    }
    // The old connection stays open as long as the leader wants.
    let old = tokio::spawn(async move {
        while link.receiver.recv().await.is_ok() {}
        drop(link);
    });

    drop(listener);
    wait_until(async || TcpStream::connect(&address).await.is_err()).await;
    let id = 2;
    let force = false;
    change_membership(&client, Admin::RemoveMember { id, force }).await;
    change_membership(&client, add(2, &address, false)).await;

    with_timeout(old).await.unwrap();
    assert!(wait_for_member(&client, 2, |_| true).await.is_unstarted());

    nodes.start_node_with(joining(&nodes, 2)).await;
    wait_for_member(&client, 2, |member| member.match_index > 0).await;
    nodes.stop_all().await;
}

/// Simulates a growing `StatefulSet`. The member refuses the connections of the new nodes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_list_an_existing_cluster_wait_to_be_added() {
    let (mut nodes, client) = Nodes::start_with_key(1).await;
    let addresses = [2, 3].map(|id| (id, reserve_address(&mut nodes, id)));
    for (id, address) in &addresses {
        nodes.start_node(*id).await;
        let command = format!("waiting to be added; `raft-cli member add {id} {address} --voter`");
        let node = client_of(address);
        wait_until(async || {
            node.status(address)
                .await
                .unwrap()
                .problems_text()
                .contains(&command)
        })
        .await;
    }

    for (id, address) in &addresses {
        change_membership(&client, add(*id, address, true)).await;
        wait_for_member(&client, *id, |member| member.voter).await;
    }
    nodes.stop_all().await;
}

/// A lagging member reports a cluster without the new node, even after `member add`.
#[test]
fn a_node_that_an_existing_cluster_does_not_list_waits_to_be_added() {
    let member = |node| MemberId {
        node: NodeId(node),
        incarnation: Incarnation(node),
    };
    let existing = Membership::of_voters([(member(1), Bytes::from_static(b"a:1"))]).unwrap();
    let formed = Formed {
        cluster: cluster_id(&existing),
        initial_membership: existing.clone(),
        current_membership: existing,
        current_membership_at: LogId::new(1, 1),
    };

    let list = [(NodeId(1), "a:1".into()), (NodeId(2), "b:1".into())];
    let bootstrap = Bootstrap::new(member(2), list.into(), None, 1).unwrap();
    assert_eq!(bootstrap.on_existing_cluster(&formed), Ok(Verdict::Join));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_membership_commands_are_idempotent() {
    let (mut nodes, client) = Nodes::start_with_key(1).await;
    let first = reserve_address(&mut nodes, 2);
    let second = reserve_address(&mut nodes, 3);
    let id = 2;
    let update = Admin::UpdateMember {
        id,
        address: second,
        force: true,
    };
    for command in [
        // The cluster chooses the id.
        add(0, &first, false),
        update,
        Admin::SetStandby { id, standby: true },
        Admin::PromoteMember { id },
        Admin::RemoveMember { id, force: false },
    ] {
        assert!(
            change_membership(&client, command.clone()).await,
            "{command:?}"
        );
        assert!(
            !change_membership(&client, command.clone()).await,
            "{command:?}"
        );
    }

    let before = client.status(&nodes.cluster[&1]).await.unwrap();
    let moved = raw::admin(&client, Admin::TransferLeadership { to: 1 }).await;
    assert_eq!(moved.unwrap(), AdminReply::Transferring { to: 1 });
    let after = client.status(&nodes.cluster[&1]).await.unwrap();
    assert_eq!((after.term, after.last), (before.term, before.last));
    nodes.stop_all().await;
}

#[tokio::test]
async fn a_running_member_is_not_called_unreachable_because_of_a_wrong_address() {
    let (nodes, client) = Nodes::start_with_key(1).await;
    let wrong = format!("127.0.0.1:{}", port());

    let why = crate::node_harness::admin_rejection(&client, add(1, &wrong, false)).await;

    assert!(
        why.contains(&format!("runs at {}", nodes.cluster[&1])),
        "{why}"
    );
}
