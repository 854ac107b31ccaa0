//! The bootstrap of nodes that were restored from backups.

use bytes::Bytes;
use raft_core::{Incarnation, LogId, MemberId, Membership, NodeId};
use raft_node_machine::wire::{RestoredState, SnapshotFile, cluster_id};
use raft_node_replica::bootstrap::{Bootstrap, BootstrapError, Formed, NodeAddresses, Verdict};

fn restored(checksum: u32, at: u64) -> RestoredState {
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
/// difference. F-O3.
#[test]
fn nodes_with_different_restored_states_do_not_bootstrap() {
    let ours = restored(1, 100);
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
            Some(restored(9, 100)),
            Some("it was restored from another backup: up to 10@2"),
        ),
        (
            Some(restored(1, 200)),
            Some("it was restored with another revision jump"),
        ),
        (Some(other_file), Some("by another release")),
    ];
    for (theirs, said) in cases {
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
        match said {
            None => {
                assert!(matches!(one.verdict(), Verdict::Bootstrap(_)));
                assert_eq!(one.verdict(), two.verdict());
            }
            Some(said) => {
                assert_eq!(
                    (one.verdict(), two.verdict()),
                    (Verdict::Wait, Verdict::Wait)
                );
                let why = one.waits_for().text;
                assert!(
                    why.contains("node 2 was started for a different cluster"),
                    "{why}"
                );
                assert!(why.contains(said), "{why}");
            }
        }
    }
}

#[test]
fn a_restored_node_reports_a_running_cluster_at_its_addresses() {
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
        current: old,
        current_at: LogId::new(1, 1),
    };
    let new = |restored| Bootstrap::new(member(1, 21), list.clone(), restored, 1).unwrap();
    let restored = new(Some(restored(1, 100))).on_formed(&formed).unwrap_err();
    let said = restored.to_string();
    for word in [
        "restored for a new cluster",
        "stop all its nodes and their copies first",
        "start node 1 in an empty directory",
    ] {
        assert!(said.contains(word), "{said}");
    }
    let wiped = new(None).on_formed(&formed).unwrap_err();
    assert!(matches!(wiped, BootstrapError::OtherIncarnation { .. }));
}
