//! Searches all directories for items. An item never changes, and has the same id on all nodes, so
//! any file can supply it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use raft_core::{ClusterId, Payload};
use raft_kv_api::Revision;
use raft_kv_files::data::SalvagedFile;
use raft_kv_files::history::salvage_items;
use raft_kv_store::{Item, ItemId, key_values_in};
use raft_log::Files;
use raft_log::salvage::FlippedBit;
use raft_node_recover::{Directories, Log};

/// Finds copies of items in the data files, history files and logs of all directories.
pub(super) struct Items<'a, F: Files> {
    files: &'a F,
    cluster: Option<ClusterId>,
    data: Vec<SalvagedFile>,
    /// The paths of all files that are not data files of this cluster. Some of them are history
    /// files.
    others: Vec<PathBuf>,
    log: &'a Log<'a, F>,
}

/// The items that a search has found.
#[derive(Default)]
pub(super) struct Found {
    /// The found items, in the order of their ids.
    pub(super) items: Vec<Item>,
    /// The elements of `items` whose large values cannot be read.
    pub(super) unreadable: Vec<Item>,
    pub(super) corrected: Vec<FlippedBit>,
}

impl<'a, F: Files> Items<'a, F> {
    /// Opens the files in `dirs` whose names show that they belong to the cluster. That includes
    /// directories without a log.
    pub(super) fn open(
        files: &'a F,
        dirs: &[PathBuf],
        directories: &Directories<F>,
        log: &'a Log<'a, F>,
    ) -> Self {
        let own: BTreeSet<_> = directories
            .members()
            .map(|member| member.incarnation)
            .collect();
        let mut data = Vec::new();
        let mut others = Vec::new();

        for dir in dirs {
            for name in files.list(dir).unwrap_or_default() {
                if SalvagedFile::incarnation_in(&name)
                    .is_some_and(|incarnation| own.contains(&incarnation))
                {
                    data.extend(SalvagedFile::open(files, dir, &name).ok());
                } else {
                    others.push(dir.join(name));
                }
            }
        }

        Self {
            files,
            cluster: directories.cluster,
            data,
            others,
            log,
        }
    }

    /// Finds the items with the given `ids`, which must be sorted. `known` are the items of an
    /// earlier state.
    pub(super) fn find<'k>(&self, ids: &[ItemId], known: impl Iterator<Item = &'k Item>) -> Found {
        let mut search = Search::new(ids);
        for file in &self.data {
            search.add(file.items(&|id| search.wants(id)));
        }
        search.add(
            known
                .filter(|item| search.wants(item.id()))
                .cloned()
                .collect(),
        );

        if let Some(oldest) = search.oldest_wanted() {
            for path in &self.others {
                search.add(self.in_history(path, oldest, &|id| search.wants(id)));
            }
        }

        // Correcting a flipped bit may give a wrong result, so it is the last resort.
        let mut corrected = Vec::new();
        for file in &self.data {
            for (flipped, items) in file.corrected_items(&|id| search.wants(id)) {
                corrected.extend((!items.is_empty()).then_some(flipped));
                search.add(items);
            }
        }

        let mut found = search.finish();
        self.take_values_from_log(&mut found.unreadable);
        Found { corrected, ..found }
    }

    /// Finds the items that were written at one of `revisions`, and whose values are readable.
    pub(super) fn of_revisions(&self, revisions: &BTreeSet<Revision>) -> Vec<Item> {
        let Some(&oldest) = revisions.first() else {
            return Vec::new();
        };
        let is_wanted = &|id: ItemId| revisions.contains(&id.revision);

        let in_data = self.data.iter().flat_map(|file| file.items(is_wanted));
        let in_history = self
            .others
            .iter()
            .flat_map(|path| self.in_history(path, oldest, is_wanted));
        let readable = in_data.filter(|item| item.read_value().is_ok());
        readable.chain(in_history).collect()
    }

    fn in_history(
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
    fn take_values_from_log(&self, unreadable: &mut Vec<Item>) {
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
            for (key, value) in key_values_in(command) {
                for item in by_key.get(&key[..]).into_iter().flatten() {
                    item.repair_value(&Item::new(&key, &value, &[], item.metadata()));
                }
            }
        }
        unreadable.retain(|item| item.read_value().is_err());
    }
}

/// A search in progress, with the best copy found so far for each wanted item id.
struct Search<'a> {
    ids: &'a [ItemId],
    slots: Vec<Slot>,
}

#[derive(Clone)]
enum Slot {
    Empty,
    WithoutValue(Item),
    Whole(Item),
}

impl<'a> Search<'a> {
    fn new(ids: &'a [ItemId]) -> Self {
        let slots = vec![Slot::Empty; ids.len()];
        Self { ids, slots }
    }

    fn wants(&self, id: ItemId) -> bool {
        let slot = self
            .ids
            .binary_search(&id)
            .ok()
            .and_then(|at| self.slots.get(at));
        matches!(slot, Some(Slot::Empty | Slot::WithoutValue(_)))
    }

    fn oldest_wanted(&self) -> Option<Revision> {
        let mut slots = self.ids.iter().zip(&self.slots);
        let (id, _) = slots.find(|(_, slot)| !matches!(slot, Slot::Whole(_)))?;
        Some(id.revision)
    }

    fn add(&mut self, items: Vec<Item>) {
        for item in items {
            let at = self.ids.binary_search(&item.id()).ok();
            match at.and_then(|at| self.slots.get_mut(at)) {
                None | Some(Slot::Whole(_)) => {}
                Some(slot) if item.read_value().is_ok() => *slot = Slot::Whole(item),
                Some(slot) => *slot = Slot::WithoutValue(item),
            }
        }
    }

    fn finish(self) -> Found {
        let mut found = Found::default();
        for slot in self.slots {
            match slot {
                Slot::Empty => {}
                Slot::WithoutValue(item) => {
                    found.unreadable.push(item.clone());
                    found.items.push(item);
                }
                Slot::Whole(item) => found.items.push(item),
            }
        }
        found
    }
}
