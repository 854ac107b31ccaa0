//! Tests of the permissions that each part of a command needs.

use super::*;

/// The steps of transactions, and the grants that each needs.
fn steps_with_needed_grants() -> Vec<(&'static str, Step, &'static [&'static str])> {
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
fn transactions_containing(step: &Step) -> Vec<Transaction> {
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
fn operations_with_needed_grants() -> Vec<(String, Operation, Vec<&'static str>)> {
    let mut all = Vec::new();
    for (name, step, needs) in steps_with_needed_grants() {
        let alone = match &step {
            Step::Put(put) => Some(Operation::Put(put.clone(), vec![])),
            Step::Delete(delete) => Some(Operation::Delete(delete.clone(), vec![])),
            _ => None,
        };
        all.extend(alone.map(|operation| (name.to_owned(), operation, needs.to_vec())));
        for (number, transaction) in transactions_containing(&step).into_iter().enumerate() {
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
fn command_needs_permissions_for_all_its_steps_and_conditions() {
    for (name, operation, needs) in operations_with_needed_grants() {
        // The user may read and write everything around the needed keys.
        let others = ["rw:/a*", "rw:/t*"];
        let all: Vec<&str> = needs.iter().chain(&others).copied().collect();
        let allowed = Node::with_auth_enabled(&all).write("web", operation.clone());
        assert!(allowed.is_ok(), "{name}: {allowed:?}");
        assert!(
            Node::with_auth_enabled(&[])
                .write(ADMIN, operation.clone())
                .is_ok()
        );
        for missing in &needs {
            let less: Vec<&str> = all
                .iter()
                .filter(|need| *need != missing)
                .copied()
                .collect();
            let mut replies = Vec::new();
            for exists in [false, true] {
                let mut node = Node::with_auth_enabled(&less);
                if exists {
                    for key in ["/s", "/c"] {
                        node.write(ADMIN, Operation::Put(put(key), vec![])).unwrap();
                    }
                }
                let before = node.backend.machine.revision();
                let rejected = node.write("web", operation.clone());
                assert!(
                    is_forbidden(&rejected),
                    "{name} without {missing}: {rejected:?}"
                );
                assert_eq!(node.backend.machine.revision(), before, "{name}");
                replies.push(rejected);
            }
            assert_eq!(
                replies[0], replies[1],
                "{name}: the refusal tells whether a key exists"
            );
        }
        for outsider in ["other", "stranger", ""] {
            let mut node = Node::with_auth_enabled(&all);
            // An unknown user gets no session. The leader's own commands have none either.
            let rejected = node.backend.machine.execute_as_user(
                raft_core::Index(99),
                outsider.as_bytes(),
                &operation,
            );
            let rejected = matches!(rejected, CommandReply::Rejected(Rejection::Forbidden(_)));
            assert!(rejected, "{name}, by {outsider:?}");
        }
    }
}

/// A command of a client without TLS may be applied after authentication was enabled.
#[test]
fn with_auth_enabled_only_internal_leader_commands_need_no_user() {
    let mut node = Node::with_auth_enabled(&[]);
    let own = |operation: Operation| {
        wire::encode_command(&Command {
            operation: Some(operation),
            ..Command::register_session()
        })
    };
    let expire = own(Operation::Expire(Expire {
        leases: vec![1],
        granted_until_index: 1,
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
            CommandReply::Rejected(Rejection::Forbidden(_))
        ));
    }
    for sequence in [0, 1] {
        let command = Command {
            sequence,
            ..Command::register_session()
        };
        let expired = Reply::Session(SessionReply::Expired);
        assert_eq!(
            node.apply_for_any_reply(&wire::encode_command(&command)),
            expired
        );
    }
    // While authentication is disabled, only the access document is protected.
    let mut open = Node::with_auth_disabled();
    let reply = open.apply(&own(Operation::Compact(Compact { revision: 1 })));
    assert!(matches!(reply, CommandReply::Compacted(_)));
}
