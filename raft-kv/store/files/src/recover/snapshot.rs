//! Loads a snapshot from the combined bytes of its copies: exactly if possible, and otherwise
//! without the keys in its holes.

use std::io;

use crate::snapshot_trailer::{Landmark, Payload};
use raft_core::LogId;
use raft_kv_state::{IntactKeyRun, Item, ItemId, ItemIds, Store, StoreSnapshotError};
use raft_log::Files;
use raft_log::salvage::CombinedSnapshot;
use raft_node_disk::recover::Replay;
use raft_node_machine::wire::{self, SnapshotHead};
use raft_node_machine::{Sessions, StateMachine};

use super::RecoverError;
use super::item_finder::{FoundItems, ItemFinder};
use super::partial_state::PartialState;

/// The loaded state, or the reason why corruption prevents loading it.
pub(super) type LoadedState = Result<PartialState, &'static str>;

/// A snapshot that was combined from all its copies, and may still have holes.
pub(super) struct SalvagedSnapshot {
    last: LogId,
    payload: Payload,
    is_complete: bool,
    /// The head of the snapshot. `None` if the head is lost.
    head: Option<SnapshotHead>,
    /// The readable item ids, if the snapshot is a checkpoint.
    item_ids: Option<Vec<ItemId>>,
    /// The offset of the client sessions in the payload. `None` if the head is lost.
    sessions_offset: Option<usize>,
}

impl SalvagedSnapshot {
    pub(super) fn new(last: LogId, combined: CombinedSnapshot) -> Self {
        let mut snapshot = Self {
            last,
            is_complete: combined.is_complete,
            payload: Payload::new(last, combined),
            head: None,
            item_ids: None,
            sessions_offset: None,
        };

        let mut bytes = snapshot.payload.intact_from(0);
        let intact = bytes.len();
        if let Ok((head, ids_bytes)) = wire::read_head_before_ids(&mut bytes) {
            let start = intact - bytes.len();
            let end = start.saturating_add(ids_bytes.unwrap_or(0) as usize);
            snapshot.item_ids = ids_bytes.map(|_| snapshot.read_item_ids(start, end));
            snapshot.head = Some(head);
            snapshot.sessions_offset = Some(end);
        }
        snapshot
    }

    /// Reads the list of item ids between two offsets, and resumes after each hole.
    fn read_item_ids(&self, start: usize, end: usize) -> Vec<ItemId> {
        let first = (start, ItemId::default());
        let later = self
            .payload
            .landmarks()
            .filter_map(|landmark| match landmark {
                (offset, Landmark::Id { after }) => Some((offset, after)),
                _ => None,
            });

        let mut ids = Vec::new();
        for (offset, after, bytes) in self.intact_runs(std::iter::once(first).chain(later), 0) {
            let (list, _) = bytes.split_at(bytes.len().min(end.saturating_sub(offset)));
            ids.extend(ItemIds::decode_slice(list, after));
        }
        ids
    }

    /// Returns the intact runs of the payload. `starts` are the offsets at which decoding can
    /// resume. The first run begins at the first start at or after `from`, and each later run at
    /// the first start after a hole.
    fn intact_runs<T>(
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
        item_finder: &ItemFinder<'_, F>,
        earlier: Option<&PartialState>,
    ) -> Result<LoadedState, RecoverError> {
        let earlier_items = || {
            earlier
                .into_iter()
                .flat_map(|state| state.exact_items(true))
        };
        let found = match &self.item_ids {
            Some(ids) => item_finder.find(ids, earlier_items()),
            None => FoundItems::default(),
        };

        let has_all_items = found.items.len() == self.item_ids.as_ref().map_or(0, Vec::len);
        let mut state = match self.restore(&found) {
            Ok(state) => state,
            // Fail instead of salvaging a newer release's snapshot, in which that release may find
            // all items.
            Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                return Err(self.content_error(error));
            }
            Err(error) if self.is_complete && has_all_items && found.corrected_bits.is_empty() => {
                return Err(self.content_error(error));
            }
            // All items were found, so the hash mismatch means that a bit correction was wrong.
            Err(_) if self.is_complete && has_all_items => {
                return Ok(Err("a block of its keys is corrupt"));
            }
            Err(_) => match self.salvage(found.items)? {
                Ok(state) => state,
                Err(reason) => return Ok(Err(reason)),
            },
        };
        state.unreadable_items = found.unreadable;
        state.replay.corrected_bits = found.corrected_bits;

        if !state.losses.is_empty() {
            let store = &mut *state.store;
            let losses = &mut state.losses;
            let is_readable = |item: &&Item| item.read_value().is_ok();
            let current = earlier
                .filter(|state| state.last_applied() == self.last)
                .into_iter();
            for item in current.flat_map(|state| state.exact_items(false)) {
                losses.restore_current_item(store, item.clone());
            }

            let revisions = losses.revisions_of_named_lost_keys();
            let earlier_items = earlier_items()
                .filter(|item| revisions.contains(&item.id().revision))
                .filter(is_readable)
                .cloned();
            for item in earlier_items.chain(item_finder.find_by_revisions(&revisions)) {
                losses.restore_named_lost_key(store, item);
            }
        }
        Ok(Ok(state))
    }

    /// Restores the whole state. The store verifies it by its hash.
    fn restore(&self, found: &FoundItems) -> io::Result<PartialState> {
        let start = self.sessions_offset.ok_or(io::ErrorKind::UnexpectedEof)?;
        let mut bytes = self.payload.intact_from(start);

        let mut state = self.empty_state();
        if self.item_ids.is_some() {
            state.store.supply_items(found.items.clone());
        }
        state.store.restore(self.last, &mut bytes)?;
        Ok(state)
    }

    fn empty_state(&self) -> PartialState {
        PartialState::new(Replay::after_snapshot(self.last, self.head.clone()))
    }

    /// Salvages the readable keys of a snapshot with holes. For a checkpoint, `items` are its items
    /// that were found.
    fn salvage(&self, items: Vec<Item>) -> Result<LoadedState, RecoverError> {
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
        let is_checkpoint = self.item_ids.is_some() || matches!(landmark, Some((_, true)));
        let start = after_sessions.or(landmark.map(|(offset, _)| offset));
        let first = start.map_or(&[][..], |start| self.payload.intact_from(start));

        let salvaged = if !is_checkpoint {
            let runs = self.intact_key_runs(start.unwrap_or(0) + first.len());
            Store::salvage(self.last.index, first, &runs)
        } else if self.item_ids.is_some() {
            Store::salvage_checkpoint(self.last.index, first, items)
        } else {
            return Ok(Err(UNKNOWN_KEYS_REASON));
        };
        let (store, losses) = match salvaged {
            Ok(salvaged) => salvaged,
            Err(StoreSnapshotError::Truncated { .. }) => return Ok(Err(UNKNOWN_KEYS_REASON)),
            Err(error) => return Err(self.content_error(error)),
        };
        if store.key_count() == 0 && losses.lost_keys_max(&store) != Some(0) {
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
        let Some(start) = self.sessions_offset else {
            return Ok(None);
        };
        let mut bytes = self.payload.intact_from(start);
        let end = start + bytes.len();

        match machine.restore_sessions(self.last, &mut bytes) {
            Ok(()) => Ok(Some(end - bytes.len())),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
            Err(error) => Err(self.content_error(error)),
        }
    }

    /// Returns the runs of intact keys that follow the holes, starting at the offset `from`.
    fn intact_key_runs(&self, from: usize) -> Vec<IntactKeyRun<'_>> {
        let starts = self
            .payload
            .landmarks()
            .filter_map(|landmark| match landmark {
                (offset, Landmark::Key { keys_left }) => Some((offset, keys_left)),
                _ => None,
            });
        let runs = self.intact_runs(starts, from);
        runs.map(|(_, keys_left, bytes)| IntactKeyRun { keys_left, bytes })
            .collect()
    }

    fn content_error(&self, error: impl std::error::Error + Send + Sync + 'static) -> RecoverError {
        RecoverError::content(format!("the snapshot at {}", self.last), error)
    }
}

const UNKNOWN_KEYS_REASON: &str =
    "the part that tells current keys from deleted ones is corrupt in all of its copies";
