//! Messages of nodes that are not members. Such a node has the certificate of a removed member, or
//! one that no member has ever used. The replica's `peer_filter.rs` lists what such a node can
//! cause.

use bytes::Bytes;
use raft_core::*;
use raft_kv_files::objects::StoreObject;
use raft_node_machine::wire::SnapshotFile;
use raft_node_replica::bootstrap::{BootstrapMessage, Formed, Hello};
use raft_node_replica::ticks::tick_times;
use raft_node_replica::wire::{
    BlockId, FetchMessage, FetchRequest, FetchRequestId, SnapshotMessage, SnapshotProgress,
};
use raft_node_replica::{
    Action, FormedDisk, MemoryBackend, Notice, Origin, PeerEvent, PeerMessage, ReplicaConfig, Start,
};

use crate::replica_harness::{ELECTION_TICKS, TestReplica, World, initial_members};

const LONG: u32 = 20 * ELECTION_TICKS;

fn stranger(node: u64) -> MemberId {
    MemberId {
        node: NodeId(node),
        incarnation: Incarnation(node * 1000 + 1),
    }
}

/// Three voters with some entries. Node 4 was a voter, too, and was removed. With `one_away`, a
/// follower has been down since before that.
fn without_node_4(one_away: bool) -> World {
    let mut world = World::new(4);
    world.start_all();
    while world.elect() == 4 {
        let _ = world.replica_mut(4).transfer_leadership(Some(NodeId(1)));
        world.run(1);
    }
    world.run(LONG);
    let leader = world.leader().unwrap();
    if one_away {
        world.crash(1 + leader % 3);
    }
    let seen = world.replica(leader).status().unwrap().membership_at;
    let removal = MembershipChange::of(ChangeStep::Remove(stranger(4)));
    let change = world.replica_mut(leader).change_membership(removal, seen);
    change.unwrap();
    world.run(LONG);
    world.crash(4);
    world.write(leader, 5);
    world.run(LONG);
    world
}

/// One message of each kind, as the most dangerous one that `to` would accept of a member.
fn messages(to: &Status, term: Term) -> Vec<Message> {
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
    let of_stranger = Membership::of_voters([(stranger(4), Bytes::from("host4:1"))]).unwrap();
    let entry = |payload| Entry { id: next, payload };
    let vote = |transfer| Message::VoteRequest {
        id: newest,
        last: next,
        transfer,
    };
    let append = |payload| Message::AppendRequest {
        id: newest,
        prev: to.last,
        entries: vec![entry(payload)].into(),
        commit,
    };
    vec![
        Message::PreVoteRequest {
            id: newest,
            last: next,
        },
        Message::PreVoteResponse { id, granted: true },
        vote(false),
        vote(true),
        Message::VoteResponse { id, granted: true },
        append(Payload::Noop),
        append(Payload::Membership(of_stranger.clone())),
        Message::SnapshotRequest {
            id: newest,
            snapshot: Snapshot {
                last: next,
                membership: of_stranger,
                membership_at: next,
            },
        },
        Message::AppendResponse {
            id,
            result: AppendResult::Matched(match_index),
        },
        Message::ReadRequest { id: newest },
        Message::ReadResponse {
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
        Message::HeartbeatRequest { id: newest, commit },
        Message::HeartbeatResponse {
            id,
            match_index,
            full: true,
            unusable: true,
            stalls: raft_core::Stalls::default(),
            delays: Delays::default(),
        },
        Message::TimeoutNow {
            id: newest,
            slow: Some(raft_core::SlowLeader {
                commit_rate: 0,
                transfers: 2,
            }),
        },
    ]
}

/// Sends all kinds of messages to a node, in its term and in the next one.
fn forge(replica: &mut TestReplica, from: MemberId) {
    let to = replica.status().unwrap();
    for term in [to.term, to.term.next()] {
        for message in messages(&to, term) {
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
            in_memory_too: true,
        }
        .name(),
        blocks: vec![BlockId { major: 2, minor: 0 }],
        bytes_max: 1000,
    }))
}

/// Announces a membership, as a leader does, and asks to form a cluster.
fn announce(replica: &mut TestReplica, from: MemberId) {
    let to = replica.status().unwrap();
    let members = [(from, "evil:1"), (to.identity.member, "evil:2")]
        .map(|(member, address)| (member, Bytes::from(address)));
    let membership = Membership::of_voters(members).unwrap();
    let formed = BootstrapMessage::Formed(Formed {
        cluster: to.identity.cluster,
        initial_membership: membership.clone(),
        current: membership,
        current_at: LogId::new(1 << 40, to.term.0),
    });
    let hello = BootstrapMessage::Hello(Hello {
        from,
        initial_members: [(from.node, "evil:1".to_owned())].into(),
        restored: None,
        known: [(from.node, from.incarnation)].into(),
    });
    for message in [formed, hello] {
        replica.receive_bootstrap(from, message);
    }
}

/// Checks that the messages of a non-member change nothing on a node, and that the non-member only
/// gets responses.
fn assert_ignores(replica: &mut TestReplica, from: MemberId) {
    let before = replica.status();
    forge(replica, from);
    announce(replica, from);
    assert_eq!(replica.status(), before);
    while let Some(action) = replica.next_action() {
        match action {
            Action::Send {
                message: PeerMessage::Raft(envelope),
                ..
            } => {
                assert_eq!(envelope.to, from);
                let is_answer = matches!(
                    envelope.message,
                    Message::NotAMember { .. } | Message::PreVoteResponse { granted: false, .. }
                );
                assert!(is_answer, "{envelope:?}");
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
fn no_message_of_a_stranger_changes_a_member() {
    let mut world = without_node_4(false);
    for node in 1..=3 {
        for from in [stranger(4), stranger(9)] {
            assert_ignores(world.replica_mut(node), from);
        }
    }
    world.run(LONG);
    world.check();
}

/// The non-members send forged messages all the time. The members elect a leader, and keep it.
#[test]
fn strangers_prevent_no_election() {
    let mut world = without_node_4(false);
    let leader = world.leader().unwrap();
    let term = world.replica(leader).view().term;
    world.crash(leader);
    let others: Vec<u64> = (1..=3).filter(|&node| node != leader).collect();
    let mut led = 0;
    for _ in 0..LONG {
        for &node in &others {
            forge(world.replica_mut(node), stranger(4));
            forge(world.replica_mut(node), stranger(9));
        }
        world.run(1);
        led += u32::from(world.leader().is_some());
    }
    assert!(led > LONG / 2, "a leader for {led} of {LONG} ticks");
    let next = world.leader().unwrap();
    assert!(world.replica(next).view().term.0 <= term.0 + 3);
    world.start(leader);
    world.write(next, 5);
    world.run(LONG);
    world.check();
}

/// The returning node still takes the removed node for a member, until it has caught up.
#[test]
fn a_node_that_was_away_ignores_a_removed_member_once_it_has_caught_up() {
    let mut world = without_node_4(true);
    let leader = world.leader().unwrap();
    let away = 1 + leader % 3;
    world.start(away);
    assert!(world.replica(away).listens_to(NodeId(4)));

    world.run(LONG);
    assert_ignores(world.replica_mut(away), stranger(4));
    world.check();
}

fn change(world: &mut World, step: ChangeStep) {
    let replica = world.replica_mut(world.leader().unwrap());
    let seen = replica.status().unwrap().membership_at;
    let change = replica.change_membership(MembershipChange::of(step), seen);
    change.unwrap();
    world.run(LONG);
}

fn add(world: &mut World, member: MemberId) {
    let address = format!("host{}:1", member.node).into();
    change(
        world,
        ChangeStep::add(member, address, MemberRole::Promotable),
    );
}

fn lead(world: &mut World, node: u64) {
    let leader = world.leader().unwrap();
    if leader != node {
        let replica = world.replica_mut(leader);
        replica.transfer_leadership(Some(NodeId(node))).unwrap();
    }
    world.run(LONG);
    assert_eq!(world.leader(), Some(node));
}

fn remove(world: &mut World, node: u64) {
    let member = world.replica(node).identity().member;
    change(world, ChangeStep::Remove(member));
    world.crash(node);
}

/// Node 3 knows that node 2 was removed, and then goes away. Node 2 returns and leads, and node 1
/// is removed. So no running node can confirm to node 3 that node 2 has returned. `others` are
/// further new members.
fn with_node_2_added_again(others: &[u64]) -> World {
    let mut world = World::new(3);
    world.start_all();
    world.elect();
    world.run(LONG);
    lead(&mut world, 1);

    // Without a vote, so that the others can go on without it.
    let third = world.replica(3).identity().member;
    change(&mut world, ChangeStep::Role(third, MemberRole::Learner));
    let second = world.replica(2).identity().member;
    remove(&mut world, 2);
    world.write(1, 5);
    world.run(LONG);
    world.crash(3);

    world.start(2);
    add(&mut world, second);
    for &node in others {
        let member = world.join(node);
        add(&mut world, member);
    }
    lead(&mut world, 2);
    remove(&mut world, 1);
    world
}

fn assert_node_3_catches_up(world: &mut World) {
    world.start(3);
    world.settle();
    assert!(!world.replica(3).listens_to(NodeId(2)));

    world.run(LONG);
    assert_eq!(world.leader(), Some(2));
    assert_eq!(
        world.replica(3).view().applied,
        world.replica(2).view().applied
    );
    world.check();
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn a_node_that_was_away_follows_a_leader_that_was_added_again() {
    for others in [&[][..], &[4, 5]] {
        assert_node_3_catches_up(&mut with_node_2_added_again(others));
    }
}

#[test]
fn a_damaged_node_follows_a_leader_that_was_added_again() {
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
    world.run(LONG);
    lead(&mut world, 1);
    let second = world.replica(2).identity().member;
    remove(&mut world, 2);
    world.write(1, 5);
    world.run(LONG);

    // Node 3 misses that node 2 replaces node 4.
    world.crash(3);
    world.start(2);
    add(&mut world, second);
    remove(&mut world, 4);
    world.write(1, 5);
    world.run(LONG);

    world.crash(1);
    world.start(3);
    world.run(2 * LONG);
    let leader = world.leader().unwrap();
    let before = world.acknowledged();
    world.write(leader, 1);
    world.run(LONG);
    assert_eq!(world.acknowledged(), before + 1);
    world.check();
}

#[test]
fn a_node_without_a_log_still_knows_who_may_lead_and_get_copies() {
    let mut world = without_node_4(false);
    let status = world.replica(1).status().unwrap();
    let member = world.replica(2).identity().member;
    let start = Start {
        member: status.identity.member,
        boot: Boot(9),
        origin: Origin::Bootstrap(initial_members(1..=4)),
        disk: Some(FormedDisk {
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
    let mut damaged = TestReplica::start(config, start, MemoryBackend::default()).unwrap();
    // Its empty log does not show the removal.
    assert!(!damaged.listens_to(NodeId(4)) && damaged.listens_to(member.node));
    let wiped = MemberId {
        incarnation: Incarnation(7),
        ..member
    };
    for replica in [world.replica_mut(1), &mut damaged] {
        while replica.next_action().is_some() {}
        for from in [stranger(4), stranger(9), wiped, member] {
            let message = request_for_item();
            PeerEvent::Message { from, message }.pass_to(replica);
            let action = replica.next_action();
            assert_eq!(matches!(action, Some(Action::Work(_))), from == member);
        }
    }

    // The removed node may have been added again, and be the only one that can help.
    let long = 10 * damaged.election_timeout_ticks();
    damaged.advance(tick_times(long.into()));
    assert!(damaged.listens_to(NodeId(4)));
}
