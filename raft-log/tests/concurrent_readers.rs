//! Readers next to the writer, on real files. Each read returns the log as it was acknowledged at
//! one moment between call and return, while segments are created, truncated, compacted and
//! recycled.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, RwLock};

use crate::common::record_in_term;
use raft_log::{Batch, Log, Options, ReadError, Reader};

const COMMITS: u64 = 400;

/// The log at one moment: the last compacted index, and the terms of the records after it.
#[derive(Clone, Debug, Default)]
struct State {
    compacted: u64,
    terms: Vec<u64>,
}

impl State {
    fn last(&self) -> u64 {
        self.compacted + self.terms.len() as u64
    }
}

/// All states so far. A state is added before readers can see it. `acknowledged` is the last state
/// that readers must see.
#[derive(Default)]
struct History {
    states: RwLock<Vec<Arc<State>>>,
    acknowledged: AtomicU64,
    over: AtomicBool,
}

fn payload(index: u64, term: u64) -> Vec<u8> {
    let len = [40, 3000, 0, 700][index as usize % 4];
    let word = (index << 20 | term).to_le_bytes();
    word.into_iter().cycle().take(len).collect()
}

/// Appends, truncates and compacts, and records each state before and after it is durable.
fn write(log: &mut Log, history: &History) {
    let mut rng = fastrand::Rng::with_seed(7);
    let mut state = State::default();
    for nth in 1..=COMMITS {
        let term = 1 + nth / 10;
        let compact = rng.u8(..25) == 0;
        let keep = match rng.u8(..6) {
            0 => state.terms.len() - rng.usize(..9).min(state.terms.len()),
            _ => state.terms.len(),
        };
        if compact {
            let count = rng.usize(..=state.terms.len());
            state.terms.drain(..count);
            state.compacted += count as u64;
        } else {
            state.terms.truncate(keep);
        }
        let from = state.last() + 1;
        if !compact {
            let count = rng.usize(1..=6);
            state.terms.resize(state.terms.len() + count, term);
        }
        history
            .states
            .write()
            .unwrap()
            .push(Arc::new(state.clone()));
        if compact {
            log.compact(state.compacted).unwrap();
        } else {
            let payloads: Vec<_> = (from..=state.last())
                .map(|index| payload(index, term))
                .collect();
            let vote = nth.to_le_bytes();
            let mut batch = Batch::new();
            batch.metadata(&vote).truncate_from(from);
            for (index, payload) in (from..).zip(&payloads) {
                batch.append(record_in_term(index, term, payload));
            }
            log.commit(&batch).unwrap();
        }
        history.acknowledged.store(nth, Ordering::SeqCst);
    }
}

/// Reads until the writer has finished. Returns the number of successful reads.
fn read(reader: &Reader, history: &History, seed: u64) -> u64 {
    let mut rng = fastrand::Rng::with_seed(seed);
    let mut reads = 0;
    while !history.over.load(Ordering::SeqCst) {
        let before = history.acknowledged.load(Ordering::SeqCst) as usize;
        let near = history.states.read().unwrap()[before].clone();
        let from = near.compacted + rng.u64(..near.terms.len() as u64 + 6);
        let budget = [0, 5000, 200_000][rng.usize(..3)];
        let result = reader.read(from, budget);
        let states = history.states.read().unwrap()[before..].to_vec();
        let fits: Box<dyn Fn(&State) -> bool> = match &result {
            Ok(records) => {
                reads += 1;
                assert!(!records.is_empty());
                for (record, index) in records.iter().zip(from..) {
                    assert_eq!(record.index, index);
                    assert_eq!(
                        record.payload,
                        payload(index, record.term),
                        "record {index}"
                    );
                }
                let terms: Vec<u64> = records.iter().map(|record| record.term).collect();
                Box::new(move |state| {
                    let start = from.checked_sub(state.compacted + 1);
                    start.is_some_and(|start| {
                        state
                            .terms
                            .get(start as usize..start as usize + terms.len())
                            == Some(&terms)
                    })
                })
            }
            Err(ReadError::Compacted { .. }) => Box::new(|state| from <= state.compacted),
            Err(ReadError::BeyondEnd { .. }) => Box::new(|state| from > state.last()),
            Err(error) => panic!("{error}"),
        };
        assert!(
            states.iter().any(|state| fits(state)),
            "read {from}: {:?} is in none of {states:?}",
            result.map(|records| records
                .iter()
                .map(|record| (record.index, record.term))
                .collect::<Vec<_>>())
        );
    }
    reads
}

/// The state in memory must never be ahead of the disk.
#[test]
fn concurrent_readers_see_only_acknowledged_log_states() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = Options::new("concurrent");
    options.segment_bytes = 32 * 1024;
    let (mut log, _) = Log::open(dir.path(), options.clone()).unwrap();
    let history = History::default();
    history.states.write().unwrap().push(Arc::default());
    let reads: u64 = std::thread::scope(|scope| {
        let readers: Vec<_> = [11, 12, 13]
            .map(|seed| {
                let reader = log.reader();
                let history = &history;
                scope.spawn(move || read(&reader, history, seed))
            })
            .into();
        // Lets the readers end also if the writer fails.
        let written =
            std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| write(&mut log, &history)));
        history.over.store(true, Ordering::SeqCst);
        written.unwrap();
        readers
            .into_iter()
            .map(|reader| reader.join().unwrap())
            .sum()
    });
    let counters = log.counters();
    println!(
        "{reads} reads beside {COMMITS} commits in {} segments",
        counters.rotations + 1
    );
    assert!(counters.rotations > 25 && reads > 100);
    log.close().unwrap();
    let (log, _) = Log::open(dir.path(), options).unwrap();
    let last = history.states.read().unwrap().last().unwrap().clone();
    assert_eq!(
        (log.first_index(), log.last_index()),
        (last.compacted + 1, last.last())
    );
}
