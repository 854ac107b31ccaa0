//! Histories of the real store with transactions and leases. The order of execution has to explain
//! them, unless the store executes only a part of a transaction, or ignores fencing tokens.

use std::cell::RefCell;

use bytes::Bytes;
use raft_kv_api::{
    Condition, Delete, Field, Grant, KeyRange, LeaseRequest, Operation, Put, Query, Relation,
    Revision, Step, Transaction,
};
use raft_kv_sim::linearizability::kv::{History, Input, Output, StoreModel};
use raft_kv_sim::linearizability::{Outcome, check_order};

use crate::linearizability_harness::store::RealStore;
use crate::linearizability_harness::{HistoryPlan, Random, Run, run_clients};

/// A bug in the store.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Bug {
    None,
    /// Some transactions skip their last step, but have its reply.
    HalfATransaction,
    /// Some writes with an old fencing token are executed.
    IgnoresTokens,
}

fn key(random: &mut Random) -> Bytes {
    format!("k{}", random.below(4)).into()
}

fn condition(random: &mut Random, newest: Revision) -> Condition {
    let key = key(random);
    let near = newest.saturating_sub(random.below(6));
    match random.below(4) {
        0 => Condition::absent(key),
        1 => Condition::mod_revision(key, near),
        2 => Condition::new(key, Relation::Less, Field::CreateRevision(near)),
        _ => Condition::new(key, Relation::Greater, Field::Version(random.below(3))),
    }
}

fn step(random: &mut Random, value: &str, newest: Revision) -> Step {
    let keys = match random.below(3) {
        0 => KeyRange::Prefix("k".into()),
        _ => KeyRange::Key(key(random)),
    };
    match random.below(6) {
        0..=2 => Step::Put(Put {
            key: key(random),
            value: value.to_owned().into(),
            lease: 0,
            want_previous: random.percent(30),
            ..Put::default()
        }),
        3 => Step::Delete(Delete {
            keys,
            want_previous: random.percent(30),
        }),
        4 => Step::Transaction(Transaction {
            conditions: vec![condition(random, newest)],
            then: vec![step(random, &format!("{value}c"), newest)],
            otherwise: vec![step(random, &format!("{value}d"), newest)],
        }),
        _ => Step::Get(Query::new(keys)),
    }
}

/// The leases 2 and 3 are granted by the first entries after the session.
fn random_request(random: &mut Random, number: u64, newest: Revision) -> Input {
    let token = newest.saturating_sub(random.below(8)).max(1);
    let holds = Condition::create_revision("k0", token);
    if number < 2 {
        return Input::Write(Operation::Grant(Grant {
            ttl_ms: 1000,
            lease: number + 2,
        }));
    }
    match random.below(12) {
        0..=4 => {
            let holds = random.percent(20).then_some(holds);
            let mut conditions: Vec<Condition> = (0..random.below(3))
                .map(|_| condition(random, newest))
                .collect();
            conditions.extend(holds);
            let steps = |random: &mut Random, branch: &str| {
                let steps = 1 + random.below(3);
                (0..steps)
                    .map(|at| step(random, &format!("{number}{branch}{at}"), newest))
                    .collect()
            };
            Input::Write(Operation::Transaction(Transaction {
                conditions,
                then: steps(random, "a"),
                otherwise: steps(random, "b"),
            }))
        }
        5..=7 => Input::Write(Operation::Put(
            Put {
                key: key(random),
                value: format!("{number}").into(),
                lease: random.below(4),
                want_previous: false,
                ..Put::default()
            },
            vec![holds],
        )),
        8 | 9 => Input::Lease(LeaseRequest::Info {
            lease: 2 + random.below(2),
            after: Bytes::new(),
        }),
        _ => Input::Read(Query::new(KeyRange::Prefix("k".into()))),
    }
}

/// Returns the run of the clients, and how often the bug had an effect.
fn run(seed: u64, clients: usize, unknown_percent: u64, bug: Bug) -> (Run<Input, Output>, u64) {
    let mut random = Random::new(seed);
    let mut chance = Random::new(random.below(u64::MAX));
    let store = RefCell::new(RealStore::new());
    let number = RefCell::new(0);
    let mut visible_effects = 0;
    let plan = HistoryPlan {
        clients,
        operations: 220,
        unknown_percent,
    };
    let next = |random: &mut Random| {
        let number = number.replace_with(|number| *number + 1);
        random_request(random, number, store.borrow().revision())
    };
    let apply = |input: &Input, gets_response: bool| {
        let mut store = store.borrow_mut();
        let strikes = bug != Bug::None && gets_response && chance.percent(30);
        let mut other = store.clone();
        let response = other.apply(input);
        match (bug, input) {
            (Bug::HalfATransaction, Input::Write(Operation::Transaction(whole))) if strikes => {
                let mut half = whole.clone();
                half.then.pop();
                half.otherwise.pop();
                store.apply(&Input::Write(Operation::Transaction(half)));
                let all = Input::Read(Query::new(KeyRange::Prefix("k".into())));
                visible_effects += u64::from(store.apply(&all) != other.apply(&all));
                response
            }
            (
                Bug::IgnoresTokens,
                Input::Write(Operation::Put(
                    Put {
                        key, value, lease, ..
                    },
                    _,
                )),
            ) if strikes => {
                let anyway = store.apply(&Input::Write(Operation::Put(
                    Put {
                        key: key.clone(),
                        value: value.clone(),
                        lease: *lease,
                        want_previous: false,
                        ..Put::default()
                    },
                    Vec::new(),
                )));
                visible_effects += u64::from(anyway != response);
                anyway
            }
            _ => store.apply(input),
        }
    };
    let done = run_clients(&mut random, &plan, next, apply);
    // A client normally cannot use a lease whose grant had no response. But these clients guess the
    // ids of leases.
    let has_pending_grant = done.history.operations().any(|operation| {
        let grant = matches!(operation.input, Input::Write(Operation::Grant(_)));
        grant && operation.output().is_none()
    });
    if has_pending_grant {
        run(seed + 1000, clients, unknown_percent, bug)
    } else {
        (done, visible_effects)
    }
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn store_histories_with_transactions_and_leases_are_linearizable() {
    for seed in xtask_testing::seeds(0..30) {
        let (run, _) = run(seed, 5, 3, Bug::None);
        assert_eq!(run.check_order(&StoreModel), Ok(()), "seed {seed}");
    }
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn checker_detects_partial_transactions_and_ignored_fencing_tokens() {
    for bug in [Bug::HalfATransaction, Bug::IgnoresTokens] {
        let mut shows = 0;
        let mut found = 0;
        for seed in 0..30 {
            let (run, visible_effects) = run(seed, 5, 3, bug);
            let checked = run.check_order(&StoreModel);
            assert!(
                visible_effects > 0 || checked.is_ok(),
                "{seed}: {checked:?}"
            );
            shows += u64::from(visible_effects > 0);
            found += u64::from(checked.is_err());
        }
        assert!(
            shows > 20 && found * 100 >= shows * 95,
            "{bug:?}: {found} of {shows}"
        );
    }
}

/// With one client, the order is known. It explains the history, but not if a response is replaced.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn check_order_accepts_the_execution_order_and_rejects_a_wrong_response() {
    for seed in 0..30 {
        let (run, _) = run(seed, 1, 0, Bug::None);
        let mut order: Vec<_> = run.history.operations().collect();
        check_order(&StoreModel, &order).unwrap();
        let position = order.len() / 2;
        let mut wrong = order[position].clone();
        if let (Outcome::Returned { output, .. }, Some(other)) =
            (&mut wrong.outcome, order[10].output())
        {
            *output = other.clone();
        }
        let differs = wrong.output() != order[position].output();
        order[position] = &wrong;
        assert_eq!(check_order(&StoreModel, &order).is_err(), differs);
    }
}

/// An order that contradicts the times explains nothing.
#[test]
fn check_order_rejects_an_order_that_contradicts_real_time() {
    let put = |value: &str| {
        Input::Write(Operation::Put(
            Put {
                key: "k".into(),
                value: value.to_owned().into(),
                lease: 0,
                want_previous: false,
                ..Put::default()
            },
            Vec::new(),
        ))
    };
    let mut store = RealStore::new();
    let mut history = History::new();
    let one = put("1");
    let other = put("2");
    let first = store.apply(&one);
    let second = store.apply(&other);
    let late = history.invoke(1, one, 20);
    history.complete(late, first, 30);
    let early = history.invoke(2, other, 0);
    history.complete(early, second, 10);
    let late = history.operation(late).unwrap();
    let early = history.operation(early).unwrap();
    let violation = check_order(&StoreModel, &[late, early]).unwrap_err();
    assert!(
        violation.reason.contains("started only at 20"),
        "{violation}"
    );
}
