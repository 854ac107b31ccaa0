//! `Raft::bootstrap_from`: a new cluster starts from an existing snapshot, such as a backup.

use crate::harness::{identity, member, membership, short_timeouts};
use bytes::Bytes;
use raft_core::{
    Boot, Effect, Envelope, Identity, JobId, LogId, Payload, PersistJob, Raft, Recovered, RoleName,
    Snapshot, StartError, Term, tuning,
};

/// The last entry that the state covers.
const INITIAL_SNAPSHOT_END: LogId = LogId::new(1_000_120, 1);

fn initial_snapshot(nodes: &[u64]) -> Snapshot {
    Snapshot {
        last: INITIAL_SNAPSHOT_END,
        membership: membership(nodes.to_vec()),
        membership_at: INITIAL_SNAPSHOT_END,
    }
}

fn bootstrapped_node(node: u64, nodes: &[u64]) -> Raft {
    Raft::bootstrap_from(short_timeouts(1), identity(node), initial_snapshot(nodes)).unwrap()
}

/// Returns the node's writes and messages.
fn drain(raft: &mut Raft) -> (Vec<PersistJob>, Vec<Envelope>) {
    let mut jobs = Vec::new();
    let mut sent = Vec::new();
    while let Some(effect) = raft.next_effect() {
        match effect {
            Effect::Persist(job) => jobs.push(job),
            Effect::Send(envelope) => sent.push(envelope),
            Effect::Apply(job) => {
                let last = job.entries.iter().last().unwrap().id.index;
                raft.applied(last).unwrap();
            }
            _ => {}
        }
    }
    (jobs, sent)
}

#[test]
fn no_message_is_sent_before_the_initial_snapshot_is_durable() {
    let mut raft = bootstrapped_node(1, &[1, 2, 3]);
    let (jobs, sent) = drain(&mut raft);
    assert_eq!((jobs.len(), sent.len()), (1, 0));
    assert_eq!(jobs[0].snapshot, Some(initial_snapshot(&[1, 2, 3])));
    assert_eq!(jobs[0].hard_state.unwrap().term, Term(1));
    assert!(jobs[0].entries.iter().next().is_none());
    for _ in 0..100 {
        raft.tick(1);
        assert!(drain(&mut raft).1.is_empty());
    }
    raft.persisted(jobs[0].id).unwrap();
    for _ in 0..100 {
        raft.tick(1);
        if !drain(&mut raft).1.is_empty() {
            return;
        }
    }
    panic!("it never asks for votes");
}

#[test]
fn single_voter_appends_after_the_initial_snapshot() {
    let mut raft = bootstrapped_node(1, &[1]);
    for _ in 0..100 {
        raft.tick(1);
        let (jobs, _) = drain(&mut raft);
        for job in jobs {
            raft.persisted(job.id).unwrap();
        }
        drain(&mut raft);
    }
    assert_eq!(raft.status().role, RoleName::Leader);
    assert_eq!(raft.status().first, INITIAL_SNAPSHOT_END.index.next());
    raft.propose(vec![Bytes::from_static(b"a")]).unwrap();
    let (jobs, _) = drain(&mut raft);
    let entry = jobs[0].entries.iter().next().unwrap();
    assert!(matches!(entry.payload, Payload::Command(_)));
    assert!(entry.id.index > INITIAL_SNAPSHOT_END.index);
    assert_eq!(
        tuning::snapshot_at(&raft, INITIAL_SNAPSHOT_END.index),
        Some(initial_snapshot(&[1]))
    );
}

#[test]
fn node_recovers_from_its_first_write_alone() {
    let mut raft = bootstrapped_node(2, &[1, 2, 3]);
    let (jobs, _) = drain(&mut raft);
    assert_eq!(jobs[0].id, JobId(1));
    let stored = Recovered::new(
        identity(2),
        jobs[0].hard_state.unwrap(),
        jobs[0].snapshot.clone(),
    );
    let restarted = Identity {
        boot: Boot(2),
        ..identity(2)
    };
    let recovered =
        Raft::recover(short_timeouts(1), restarted, stored, INITIAL_SNAPSHOT_END).unwrap();
    assert_eq!(recovered.commit(), INITIAL_SNAPSHOT_END.index);
    assert_eq!(recovered.status().membership, membership(1..=3));
}

#[test]
fn invalid_initial_snapshot_is_rejected() {
    let start = |snapshot| Raft::bootstrap_from(short_timeouts(1), identity(1), snapshot).map(drop);
    let earlier = Snapshot {
        membership_at: LogId::new(3, 1),
        ..initial_snapshot(&[1])
    };
    assert_eq!(
        start(earlier),
        Err(StartError::BadSnapshot(INITIAL_SNAPSHOT_END))
    );
    let zero_id = LogId::new(0, 0);
    let empty = Snapshot {
        last: zero_id,
        membership_at: zero_id,
        ..initial_snapshot(&[1])
    };
    assert_eq!(start(empty), Err(StartError::BadSnapshot(zero_id)));
    let non_member = start(initial_snapshot(&[2, 3]));
    assert_eq!(non_member, Err(StartError::NotAMember(member(1))));
}
