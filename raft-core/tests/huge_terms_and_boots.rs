//! A single envelope with a much too high term or boot does no lasting harm.

use crate::harness::injected_messages::{Fields, handwritten};
use crate::harness::{CLUSTER, Cluster, member, short_timeouts};
use raft_core::{Boot, Envelope, Index, LogId, Rejected, RequestId, Sender, Term};

/// The highest valid term.
const TERM_MAX: u64 = (1 << 62) - 1;

/// A message from node 3 to node 1, with this boot and term.
fn envelope(kind: &str, boot: u64, term: u64) -> Envelope {
    let id = RequestId {
        boot: Boot(if kind.ends_with("response") { 2 } else { boot }),
        number: 1,
    };
    let fields = Fields {
        commit: Index::ZERO,
        match_index: Index::ZERO,
        last: LogId::new(1, 1),
        prev: LogId::new(1, 1),
        hint: LogId::ZERO,
        entries: Vec::new(),
        members: 3,
        granted: true,
        transfer: true,
    };
    Envelope {
        cluster: CLUSTER,
        from: Sender {
            member: member(3),
            boot: Boot(boot),
        },
        to: member(1),
        term: Term(term),
        message: handwritten(kind, id, fields).unwrap(),
    }
}

/// Checks that the cluster commits a command on all three nodes, and that many more terms are
/// possible.
fn assert_cluster_commits(cluster: &mut Cluster, what: &str) {
    cluster.run(100);
    let leader = cluster
        .leader()
        .unwrap_or_else(|| panic!("{what}: no leader"));
    cluster.propose(leader, &["after"]).unwrap();
    cluster.run(20);
    for id in cluster.ids() {
        let status = cluster.raft(id).status();
        assert_eq!(
            status.leader.map(|node| node.0),
            Some(leader),
            "{what}: n{id}"
        );
        assert_eq!(status.applied, status.last.index, "{what}: n{id}");
        assert_eq!(
            status.last,
            cluster.raft(leader).status().last,
            "{what}: n{id}"
        );
        assert!(status.term.0 < 1 << 30, "{what}: term {}", status.term);
    }
}

#[test]
fn cluster_recovers_from_one_message_with_the_maximum_term() {
    for kind in [
        "vote",
        "prevote",
        "append",
        "heartbeat",
        "snapshot",
        "read",
        "timeout-now",
        "not-a-member",
        "vote-response",
        "prevote-response",
        "append-response",
        "conflict-response",
        "heartbeat-response",
        "read-response",
    ] {
        let mut cluster = Cluster::scripted(short_timeouts(1), &[vec![1], vec![1], vec![1]], &[]);
        cluster.run(30);
        let boot = cluster.nodes[&3].boot;
        let _ = cluster.raft(1).receive(envelope(kind, boot, TERM_MAX));
        cluster.drain_effects(1);
        assert_cluster_commits(&mut cluster, kind);
    }
}

/// A node that was offline for any number of elections catches up, in steps.
#[test]
fn a_node_that_is_any_number_of_terms_behind_catches_up() {
    for behind in [1 << 10, 1 << 24] {
        let terms = [behind, behind, 1];
        let mut cluster =
            Cluster::scripted(short_timeouts(1), &[vec![1], vec![1], vec![1]], &terms);
        assert_cluster_commits(&mut cluster, &format!("{behind} terms behind"));
        assert!(cluster.raft(3).status().term.0 > behind);
    }
}

#[test]
fn message_with_the_maximum_boot_is_rejected_and_its_sender_still_works() {
    let mut cluster = Cluster::scripted(short_timeouts(1), &[vec![1], vec![1], vec![1]], &[]);
    cluster.run(30);
    let term = cluster.raft(1).status().term.0;
    let result = cluster.raft(1).receive(envelope("read", u64::MAX, term));
    assert_eq!(result, Err(Rejected::Malformed));
    assert_cluster_commits(&mut cluster, "a boot");
}
