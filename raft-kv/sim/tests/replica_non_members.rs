//! Messages of nodes that are not members. Such a node has the certificate of a removed member, or
//! one that no member has ever used. The replica's `peer_filter.rs` lists what such a node can
//! cause.

use bytes::Bytes;
use raft_core::*;
use raft_kv_files::fetch_objects::StoreObject;
use raft_node_machine::wire::SnapshotFile;
use raft_node_replica::bootstrap::{BootstrapMessage, Formed, Hello};
use raft_node_replica::ticks::ticks_to_duration;
use raft_node_replica::wire::{
    BlockId, FetchMessage, FetchRequest, FetchRequestId, SnapshotMessage, SnapshotProgress,
};
use raft_node_replica::{
    Action, ClusterOrigin, MemoryBackend, Notice, PeerEvent, PeerMessage, RecoveredDisk,
    ReplicaConfig, StartParams,
};

use crate::replica_harness::{ELECTION_TICKS, TestReplica, World, initial_members};

const SETTLE_TICKS: u32 = 20 * ELECTION_TICKS;

fn non_member(node: u64) -> MemberId {
    MemberId {
        node: NodeId(node),
        incarnation: Incarnation(node * 1000 + 1),
    }
}

/// Three voters with some entries. Node 4 was a voter, too, and was removed. With `one_away`, a
/// follower has been down since before that.
fn cluster_with_node_4_removed(one_away: bool) -> World {
    let mut world = World::new(4);
    world.start_all();
    while world.elect() == 4 {
        let _ = world.replica_mut(4).transfer_leadership(Some(NodeId(1)));
        world.run(1);
    }
    world.run(SETTLE_TICKS);
    let leader = world.leader().unwrap();
    if one_away {
        world.crash(1 + leader % 3);
    }
    let seen = world.replica(leader).status().unwrap().membership_at;
    let removal = MembershipChange::of(ChangeStep::Remove(non_member(4)));
    let change = world.replica_mut(leader).change_membership(removal, seen);
    change.unwrap();
    world.run(SETTLE_TICKS);
    world.crash(4);
    world.write(leader, 5);
    world.run(SETTLE_TICKS);
    world
}

/// One message of each kind, as the most dangerous one that `to` would accept of a member.
fn forged_messages(to: &Status, term: Term) -> Vec<Message> {
    // After a restart, `to` has sent no request with a higher number.
    let id = RequestId {
        boot: to.identity.boot,
        number: 0,
    };
    // Higher than all requests of the leader.
    let newest = RequestId {
        boot: Boot(1),
        number: 1 << 40,
    };
    let next = LogId {
        index: to.last.index.next(),
        term,
    };
    let commit = next.index;
    let match_index = to.last.index;
    let forged_membership =
        Membership::of_voters([(non_member(4), Bytes::from("host4:1"))]).unwrap();
    let entry = |payload| Entry { id: next, payload };
    let vote = |transfer| Message::RequestVote {
        id: newest,
        last: next,
        transfer,
    };
    let append = |payload| Message::AppendEntries {
        id: newest,
        prev: to.last,
        entries: vec![entry(payload)].into(),
        commit,
    };
    vec![
        Message::PreVote {
            id: newest,
            last: next,
        },
        Message::PreVoteResponse { id, granted: true },
        vote(false),
        vote(true),
        Message::RequestVoteResponse { id, granted: true },
        append(Payload::Noop),
        append(Payload::Membership(forged_membership.clone())),
        Message::InstallSnapshot {
            id: newest,
            snapshot: Snapshot {
                last: next,
                membership: forged_membership,
                membership_at: next,
            },
        },
        Message::AppendEntriesResponse {
            id,
            result: AppendResult::Matched(match_index),
        },
        Message::ReadIndex { id: newest },
        Message::ReadIndexResponse {
            id,
            index: Some(commit),
        },
        Message::NotAMember {
            id,
            at: LogId {
                index: Index(1 << 60),
                term,
            },
        },
        Message::Heartbeat { id: newest, commit },
        Message::HeartbeatResponse {
            id,
            match_index,
            full: true,
            unusable: true,
            stalls: raft_core::health::Stalls::default(),
            delays: raft_core::health::Delays::default(),
        },
        Message::TimeoutNow {
            id: newest,
            slow: Some(raft_core::health::SlowLeader {
                commit_rate: 0,
                transfers: 2,
            }),
        },
    ]
}

/// Sends all kinds of messages to a node, in its term and in the next one.
fn send_forged_messages(replica: &mut TestReplica, from: MemberId) {
    let to = replica.status().unwrap();
    for term in [to.term, to.term.next()] {
        for message in forged_messages(&to, term) {
            replica.receive(Envelope {
                cluster: to.identity.cluster,
                from: Sender {
                    member: from,
                    boot: Boot(1),
                },
                to: to.identity.member,
                term,
                message,
            });
        }
    }
    let last = LogId {
        index: Index(1 << 40),
        term: to.term.next(),
    };
    let file = SnapshotFile {
        last,
        bytes: 1000,
        checksum: 0,
    };
    let announce = SnapshotMessage::Announce {
        file,
        term: last.term,
        sources: Vec::new(),
    };
    let progress = SnapshotProgress::Complete;
    for message in [announce, SnapshotMessage::Progress { file, progress }] {
        replica.receive_snapshot_message(from, message);
    }

    let message = request_for_item();
    PeerEvent::Message { from, message }.pass_to(replica);
}

fn request_for_item() -> PeerMessage {
    PeerMessage::Fetch(FetchMessage::Request(FetchRequest {
        id: FetchRequestId { boot: 1, number: 1 },
        object: StoreObject::Items {
            includes_memory: true,
        }
        .name(),
        blocks: vec![BlockId { major: 2, minor: 0 }],
        bytes_max: 1000,
    }))
}

/// Announces a membership, as a leader does, and asks to form a cluster.
fn send_forged_bootstrap_messages(replica: &mut TestReplica, from: MemberId) {
    let to = replica.status().unwrap();
    let members = [(from, "evil:1"), (to.identity.member, "evil:2")]
        .map(|(member, address)| (member, Bytes::from(address)));
    let membership = Membership::of_voters(members).unwrap();
    let formed = BootstrapMessage::Formed(Formed {
        cluster: to.identity.cluster,
        initial_membership: membership.clone(),
        current_membership: membership,
        current_membership_at: LogId::new(1 << 40, to.term.0),
    });
    let hello = BootstrapMessage::Hello(Hello {
        from,
        initial_members: [(from.node, "evil:1".to_owned())].into(),
        restored: None,
        clock_micros: None,
        known_incarnations: [(from.node, from.incarnation)].into(),
    });
    for message in [formed, hello] {
        replica.receive_bootstrap(from, message);
    }
}

/// Checks that the messages of a non-member change nothing on a node, and that the non-member only
/// gets responses.
fn assert_ignores(replica: &mut TestReplica, from: MemberId) {
    let before = replica.status();
    send_forged_messages(replica, from);
    send_forged_bootstrap_messages(replica, from);
    assert_eq!(replica.status(), before);
    while let Some(action) = replica.next_action() {
        match action {
            Action::Send {
                message: PeerMessage::Raft(envelope),
                ..
            } => {
                assert_eq!(envelope.to, from);
                let is_response = matches!(
                    envelope.message,
                    Message::NotAMember { .. } | Message::PreVoteResponse { granted: false, .. }
                );
                assert!(is_response, "{envelope:?}");
            }
            // This response tells the non-member where the members are.
            Action::Send {
                to,
                message: PeerMessage::Bootstrap(_),
            } => assert_eq!(to, from.node),
            Action::Notice(Notice::Core(Event::VoteRejected { .. })) => {}
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(replica.status(), before);
}

#[test]
fn messages_from_non_members_do_not_change_a_member() {
    let mut world = cluster_with_node_4_removed(false);
    for node in 1..=3 {
        for from in [non_member(4), non_member(9)] {
            assert_ignores(world.replica_mut(node), from);
        }
    }
    world.run(SETTLE_TICKS);
    world.assert_invariants();
}

/// The non-members send forged messages all the time. The members elect a leader, and keep it.
#[test]
fn forged_messages_do_not_prevent_an_election() {
    let mut world = cluster_with_node_4_removed(false);
    let leader = world.leader().unwrap();
    let term = world.replica(leader).view().term;
    world.crash(leader);
    let others: Vec<u64> = (1..=3).filter(|&node| node != leader).collect();
    let mut led = 0;
    for _ in 0..SETTLE_TICKS {
        for &node in &others {
            send_forged_messages(world.replica_mut(node), non_member(4));
            send_forged_messages(world.replica_mut(node), non_member(9));
        }
        world.run(1);
        led += u32::from(world.leader().is_some());
    }
    assert!(
        led > SETTLE_TICKS / 2,
        "a leader for {led} of {SETTLE_TICKS} ticks"
    );
    let next = world.leader().unwrap();
    assert!(world.replica(next).view().term.0 <= term.0 + 3);
    world.start(leader);
    world.write(next, 5);
    world.run(SETTLE_TICKS);
    world.assert_invariants();
}

/// The returning node still takes the removed node for a member, until it has caught up.
#[test]
fn a_node_that_was_away_ignores_a_removed_member_once_it_has_caught_up() {
    let mut world = cluster_with_node_4_removed(true);
    let leader = world.leader().unwrap();
    let away = 1 + leader % 3;
    world.start(away);
    assert!(world.replica(away).accepts_messages_from(NodeId(4)));

    world.run(SETTLE_TICKS);
    assert_ignores(world.replica_mut(away), non_member(4));
    world.assert_invariants();
}

fn change_membership(world: &mut World, step: ChangeStep) {
    let replica = world.replica_mut(world.leader().unwrap());
    let seen = replica.status().unwrap().membership_at;
    let change = replica.change_membership(MembershipChange::of(step), seen);
    change.unwrap();
    world.run(SETTLE_TICKS);
}

fn add_promotable(world: &mut World, member: MemberId) {
    let address = format!("host{}:1", member.node).into();
    change_membership(
        world,
        ChangeStep::add(member, address, MemberRole::Promotable),
    );
}

fn move_leadership(world: &mut World, node: u64) {
    let leader = world.leader().unwrap();
    if leader != node {
        let replica = world.replica_mut(leader);
        replica.transfer_leadership(Some(NodeId(node))).unwrap();
    }
    world.run(SETTLE_TICKS);
    assert_eq!(world.leader(), Some(node));
}

fn remove(world: &mut World, node: u64) {
    let member = world.replica(node).identity().member;
    change_membership(world, ChangeStep::Remove(member));
    world.crash(node);
}

/// Node 3 knows that node 2 was removed, and then goes away. Node 2 returns and leads, and node 1
/// is removed. So no running node can confirm to node 3 that node 2 has returned. `others` are
/// further new members.
fn with_node_2_added_again(others: &[u64]) -> World {
    let mut world = World::new(3);
    world.start_all();
    world.elect();
    world.run(SETTLE_TICKS);
    move_leadership(&mut world, 1);

    // Without a vote, so that the others can go on without it.
    let third = world.replica(3).identity().member;
    change_membership(&mut world, ChangeStep::Role(third, MemberRole::Learner));
    let second = world.replica(2).identity().member;
    remove(&mut world, 2);
    world.write(1, 5);
    world.run(SETTLE_TICKS);
    world.crash(3);

    world.start(2);
    add_promotable(&mut world, second);
    for &node in others {
        let member = world.join(node);
        add_promotable(&mut world, member);
    }
    move_leadership(&mut world, 2);
    remove(&mut world, 1);
    world
}

fn assert_node_3_catches_up(world: &mut World) {
    world.start(3);
    world.settle();
    assert!(!world.replica(3).accepts_messages_from(NodeId(2)));

    world.run(SETTLE_TICKS);
    assert_eq!(world.leader(), Some(2));
    assert_eq!(
        world.replica(3).view().applied,
        world.replica(2).view().applied
    );
    world.assert_invariants();
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn a_node_that_was_away_follows_a_leader_that_was_added_again() {
    for others in [&[][..], &[4, 5]] {
        assert_node_3_catches_up(&mut with_node_2_added_again(others));
    }
}

#[test]
fn a_corrupt_node_follows_a_leader_that_was_added_again() {
    let mut world = with_node_2_added_again(&[]);
    world.start(3);
    let last = world.replica(3).status().unwrap().last;
    world.crash(3);
    let index = last.index.next();
    world.claims.insert(3, LogId { index, ..last });

    assert_node_3_catches_up(&mut world);
    assert_eq!(world.replica(3).status().unwrap().claim, None);
}

/// Otherwise, the whole cluster would stay without a leader.
#[test]
fn a_node_that_was_away_votes_for_a_candidate_that_was_added_again() {
    let mut world = World::new(4);
    world.start_all();
    world.elect();
    world.run(SETTLE_TICKS);
    move_leadership(&mut world, 1);
    let second = world.replica(2).identity().member;
    remove(&mut world, 2);
    world.write(1, 5);
    world.run(SETTLE_TICKS);

    // Node 3 misses that node 2 replaces node 4.
    world.crash(3);
    world.start(2);
    add_promotable(&mut world, second);
    remove(&mut world, 4);
    world.write(1, 5);
    world.run(SETTLE_TICKS);

    world.crash(1);
    world.start(3);
    world.run(2 * SETTLE_TICKS);
    let leader = world.leader().unwrap();
    let before = world.acknowledged_count();
    world.write(leader, 1);
    world.run(SETTLE_TICKS);
    assert_eq!(world.acknowledged_count(), before + 1);
    world.assert_invariants();
}

#[test]
fn node_that_lost_its_log_filters_peers_by_its_recorded_membership() {
    let mut world = cluster_with_node_4_removed(false);
    let status = world.replica(1).status().unwrap();
    let member = world.replica(2).identity().member;
    let start = StartParams {
        member: status.identity.member,
        boot: Boot(9),
        origin: ClusterOrigin::Bootstrap(initial_members(1..=4)),
        disk: Some(RecoveredDisk {
            cluster: status.identity.cluster,
            initial_membership: None,
            snapshot: None,
            base: LogId::ZERO,
            hard_state: HardState::default().fallback(),
            term_starts: Vec::new(),
            last: Index::ZERO,
            memberships: Vec::new(),
            recorded_members: Some((status.membership_at.index, status.membership)),
            recorded_outputs: None,
        }),
    };
    let config = ReplicaConfig::new(Config::new(1));
    let mut corrupt = TestReplica::start(config, start, MemoryBackend::default()).unwrap();
    // Its empty log does not show the removal.
    assert!(
        !corrupt.accepts_messages_from(NodeId(4)) && corrupt.accepts_messages_from(member.node)
    );
    let wiped = MemberId {
        incarnation: Incarnation(7),
        ..member
    };
    for replica in [world.replica_mut(1), &mut corrupt] {
        while replica.next_action().is_some() {}
        for from in [non_member(4), non_member(9), wiped, member] {
            let message = request_for_item();
            PeerEvent::Message { from, message }.pass_to(replica);
            let action = replica.next_action();
            assert_eq!(matches!(action, Some(Action::RunJob(_))), from == member);
        }
    }

    // The removed node may have been added again, and be the only one that can help.
    let long = 10 * corrupt.election_timeout_ticks();
    corrupt.advance(ticks_to_duration(long.into()));
    assert!(corrupt.accepts_messages_from(NodeId(4)));
}
