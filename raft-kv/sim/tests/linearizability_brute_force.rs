//! Compares the checker with a simple one that tries every order, on random small histories.

use std::cell::RefCell;

use crate::linearizability_harness::models::{Cas, Counter, Lock, Machine, ModelOf, Register};
use crate::linearizability_harness::store::{RealStore, RequestGenerator, same_kind, tampered};
use crate::linearizability_harness::{HistoryPlan, Random, brute_force, mutated, run_clients};
use raft_kv_sim::linearizability::{History, Verdict, check, kv};

/// More steps than any history of this size takes.
const SEARCH_STEPS_MAX: u64 = 1_000_000;

fn is_conclusively_linearizable(verdict: &Verdict) -> bool {
    assert!(
        !matches!(verdict, Verdict::Inconclusive { .. }),
        "{verdict}"
    );
    verdict.is_linearizable()
}

/// The number of linearizable and other histories.
#[derive(Default, Debug)]
struct Tally {
    linearizable: u64,
    not_linearizable: u64,
}

impl Tally {
    fn count(&mut self, is_linearizable: bool) {
        *(if is_linearizable {
            &mut self.linearizable
        } else {
            &mut self.not_linearizable
        }) += 1;
    }

    fn assert_both(&self, at_least: u64) {
        assert!(
            self.linearizable >= at_least && self.not_linearizable >= at_least,
            "{self:?}"
        );
    }
}

/// Returns a history with random times and responses. Each response is one that the machine can
/// give.
fn random_history<M: Machine>(random: &mut Random) -> History<M::Input, M::Output> {
    let mut history = History::new();
    let mut state = M::State::default();
    for client in 0..1 + random.below(7) {
        let input = M::random_input(random);
        let invoked = random.below(12);
        let output = M::execute(&mut state, &input);
        let id = history.invoke(client, input, invoked);
        if !random.percent(20) {
            history.complete(id, output, invoked + random.below(6));
        }
    }
    history
}

fn small_plan(random: &mut Random) -> HistoryPlan {
    HistoryPlan {
        clients: 1 + random.below(4) as usize,
        operations: 1 + random.below(7) as usize,
        unknown_percent: 20,
    }
}

fn assert_agrees_with_brute_force<M: Machine>(seed: u64) {
    let random = &mut Random::new(seed);
    let mut tally = Tally::default();
    let compare = |history: &History<M::Input, M::Output>| {
        let expected = brute_force(&ModelOf(M::default()), history);
        let verdict = check(&ModelOf(M::default()), history, SEARCH_STEPS_MAX);
        assert_eq!(
            is_conclusively_linearizable(&verdict),
            expected,
            "{history:#?}\n{verdict}"
        );
        expected
    };
    for _ in 0..8000 {
        tally.count(compare(&random_history::<M>(random)));
        let mut state = M::State::default();
        let plan = small_plan(random);
        let original = run_clients(random, &plan, M::random_input, |input, _| {
            M::execute(&mut state, input)
        })
        .history;
        assert!(compare(&original), "{original:#?}");
        tally.count(compare(&mutated(random, &original, |_, _| true)));
    }
    tally.assert_both(1000);
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn checker_agrees_with_brute_force_on_a_register() {
    assert_agrees_with_brute_force::<Register>(1);
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn checker_agrees_with_brute_force_on_compare_and_swap() {
    assert_agrees_with_brute_force::<Cas>(2);
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn checker_agrees_with_brute_force_on_a_counter() {
    assert_agrees_with_brute_force::<Counter>(3);
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn checker_agrees_with_brute_force_on_a_lock() {
    assert_agrees_with_brute_force::<Lock>(4);
}

/// Calls `each` with histories of the real store, both unchanged and tampered with.
fn store_histories(ranges_percent: u64, mut each: impl FnMut(&kv::History, bool)) {
    let random = &mut Random::new(5);
    for round in 0..2000 {
        let mut asks = RequestGenerator {
            keys: 1 + random.below(2),
            ranges_percent,
            unique_values: round % 2 == 0,
            next: 0,
        };
        let store = RefCell::new(RealStore::new());
        let plan = small_plan(random);
        let original = run_clients(
            random,
            &plan,
            |random| asks.random_request(random, store.borrow().revision()),
            |input, _| store.borrow_mut().apply(input),
        )
        .history;
        each(&original, true);
        let mut changed = tampered(random, &original);
        each(&changed, false);
        for _ in 0..2 {
            changed = mutated(random, &changed, same_kind);
            each(&changed, false);
        }
    }
}

/// Uses histories with and without operations on ranges.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn checker_agrees_with_brute_force_on_the_key_value_store() {
    for ranges_percent in [0, 50] {
        let mut tally = Tally::default();
        store_histories(ranges_percent, |history, untouched| {
            let expected = brute_force(&kv::StoreModel, history);
            assert!(expected || !untouched, "{history:#?}");
            let verdict = check(&kv::StoreModel, history, SEARCH_STEPS_MAX);
            assert_eq!(
                is_conclusively_linearizable(&verdict),
                expected,
                "{history:#?}\n{verdict}"
            );
            tally.count(expected);
        });
        tally.assert_both(1000);
    }
}
