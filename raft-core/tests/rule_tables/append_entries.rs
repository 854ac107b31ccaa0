//! How a follower handles `AppendEntries`, and where the leader continues its search (paper §5.3).

use raft_core::{AppendResult, Boot, Index, LogId, Message, RequestId};

use super::{all_logs, config, deliver_from, last_log_id, make_leader, status, terms_on_disk};
use crate::harness::{Cluster, scripted_entry};

fn append(prev: LogId, terms: &[u64], commit: u64) -> Message {
    let ids = (prev.index.0 + 1..).zip(terms);
    Message::AppendEntries {
        id: RequestId {
            boot: Boot(1),
            number: 1,
        },
        prev,
        entries: ids
            .map(|(index, &term)| scripted_entry(LogId::new(index, term)))
            .collect(),
        commit: Index(commit),
    }
}

/// The last response to an `AppendEntries` that is in flight.
fn last_append_result(cluster: &Cluster) -> AppendResult {
    match cluster.in_flight.back().unwrap().message {
        Message::AppendEntriesResponse { result, .. } => result,
        ref other => panic!("{other:?}"),
    }
}

/// A cluster whose node 1 is a follower with this log, commit index and term.
fn follower(log: &[u64], commit: u64) -> Cluster {
    let mut cluster = Cluster::scripted(config(), &[log.to_vec(), vec![], vec![]], &[]);
    if commit > 0 {
        let term = last_log_id(log).term.0;
        deliver_from(
            &mut cluster,
            3,
            1,
            term,
            append(last_log_id(log), &[], commit),
        );
    }
    cluster.in_flight.clear();
    cluster
}

/// An empty `AppendEntries` to the log [1,2], whose first entry is committed.
#[test]
fn empty_append_succeeds_only_if_the_previous_entry_matches() {
    let conflict = |prev, hint: (u64, u64)| AppendResult::Conflict {
        prev: Index(prev),
        hint: LogId::new(hint.0, hint.1),
        has_claim: false,
    };
    for (prev, expected) in [
        (LogId::ZERO, AppendResult::Matched(Index::ZERO)),
        (LogId::new(1, 1), AppendResult::Matched(Index(1))),
        (LogId::new(2, 2), AppendResult::Matched(Index(2))),
        (LogId::new(2, 1), conflict(2, (1, 1))),
        (LogId::new(3, 3), conflict(3, (2, 2))),
    ] {
        let mut cluster = follower(&[1, 2], 1);
        deliver_from(&mut cluster, 2, 1, 3, append(prev, &[], 0));
        assert_eq!(last_append_result(&cluster), expected, "prev {prev}");
        assert_eq!(terms_on_disk(&cluster, 1), [1, 2]);
    }
}

/// Only entries that differ are truncated and written.
#[test]
fn follower_rewrites_only_conflicting_entries() {
    for (log, prev, entries, after, cut, written) in [
        (&[1, 2][..], 2, &[3][..], &[1, 2, 3][..], None, 1),
        (&[1, 2], 1, &[3, 4], &[1, 3, 4], Some(2), 2),
        (&[1, 2], 0, &[1], &[1, 2], None, 0),
        (&[1, 2], 0, &[3], &[3], Some(1), 1),
        (&[1, 2, 3], 0, &[1, 2], &[1, 2, 3], None, 0),
        (&[1, 2, 3], 1, &[2, 3], &[1, 2, 3], None, 0),
        (&[1, 2, 3], 0, &[1, 2, 3, 4], &[1, 2, 3, 4], None, 1),
        (&[1, 2, 3], 0, &[1, 4, 4], &[1, 4, 4], Some(2), 2),
    ] {
        let mut cluster = follower(log, 0);
        cluster.node(1).holds_writes = true;
        let prev = last_log_id(&log[..prev]);
        deliver_from(&mut cluster, 2, 1, 4, append(prev, entries, 0));
        let job = cluster.nodes[&1].pending_writes.back();
        let wrote = job.map_or(0, |job| job.entries.len());
        let cuts = job.and_then(|job| job.truncate_from);
        assert_eq!(
            (cuts, wrote),
            (cut.map(Index), written),
            "{entries:?} after {prev} in {log:?}"
        );
        cluster.complete_writes(1, usize::MAX);
        assert_eq!(terms_on_disk(&cluster, 1), after);
    }
}

/// Applies every small `AppendEntries` to every small log. Committed entries are never truncated,
/// matching ones are not written again, and the result satisfies Log Matching.
#[test]
fn every_append_preserves_committed_entries_and_log_matching() {
    for log in all_logs(3, 3) {
        for leader in all_logs(3, 4) {
            for prev in 0..=leader.len() {
                let commit = log.len().min(1) as u64;
                let mut cluster = follower(&log, commit);
                let prev_id = last_log_id(&leader[..prev]);
                deliver_from(&mut cluster, 2, 1, 4, append(prev_id, &leader[prev..], 0));
                let has_prev = prev == 0 || log.get(prev - 1) == leader.get(prev - 1);
                let agree = (prev..leader.len().min(log.len()))
                    .find(|&at| log[at] != leader[at])
                    .unwrap_or(leader.len().min(log.len()));
                let conflicts = agree < log.len() && agree < leader.len();
                let rejected = !has_prev || conflicts && (agree as u64) < commit;
                let grows = conflicts || leader.len() > log.len();
                let expected = if !rejected && grows {
                    [&log[..agree], &leader[agree..]].concat()
                } else {
                    log.clone()
                };
                assert_eq!(
                    terms_on_disk(&cluster, 1),
                    expected,
                    "{leader:?} from {prev} to {log:?}"
                );
            }
        }
    }
}

/// A new leader probes at the end of its log. The follower rejects with a hint, and
/// the next probe is at the last entry that both may have. Both sides skip whole terms.
#[test]
fn conflict_hints_skip_whole_terms() {
    let long = |first: &[u64], term: u64, count: usize| [first, &vec![term; count]].concat();
    for (leader, follower, hint, next) in [
        (vec![1, 2, 2, 4, 4, 4, 4], long(&[1, 2, 2], 3, 8), (7, 3), 3),
        (
            vec![1, 2, 2, 3, 4, 4, 4, 5],
            long(&[1, 2, 2], 3, 8),
            (8, 3),
            4,
        ),
        (vec![1, 1, 1, 1], vec![1, 2, 2, 4], (1, 1), 1),
        (vec![1, 1, 1, 1, 1, 1], vec![1, 2, 2, 4], (1, 1), 1),
        (vec![1, 1, 1, 1], vec![1, 2, 2, 4, 4, 4], (1, 1), 1),
        (vec![1, 1, 1, 4, 5], vec![1, 1, 1, 4], (4, 4), 4),
        (long(&[2], 5, 8), long(&[2], 4, 5), (6, 4), 1),
        (vec![2; 5], long(&[2], 4, 7), (1, 2), 1),
    ] {
        let logs = [leader.clone(), follower.clone(), leader.clone()];
        let mut cluster = Cluster::scripted(config(), &logs, &[5, 5, 5]);
        make_leader(&mut cluster, 1);
        let (probe, others): (Vec<_>, Vec<_>) = std::mem::take(&mut cluster.in_flight)
            .into_iter()
            .partition(|envelope| envelope.to.node.0 == 2);
        assert_eq!(others.len(), 1, "one append to n3");
        probe
            .into_iter()
            .for_each(|envelope| cluster.deliver(envelope));
        let hint = LogId::new(hint.0, hint.1);
        let prev = last_log_id(&leader).index;
        assert_eq!(
            last_append_result(&cluster),
            AppendResult::Conflict {
                prev,
                hint,
                has_claim: false
            },
            "{follower:?} refuses {leader:?}"
        );
        let rejection = cluster.in_flight.pop_back().unwrap();
        cluster.deliver(rejection);
        let Message::AppendEntries { prev, .. } = cluster.in_flight.back().unwrap().message else {
            panic!("no probe follows");
        };
        assert_eq!(prev.index.0, next, "after {hint} from {follower:?}");
        // A few more round trips complete the repair.
        cluster.in_flight.clear();
        for _ in 0..12 {
            cluster.tick(1, 1);
            cluster.deliver_all();
        }
        assert_eq!(terms_on_disk(&cluster, 2), [&leader[..], &[6]].concat());
        assert_eq!(status(&cluster, 2).commit, status(&cluster, 1).commit);
    }
}
