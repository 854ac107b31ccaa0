//! Membership changes and leadership transfers with whole nodes.

use bytes::Bytes;
use raft_core::{
    ChangeStep, Incarnation, LogId, MemberId, MemberRole, Membership, MembershipChange, NodeId,
};
use raft_log::advanced::SUPERBLOCK;
use raft_log_sim::records;
use raft_node_disk::{MemoryFiles, load, members_file};
use raft_node_machine::wire::cluster_id;
use raft_node_replica::bootstrap::{BootstrapMessage, Formed};
use raft_node_replica::fetch_objects::Object;
use raft_node_replica::wire::{BlockId, FetchMessage, FetchRequest, FetchRequestId};
use raft_node_replica::{Action, MemoryBackend, PeerMessage};

use crate::replica_harness::{CommandRecorder, ELECTION_TICKS, World, dir, log_options};

/// Enough ticks for a change and its effects, and for finding a node that has moved.
const SETTLE_TICKS: u32 = 20 * ELECTION_TICKS;

/// Returns the leader. Unlike `World::elect`, this starts no nodes.
fn wait_for_leader(world: &mut World) -> u64 {
    for _ in 0..SETTLE_TICKS {
        if let Some(leader) = world.leader() {
            return leader;
        }
        world.run(1);
    }
    panic!("nobody leads");
}

fn cluster_with_leader(nodes: u64) -> (World, u64) {
    let mut world = World::new(nodes);
    world.start_all();
    let leader = world.elect();
    world.write(leader, 5);
    world.run(SETTLE_TICKS);
    (world, leader)
}

fn change_membership(world: &mut World, step: ChangeStep) {
    let leader = wait_for_leader(world);
    let replica = world.replica_mut(leader);
    let seen = replica.status().unwrap().membership_at;
    replica
        .change_membership(MembershipChange::of(step), seen)
        .unwrap();
    world.settle();
}

fn add_promotable(world: &mut World, member: MemberId) {
    let address = format!("host{}:1", member.node).into();
    change_membership(
        world,
        ChangeStep::add(member, address, MemberRole::Promotable),
    );
}

fn role(world: &World, node: u64) -> Option<MemberRole> {
    world
        .replica(node)
        .status()
        .and_then(|status| status.member_role)
}

fn member(world: &World, node: u64) -> MemberId {
    world.replica(node).identity().member
}

/// Checks that these nodes have applied the same entries, and the whole log.
fn assert_same_state(world: &World, nodes: &[u64]) {
    world.assert_invariants();
    for &node in nodes {
        let one = world.replica(node);
        let other = world.replica(nodes[0]);
        assert_eq!(
            one.backend().machine,
            other.backend().machine,
            "node {node}"
        );
        assert!(!one.backend().machine.0.is_empty());
    }
}

#[test]
fn a_new_node_is_added_and_promoted() {
    let (mut world, leader) = cluster_with_leader(3);
    let joiner = world.join(4);
    world.run(SETTLE_TICKS);
    assert_eq!(world.sent_counts.get(&4), None, "it knows of nobody");
    add_promotable(&mut world, joiner);
    world.run(SETTLE_TICKS);
    assert_eq!(role(&world, 4), Some(MemberRole::Voter));
    assert_eq!(member(&world, 4), joiner);
    let cluster = world.replica(leader).identity().cluster;
    assert_eq!(world.replica(4).identity().cluster, cluster);
    let leader = world.elect();
    world.write(leader, 5);
    world.run(SETTLE_TICKS);
    assert_same_state(&world, &[1, 2, 3, 4]);
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn new_node_is_promoted_despite_a_crash_at_any_time() {
    for ticks in 0..2 * ELECTION_TICKS {
        let (mut world, _) = cluster_with_leader(3);
        let joiner = world.join(4);
        add_promotable(&mut world, joiner);
        world.run(ticks);
        world.crash(4);
        world.start(4);
        assert_eq!(member(&world, 4), joiner, "its directory stays");
        world.run(SETTLE_TICKS);
        assert_eq!(
            role(&world, 4),
            Some(MemberRole::Voter),
            "after {ticks} ticks"
        );
        assert_same_state(&world, &[1, 2, 3, 4]);
    }
}

/// Returns the invitation of another cluster's leader, with these members.
fn foreign_invitation(of: &[MemberId]) -> BootstrapMessage {
    let voters = of.iter().map(|&member| {
        let address = format!("elsewhere{}:1", member.node);
        (member, Bytes::from(address))
    });
    let membership = Membership::of_voters(voters).unwrap();
    BootstrapMessage::Formed(Formed {
        cluster: cluster_id(&membership),
        initial_membership: membership.clone(),
        current_membership: membership,
        current_membership_at: LogId::new(1, 1),
    })
}

fn non_member() -> MemberId {
    MemberId {
        node: NodeId(9),
        incarnation: Incarnation(9000),
    }
}

#[test]
fn a_node_joins_only_the_first_cluster_that_adds_it() {
    let (mut world, leader) = cluster_with_leader(3);
    let joiner = world.join(4);
    // An invitation for another incarnation of this node has no effect.
    let other_life = MemberId {
        incarnation: Incarnation(joiner.incarnation.0 + 1),
        ..joiner
    };
    let message = foreign_invitation(&[non_member(), other_life]);
    world
        .replica_mut(4)
        .receive_bootstrap(non_member(), message);
    world.run(SETTLE_TICKS);
    assert!(world.replica(4).raft().is_none(), "it waits still");

    add_promotable(&mut world, joiner);
    world.run(SETTLE_TICKS);
    let before = world.replica(4).status().unwrap();
    let cluster = world.replica(leader).identity().cluster;
    let message = foreign_invitation(&[non_member(), joiner]);
    world
        .replica_mut(4)
        .receive_bootstrap(non_member(), message);
    world.settle();
    assert_eq!(world.replica(4).identity().cluster, cluster);
    let after = world.replica(4).status().unwrap();
    assert_eq!(after.membership, before.membership);
    assert!(!world.knows_address(4, 9), "and no address was believed");
}

#[test]
fn a_node_with_outdated_addresses_is_found_by_the_leader() {
    let (mut world, _) = cluster_with_leader(3);
    world.crash(3);
    for node in [4, 5] {
        let joiner = world.join(node);
        add_promotable(&mut world, joiner);
        world.run(SETTLE_TICKS);
        assert_eq!(role(&world, node), Some(MemberRole::Voter));
    }
    for node in [1, 2] {
        let leaves = member(&world, node);
        change_membership(&mut world, ChangeStep::Remove(leaves));
        world.run(SETTLE_TICKS);
        world.crash(node);
    }
    let leader = wait_for_leader(&mut world);
    world.write(leader, 5);
    world.run(SETTLE_TICKS);
    world.start(3);
    assert!(!world.knows_address(3, 4) && !world.knows_address(3, 5));
    world.run(SETTLE_TICKS);
    assert!(world.knows_address(3, 4) && world.knows_address(3, 5));
    assert_same_state(&world, &[3, 4, 5]);
}

/// A node that still has the old address cannot tell the moved node from a copy.
#[test]
fn returning_node_learns_a_changed_address_only_from_an_unmoved_member() {
    for moves in 1..=2 {
        let (mut world, _) = cluster_with_leader(3);
        world.crash(3);
        let moving = member(&world, moves);
        change_membership(
            &mut world,
            ChangeStep::Context(moving, "elsewhere:1".into()),
        );
        world.run(SETTLE_TICKS);
        world.moved_addresses.insert(moves, "elsewhere:1".into());
        world.crash(3 - moves);
        world.start(3);
        world.run(SETTLE_TICKS);
        assert_eq!(world.leader(), None);

        world.start(3 - moves);
        world.run(SETTLE_TICKS);
        world.crash(3 - moves);
        world.run(SETTLE_TICKS);
        assert!(world.leader().is_some());
        assert_same_state(&world, &[moves, 3]);
    }
}

#[test]
fn leadership_moves_to_the_requested_voter() {
    let (mut world, leader) = cluster_with_leader(3);
    for to in (1..=3).filter(|&node| node != leader) {
        let leads = wait_for_leader(&mut world);
        let named = world
            .replica_mut(leads)
            .transfer_leadership(Some(NodeId(to)));
        assert_eq!(named, Ok(NodeId(to)));
        world.run(1);
        assert_eq!(world.leader(), Some(to));
    }
}

/// Checks that a removed node knows about its removal, and sends no more messages.
fn assert_removed_and_silent(world: &mut World, node: u64) {
    let sent = world.sent_counts[&node];
    let leader = wait_for_leader(world);
    let term = world.replica(leader).view().term;
    world.run(SETTLE_TICKS);
    assert_eq!(world.sent_counts[&node], sent);
    assert_eq!(role(world, node), None);
    assert_eq!(world.leader(), Some(leader));
    let now = world.replica(leader).view().term;
    assert_eq!(now, term, "nobody was disturbed");
}

/// A removed node must not keep disturbing the cluster.
#[test]
fn a_removed_node_stops_sending() {
    let (mut world, leader) = cluster_with_leader(3);
    let leaves = (1..=3).find(|&node| node != leader).unwrap();
    let out = member(&world, leaves);
    change_membership(&mut world, ChangeStep::Remove(out));
    world.run(SETTLE_TICKS);
    assert_removed_and_silent(&mut world, leaves);
}

/// Another process may listen at the removed node's address by then.
#[test]
fn members_eventually_stop_dialing_a_removed_node() {
    let (mut world, leader) = cluster_with_leader(3);
    let leaves = (1..=3).find(|&node| node != leader).unwrap();
    let out = member(&world, leaves);
    change_membership(&mut world, ChangeStep::Remove(out));
    world.crash(leaves);
    let dials = |world: &World| {
        let others = (1..=3).filter(|&node| node != leaves);
        let mut peers = others.map(|node| &world.hosts[&node].peers);
        peers.any(|peers| peers.contains_key(&NodeId(leaves)))
    };
    assert!(dials(&world), "it could not learn that it was removed");
    world.run(SETTLE_TICKS);
    assert!(!dials(&world));
    // The removed node asks when it returns, and gets a response.
    world.start(leaves);
    world.run(SETTLE_TICKS);
    assert_removed_and_silent(&mut world, leaves);
    world.run(SETTLE_TICKS);
    assert!(!dials(&world));
}

#[test]
fn a_removed_leader_stops_sending() {
    let (mut world, leader) = cluster_with_leader(3);
    let out = member(&world, leader);
    change_membership(&mut world, ChangeStep::Remove(out));
    world.run(SETTLE_TICKS);
    assert_removed_and_silent(&mut world, leader);
}

/// The other nodes must still receive the leader's last entries and its last message.
#[test]
fn a_removed_leader_transfers_leadership_while_clients_write() {
    let (mut world, leader) = cluster_with_leader(3);
    let out = member(&world, leader);
    let replica = world.replica_mut(leader);
    let seen = replica.status().unwrap().membership_at;
    replica
        .change_membership(MembershipChange::of(ChangeStep::Remove(out)), seen)
        .unwrap();
    let has_left = |world: &World| {
        let status = world.replica(leader).status().unwrap();
        status.membership_committed && !status.membership.contains(out)
    };
    while !has_left(&world) {
        assert!(world.deliver_next());
        world.write(leader, 2);
    }
    assert_eq!(world.leader(), Some(leader), "entries are on their way");
    // Heartbeats overtake the last message. This is less than an election timeout.
    for _ in 0..ELECTION_TICKS / 3 {
        world.tick();
    }
    world.settle();
    let next = world.leader();
    assert!(next.is_some_and(|next| next != leader), "{next:?} leads");
    world.run(SETTLE_TICKS);
    assert_removed_and_silent(&mut world, leader);
    let others: Vec<u64> = (1..=3).filter(|&node| node != leader).collect();
    assert_same_state(&world, &others);
}

/// Otherwise, a removed node could make the members connect to any address.
#[test]
fn members_connect_to_a_removed_node_only_at_its_old_address() {
    let (mut world, leader) = cluster_with_leader(3);
    let leaves = (1..=3).find(|&node| node != leader).unwrap();
    let out = member(&world, leaves);
    change_membership(&mut world, ChangeStep::Remove(out));
    world.crash(leaves);
    world.run(SETTLE_TICKS);
    world.moved_addresses.insert(leaves, "elsewhere:1".into());
    world.start(leaves);
    for _ in 0..SETTLE_TICKS {
        world.run(1);
        for node in (1..=3).filter(|&node| node != leaves) {
            let address = world.hosts[&node].peers.get(&NodeId(leaves));
            assert!(address.is_none_or(|address| address == &format!("host{leaves}:1")));
            let members = world.replica(node).member_addresses();
            assert!(!members.contains_key(&NodeId(leaves)));
        }
    }
}

/// The node was down when it was removed, and all others have restarted since.
#[test]
fn a_removed_node_that_was_down_stops_sending() {
    let (mut world, leader) = cluster_with_leader(3);
    let leaves = (1..=3).find(|&node| node != leader).unwrap();
    let out = member(&world, leaves);
    world.crash(leaves);
    change_membership(&mut world, ChangeStep::Remove(out));
    world.run(SETTLE_TICKS);
    for node in (1..=3).filter(|&node| node != leaves) {
        world.crash(node);
        world.start(node);
    }
    wait_for_leader(&mut world);
    world.run(SETTLE_TICKS);
    world.start(leaves);
    world.run(SETTLE_TICKS);
    assert_removed_and_silent(&mut world, leaves);
}

/// The advice for a sole voter, to restore a backup, would discard a healthy cluster.
#[test]
fn repair_reads_voters_from_the_members_file_if_their_entries_are_corrupt() {
    let (mut world, first) = cluster_with_leader(1);
    for node in [2, 3] {
        let member = world.join(node);
        add_promotable(&mut world, member);
        world.run(SETTLE_TICKS);
    }
    let status = world.replica(first).status().unwrap();
    assert_eq!(status.membership.voters().len(), 3);
    world.crash(first);

    let disk = &world.hosts[&first].disk;
    members_file::write(disk, dir(), status.membership_at.index, &status.membership).unwrap();
    disk.rot(&dir().join(SUPERBLOCK), |bytes| bytes.fill(0));
    disk.rot(&dir().join(format!("{:020}.seg", 1)), |bytes| {
        let mut entries = records(bytes)
            .into_iter()
            .filter(|record| record.entry.is_some());
        bytes[entries.nth(2).unwrap().bytes].fill(0);
    });

    let mut backend = MemoryBackend {
        machine: CommandRecorder::default(),
    };
    let loaded = load::<MemoryFiles<CommandRecorder>, _>(
        disk,
        dir(),
        first,
        log_options(),
        Incarnation(1),
        &mut backend,
    );

    let repaired = loaded.unwrap().0.raft_state.unwrap();
    assert!(repaired.has_one_voter(), "the log has a later membership");
    assert_eq!(repaired.hard_state.claim, Some(status.last));
}

/// The member has lost its log, and may not know the leader, which alone repairs it now.
#[test]
fn follower_announces_the_membership_to_a_member_that_asks_for_its_inventory() {
    let (mut world, leader) = cluster_with_leader(3);
    let follower = 1 + leader % 3;
    let corrupt = world.replica(1 + follower % 3).identity().member;
    let request = FetchRequest {
        id: FetchRequestId { boot: 1, number: 1 },
        object: Object::Inventory { node: follower }.name(),
        blocks: vec![BlockId { major: 0, minor: 0 }],
        bytes_max: 1000,
    };

    let replica = world.replica_mut(follower);
    replica.receive_message(corrupt, PeerMessage::Fetch(FetchMessage::Request(request)));

    let membership = replica.status().unwrap().membership;
    match replica.next_action() {
        Some(Action::Send {
            to,
            message: PeerMessage::Bootstrap(BootstrapMessage::Formed(formed)),
        }) => assert_eq!((to, formed.current_membership), (corrupt.node, membership)),
        other => panic!("{other:?}"),
    }
}
