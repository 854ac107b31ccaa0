//! Long histories of the real store with many clients and lost responses. The order of execution
//! has to explain them, unless the store has one of several bugs.

use std::cell::RefCell;

use crate::linearizability_harness::store::{RealStore, RequestGenerator};
use crate::linearizability_harness::{HistoryPlan, Random, Run, run_clients};
use raft_kv_sim::linearizability::kv::{Input, Output, StoreModel};

/// A bug in the store.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Bug {
    None,
    /// Some reads return an old state.
    StaleRead,
    /// Some writes are acknowledged but not applied.
    LostWrite,
    /// Some writes are applied twice.
    AppliedTwice,
    /// Some reads return the value of another key.
    WrongKey,
}

/// Returns the run of the clients, and how often the bug had an effect.
fn run(
    random: &mut Random,
    plan: &HistoryPlan,
    requests: RequestGenerator,
    bug: Bug,
) -> (Run<Input, Output>, u64) {
    let store = RefCell::new(RealStore::new());
    let requests = RefCell::new(requests);
    let mut old: Vec<RealStore> = Vec::new();
    let mut visible_effects = 0;
    let mut chance = Random::new(random.below(u64::MAX));
    let ask = |random: &mut Random| {
        requests
            .borrow_mut()
            .random_request(random, store.borrow().revision())
    };
    let apply = |input: &Input, gets_response: bool| {
        let mut store = store.borrow_mut();
        old.push(store.clone());
        // Without a response or a read of the key, the bug has no visible effect.
        let strikes = gets_response
            && requests.borrow().next + 60 < plan.operations as u64
            && chance.percent(3);
        let write = matches!(input, Input::Write(_));
        match bug {
            Bug::StaleRead if strikes && !write => {
                let at = old.len().saturating_sub(150);
                // So old that no overlapping write can explain it.
                if old[at].revision() + 50 < store.revision() {
                    visible_effects += 1;
                    return old[at].apply(input);
                }
            }
            Bug::LostWrite if strikes && write => {
                let mut lost = store.clone();
                let output = lost.apply(input);
                visible_effects += u64::from(lost.revision() > store.revision());
                return output;
            }
            Bug::AppliedTwice if strikes && write => {
                let output = store.apply(input);
                let once = store.revision();
                store.apply(input);
                visible_effects += u64::from(store.revision() > once);
                return output;
            }
            Bug::WrongKey if strikes && !write => {
                let mut output = store.apply(input);
                if let Output::Read { reply, .. } = &mut output
                    && let Some(kv) = reply.kvs.first_mut()
                    && !kv.value.is_empty()
                {
                    kv.value = "of another key".into();
                    visible_effects += 1;
                }
                return output;
            }
            _ => {}
        }
        store.apply(input)
    };
    let run = run_clients(random, plan, ask, apply);
    (run, visible_effects)
}

fn request_generator(keys: u64, ranges_percent: u64, unique_values: bool) -> RequestGenerator {
    RequestGenerator {
        keys,
        ranges_percent,
        unique_values,
        next: 0,
    }
}

fn plan(operations: usize) -> HistoryPlan {
    HistoryPlan {
        clients: 8,
        operations,
        unknown_percent: 5,
    }
}

fn for_each_workload(mut run: impl FnMut(u64, RequestGenerator)) {
    for seed in xtask_testing::seeds(0..2) {
        for keys in [1, 3, 40] {
            for ranges_percent in [0, 20] {
                for unique_values in [true, false] {
                    run(seed, request_generator(keys, ranges_percent, unique_values));
                }
            }
        }
    }
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn histories_of_the_real_store_are_linearizable() {
    for_each_workload(|seed, requests| {
        let (run, _) = run(&mut Random::new(seed), &plan(250), requests, Bug::None);
        assert_eq!(run.check_order(&StoreModel), Ok(()), "seed {seed}");
    });
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn checker_detects_stale_reads_and_lost_or_repeated_writes() {
    for bug in [
        Bug::StaleRead,
        Bug::LostWrite,
        Bug::AppliedTwice,
        Bug::WrongKey,
    ] {
        let mut visible_effects = 0;
        for_each_workload(|seed, requests| {
            let (run, times) = run(&mut Random::new(seed), &plan(400), requests, bug);
            let checked = run.check_order(&StoreModel);
            assert_eq!(checked.is_err(), times > 0, "{bug:?} {seed}: {checked:?}");
            visible_effects += u64::from(times > 0);
        });
        assert!(
            visible_effects > 12,
            "{bug:?} shows in only {visible_effects} histories"
        );
    }
}
