//! When a leader commits (paper §5.3, §5.4.2).

use raft_core::{AppendResult, Envelope, Index, LogId, Message, RequestId};

use super::{config, deliver_from, last_log_id, make_leader, status, terms_on_disk};
use crate::harness::Cluster;

/// The number of a request of node 1.
fn request(envelope: &Envelope) -> RequestId {
    match envelope.message {
        Message::AppendEntries { id, .. } => id,
        ref other => panic!("{other:?}"),
    }
}

fn acknowledge(cluster: &mut Cluster, from: u64, id: RequestId, index: u64) {
    let term = status(cluster, 1).term.0;
    let response = Message::AppendEntriesResponse {
        id,
        result: AppendResult::Matched(Index(index)),
    };
    deliver_from(cluster, from, 1, term, response);
}

/// One, three and five voters, with every set of disks that have an entry, including the leader's.
/// It is committed if that is a majority, and applied if the leader's own disk has it too.
#[test]
fn entry_commits_exactly_when_a_majority_has_stored_it() {
    for voters in [1_u32, 3, 5] {
        for set in 0..1_u32 << voters {
            let mut cluster = Cluster::scripted(config(), &vec![Vec::new(); voters as usize], &[]);
            if voters == 1 {
                while cluster.leader().is_none() {
                    cluster.tick(1, 1);
                }
            } else {
                make_leader(&mut cluster, 1);
                cluster.deliver_all();
            }
            cluster.node(1).holds_writes = true;
            cluster.propose(1, &["x"]).unwrap();
            // The followers must really store what they acknowledge, because the checker looks at
            // their disks.
            let append: Vec<_> = std::mem::take(&mut cluster.in_flight).into();
            let number = append.iter().map(request).max();
            for envelope in append {
                if set >> (envelope.to.node.0 - 1) & 1 == 1 {
                    cluster.deliver(envelope);
                }
            }
            cluster.in_flight.clear();
            for other in (2..=voters).filter(|voter| set >> (voter - 1) & 1 == 1) {
                acknowledge(&mut cluster, other.into(), number.unwrap(), 2);
            }
            let own = set & 1 == 1;
            if own {
                cluster.complete_writes(1, 1);
            }
            let committed = 2 * set.count_ones() > voters;
            let status = status(&cluster, 1);
            assert_eq!(
                status.commit.0 == 2,
                committed,
                "{voters} voters, on disks {set:b}"
            );
            assert_eq!(status.applied.0 == 2, committed && own);
        }
    }
}

/// A leader of term 3 has the log [1,2] and its no-op. If a majority has entry 1 or 2, nothing is
/// committed. If a majority has entry 3, all three are.
#[test]
fn leader_commits_only_by_entries_of_its_own_term() {
    for (match_index, commit) in [(1, 0), (2, 0), (3, 3)] {
        let mut cluster = Cluster::scripted(config(), &vec![vec![1, 2]; 3], &[]);
        make_leader(&mut cluster, 1);
        assert_eq!(status(&cluster, 1).last, LogId::new(3, 3));
        // Node 2 has all three entries, but acknowledges fewer.
        let appends: Vec<_> = std::mem::take(&mut cluster.in_flight).into();
        let number = appends.iter().map(request).max().unwrap();
        let to_n2 = appends.into_iter().filter(|e| e.to.node.0 == 2);
        to_n2.for_each(|envelope| cluster.deliver(envelope));
        cluster.in_flight.clear();
        acknowledge(&mut cluster, 2, number, match_index);
        assert_eq!(
            status(&cluster, 1).commit.0,
            commit,
            "matched {match_index}"
        );
    }
}

/// A new leader commits its whole log together with its no-op, and applies each entry once and in
/// order.
#[test]
fn committing_the_noop_commits_all_earlier_entries() {
    for log in [vec![], vec![2], vec![1, 2], vec![1]] {
        let mut cluster = Cluster::scripted(config(), &vec![log.clone(); 3], &[2, 2, 2]);
        make_leader(&mut cluster, 1);
        cluster.deliver_all();
        for _ in 0..6 {
            cluster.tick(1, 1);
            cluster.deliver_all();
        }
        let expected = [&log[..], &[3]].concat();
        for id in 1..=3 {
            assert_eq!(terms_on_disk(&cluster, id), expected);
            let applied = &cluster.nodes[&id].applied;
            let ids: Vec<LogId> = applied.iter().map(|entry| entry.id).collect();
            let wanted: Vec<LogId> = (1..)
                .zip(&expected)
                .map(|(i, &t)| LogId::new(i, t))
                .collect();
            assert_eq!(ids, wanted, "n{id}");
            assert_eq!(status(&cluster, id).last, last_log_id(&expected));
        }
    }
}
