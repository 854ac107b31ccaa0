//! Tests of the permissions that each part of a command needs.

use super::*;

/// The steps of transactions, and the grants that each needs.
fn steps() -> Vec<(&'static str, Step, &'static [&'static str])> {
    let key = || KeyRange::Key("/s".into());
    let keep = |keep_value, keep_lease, want_previous| Put {
        keep_value,
        keep_lease,
        want_previous,
        ..put("/s")
    };
    vec![
        ("put", Step::Put(put("/s")), &["w:/s"]),
        (
            "put with the previous value",
            Step::Put(keep(false, false, true)),
            &["w:/s", "r:/s"],
        ),
        (
            "put that keeps the value",
            Step::Put(keep(true, false, false)),
            &["w:/s", "r:/s"],
        ),
        (
            "put that keeps the lease",
            Step::Put(keep(false, true, false)),
            &["w:/s", "r:/s"],
        ),
        ("delete", Step::Delete(delete(key(), false)), &["w:/s"]),
        (
            "delete with previous values",
            Step::Delete(delete(key(), true)),
            &["w:/s", "r:/s"],
        ),
        (
            "delete a prefix",
            Step::Delete(delete(KeyRange::Prefix("/s".into()), false)),
            &["w:/s*"],
        ),
        ("get", Step::Get(Query::new(key())), &["r:/s"]),
        (
            "count to the last key",
            Step::Get(Query {
                count_only: true,
                ..Query::new(KeyRange::Range("/s".into(), None))
            }),
            &["r:*"],
        ),
    ]
}

/// Puts a step into transactions: in both branches, and nested.
fn within(step: &Step) -> Vec<Transaction> {
    let then = Transaction {
        then: vec![step.clone()],
        ..Transaction::default()
    };
    // Its conditions hold, so this branch does not run.
    let otherwise = Transaction {
        otherwise: vec![step.clone()],
        ..Transaction::default()
    };
    let nested = |inner: &Transaction, runs| {
        let inner = vec![Step::Transaction(inner.clone())];
        if runs {
            Transaction {
                then: inner,
                ..Transaction::default()
            }
        } else {
            Transaction {
                otherwise: inner,
                ..Transaction::default()
            }
        }
    };
    let deep = nested(&nested(&then, false), true);
    vec![
        nested(&then, true),
        nested(&otherwise, true),
        deep,
        then,
        otherwise,
    ]
}

/// Every operation on keys, with the grants that it needs.
fn operations() -> Vec<(String, Operation, Vec<&'static str>)> {
    let mut all = Vec::new();
    for (name, step, needs) in steps() {
        let alone = match &step {
            Step::Put(put) => Some(Operation::Put(put.clone(), vec![])),
            Step::Delete(delete) => Some(Operation::Delete(delete.clone(), vec![])),
            _ => None,
        };
        all.extend(alone.map(|operation| (name.to_owned(), operation, needs.to_vec())));
        for (number, transaction) in within(&step).into_iter().enumerate() {
            let name = format!("{name}, in transaction {number}");
            all.push((name, Operation::Transaction(transaction), needs.to_vec()));
        }
    }
    let fields = [
        Field::Value("x".into()),
        Field::CreateRevision(1),
        Field::ModRevision(1),
        Field::Version(1),
        Field::Lease(1),
    ];
    for field in fields {
        let name = format!("condition on {field:?}");
        let conditions = vec![Condition::new("/c", Relation::Equal, field)];
        let keys = KeyRange::Key("/s".into());
        let inner = Transaction {
            conditions: conditions.clone(),
            ..Transaction::default()
        };
        let nested = Transaction {
            otherwise: vec![Step::Transaction(inner.clone())],
            ..Transaction::default()
        };
        for (operation, needs) in [
            (
                Operation::Put(put("/s"), conditions.clone()),
                vec!["w:/s", "r:/c"],
            ),
            (
                Operation::Delete(delete(keys, false), conditions.clone()),
                vec!["w:/s", "r:/c"],
            ),
            (Operation::Transaction(inner), vec!["r:/c"]),
            (Operation::Transaction(nested), vec!["r:/c"]),
        ] {
            all.push((name.clone(), operation, needs));
        }
    }
    all
}

#[test]
fn a_command_needs_the_rights_to_all_of_its_parts() {
    for (name, operation, needs) in operations() {
        // The user may read and write everything around the needed keys.
        let others = ["rw:/a*", "rw:/t*"];
        let all: Vec<&str> = needs.iter().chain(&others).copied().collect();
        let allowed = Node::closed(&all).write("web", operation.clone());
        assert!(allowed.is_ok(), "{name}: {allowed:?}");
        assert!(Node::closed(&[]).write(ADMIN, operation.clone()).is_ok());
        for missing in &needs {
            let less: Vec<&str> = all
                .iter()
                .filter(|need| *need != missing)
                .copied()
                .collect();
            let mut answers = Vec::new();
            for exists in [false, true] {
                let mut node = Node::closed(&less);
                if exists {
                    for key in ["/s", "/c"] {
                        node.write(ADMIN, Operation::Put(put(key), vec![])).unwrap();
                    }
                }
                let before = node.backend.machine.revision();
                let refused = node.write("web", operation.clone());
                assert!(
                    is_forbidden(&refused),
                    "{name} without {missing}: {refused:?}"
                );
                assert_eq!(node.backend.machine.revision(), before, "{name}");
                answers.push(refused);
            }
            assert_eq!(
                answers[0], answers[1],
                "{name}: the refusal tells whether a key exists"
            );
        }
        for stranger in ["other", "stranger", ""] {
            let mut node = Node::closed(&all);
            // An unknown user gets no session. The leader's own commands have none either.
            let refused = node.backend.machine.execute_for(
                raft_core::Index(99),
                stranger.as_bytes(),
                &operation,
            );
            let refused = matches!(refused, CommandReply::Refused(Refusal::Forbidden(_)));
            assert!(refused, "{name}, by {stranger:?}");
        }
    }
}

/// A command of a client without TLS may be applied after authentication was enabled.
#[test]
fn after_closing_only_leaders_need_no_name() {
    let mut node = Node::closed(&[]);
    let own = |operation: Operation| {
        wire::encode_command(&Command {
            operation: Some(operation),
            ..Command::register_session()
        })
    };
    let expire = own(Operation::Expire(Expire {
        leases: vec![1],
        granted_until: 1,
    }));
    assert!(matches!(node.apply(&expire), CommandReply::Revoked(_)));
    let raise = own(Operation::SetClusterVersion(SetClusterVersion {
        version: 1,
        release: "1".into(),
    }));
    assert_eq!(node.apply(&raise), CommandReply::ClusterVersion(1));
    for operation in [
        Operation::Put(put("/a"), vec![]),
        Operation::Compact(Compact { revision: 1 }),
        Operation::SetAccess(SetAccess::new(1, &Access::default())),
    ] {
        let reply = node.apply(&own(operation));
        assert!(matches!(
            reply,
            CommandReply::Refused(Refusal::Forbidden(_))
        ));
    }
    for sequence in [0, 1] {
        let command = Command {
            sequence,
            ..Command::register_session()
        };
        let expired = Reply::Session(SessionReply::Expired);
        assert_eq!(node.apply_any(&wire::encode_command(&command)), expired);
    }
    // While authentication is disabled, only the access document is protected.
    let mut open = Node::open();
    let reply = open.apply(&own(Operation::Compact(Compact { revision: 1 })));
    assert!(matches!(reply, CommandReply::Compacted(_)));
}
