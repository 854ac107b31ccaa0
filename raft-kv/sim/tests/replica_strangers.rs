//! Messages of nodes that are not members. Such a node has the certificate of a removed member, or
//! one that no member has ever used. `strangers.rs` of the replica lists what it can cause.

use crate::replica_harness::{ELECTION_TICKS, Tally, TestReplica, World, initial_members};
use bytes::Bytes;
use raft_core::*;
use raft_kv::internals::inbox::PeerEvent;
use raft_kv::node::bootstrap::{BootstrapMessage, Formed, Hello};
use raft_kv::node::replica::{Action, FormedDisk, Origin, ReplicaConfig, Start};
use raft_kv::wire::{RepairMessage, RepairRequest, SnapshotFile, Transfer};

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
    let (commit, match_index) = (next.index, to.last.index);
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
            stall_ticks: 0,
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
        bytes: 10,
        checksum: 0,
    };
    let (term, sent) = (last.term, 0);
    for message in [
        Transfer::Offer { file, term, sent },
        Transfer::Ready {
            file,
            from: 0,
            sent,
        },
        Transfer::Chunk {
            file,
            offset: 0,
            bytes: Bytes::from_static(b"x"),
        },
        Transfer::Have { file, received: 10 },
        Transfer::Refused { file },
    ] {
        replica.receive_transfer(from, message);
    }
}

/// Announces a membership, as a leader does, and asks to form a cluster.
fn announce(replica: &mut TestReplica, from: MemberId) {
    let to = replica.status().unwrap();
    let members = [(from, "evil:1"), (to.identity.member, "evil:2")];
    let members = members.map(|(member, address)| (member, Bytes::from(address)));
    let membership = Membership::of_voters(members).unwrap();
    let formed = BootstrapMessage::Formed(Formed {
        cluster: to.identity.cluster,
        initial_membership: membership.clone(),
        current: membership,
        current_at: LogId::new(1 << 40, to.term.0),
        committed: true,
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

/// Checks that the messages of a stranger change nothing on a node, and that it only gets answers.
fn assert_ignores(replica: &mut TestReplica, from: MemberId) {
    let before = replica.status();
    forge(replica, from);
    announce(replica, from);
    assert_eq!(replica.status(), before);
    while let Some(action) = replica.next_action() {
        match action {
            Action::Send(envelope) => {
                assert_eq!(envelope.to, from);
                let is_answer = matches!(
                    envelope.message,
                    Message::NotAMember { .. } | Message::PreVoteResponse { granted: false, .. }
                );
                assert!(is_answer, "{envelope:?}");
            }
            // It says where the members are.
            Action::SendBootstrap { to, .. } => assert_eq!(to, from.node),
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

/// It attacks all the time. The others elect a leader, and keep it.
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

/// It still takes the removed node for a member, until it has heard the leader.
#[test]
fn a_node_that_was_away_ignores_a_removed_member_once_it_hears_the_leader() {
    let mut world = without_node_4(true);
    let leader = world.leader().unwrap();
    let (away, term) = (1 + leader % 3, world.replica(leader).view().term);
    world.start(away);
    while !world.replica(away).view().hears_leader {
        if !world.deliver_next() {
            world.tick();
        }
    }
    let raft = world.replica(away).raft().unwrap();
    assert!(raft.may_know_as_member(NodeId(4)), "this tests nothing");
    for _ in 0..LONG {
        forge(world.replica_mut(away), stranger(4));
        world.run(1);
    }
    assert_eq!(world.leader(), Some(leader));
    assert_eq!(world.replica(leader).view().term, term);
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

/// Real members connect to each other at once. Here, they do so only when they send a message.
fn connect(world: &mut World, from: u64, to: u64) {
    let replica = world.replica(from);
    let connected = PeerEvent::NodeInfo {
        from: replica.identity().member,
        boot: replica.identity().boot,
        release: replica.release().clone(),
        address: None,
    };
    connected.pass_to(world.replica_mut(to));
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

/// While node 3 is away, node 4 takes the place of node 2. Node 1 leads. Returns the former node 2.
fn replace_node_2() -> (World, MemberId) {
    let mut world = World::new(3);
    world.start_all();
    world.elect();
    world.run(LONG);
    lead(&mut world, 1);
    world.crash(3);
    let (new, removed) = (world.join(4), world.replica(2).identity().member);
    add(&mut world, new);
    change(&mut world, ChangeStep::Remove(removed));
    world.crash(2);
    (world, removed)
}

/// The removed member is heard first, and leads in ever later terms. Each of them would depose the
/// real leader. Node 3 knows only one other member, so it needs the new one as its second witness.
#[test]
fn a_node_that_was_away_leaves_a_removed_member_that_it_heard_first() {
    for commit in [Index::ZERO, Index(1 << 40)] {
        let (mut world, removed) = replace_node_2();
        world.start(3);
        connect(&mut world, 4, 3);
        let attack = |world: &mut World| {
            for _ in 0..LONG {
                let to = world.replica(3).status().unwrap();
                let (member, boot) = (removed, Boot(9));
                let id = RequestId { boot, number: 1 };
                world.replica_mut(3).receive(Envelope {
                    cluster: to.identity.cluster,
                    from: Sender { member, boot },
                    to: to.identity.member,
                    term: to.term.next(),
                    message: Message::HeartbeatRequest { id, commit },
                });
                world.run(1);
            }
        };
        attack(&mut world);
        let leader = world.leader().unwrap();
        let term = world.replica(leader).view().term;
        attack(&mut world);
        assert_eq!(world.replica(leader).view().term, term);
        assert_eq!(
            world.replica(3).view().applied,
            world.replica(leader).view().applied
        );
        assert_ignores(world.replica_mut(3), removed);
        world.check();
    }
}

/// The removed member says that the leader was removed. It is only one witness.
#[test]
fn one_witness_does_not_remove_the_leader() {
    let (mut world, removed) = replace_node_2();
    let forged = {
        let mut other = World::new(3);
        other.start_all();
        other.elect();
        other.run(LONG);
        lead(&mut other, 2);
        let leader = other.replica(1).identity().member;
        change(&mut other, ChangeStep::Remove(leader));
        other.replica(2).status().unwrap().membership
    };
    assert_eq!(forged.removed(), [NodeId(1)]);
    world.start(3);
    let formed = Formed {
        cluster: world.replica(3).identity().cluster,
        initial_membership: forged.clone(),
        current: forged,
        current_at: LogId::new(1 << 40, 1 << 40),
        committed: true,
    };
    for _ in 0..LONG {
        let message = BootstrapMessage::Formed(formed.clone());
        world.replica_mut(3).receive_bootstrap(removed, message);
        assert!(world.replica(3).listens_to(NodeId(1)));
        world.run(1);
    }
    assert_eq!(
        world.replica(3).view().applied,
        world.replica(1).view().applied
    );
}

/// Node 3 knows that node 2 was removed, and then goes away. Node 2 returns and leads, and all
/// other members that node 3 knows are replaced.
#[test]
fn a_node_that_was_away_follows_a_leader_that_was_added_again() {
    let (mut world, _) = replace_node_2();
    world.start(3);
    world.run(LONG);
    world.crash(3);
    world.wipe(2);
    for node in [2, 5, 6] {
        let member = world.join(node);
        add(&mut world, member);
    }
    lead(&mut world, 2);
    for node in [1, 4] {
        let member = world.replica(node).identity().member;
        change(&mut world, ChangeStep::Remove(member));
        world.crash(node);
    }
    world.start(3);
    connect(&mut world, 5, 3);
    world.run(LONG);
    assert_eq!(world.leader(), Some(2));
    assert_eq!(
        world.replica(3).view().applied,
        world.replica(2).view().applied
    );
}

/// A node without a leader asks the members that a removed node names, but only real ones.
#[test]
fn a_removed_node_does_not_make_a_member_connect_to_invented_nodes() {
    let mut world = without_node_4(false);
    world.isolate(1);
    let invented = Membership::of_voters([(stranger(9), Bytes::from("evil:1"))]).unwrap();
    let formed = Formed {
        cluster: world.replica(1).identity().cluster,
        initial_membership: invented.clone(),
        current: invented,
        current_at: LogId::new(1 << 40, 1 << 40),
        committed: true,
    };
    for _ in 0..LONG {
        let message = BootstrapMessage::Formed(formed.clone());
        world.replica_mut(1).receive_bootstrap(stranger(4), message);
        world.run(1);
        assert!(!world.knows(1, 9));
    }
}

/// Node 2 may have to be elected once more, to commit its own removal.
#[test]
fn witnesses_of_a_removal_count_only_when_it_is_committed() {
    let (mut world, _) = replace_node_2();
    let leader = world.replica(1).status().unwrap();
    let witnesses = [1, 4].map(|node| world.replica(node).identity().member);
    world.start(3);
    for committed in [false, true] {
        let formed = Formed {
            cluster: leader.identity.cluster,
            initial_membership: leader.membership.clone(),
            current: leader.membership.clone(),
            current_at: leader.membership_at,
            committed,
        };
        for from in witnesses {
            let message = BootstrapMessage::Formed(formed.clone());
            world.replica_mut(3).receive_bootstrap(from, message);
        }
        assert_eq!(world.replica(3).listens_to(NodeId(2)), !committed);
    }
}

#[test]
fn a_node_without_a_log_still_knows_who_may_lead_and_get_copies() {
    let mut world = without_node_4(false);
    let (status, member) = (
        world.replica(1).status().unwrap(),
        world.replica(2).identity().member,
    );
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
        }),
    };
    let config = ReplicaConfig::new(Config::new(1));
    let mut damaged = TestReplica::start(config, start, Tally::default()).unwrap();
    // Its empty log does not show the removal.
    assert!(!damaged.listens_to(NodeId(4)) && damaged.listens_to(member.node));
    let wiped = MemberId {
        incarnation: Incarnation(7),
        ..member
    };
    for replica in [world.replica_mut(1), &mut damaged] {
        while replica.next_action().is_some() {}
        for from in [stranger(4), stranger(9), wiped, member] {
            let message = RepairMessage::Request(RepairRequest::Items(vec![4].into()));
            PeerEvent::Repair { from, message }.pass_to(replica);
            let action = replica.next_action();
            assert_eq!(matches!(action, Some(Action::Snapshot(_))), from == member);
        }
    }
    // A node that has a leader vouches for the members instead, which may include one that was
    // added again.
    let (from, message) = (member, RepairMessage::Request(RepairRequest::Inventory));
    PeerEvent::Repair { from, message }.pass_to(world.replica_mut(1));
    let action = world.replica_mut(1).next_action();
    assert!(matches!(action, Some(Action::SendBootstrap { to, .. }) if to == member.node));
}
