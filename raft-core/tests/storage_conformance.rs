//! The conformance suite accepts a correct storage, and finds the usual mistakes. `Raft::open`
//! starts a node on such a storage.

use std::cell::{RefCell, RefMut};
use std::collections::BTreeMap;
use std::panic::catch_unwind;

use raft_core::*;

use crate::harness::{CLUSTER, identity, member, membership};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Mistake {
    KeepsFirstIdentity,
    ForgetsVote,
    ForgetsClaim,
    ErasesHardState,
    OverwritesWithoutTruncating,
    KeepsReplacedLog,
    ClearsLogAtEachSnapshot,
    CompactsTooMuch,
    LoadsOnlyCommitted,
    LoadsWithoutPayloads,
    LoadsNoSnapshot,
    SortsIndexesAsText,
    TakesEmptyCommandForNoop,
    FetchesTooFar,
    FetchesAcrossGap,
    LoadsNewestState,
    SortsIndexesLittleEndian,
    LoadsOnePage,
    TakesEmptyLogForNew,
    DeletesLaterStates,
    IgnoresEntriesBesideSnapshot,
    StoresSnapshotOnlyWithHardState,
    SharesKeysBetweenGroups,
}
use Mistake::*;

/// The content of an ordered key-value engine.
#[derive(Default)]
struct Tables {
    identity: Option<Identity>,
    hard_state: Option<HardState>,
    snapshot: Option<Snapshot>,
    states: BTreeMap<Index, Vec<u8>>,
    log: BTreeMap<Index, Entry>,
}

struct Engine<'a> {
    tables: RefMut<'a, Tables>,
    mistake: Option<Mistake>,
}

impl Storage for Engine<'_> {
    type Error = RecoverError;

    fn load(&mut self) -> Result<Option<Recovered>, RecoverError> {
        let Some(mut hard_state) = self.tables.hard_state else {
            return Ok(None);
        };
        let mut snapshot = self.tables.snapshot.clone();
        let mut log: Vec<Entry> = self.tables.log.values().cloned().collect();

        match self.mistake {
            Some(SortsIndexesLittleEndian) => {
                log.sort_by_key(|entry| entry.id.index.0.to_le_bytes());
            }
            Some(LoadsOnePage) => log.truncate(1024),
            Some(TakesEmptyLogForNew) if log.is_empty() && snapshot.is_none() => return Ok(None),
            Some(ForgetsVote) => hard_state.voted_for = None,
            Some(ForgetsClaim) => hard_state.claim = None,
            Some(LoadsNoSnapshot) => snapshot = None,
            Some(LoadsOnlyCommitted) => log.retain(|entry| entry.id.index <= hard_state.commit),
            Some(LoadsWithoutPayloads) => log
                .iter_mut()
                .skip(1)
                .for_each(|entry| entry.payload = Payload::Noop),
            Some(SortsIndexesAsText) => log.sort_by_key(|entry| entry.id.index.to_string()),
            _ => {}
        }

        let mut recovered = Recovered::new(self.tables.identity.unwrap(), hard_state, snapshot);
        log.iter().try_for_each(|entry| recovered.push(entry))?;
        Ok(Some(recovered))
    }

    fn save_identity(&mut self, identity: Identity) -> Result<(), RecoverError> {
        if self.mistake != Some(KeepsFirstIdentity) || self.tables.identity.is_none() {
            self.tables.identity = Some(identity);
        }
        Ok(())
    }

    fn persist(&mut self, job: &PersistJob) -> Result<(), RecoverError> {
        let tables = &mut *self.tables;
        let mut job = job.clone();
        match self.mistake {
            Some(DeletesLaterStates) => {
                if let Some(snapshot) = &job.snapshot {
                    tables
                        .states
                        .retain(|index, _| *index == snapshot.last.index);
                }
            }
            Some(IgnoresEntriesBesideSnapshot) if job.snapshot.is_some() && !job.replaces_log => {
                job.entries = Vec::new().into();
            }
            Some(StoresSnapshotOnlyWithHardState) if job.hard_state.is_none() => {
                job.snapshot = None;
            }
            Some(ErasesHardState) => tables.hard_state = None,
            Some(OverwritesWithoutTruncating) => job.truncate_from = None,
            Some(KeepsReplacedLog) => job.replaces_log = false,
            Some(ClearsLogAtEachSnapshot) => job.replaces_log = job.snapshot.is_some(),
            _ => {}
        }

        tables.hard_state = job.hard_state.or(tables.hard_state);
        tables.snapshot = job.snapshot.or(tables.snapshot.take());
        if job.replaces_log {
            tables.log.clear();
        }
        if let Some(from) = job.truncate_from {
            tables.log.split_off(&from);
        }
        for mut entry in job.entries {
            if self.mistake == Some(TakesEmptyCommandForNoop) && entry.payload.len_bytes() == 0 {
                entry.payload = Payload::Noop;
            }
            tables.log.insert(entry.id.index, entry);
        }
        Ok(())
    }

    fn fetch(&mut self, job: &FetchJob) -> Result<Vec<Entry>, RecoverError> {
        let log = &self.tables.log;
        if !log.contains_key(&job.from) && self.mistake != Some(FetchesAcrossGap) {
            return Ok(Vec::new());
        }
        let to = job.to.plus((self.mistake == Some(FetchesTooFar)).into());
        Ok(log
            .range(job.from..=to)
            .map(|(_, entry)| entry.clone())
            .collect())
    }

    fn compact(&mut self, up_to: LogId) -> Result<(), RecoverError> {
        let up_to = up_to
            .index
            .plus((self.mistake == Some(CompactsTooMuch)).into());
        self.tables.log.retain(|index, _| *index > up_to);
        Ok(())
    }

    fn save_snapshot(&mut self, snapshot: &Snapshot, state: &[u8]) -> Result<(), RecoverError> {
        self.tables
            .states
            .insert(snapshot.last.index, state.to_vec());
        Ok(())
    }

    fn load_snapshot(&mut self, last: LogId) -> Result<Option<Vec<u8>>, RecoverError> {
        let states = &self.tables.states;
        if self.mistake == Some(LoadsNewestState) {
            return Ok(states.values().next_back().cloned());
        }
        Ok(states.get(&last.index).cloned())
    }
}

fn check(mistake: Option<Mistake>) {
    let groups: [RefCell<Tables>; 16] = Default::default();
    conformance::check(|mut group| {
        if mistake == Some(SharesKeysBetweenGroups) {
            group = 1;
        }
        let tables = groups[group as usize].borrow_mut();
        Ok(Engine { tables, mistake })
    });
}

#[test]
fn correct_storage_passes_the_conformance_suite() {
    check(None);
}

#[test]
fn conformance_suite_detects_each_storage_mistake() {
    for mistake in [
        KeepsFirstIdentity,
        ForgetsVote,
        ForgetsClaim,
        ErasesHardState,
        OverwritesWithoutTruncating,
        KeepsReplacedLog,
        ClearsLogAtEachSnapshot,
        CompactsTooMuch,
        LoadsOnlyCommitted,
        LoadsWithoutPayloads,
        LoadsNoSnapshot,
        SortsIndexesAsText,
        TakesEmptyCommandForNoop,
        FetchesTooFar,
        FetchesAcrossGap,
        LoadsNewestState,
        SortsIndexesLittleEndian,
        LoadsOnePage,
        TakesEmptyLogForNew,
        DeletesLaterStates,
        IgnoresEntriesBesideSnapshot,
        StoresSnapshotOnlyWithHardState,
        SharesKeysBetweenGroups,
    ] {
        let Err(panic) = catch_unwind(|| check(Some(mistake))) else {
            panic!("the suite has missed {mistake:?}");
        };
        let message = panic.downcast::<String>().unwrap();
        assert!(
            message.starts_with("storage of group"),
            "{mistake:?}: {message}"
        );
    }
}

#[test]
fn open_increments_the_boot_and_returns_the_snapshot_to_restore() {
    let last = LogId::new(5, 1);
    let tables = RefCell::new(Tables {
        identity: Some(identity(1)),
        hard_state: Some(HardState {
            term: last.term,
            ..HardState::default()
        }),
        snapshot: Some(Snapshot {
            last,
            membership: membership([1]),
            membership_at: last,
        }),
        ..Tables::default()
    });
    let mut config = Config::new(1);
    config.snapshots.insert(SnapshotPolicy::new()).on_demand = true;
    let open = |applied| {
        let mut engine = Engine {
            tables: tables.borrow_mut(),
            mistake: None,
        };
        let opened = Raft::open(
            config.clone(),
            CLUSTER,
            member(1),
            None,
            &mut engine,
            applied,
        );
        opened.map(|Opened { raft, state }| (raft.status().identity.boot, state))
    };

    assert_eq!(open(LogId::ZERO), Err(OpenError::MissingSnapshot(last)));
    tables.borrow_mut().states.insert(last.index, Vec::new());
    assert_eq!(open(LogId::ZERO), Err(OpenError::StateLost(last)));
    tables.borrow_mut().states.insert(last.index, vec![7]);
    assert_eq!(open(LogId::ZERO), Ok((Boot(2), Some(vec![7]))));

    // A state machine on disk has that state already, and must not continue without its log.
    assert_eq!(open(last), Ok((Boot(3), None)));
    tables.borrow_mut().hard_state = None;
    assert!(matches!(open(last), Err(OpenError::Recover(_))));
}
