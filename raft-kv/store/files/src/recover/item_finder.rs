//! Searches all directories for items. An item never changes, and has the same id on all nodes, so
//! any file can supply it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use crate::data::SalvagedFile;
use crate::history::salvage_items;
use raft_core::{ClusterId, Payload};
use raft_kv_api::Revision;
use raft_kv_state::{Item, ItemId, key_values_in_command};
use raft_log::Files;
use raft_log::salvage::FlippedBit;
use raft_node_disk::recover::{Directories, MergedLog};

/// Finds copies of items in the data files, history files and logs of all directories.
pub(super) struct ItemFinder<'a, F: Files> {
    files: &'a F,
    cluster: Option<ClusterId>,
    data_files: Vec<SalvagedFile>,
    /// The paths of all files that are not data files of this cluster. Some of them are history
    /// files.
    other_paths: Vec<PathBuf>,
    log: &'a MergedLog<'a, F>,
}

/// The items that a search has found.
#[derive(Default)]
pub(super) struct FoundItems {
    /// The found items, in the order of their ids.
    pub(super) items: Vec<Item>,
    /// The elements of `items` whose large values cannot be read.
    pub(super) unreadable: Vec<Item>,
    pub(super) corrected_bits: Vec<FlippedBit>,
}

impl<'a, F: Files> ItemFinder<'a, F> {
    /// Opens the files in `dirs` whose names show that they belong to the cluster. That includes
    /// directories without a log.
    pub(super) fn open(
        files: &'a F,
        dirs: &[PathBuf],
        directories: &Directories<F>,
        log: &'a MergedLog<'a, F>,
    ) -> Self {
        let incarnations: BTreeSet<_> = directories
            .members()
            .map(|member| member.incarnation)
            .collect();
        let mut data_files = Vec::new();
        let mut other_paths = Vec::new();

        for dir in dirs {
            for name in files.list(dir).unwrap_or_default() {
                if SalvagedFile::incarnation_in_name(&name)
                    .is_some_and(|incarnation| incarnations.contains(&incarnation))
                {
                    data_files.extend(SalvagedFile::open(files, dir, &name).ok());
                } else {
                    other_paths.push(dir.join(name));
                }
            }
        }

        Self {
            files,
            cluster: directories.cluster,
            data_files,
            other_paths,
            log,
        }
    }

    /// Finds the items with the given `ids`, which must be sorted. `known` are the items of an
    /// earlier state.
    pub(super) fn find<'k>(
        &self,
        ids: &[ItemId],
        known: impl Iterator<Item = &'k Item>,
    ) -> FoundItems {
        let mut search = ItemSearch::new(ids);
        for file in &self.data_files {
            search.add(file.items(&|id| search.is_still_missing(id)));
        }
        search.add(
            known
                .filter(|item| search.is_still_missing(item.id()))
                .cloned()
                .collect(),
        );

        if let Some(oldest) = search.oldest_missing_revision() {
            for path in &self.other_paths {
                search.add(self.read_history_file(path, oldest, &|id| search.is_still_missing(id)));
            }
        }

        // Last, try to correct flipped bits in the data files, which may give a wrong result.
        let mut corrected_bits = Vec::new();
        for file in &self.data_files {
            for (flipped, items) in file.corrected_items(&|id| search.is_still_missing(id)) {
                corrected_bits.extend((!items.is_empty()).then_some(flipped));
                search.add(items);
            }
        }

        let mut found = search.finish();
        self.repair_values_from_log(&mut found.unreadable);
        FoundItems {
            corrected_bits,
            ..found
        }
    }

    /// Finds the items that were written at one of `revisions`, and whose values are readable.
    pub(super) fn find_by_revisions(&self, revisions: &BTreeSet<Revision>) -> Vec<Item> {
        let Some(&oldest) = revisions.first() else {
            return Vec::new();
        };
        let is_wanted = &|id: ItemId| revisions.contains(&id.revision);

        let in_data = self
            .data_files
            .iter()
            .flat_map(|file| file.items(is_wanted));
        let in_history = self
            .other_paths
            .iter()
            .flat_map(|path| self.read_history_file(path, oldest, is_wanted));
        let readable = in_data.filter(|item| item.read_value().is_ok());
        readable.chain(in_history).collect()
    }

    fn read_history_file(
        &self,
        path: &Path,
        oldest: Revision,
        is_wanted: &dyn Fn(ItemId) -> bool,
    ) -> Vec<Item> {
        let read = |cluster| salvage_items(self.files, path, (cluster, oldest), is_wanted);
        self.cluster.and_then(read).unwrap_or_default()
    }

    /// Repairs unreadable values from the puts in the log, and removes the repaired items from
    /// `unreadable`. An item's hash shows which value is right.
    fn repair_values_from_log(&self, unreadable: &mut Vec<Item>) {
        if unreadable.is_empty() {
            return;
        }
        let mut by_key = BTreeMap::<&[u8], Vec<&Item>>::new();
        for item in &*unreadable {
            by_key.entry(item.key()).or_default().push(item);
        }

        for entry in self.log.all_entries() {
            let Payload::Command(command) = &entry.payload else {
                continue;
            };
            for (key, value) in key_values_in_command(command) {
                for item in by_key.get(&key[..]).into_iter().flatten() {
                    item.repair_value(&Item::new(&key, &value, &[], item.metadata()));
                }
            }
        }
        unreadable.retain(|item| item.read_value().is_err());
    }
}

/// A search in progress, with the best copy found so far for each wanted item id.
struct ItemSearch<'a> {
    ids: &'a [ItemId],
    best_copies: Vec<BestCopy>,
}

#[derive(Clone)]
enum BestCopy {
    NotFound,
    WithoutValue(Item),
    Complete(Item),
}

impl<'a> ItemSearch<'a> {
    fn new(ids: &'a [ItemId]) -> Self {
        let best_copies = vec![BestCopy::NotFound; ids.len()];
        Self { ids, best_copies }
    }

    fn is_still_missing(&self, id: ItemId) -> bool {
        let best_copy = self
            .ids
            .binary_search(&id)
            .ok()
            .and_then(|position| self.best_copies.get(position));
        matches!(
            best_copy,
            Some(BestCopy::NotFound | BestCopy::WithoutValue(_))
        )
    }

    fn oldest_missing_revision(&self) -> Option<Revision> {
        let mut slots = self.ids.iter().zip(&self.best_copies);
        let (id, _) = slots.find(|(_, best_copy)| !matches!(best_copy, BestCopy::Complete(_)))?;
        Some(id.revision)
    }

    fn add(&mut self, items: Vec<Item>) {
        for item in items {
            let position = self.ids.binary_search(&item.id()).ok();
            match position.and_then(|position| self.best_copies.get_mut(position)) {
                None | Some(BestCopy::Complete(_)) => {}
                Some(best_copy) if item.read_value().is_ok() => {
                    *best_copy = BestCopy::Complete(item);
                }
                Some(best_copy) => *best_copy = BestCopy::WithoutValue(item),
            }
        }
    }

    fn finish(self) -> FoundItems {
        let mut found = FoundItems::default();
        for best_copy in self.best_copies {
            match best_copy {
                BestCopy::NotFound => {}
                BestCopy::WithoutValue(item) => {
                    found.unreadable.push(item.clone());
                    found.items.push(item);
                }
                BestCopy::Complete(item) => found.items.push(item),
            }
        }
        found
    }
}
