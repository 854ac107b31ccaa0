//! Regression tests with contradictory envelopes and badly timed inputs. Each test is for a former
//! bug that the random attack in `hostile.rs` had not found.

use crate::harness::{Cluster, envelope, identity, member, membership, request, short_timeouts};
use bytes::Bytes;
use raft_core::{
    ChangeStep, Effect, Entry, Envelope, Incarnation, Index, JobId, LogId, MemberId, MemberRole,
    MembershipChange, Message, NodeId, Outcome, Payload, Raft, RoleName, Snapshot,
};

fn promotable(incarnation: u64) -> ChangeStep {
    ChangeStep::Add {
        member: MemberId {
            incarnation: Incarnation(incarnation),
            ..member(4)
        },
        context: Bytes::new(),
        role: MemberRole::Promotable,
        priority: 0,
    }
}

/// Handles all effects, and returns the messages. With `held`, the newest write stays pending.
/// Without `applies`, the state machine makes no progress.
fn drive(raft: &mut Raft, mut held: Option<&mut Option<JobId>>, applies: bool) -> Vec<Envelope> {
    let mut sent = Vec::new();
    while let Some(effect) = raft.next_effect() {
        match effect {
            Effect::Persist(job) => match &mut held {
                Some(held) => **held = Some(job.id),
                None => raft.persisted(job.id).unwrap(),
            },
            Effect::Apply(job) if applies => {
                raft.applied(job.entries.last().unwrap().id.index).unwrap();
            }
            // In these logs, only the bootstrap entry can be missing in memory.
            Effect::FetchLog(job) => {
                let bootstrap_entry = Entry {
                    id: LogId::new(1, 1),
                    payload: Payload::Membership(membership([1])),
                };
                raft.fetched(job.id, vec![bootstrap_entry]);
            }
            Effect::Send(envelope) => sent.push(envelope),
            _ => {}
        }
    }
    sent
}

fn single_voter_leader() -> Raft {
    let mut raft = Raft::bootstrap(short_timeouts(1), identity(1), membership([1])).unwrap();
    drive(&mut raft, None, true);
    while raft.role() != RoleName::Leader {
        raft.tick(1);
        drive(&mut raft, None, true);
    }
    raft
}

/// A leader sends a snapshot that contradicts its own `AppendEntries`. This must not cause a panic.
#[test]
fn snapshot_that_contradicts_appended_entries_causes_no_panic() {
    let mut raft = Raft::bootstrap(short_timeouts(1), identity(1), membership([1, 2, 3])).unwrap();
    drive(&mut raft, None, true);
    let command = |index| Entry {
        id: LogId::new(index, 5),
        payload: Payload::Command(Bytes::from_static(b"x")),
    };
    let append = Message::AppendEntries {
        id: request(1),
        prev: LogId::new(1, 1),
        entries: (2..=30).map(command).collect(),
        commit: Index(1),
    };
    raft.receive(envelope(2, 5, append)).unwrap();
    drive(&mut raft, None, true);
    let snapshot = Snapshot {
        last: LogId::new(20, 4),
        membership: membership([1, 2, 3]),
        membership_at: LogId::new(1, 1),
    };
    let id = request(2);
    // Both results are valid, as long as the node continues.
    let _ = raft.receive(envelope(2, 5, Message::InstallSnapshot { id, snapshot }));
    drive(&mut raft, None, true);
    raft.tick(1);
}

/// A learner catches up, and is replaced by another incarnation before it is promoted. The new one
/// must catch up by itself.
#[test]
fn new_incarnation_of_a_learner_must_catch_up_before_promotion() {
    let mut raft = single_voter_leader();

    let mut learner = Raft::join(short_timeouts(1), identity(4)).unwrap();
    let at = raft.status().membership_at;
    raft.change_membership(MembershipChange::of(promotable(4)), at)
        .unwrap();
    let mut held = None;
    for _ in 0..10 {
        for sent in drive(&mut raft, Some(&mut held), true) {
            let _ = learner.receive(sent);
        }
        for sent in drive(&mut learner, None, true) {
            let _ = raft.receive(sent);
        }
    }
    drive(&mut raft, Some(&mut held), true);
    let status = raft.status();
    assert_eq!(
        status.peers[0].match_index, status.last.index,
        "n4 has all of it"
    );
    assert!(!status.membership_committed);
    // In one batch of inputs, the write completes and node 4 is replaced.
    raft.persisted(held.unwrap()).unwrap();
    let at = raft.status().membership_at;
    let steps = vec![ChangeStep::Remove(member(4)), promotable(40)];
    raft.change_membership(MembershipChange { steps }, at)
        .unwrap();
    for _ in 0..50 {
        drive(&mut raft, None, true);
        raft.tick(1);
    }
    assert_eq!(raft.membership().voters(), [NodeId(1)]);
    assert_eq!(raft.role(), RoleName::Leader);
}

/// Members request read indexes while the leader's state machine hangs. Served requests must not
/// use memory.
#[test]
fn served_read_index_requests_use_no_memory_while_applying_hangs() {
    let mut raft = single_voter_leader();
    let at = raft.status().membership_at;
    raft.change_membership(MembershipChange::of(promotable(4)), at)
        .unwrap();
    drive(&mut raft, None, true);
    raft.propose(vec![Bytes::from_static(b"x")]).unwrap();
    drive(&mut raft, None, false);
    // The debug output shows everything that the node stores.
    let size = |raft: &Raft| format!("{raft:?}").len();
    let before = size(&raft);
    for number in 1..=1000 {
        let term = raft.term().0;
        let id = request(number);
        let _ = raft.receive(envelope(4, term, Message::ReadIndex { id }));
        drive(&mut raft, None, false);
    }
    assert!(
        size(&raft) < before + 1000,
        "{before}, and now {}",
        size(&raft)
    );
}

/// The followers commit a command that the leader's disk lacks, so the leader does not apply it.
/// Then a snapshot of the next leader skips it, and its client must not wait forever.
#[test]
fn committed_proposal_that_a_snapshot_skips_ends_as_unknown() {
    let mut cluster = Cluster::bootstrap_voters(short_timeouts(1), 3);
    while cluster.leader().is_none() {
        cluster.tick(1, 1);
        cluster.deliver_all();
    }
    cluster.node(1).holds_writes = true;
    let proposal = cluster.propose(1, &["a"]).unwrap()[0];
    cluster.deliver_all();
    assert_eq!(cluster.raft(1).commit(), proposal.index);
    assert_eq!(cluster.node(1).outcomes.get(&proposal), None);

    let raft = cluster.raft(1);
    let snapshot = Snapshot {
        last: LogId::new(9, 3),
        membership: membership(1..=3),
        membership_at: Raft::BOOTSTRAP_ENTRY,
    };
    let id = request(1);
    raft.receive(envelope(2, 3, Message::InstallSnapshot { id, snapshot }))
        .unwrap();

    let mut outcomes = Vec::new();
    while let Some(effect) = raft.next_effect() {
        match effect {
            Effect::Persist(job) => raft.persisted(job.id).unwrap(),
            Effect::Outcome(id, outcome) => outcomes.push((id.entry, outcome)),
            _ => {}
        }
    }
    assert_eq!(outcomes, [(proposal, Outcome::Unknown)]);
}
