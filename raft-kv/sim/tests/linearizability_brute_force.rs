//! Compares the checker with a simple one that tries every order, on random small histories.

use std::cell::RefCell;

use crate::linearizability_harness::models::{Cas, Counter, Lock, Machine, Of, Register};
use crate::linearizability_harness::store::{Asks, RealStore, same_kind, tampered};
use crate::linearizability_harness::{Plan, Random, brute_force, mutated, run_clients};
use raft_kv_sim::linearizability::{History, Verdict, check, kv};

/// More steps than any history of this size takes.
const ENOUGH: u64 = 1_000_000;

fn is_good(verdict: &Verdict) -> bool {
    assert!(
        !matches!(verdict, Verdict::Inconclusive { .. }),
        "{verdict}"
    );
    verdict.is_linearizable()
}

/// The number of linearizable and other histories.
#[derive(Default, Debug)]
struct Tally {
    good: u64,
    bad: u64,
}

impl Tally {
    fn count(&mut self, good: bool) {
        *(if good { &mut self.good } else { &mut self.bad }) += 1;
    }

    fn assert_both(&self, at_least: u64) {
        assert!(self.good >= at_least && self.bad >= at_least, "{self:?}");
    }
}

/// Returns a history with random times and responses. Each response is one that the machine can
/// give.
fn any_history<M: Machine>(random: &mut Random) -> History<M::Input, M::Output> {
    let mut history = History::new();
    let mut state = M::State::default();
    for client in 0..1 + random.below(7) {
        let input = M::any(random);
        let invoked = random.below(12);
        let output = M::carry_out(&mut state, &input);
        let id = history.invoke(client, input, invoked);
        if !random.percent(20) {
            history.complete(id, output, invoked + random.below(6));
        }
    }
    history
}

fn small_plan(random: &mut Random) -> Plan {
    Plan {
        clients: 1 + random.below(4) as usize,
        operations: 1 + random.below(7) as usize,
        unknown_percent: 20,
    }
}

fn agrees<M: Machine>(seed: u64) {
    let random = &mut Random::new(seed);
    let mut tally = Tally::default();
    let compare = |history: &History<M::Input, M::Output>| {
        let expected = brute_force(&Of(M::default()), history);
        let verdict = check(&Of(M::default()), history, ENOUGH);
        assert_eq!(is_good(&verdict), expected, "{history:#?}\n{verdict}");
        expected
    };
    for _ in 0..8000 {
        tally.count(compare(&any_history::<M>(random)));
        let mut state = M::State::default();
        let plan = small_plan(random);
        let good = run_clients(random, &plan, M::any, |input, _| {
            M::carry_out(&mut state, input)
        })
        .history;
        assert!(compare(&good), "{good:#?}");
        tally.count(compare(&mutated(random, &good, |_, _| true)));
    }
    tally.assert_both(1000);
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn a_register() {
    agrees::<Register>(1);
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn a_compare_and_swap() {
    agrees::<Cas>(2);
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn a_counter() {
    agrees::<Counter>(3);
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn a_lock() {
    agrees::<Lock>(4);
}

/// Calls `each` with histories of the real store, both unchanged and tampered with.
fn store_histories(ranges_percent: u64, mut each: impl FnMut(&kv::History, bool)) {
    let random = &mut Random::new(5);
    for round in 0..2000 {
        let mut asks = Asks {
            keys: 1 + random.below(2),
            ranges_percent,
            unique_values: round % 2 == 0,
            next: 0,
        };
        let store = RefCell::new(RealStore::new());
        let plan = small_plan(random);
        let good = run_clients(
            random,
            &plan,
            |random| asks.any(random, store.borrow().revision()),
            |input, _| store.borrow_mut().apply(input),
        )
        .history;
        each(&good, true);
        let mut bad = tampered(random, &good);
        each(&bad, false);
        for _ in 0..2 {
            bad = mutated(random, &bad, same_kind);
            each(&bad, false);
        }
    }
}

/// Uses histories with and without operations on ranges.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn the_whole_store() {
    for ranges_percent in [0, 50] {
        let mut tally = Tally::default();
        store_histories(ranges_percent, |history, untouched| {
            let expected = brute_force(&kv::StoreModel, history);
            assert!(expected || !untouched, "{history:#?}");
            let verdict = check(&kv::StoreModel, history, ENOUGH);
            assert_eq!(is_good(&verdict), expected, "{history:#?}\n{verdict}");
            tally.count(expected);
        });
        tally.assert_both(1000);
    }
}
