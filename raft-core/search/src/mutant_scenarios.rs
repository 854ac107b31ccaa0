//! Searches that start in a state where a mutant of `raft-kv/sim/mutants/core.toml` is a few
//! steps away from breaking a safety property. Without the mutant they find nothing.

use raft_core::{ChangeStep, Entry, LogId, MembershipChange, Payload};

use crate::node::member;
use crate::scenarios::{Scenario, Start, empty_start, membership, rollback, short_log_bounds};
use crate::world::Bounds;

/// Creates entries with these terms. Entries of the same term are equal.
fn log(terms: &[u64]) -> Vec<Entry> {
    (1..)
        .zip(terms)
        .map(|(index, &term)| Entry {
            id: LogId::new(index, term),
            payload: Payload::Noop,
        })
        .collect()
}

/// All searches of this file.
pub fn all() -> [Scenario; 19] {
    [
        figure_8(),
        elections(),
        replication(),
        late_appends(),
        diverged_logs(),
        pre_votes(),
        reads(),
        diverged_reader(),
        learner_reads(),
        joint_reads(),
        corrupt_reader(),
        single_server_changes(),
        wiped_disk(),
        corrupt_disk(),
        forgotten_vote(),
        forgotten_entry(),
        rolled_back_leader(),
        unsynced_witness(),
        rolled_back_reader(),
    ]
}

/// Figure 8 of the paper with three nodes. A leader of term 2 has an entry that the leader of term
/// 3 does not have, and leads again. The search covers terms 4 and 5.
fn figure_8() -> Scenario {
    Scenario {
        name: "figure 8",
        description: "an entry of an older term is on two disks of three, and a longer term is to come",
        start: Start {
            logs: vec![log(&[1, 2]), log(&[1]), log(&[1, 3])],
            term: 3,
            commit: 1,
            committed: 1,
            ..empty_start(3)
        },
        bounds: short_log_bounds(5, 3),
        elected: Some((0, &[1])),
    }
}

/// Elections in a new cluster, with crashes.
fn elections() -> Scenario {
    Scenario {
        name: "elections",
        description: "two campaigns in one term, and a crash",
        start: empty_start(3),
        bounds: Bounds {
            crashes: 1,
            messages: 2,
            ..short_log_bounds(1, 1)
        },
        elected: None,
    }
}

/// A leader that has replicated nothing yet, and another term after it.
fn replication() -> Scenario {
    Scenario {
        name: "replication",
        description: "a leader with a proposal, slow disks, a crash, and a next leader",
        start: empty_start(3),
        bounds: Bounds {
            crashes: 1,
            messages: 2,
            proposals: true,
            ..short_log_bounds(2, 2)
        },
        elected: Some((0, &[1])),
    }
}

/// A leader whose `AppendEntries` may arrive late and repeatedly.
fn late_appends() -> Scenario {
    Scenario {
        name: "late appends",
        description: "an append arrives again behind a later one",
        start: empty_start(3),
        bounds: Bounds {
            repeats: 1,
            proposals: true,
            ..short_log_bounds(1, 2)
        },
        elected: Some((0, &[1])),
    }
}

/// The logs differ after the commit index, and heartbeats contain the commit index.
fn diverged_logs() -> Scenario {
    Scenario {
        name: "diverged logs",
        description: "a follower's log is not the leader's, and heartbeats speak of what is committed",
        start: Start {
            logs: vec![log(&[1]), log(&[1]), log(&[1, 2])],
            term: 2,
            commit: 1,
            committed: 1,
            ..empty_start(3)
        },
        bounds: Bounds {
            heartbeats: 1,
            messages: 2,
            ..short_log_bounds(3, 2)
        },
        elected: Some((0, &[1])),
    }
}

/// Pre-votes that take time, like all other messages.
fn pre_votes() -> Scenario {
    Scenario {
        name: "pre-votes",
        description: "pre-votes take their time",
        start: empty_start(3),
        bounds: Bounds {
            prevotes: true,
            ..short_log_bounds(1, 1)
        },
        elected: None,
    }
}

/// A read on a new leader, or on one of its followers.
fn reads() -> Scenario {
    Scenario {
        name: "reads",
        description: "a new leader does not know what the last one has committed",
        start: Start {
            logs: vec![log(&[1, 1]), log(&[1, 1]), log(&[1])],
            term: 1,
            commit: 1,
            committed: 2,
            ..empty_start(3)
        },
        bounds: Bounds {
            reads: 1,
            readers: &[1, 2],
            ..short_log_bounds(2, 3)
        },
        elected: Some((0, &[2])),
    }
}

/// The `ReadIndexResponse` tells the commit index to a follower with other entries.
fn diverged_reader() -> Scenario {
    let diverged = diverged_logs();
    Scenario {
        name: "diverged reader",
        description: "a follower whose log is not the leader's asks for the index to read at",
        bounds: Bounds {
            reads: 1,
            readers: &[2],
            ..diverged.bounds
        },
        ..diverged
    }
}

/// A learner still follows a leader that the other voters have replaced.
fn learner_reads() -> Scenario {
    Scenario {
        name: "learner reads",
        description: "a learner asks a leader that may have been replaced",
        start: Start {
            learners: &[4],
            is_settled: true,
            ..empty_start(4)
        },
        bounds: Bounds {
            campaigners: &[1],
            messages: 2,
            reads: 1,
            readers: &[3],
            ..short_log_bounds(2, 2)
        },
        elected: Some((0, &[1])),
    }
}

/// Like [`learner_reads`], but meanwhile the first leader makes itself the only voter.
fn joint_reads() -> Scenario {
    let steps = vec![ChangeStep::Remove(member(2)), ChangeStep::Remove(member(3))];
    let learner_reads = learner_reads();
    Scenario {
        name: "joint reads",
        description: "the leader is a majority of the new voters, and the old ones elect another",
        bounds: Bounds {
            changes: vec![(0, MembershipChange { steps })],
            changes_max: 1,
            messages: 1,
            ..learner_reads.bounds
        },
        ..learner_reads
    }
}

/// A voter reads, helps to elect the next leader, and has its disk corrupted, in any order.
fn corrupt_reader() -> Scenario {
    Scenario {
        name: "damaged reader",
        description: "a voter that may have lost its vote asks a leader that may have been replaced",
        start: Start {
            is_settled: true,
            ..empty_start(3)
        },
        bounds: Bounds {
            campaigners: &[1],
            corruptions: 1,
            messages: 2,
            reads: 1,
            readers: &[2],
            ..short_log_bounds(2, 2)
        },
        elected: Some((0, &[1])),
    }
}

/// The bug of 2015: single-server changes without a joint membership. One leader of four has
/// removed node 4, but nobody else knows. Nodes 3 and 4 elect the next leader, which removes the
/// first one.
pub fn single_server_changes() -> Scenario {
    let without = |id| MembershipChange::of(ChangeStep::Remove(member(id)));
    let mut first = log(&[1, 1]);
    first[1].payload = Payload::Membership(membership(&[1, 2, 3], &[]));

    Scenario {
        name: "changes",
        description: "two leaders each leave out one of four voters, one at a time",
        start: Start {
            voters: &[1, 2, 3, 4],
            learners: &[],
            logs: vec![first, log(&[1]), log(&[1]), log(&[1])],
            term: 1,
            commit: 1,
            committed: 1,
            is_settled: false,
        },
        bounds: Bounds {
            campaigners: &[0],
            pre_vote_counts: &[1],
            changes: vec![(1, without(1))],
            changes_max: 1,
            ..short_log_bounds(3, 4)
        },
        elected: Some((1, &[2, 3])),
    }
}

/// A node with a committed entry loses its disk, and returns.
fn wiped_disk() -> Scenario {
    let first = Entry {
        id: LogId::new(1, 1),
        payload: Payload::Membership(membership(&[1, 2, 3], &[])),
    };
    let with = |terms: &[u64]| {
        let mut log = log(terms);
        log[0] = first.clone();
        log
    };

    Scenario {
        name: "wiped disk",
        description: "a node that holds what is committed comes back without it",
        start: Start {
            logs: vec![with(&[1, 1]), with(&[1, 1]), with(&[1])],
            term: 1,
            commit: 1,
            committed: 2,
            ..empty_start(3)
        },
        bounds: Bounds {
            wiped_node: Some(1),
            campaigners: &[2],
            messages: 2,
            ..short_log_bounds(3, 3)
        },
        elected: Some((0, &[1])),
    }
}

/// Two nodes have a committed entry, and corruption can hit any node.
fn corrupt_disk() -> Scenario {
    Scenario {
        name: "damaged disk",
        description: "a node loses a committed entry, or its vote",
        start: Start {
            logs: vec![log(&[1, 1]), log(&[1, 1]), log(&[1])],
            term: 1,
            commit: 1,
            committed: 2,
            ..empty_start(3)
        },
        bounds: Bounds {
            corruptions: 1,
            messages: 2,
            campaigners: &[0, 2],
            ..short_log_bounds(2, 3)
        },
        elected: None,
    }
}

/// Two candidates of one term ask a node that is rolled back in between.
fn forgotten_vote() -> Scenario {
    Scenario {
        name: "forgotten vote",
        description: "a node forgets that it has voted, campaigned or led",
        ..rollback(1, 2)
    }
}

/// A follower is rolled back before, during or after the next election.
fn forgotten_entry() -> Scenario {
    let rollback = rollback(2, 2);
    Scenario {
        name: "forgotten entry",
        description: "a follower forgets an entry, or the vote that has deposed its leader",
        bounds: Bounds {
            campaigners: &[2],
            ..rollback.bounds
        },
        elected: Some((0, &[1])),
        ..rollback
    }
}

/// The leader is rolled back, and its messages may still be in flight.
fn rolled_back_leader() -> Scenario {
    let rollback = rollback(2, 2);
    Scenario {
        name: "rolled-back leader",
        description: "a leader forgets its term, or an entry that it has committed",
        bounds: Bounds {
            campaigners: &[1],
            ..rollback.bounds
        },
        elected: Some((1, &[0])),
        ..rollback
    }
}

/// A leader commits during a survey and then crashes, which is why a survey has a second round.
fn unsynced_witness() -> Scenario {
    let forgotten = forgotten_entry();
    Scenario {
        name: "unsynced witness",
        description: "a leader commits during a survey, and loses its own copy in a crash",
        bounds: Bounds {
            campaigners: &[0],
            crashes: 1,
            entries: 1,
            ..forgotten.bounds
        },
        ..forgotten
    }
}

/// A voter reads, helps to elect the next leader, and is rolled back, in any order.
fn rolled_back_reader() -> Scenario {
    let corrupt = corrupt_reader();
    Scenario {
        name: "rolled-back reader",
        description: "a voter that has forgotten its vote hears the leader that it has deposed",
        bounds: Bounds {
            corruptions: 0,
            rollback: Some(2),
            messages: 1,
            ..corrupt.bounds
        },
        ..corrupt
    }
}
