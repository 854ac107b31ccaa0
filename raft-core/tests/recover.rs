//! The mistakes of a driver that `Raft::recover` rejects. `storage_conformance.rs` has those that
//! only the conformance suite can see.

use raft_core::*;

use crate::harness::{identity, member, membership};

/// The inputs of a restart.
struct Restart {
    config: Config,
    identity: Identity,
    hard_state: HardState,
    snapshot: Option<Snapshot>,
    log: Vec<Entry>,
    applied: LogId,
}

const SNAPSHOT_END: LogId = LogId::new(3, 2);

impl Restart {
    /// Node 1 took a snapshot while it was the only voter. Then the cluster grew to three.
    fn correct() -> Self {
        let entry = |index, term, payload| Entry {
            id: LogId::new(index, term),
            payload,
        };
        Self {
            config: Config::new(1),
            identity: Identity {
                boot: Boot(2),
                ..identity(1)
            },
            hard_state: HardState {
                term: Term(3),
                commit: Index(5),
                ..HardState::default()
            },
            snapshot: Some(Snapshot {
                last: SNAPSHOT_END,
                membership: membership([1]),
                membership_at: Raft::BOOTSTRAP_ENTRY,
            }),
            log: vec![
                entry(1, 1, Payload::Membership(membership([1]))),
                entry(2, 2, Payload::Noop),
                entry(3, 2, Payload::Command("a".into())),
                entry(4, 2, Payload::Membership(membership(1..=3))),
                entry(5, 3, Payload::Noop),
            ],
            applied: SNAPSHOT_END,
        }
    }

    fn run(self) -> Result<Raft, RecoverError> {
        let mut recovered = Recovered::new(identity(1), self.hard_state, self.snapshot);
        for entry in &self.log {
            recovered.push(entry)?;
        }
        Raft::recover(self.config, self.identity, recovered, self.applied)
    }
}

#[test]
fn recovery_derives_membership_and_terms_from_the_log() {
    for compacted in 0..=3 {
        let mut restart = Restart::correct();
        restart.log.drain(..compacted);

        let raft = restart.run().unwrap();

        assert_eq!(raft.membership(), &membership(1..=3));
        assert_eq!(raft.term_at(Index(4)), Some(Term(2)));
        assert_eq!(raft.last(), LogId::new(5, 3));
    }
}

#[test]
fn only_a_state_machine_on_disk_may_be_ahead_of_the_snapshot() {
    let ahead = || Restart {
        applied: LogId::new(5, 3),
        ..Restart::correct()
    };
    assert_eq!(ahead().run().unwrap().status().applied, Index(5));

    let mut in_memory = ahead();
    in_memory.config.state_machine = StateMachineKind::InMemory;
    assert!(matches!(
        in_memory.run(),
        Err(RecoverError::SnapshotNotLoaded { .. })
    ));
}

#[test]
fn recovery_rejects_inconsistent_inputs() {
    type Mistake = fn(&mut Restart);
    let mistakes: [(Mistake, &str); 15] = [
        (
            |restart| restart.identity.cluster = ClusterId([99; 16]),
            "belongs to",
        ),
        (|restart| restart.identity.member = member(2), "belongs to"),
        (
            |restart| restart.identity.member.incarnation.0 += 1,
            "belongs to",
        ),
        (|restart| restart.identity.boot = Boot(1), "raise it by one"),
        (
            |restart| restart.identity.boot = Boot(u64::MAX),
            "raise it by one",
        ),
        (
            |restart| restart.hard_state = HardState::default(),
            "stored term 0",
        ),
        (
            |restart| drop(restart.log.remove(3)),
            "5@3 cannot follow 3@2",
        ),
        (
            |restart| drop(restart.log.drain(..4)),
            "5@3 cannot follow 3@2",
        ),
        (|restart| restart.log.swap(1, 2), "3@2 cannot follow 1@1"),
        (|restart| restart.log.truncate(4), "beyond the log"),
        (|restart| restart.log.clear(), "beyond the log"),
        (
            |restart| restart.snapshot.as_mut().unwrap().membership = membership(1..=3),
            "does not fit",
        ),
        (|restart| restart.applied = LogId::ZERO, "load the snapshot"),
        (
            |restart| restart.applied = LogId::new(4, 3),
            "does not contain",
        ),
        (
            |restart| restart.applied = LogId::new(6, 3),
            "beyond the log",
        ),
    ];

    for (mistake, expected_text) in mistakes {
        let mut restart = Restart::correct();
        mistake(&mut restart);

        let error = restart.run().expect_err(expected_text).to_string();
        assert!(
            error.contains(expected_text),
            "`{expected_text}` is missing in: {error}"
        );
    }
}
