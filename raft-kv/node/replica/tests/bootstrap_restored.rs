//! The bootstrap of nodes that were restored from backups.

use bytes::Bytes;
use raft_core::{Incarnation, LogId, MemberId, Membership, NodeId};
use raft_node_machine::cluster_creation_time::cluster_created_micros;
use raft_node_machine::wire::{RestoredState, SnapshotFile, cluster_id};
use raft_node_replica::bootstrap::{Bootstrap, BootstrapError, Formed, NodeAddresses, Verdict};

fn restored_state(checksum: u32, at: u64) -> RestoredState {
    RestoredState {
        source: SnapshotFile {
            last: LogId::new(10, 2),
            bytes: 600,
            checksum,
        },
        file: SnapshotFile {
            last: LogId::new(at, 1),
            bytes: 600,
            checksum: checksum + 1,
        },
    }
}

/// Two initial members with different restored states do not bootstrap, and each reports the
/// difference.
#[test]
fn nodes_with_different_restored_states_do_not_bootstrap() {
    let ours = restored_state(1, 100);
    let other_file = RestoredState {
        file: SnapshotFile {
            checksum: 77,
            ..ours.file
        },
        ..ours
    };
    let cases = [
        (Some(ours), None),
        (
            None,
            Some("this node was restored from a backup, and that one was not"),
        ),
        (
            Some(restored_state(9, 100)),
            Some("it was restored from another backup: up to 10@2"),
        ),
        (
            Some(restored_state(1, 200)),
            Some("it was restored with another revision jump"),
        ),
        (Some(other_file), Some("by another release")),
    ];
    for (theirs, message) in cases {
        let list: NodeAddresses = [(NodeId(1), "a:1".into()), (NodeId(2), "b:1".into())].into();
        let member = |node| MemberId {
            node: NodeId(node),
            incarnation: Incarnation(node),
        };
        let mut one = Bootstrap::new(member(1), list.clone(), Some(ours), 1).unwrap();
        let mut two = Bootstrap::new(member(2), list, theirs, 1).unwrap();
        for _ in 0..4 {
            for (from, to) in [(0, 1), (1, 0)] {
                let [a, b] = [&mut one, &mut two];
                let (from, to) = if from < to { (a, b) } else { (b, a) };
                from.tick(1);
                if let Some(hello) = from.next_hello() {
                    to.on_hello(hello);
                }
            }
        }
        match message {
            None => {
                assert!(matches!(one.verdict(), Verdict::Bootstrap(_)));
                assert_eq!(two.verdict(), Verdict::Wait);
            }
            Some(message) => {
                assert_eq!(
                    (one.verdict(), two.verdict()),
                    (Verdict::Wait, Verdict::Wait)
                );
                let why = one.wait_reason().text;
                assert!(
                    why.contains("node 2 was started for a different cluster"),
                    "{why}"
                );
                assert!(why.contains(message), "{why}");
            }
        }
    }
}

#[test]
fn restored_node_fails_to_bootstrap_if_a_cluster_already_runs() {
    let member = |node, incarnation| MemberId {
        node: NodeId(node),
        incarnation: Incarnation(incarnation),
    };
    let list: NodeAddresses = [(NodeId(1), "a:1".into()), (NodeId(2), "b:1".into())].into();
    let old = Membership::of_voters([
        (member(1, 11), Bytes::from_static(b"a:1")),
        (member(2, 12), Bytes::from_static(b"b:1")),
    ])
    .unwrap();
    let formed = Formed {
        cluster: cluster_id(&old),
        initial_membership: old.clone(),
        current_membership: old,
        current_membership_at: LogId::new(1, 1),
    };
    let new = |restored| Bootstrap::new(member(1, 21), list.clone(), restored, 1).unwrap();
    let restored = new(Some(restored_state(1, 100)))
        .on_existing_cluster(&formed)
        .unwrap_err();
    let message = restored.to_string();
    for word in [
        "restored for a new cluster",
        "stop all its nodes and their copies first",
        "start node 1 in an empty directory",
    ] {
        assert!(message.contains(word), "{message}");
    }
    let wiped = new(None).on_existing_cluster(&formed).unwrap_err();
    assert!(matches!(wiped, BootstrapError::OtherIncarnation { .. }));
}

/// Creates the nodes of a restored cluster.
fn restored_nodes(count: u64) -> Vec<Bootstrap> {
    let address = |node| (NodeId(node), format!("host-{node}:1"));
    let list: NodeAddresses = (1..=count).map(address).collect();
    let start = |node| {
        let member = MemberId {
            node: NodeId(node),
            incarnation: Incarnation(node),
        };
        Bootstrap::new(member, list.clone(), Some(restored_state(1, 100)), 1).unwrap()
    };
    (1..=count).map(start).collect()
}

/// Sets the clocks of `nodes`, and lets them exchange hellos until they know each other.
fn exchange_hellos(nodes: &mut [Bootstrap], clocks: &[u64]) {
    for _ in 0..3 {
        for (from, &clock) in clocks.iter().enumerate() {
            nodes[from].set_clock(clock);
            nodes[from].tick(1);
            let hello = nodes[from].next_hello().unwrap();
            for to in &mut *nodes {
                to.on_hello(hello.clone());
            }
        }
    }
}

#[test]
fn restored_nodes_agree_on_the_time_at_which_the_last_of_them_has_started() {
    const EARLIER: u64 = 1_800_000_000_000_000;
    const NOW: u64 = EARLIER + 86_400_000_000;
    let mut nodes = restored_nodes(3);
    exchange_hellos(&mut nodes[..2], &[EARLIER, EARLIER]);
    assert_eq!(nodes[0].verdict(), Verdict::Wait);

    // The clock of the node that starts the cluster is far ahead.
    exchange_hellos(&mut nodes, &[2 * NOW, NOW, NOW - 5]);

    let Verdict::Bootstrap(membership) = nodes[0].verdict() else {
        panic!("{}", nodes[0].wait_reason());
    };
    assert_eq!(cluster_created_micros(&membership), NOW);
    let formed = Formed {
        cluster: cluster_id(&membership),
        initial_membership: membership.clone(),
        current_membership: membership.clone(),
        current_membership_at: LogId::new(100, 1),
    };
    for other in &nodes[1..] {
        assert_eq!(other.verdict(), Verdict::Wait);
        let verdict = other.on_existing_cluster(&formed).unwrap();
        assert_eq!(verdict, Verdict::Bootstrap(membership.clone()));
    }
}

#[test]
fn restored_node_does_not_bootstrap_with_a_node_that_sends_no_clock() {
    let mut nodes = restored_nodes(2);
    exchange_hellos(&mut nodes, &[0, 0]);
    nodes[1].tick(1);
    let mut hello = nodes[1].next_hello().unwrap();
    hello.clock_micros = None;

    nodes[0].on_hello(hello);

    assert_eq!(nodes[0].verdict(), Verdict::Wait);
    let why = nodes[0].wait_reason().text;
    assert!(why.contains("with the same release"), "{why}");
}
