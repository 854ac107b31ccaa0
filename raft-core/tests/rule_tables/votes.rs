//! Who is elected, and who gets a vote (paper §5.2, §5.4.1).

use raft_core::{LogId, Message, RequestId, RoleName};

use super::{
    all_logs, config, deliver_from, last_log_id, make_candidate, newest_vote_request_id, status,
};
use crate::harness::{Cluster, member};

/// A candidate of one, three and five voters, with all possible responses. It leads with a majority
/// of votes, becomes a follower when it can no longer win, and waits otherwise.
#[test]
fn candidate_wins_exactly_with_a_majority_of_votes() {
    for voters in [1_u32, 3, 5] {
        for code in 0..3_u32.pow(voters - 1) {
            let mut cluster = Cluster::scripted(config(), &vec![Vec::new(); voters as usize], &[]);
            cluster.node(1).holds_writes = true;
            if voters == 1 {
                while status(&cluster, 1).role != RoleName::Candidate {
                    cluster.tick(1, 1);
                }
                cluster.complete_writes(1, 1);
                assert_eq!(status(&cluster, 1).role, RoleName::Leader);
                continue;
            }
            while status(&cluster, 1).role != RoleName::Candidate {
                cluster.tick(1, 1);
                (0..cluster.in_flight.len()).for_each(|_| {
                    let envelope = cluster.in_flight.pop_front().unwrap();
                    cluster.deliver(envelope);
                });
            }
            cluster.complete_writes(1, 1);
            let id = newest_vote_request_id(&cluster, 1);
            cluster.in_flight.clear();
            let mut yes = 1;
            let mut no = 0;
            for voter in 2..=voters {
                let granted = match code / 3_u32.pow(voter - 2) % 3 {
                    0 => continue,
                    response => response == 1,
                };
                if granted {
                    yes += 1;
                } else {
                    no += 1;
                }
                let response = Message::RequestVoteResponse { id, granted };
                deliver_from(&mut cluster, voter.into(), 1, 1, response);
            }
            let expected = if 2 * yes > voters {
                RoleName::Leader
            } else if 2 * (voters - no) <= voters {
                RoleName::Follower
            } else {
                RoleName::Candidate
            };
            let status = status(&cluster, 1);
            assert_eq!(
                (status.role, status.term.0),
                (expected, 1),
                "{voters} voters, {yes} yes, {no} no"
            );
        }
    }
}

/// Paper §5.4.1: "If the logs have last entries with different terms, then the log with the later
/// term is more up-to-date. If the logs end with the same term, then whichever log is longer is
/// more up-to-date."
fn as_up_to_date(candidate: LogId, voter: LogId) -> bool {
    if candidate.term != voter.term {
        candidate.term > voter.term
    } else {
        candidate.index >= voter.index
    }
}

/// Candidates with all logs of up to three entries in three terms ask voters with all such logs for
/// a vote and a pre-vote. The voter takes the candidate's term in any case.
#[test]
fn vote_is_granted_only_to_an_up_to_date_log() {
    let term = 9;
    for voter in all_logs(3, 3) {
        for candidate in all_logs(3, 3) {
            let has = last_log_id(&voter);
            let last = last_log_id(&candidate);
            let mut cluster =
                Cluster::scripted(config(), &[voter.clone(), Vec::new(), Vec::new()], &[]);
            let id = RequestId {
                boot: raft_core::Boot(1),
                number: 1,
            };
            deliver_from(&mut cluster, 2, 1, term, Message::PreVote { id, last });
            let before = status(&cluster, 1);
            assert_eq!(before.term, has.term, "a pre-vote changes nothing");
            let transfer = false;
            let request = Message::RequestVote { id, last, transfer };
            deliver_from(&mut cluster, 2, 1, term, request);
            let after = status(&cluster, 1);
            assert_eq!(after.term.0, term);
            let expected = as_up_to_date(last, has);
            assert_eq!(
                after.voted_for,
                expected.then_some(member(2)),
                "{voter:?} votes for {candidate:?}"
            );
            let grants: Vec<bool> = cluster
                .in_flight
                .iter()
                .map(|envelope| match envelope.message {
                    Message::PreVoteResponse { granted, .. }
                    | Message::RequestVoteResponse { granted, .. } => granted,
                    ref other => panic!("{other:?}"),
                })
                .collect();
            assert_eq!(grants, [expected, expected], "{voter:?}, {candidate:?}");
        }
    }
}

/// A node votes if it has not voted in this term, or has voted for the same candidate.
#[test]
fn node_votes_for_one_candidate_per_term() {
    for (before, asks, granted) in [
        (None, 2, true),
        (None, 3, true),
        (Some(2), 2, true),
        (Some(3), 3, true),
        (Some(2), 3, false),
        (Some(3), 2, false),
    ] {
        let mut cluster = Cluster::scripted(config(), &vec![vec![1]; 3], &[2, 2, 2]);
        let request = |number| Message::RequestVote {
            id: RequestId {
                boot: raft_core::Boot(1),
                number,
            },
            last: LogId::new(1, 1),
            transfer: false,
        };
        if let Some(first) = before {
            deliver_from(&mut cluster, first, 1, 2, request(1));
        }
        cluster.in_flight.clear();
        deliver_from(&mut cluster, asks, 1, 2, request(2));
        let response = &cluster.in_flight[0].message;
        assert!(
            matches!(
                response,
                Message::RequestVoteResponse { granted: said, .. } if *said == granted
            ),
            "voted for {before:?}, asked by {asks}: {response:?}"
        );
    }
}

/// Checks the helper that the other tables use.
#[test]
fn candidate_requests_votes_from_all_voters() {
    let mut cluster = Cluster::scripted(config(), &vec![Vec::new(); 5], &[]);
    make_candidate(&mut cluster, 3);
    assert_eq!(cluster.in_flight.len(), 4);
    assert_eq!(status(&cluster, 3).role, RoleName::Candidate);
}
