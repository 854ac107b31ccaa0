//! Loads a snapshot from the combined bytes of its copies: exactly if possible, and otherwise
//! without the keys in its holes.

use std::io;

use raft_core::LogId;
use raft_kv_files::trailer::{Landmark, Payload};
use raft_kv_store::{Item, ItemId, ItemIds, KeyRun, Store, StoreSnapshotError};
use raft_log::Files;
use raft_log::salvage::CombinedSnapshot;
use raft_node_machine::wire::{self, SnapshotHead};
use raft_node_machine::{Sessions, StateMachine};
use raft_node_recover::Replay;

use super::RecoverError;
use super::items::{Found, Items};
use super::state::State;

/// The loaded state, or the reason why corruption prevents loading it.
pub(super) type Loaded = Result<State, &'static str>;

/// A snapshot that was combined from all its copies, and may still have holes.
pub(super) struct Snapshot {
    last: LogId,
    payload: Payload,
    is_complete: bool,
    /// The head of the snapshot. `None` if the head is lost.
    head: Option<SnapshotHead>,
    /// The readable item ids, if the snapshot is a checkpoint.
    ids: Option<Vec<ItemId>>,
    /// The offset of the client sessions in the payload. `None` if the head is lost.
    sessions_start: Option<usize>,
}

impl Snapshot {
    pub(super) fn new(last: LogId, combined: CombinedSnapshot) -> Self {
        let mut snapshot = Self {
            last,
            is_complete: combined.is_complete,
            payload: Payload::new(last, combined),
            head: None,
            ids: None,
            sessions_start: None,
        };

        let mut bytes = snapshot.payload.intact_from(0);
        let intact = bytes.len();
        if let Ok((head, ids_bytes)) = wire::read_head_before_ids(&mut bytes) {
            let start = intact - bytes.len();
            let end = start.saturating_add(ids_bytes.unwrap_or(0) as usize);
            snapshot.ids = ids_bytes.map(|_| snapshot.read_ids(start, end));
            snapshot.head = Some(head);
            snapshot.sessions_start = Some(end);
        }
        snapshot
    }

    /// Reads the list of item ids between two offsets, and resumes after each hole.
    fn read_ids(&self, start: usize, end: usize) -> Vec<ItemId> {
        let first = (start, ItemId::default());
        let later = self
            .payload
            .landmarks()
            .filter_map(|landmark| match landmark {
                (offset, Landmark::Id { after }) => Some((offset, after)),
                _ => None,
            });

        let mut ids = Vec::new();
        for (offset, after, bytes) in self.runs(std::iter::once(first).chain(later), 0) {
            let (list, _) = bytes.split_at(bytes.len().min(end.saturating_sub(offset)));
            ids.extend(ItemIds::read_part(list, after));
        }
        ids
    }

    /// Returns the intact runs of the payload. `starts` are the offsets at which decoding can
    /// resume. The first run begins at the first start at or after `from`, and each later run at
    /// the first start after a hole.
    fn runs<T>(
        &self,
        starts: impl Iterator<Item = (usize, T)>,
        mut from: usize,
    ) -> impl Iterator<Item = (usize, T, &[u8])> {
        starts.filter_map(move |(offset, start)| {
            let bytes = (offset >= from).then(|| self.payload.intact_from(offset))?;
            from = offset + bytes.len();
            Some((offset, start, bytes))
        })
    }

    /// Builds the state from this snapshot. An `earlier` state supplies copies of missing items.
    pub(super) fn load<F: Files>(
        &self,
        items: &Items<'_, F>,
        earlier: Option<&State>,
    ) -> Result<Loaded, RecoverError> {
        let known = || {
            earlier
                .into_iter()
                .flat_map(|state| state.exact_items(true))
        };
        let found = match &self.ids {
            Some(ids) => items.find(ids, known()),
            None => Found::default(),
        };

        let has_all_items = found.items.len() == self.ids.as_ref().map_or(0, Vec::len);
        let mut state = match self.restore(&found) {
            Ok(state) => state,
            // A newer release has written the snapshot, and may find the items that seem to be
            // missing.
            Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                return Err(self.content(error));
            }
            Err(error) if self.is_complete && has_all_items && found.corrected.is_empty() => {
                return Err(self.content(error));
            }
            // The state hash shows that a bit correction was wrong.
            Err(_) if self.is_complete && has_all_items => {
                return Ok(Err("a block of its keys is corrupt"));
            }
            Err(_) => match self.salvage(found.items)? {
                Ok(state) => state,
                Err(why) => return Ok(Err(why)),
            },
        };
        state.unreadable = found.unreadable;
        state.replay.corrected = found.corrected;

        if !state.losses.is_empty() {
            let store = &mut *state.store;
            let losses = &mut state.losses;
            let is_readable = |item: &&Item| item.read_value().is_ok();
            let current = earlier
                .filter(|state| state.last() == self.last)
                .into_iter();
            for item in current.flat_map(|state| state.exact_items(false)) {
                losses.offer_current(store, item.clone());
            }

            let revisions = losses.named_revisions();
            let known = known()
                .filter(|item| revisions.contains(&item.id().revision))
                .filter(is_readable)
                .cloned();
            for item in known.chain(items.of_revisions(&revisions)) {
                losses.offer(store, item);
            }
        }
        Ok(Ok(state))
    }

    /// Restores the whole state. The store verifies it by its hash.
    fn restore(&self, found: &Found) -> io::Result<State> {
        let start = self.sessions_start.ok_or(io::ErrorKind::UnexpectedEof)?;
        let mut bytes = self.payload.intact_from(start);

        let mut state = self.empty_state();
        if self.ids.is_some() {
            state.store.supply_items(found.items.clone());
        }
        state.store.restore(self.last, &mut bytes)?;
        Ok(state)
    }

    fn empty_state(&self) -> State {
        State::new(Replay::after_snapshot(self.last, self.head.clone()))
    }

    /// Salvages the readable keys of a snapshot with holes. For a checkpoint, `items` are its items
    /// that were found.
    fn salvage(&self, items: Vec<Item>) -> Result<Loaded, RecoverError> {
        let mut state = self.empty_state();
        let after_sessions = self.restore_sessions(&mut state.store)?;
        if after_sessions.is_none() {
            state.store.restart_at(self.last.index);
            state.has_sessions = false;
        }

        let landmark = self
            .payload
            .landmarks()
            .find_map(|landmark| match landmark {
                (offset, Landmark::Store { is_checkpoint }) => Some((offset, is_checkpoint)),
                _ => None,
            });
        let is_checkpoint = self.ids.is_some() || matches!(landmark, Some((_, true)));
        let start = after_sessions.or(landmark.map(|(offset, _)| offset));
        let first = start.map_or(&[][..], |start| self.payload.intact_from(start));

        let salvaged = if !is_checkpoint {
            let runs = self.key_runs(start.unwrap_or(0) + first.len());
            Store::salvage(self.last.index, first, &runs)
        } else if self.ids.is_some() {
            Store::salvage_checkpoint(self.last.index, first, items)
        } else {
            return Ok(Err(UNKNOWN_KEYS));
        };
        let (store, losses) = match salvaged {
            Ok(salvaged) => salvaged,
            Err(StoreSnapshotError::Truncated { .. }) => return Ok(Err(UNKNOWN_KEYS)),
            Err(error) => return Err(self.content(error)),
        };
        if store.key_count() == 0 && losses.count(&store) != Some(0) {
            return Ok(Err("none of its keys can be read"));
        }

        state.losses = losses;
        *state.store = store;
        Ok(Ok(state))
    }

    /// Restores the client sessions. Returns the offset of the store's data after them, or `None`
    /// if the sessions are lost.
    fn restore_sessions(
        &self,
        machine: &mut Sessions<Store>,
    ) -> Result<Option<usize>, RecoverError> {
        let Some(start) = self.sessions_start else {
            return Ok(None);
        };
        let mut bytes = self.payload.intact_from(start);
        let end = start + bytes.len();

        match machine.restore_sessions(self.last, &mut bytes) {
            Ok(()) => Ok(Some(end - bytes.len())),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
            Err(error) => Err(self.content(error)),
        }
    }

    /// Returns the runs of intact keys that follow the holes, starting at the offset `from`.
    fn key_runs(&self, from: usize) -> Vec<KeyRun<'_>> {
        let starts = self
            .payload
            .landmarks()
            .filter_map(|landmark| match landmark {
                (offset, Landmark::Key { keys_left }) => Some((offset, keys_left)),
                _ => None,
            });
        let runs = self.runs(starts, from);
        runs.map(|(_, keys_left, bytes)| KeyRun { keys_left, bytes })
            .collect()
    }

    fn content(&self, error: impl std::error::Error + Send + Sync + 'static) -> RecoverError {
        RecoverError::content(format!("the snapshot at {}", self.last), error)
    }
}

const UNKNOWN_KEYS: &str =
    "the part that tells current keys from deleted ones is corrupt in all of its copies";
