//! The keys of a large store, in data files.
//!
//! The snapshot of a large store is a *checkpoint*: instead of the items (keys with their values),
//! it has only a list of their [ids](ItemId). An item never changes, and has the same id on all
//! nodes. So a checkpoint writes only the items that no file has yet, a follower fetches only those
//! that it lacks, and a large value can leave the memory when it is in a file.
//!
//! The files only store items, and say nothing about the state. An item may be in several, and a
//! file may have items that are overwritten, deleted, or newer than the checkpoint. So there are no
//! tombstones, a deleted key cannot come back, and no crash leaves a file that has to be undone.
//!
//! One rule decides about garbage: an item is garbage if a checkpoint in the log has reached its
//! revision and does not list it. No later checkpoint, of any node, can list it again.

mod check;
mod checkpoint;
mod file;
mod item_blocks;
mod load;
mod salvage;
mod staging;

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use raft_core::{Incarnation, Index};
use raft_kv_store::large_value::ValueAddress;
use raft_kv_store::{Item, ItemId};
use raft_log::{FileHandle, Files};

use super::blocks::{self, BlockFile, BlockWriter};
pub(crate) use checkpoint::SnapshotForm;
use file::DataFile;
pub use item_blocks::HeldFiles;
pub(crate) use item_blocks::{ItemReader, decode_item};
pub use load::{LostValues, MissingItems};
pub use salvage::SalvagedFile;
pub(crate) use staging::ItemReceiver;

/// The default memory for large values.
pub const VALUE_MEMORY_BYTES: u64 = 256 << 20;
/// Ends the name of a file that is being written.
const UNFINISHED: &str = ".part";
/// Ends the name of a file with items of a checkpoint that has not arrived completely.
const STAGED: &str = ".received";
/// Ends the name of an empty file which says that a data file is damaged, and that the node has
/// given up the search for its values.
const DAMAGED: &str = ".damaged";

/// The limits of the data files, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DataConfig {
    /// About the largest size of a file.
    pub file_bytes: u64,
    /// The size of the large values that stay in memory. Older ones are evicted.
    pub value_memory: u64,
}

impl DataConfig {
    /// The settings for this memory for values.
    #[must_use]
    pub const fn new(value_memory: u64) -> Self {
        Self {
            file_bytes: 64 << 20,
            value_memory,
        }
    }
}

/// The list that a file belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Destination {
    InUse,
    Staged,
}

/// The list of a node's data files, which its threads share. No method waits for the disk.
#[derive(Clone, Default)]
pub struct Catalog(Arc<Mutex<Lists>>);

#[derive(Default)]
struct Lists {
    /// Durable files, the newest last.
    in_use: Vec<Arc<DataFile>>,
    /// Files that only checkpoints before this entry need.
    retired: Vec<RetiredFile>,
    /// See [`staging`].
    staged: Vec<Arc<DataFile>>,
    /// The files that were marked as damaged before the start.
    marked: Vec<PathBuf>,
    /// The highest number in a name.
    last_number: u64,
    /// Whether a checkpoint or a start has decided to keep a value out of memory.
    has_evicted: bool,
    /// The last entry and the form of the newest snapshot that was taken or restored.
    newest_snapshot: Option<(Index, SnapshotForm)>,
}

/// A file that only a start after a crash needs.
#[derive(Clone)]
struct RetiredFile {
    /// The checkpoint that has retired it.
    at: Index,
    file: Arc<DataFile>,
    /// Whether it was damaged by then. Later, a check may take its removal for damage.
    was_damaged: bool,
}

impl Lists {
    fn of(&mut self, destination: Destination) -> &mut Vec<Arc<DataFile>> {
        match destination {
            Destination::InUse => &mut self.in_use,
            Destination::Staged => &mut self.staged,
        }
    }
}

impl fmt::Debug for Catalog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Catalog").finish_non_exhaustive()
    }
}

impl Catalog {
    /// Never poisoned, because no code panics while it holds the lock.
    fn lists(&self) -> MutexGuard<'_, Lists> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn in_use(&self) -> Vec<Arc<DataFile>> {
        self.lists().in_use.clone()
    }

    /// All files, in the order in which to look for an item: the newest first, damaged ones last.
    fn for_reading(&self) -> Vec<Arc<DataFile>> {
        let lists = self.lists();
        let retired = lists.retired.iter().map(|it| &it.file);
        let all = lists.in_use.iter().rev().chain(retired).cloned();
        let (mut sound, damaged): (Vec<_>, _) = all.partition(|file| !file.is_damaged());
        sound.extend(damaged);
        sound
    }

    /// The number and the size of all files.
    pub fn size(&self) -> (usize, u64) {
        let all = [self.for_reading(), self.staged()].concat();
        (all.len(), all.iter().map(|file| file.blocks.bytes).sum())
    }

    /// Describes the damage of a file in use, if there is any.
    pub fn damage(&self) -> Option<String> {
        self.lists().in_use.iter().find_map(|file| {
            let why = file.blocks.damage.get()?;
            Some(format!("{}: {why}", file.blocks.path.display()))
        })
    }

    /// Whether some values may be only on disk. A damaged value is, however small the state is.
    pub(crate) fn may_have_evicted(&self) -> bool {
        let lists = self.lists();
        lists.has_evicted || lists.in_use.iter().any(|file| file.is_damaged())
    }

    /// The oldest checkpoint that has retired files which are still there.
    pub fn oldest_retirement(&self) -> Option<Index> {
        self.lists().retired.iter().map(|it| it.at).min()
    }
}

/// The data files in a directory. Clones refer to the same ones.
#[derive(Clone, Debug)]
pub struct DataFiles<F> {
    pub(crate) files: F,
    pub(crate) dir: PathBuf,
    /// Begins all names. Files of another directory may have other items with the same ids.
    prefix: String,
    pub config: DataConfig,
    pub catalog: Catalog,
}

impl<F: Files> DataFiles<F> {
    /// Opens the files of a directory, and changes nothing.
    ///
    /// # Errors
    /// A file cannot be opened. Damage is no error.
    pub fn open(files: F, dir: &Path, incarnation: Incarnation) -> io::Result<Self> {
        let data = Self {
            files,
            dir: dir.to_path_buf(),
            prefix: format!("data-{:016x}-", incarnation.0),
            config: DataConfig::new(VALUE_MEMORY_BYTES),
            catalog: Catalog::default(),
        };

        let mut names = data.files.list(dir)?;
        names.sort();
        for found in &names {
            let (name, destination) = match found.strip_suffix(STAGED) {
                Some(name) => (name, Destination::Staged),
                None => (found.as_str(), Destination::InUse),
            };
            let number = name.strip_prefix(&data.prefix).map(str::parse);
            let Some(Ok(number)) = number else { continue };

            let handle = data.files.open_read(&dir.join(found))?;
            let file = data.file(name, destination, handle.len()?, handle);
            let mut lists = data.catalog.lists();
            if names.binary_search(&format!("{name}{DAMAGED}")).is_ok() {
                lists.marked.push(file.blocks.path.clone());
                let _ = file
                    .blocks
                    .damage
                    .set("it was found to be corrupt before this start".into());
            }
            lists.of(destination).push(file);
            lists.last_number = lists.last_number.max(number);
        }
        Ok(data)
    }

    /// Removes what a crash has left, and makes the names of all files durable.
    ///
    /// # Errors
    /// Those of the file system.
    pub fn recover(&self) -> io::Result<()> {
        let mut names = self.files.list(&self.dir)?;
        names.retain(|name| name.starts_with(&self.prefix));
        for name in &names {
            let marked = name.strip_suffix(DAMAGED);
            let marks_nothing = marked.is_some_and(|file| names.iter().all(|name| name != file));
            if name.ends_with(UNFINISHED) || marks_nothing {
                self.files.remove(&self.dir.join(name))?;
            }
        }

        if names.is_empty() {
            Ok(())
        } else {
            // The next checkpoint relies on them.
            self.files.sync_dir(&self.dir)
        }
    }

    /// The place of the file that has this name when it is in use.
    fn path(&self, name: &str, destination: Destination) -> PathBuf {
        match destination {
            Destination::InUse => self.dir.join(name),
            Destination::Staged => self.dir.join(format!("{name}{STAGED}")),
        }
    }

    fn file(
        &self,
        name: &str,
        destination: Destination,
        bytes: u64,
        handle: F::Handle,
    ) -> Arc<DataFile> {
        // It stays open, because values may still be read when the file is removed.
        let handle: Arc<dyn FileHandle> = Arc::new(handle);
        let open = Arc::new(move |_: &Path| Ok(handle.clone()));
        Arc::new(DataFile::open(BlockFile::new(
            self.path(name, destination),
            name,
            bytes,
            open,
        )))
    }

    /// Writes items, whose ids must ascend, to new files. They are durable when this returns.
    fn write(&self, items: &[Item], is_cancelled: &dyn Fn() -> bool) -> io::Result<()> {
        self.write_to(Destination::InUse, items, is_cancelled)
    }

    fn write_to(
        &self,
        destination: Destination,
        mut items: &[Item],
        is_cancelled: &dyn Fn() -> bool,
    ) -> io::Result<()> {
        while !items.is_empty() {
            let mut left = self.config.file_bytes;
            // The last item may exceed the limit, so that there is at least one.
            let fit = items
                .iter()
                .take_while(|item| take(&mut left, file::item_bytes(item)));
            let (first, rest) = items.split_at(items.len().min(fit.count() + 1));

            let name = {
                let mut lists = self.catalog.lists();
                lists.last_number += 1;
                format!("{}{:010}", self.prefix, lists.last_number)
            };

            self.write_file(&name, destination, first, is_cancelled)
                .inspect_err(|_| {
                    // After a failed sync, the file is never used.
                    self.remove(&self.dir.join(format!("{name}{UNFINISHED}")));
                    self.remove(&self.path(&name, destination));
                })?;
            items = rest;
        }
        Ok(())
    }

    fn write_file(
        &self,
        name: &str,
        destination: Destination,
        items: &[Item],
        is_cancelled: &dyn Fn() -> bool,
    ) -> io::Result<()> {
        let unfinished = self.dir.join(format!("{name}{UNFINISHED}"));
        let handle = self.files.create(&unfinished)?;
        // With files of 64 MiB, blocks of records have 16 KiB.
        let block_bytes = (self.config.file_bytes / 4096).max(100) as usize;
        let out = BlockWriter::new(&handle, name, is_cancelled);
        let (bytes, offsets) = file::write(out, items, block_bytes)?;

        handle.sync_all()?;
        self.files
            .rename(&unfinished, &self.path(name, destination))?;
        // Before the checkpoint gets its name, because a start may use every one that has a name.
        self.files.sync_dir(&self.dir)?;

        let file = self.file(name, destination, bytes, handle);
        if let Some(why) = file.blocks.damage.get() {
            return Err(io::Error::other(format!(
                "{name} cannot be read back: {why}"
            )));
        }

        // The store must not rely on a staged file.
        if destination == Destination::InUse {
            for (item, offset) in offsets {
                let file = file.clone();
                item.set_value_address(ValueAddress { file, offset });
            }
        }
        self.catalog.lists().of(destination).push(file);
        Ok(())
    }

    /// Removes the files that were retired by a checkpoint up to this one, which the log refers to.
    pub fn remove_retired(&self, recorded: Index) {
        let mut garbage = self.catalog.lists().retired.clone();
        garbage.retain(|it| it.at <= recorded);
        for RetiredFile { file, .. } in &garbage {
            self.remove(&file.blocks.path);
            if file.is_damaged() {
                self.remove(&marker_of(file));
            }
        }

        // Only now, because a defragmentation ends with this. The files are closed afterwards,
        // without the lock.
        self.catalog.lists().retired.retain(|it| it.at > recorded);
    }

    fn remove(&self, path: &Path) {
        blocks::remove(&self.files, path);
    }

    /// Records which files are damaged. The next start then checks their values, and does not use a
    /// checkpoint that lacks one.
    pub(crate) fn mark_damaged(&self) -> io::Result<()> {
        let files = self.catalog.for_reading();
        for file in files.iter().filter(|file| file.is_damaged()) {
            self.files.create(&marker_of(file))?;
        }
        Ok(())
    }

    /// Checks that the files in use still have their names. If not, they count as damaged, and the
    /// next checkpoint copies their items from the open files.
    pub(crate) fn check_names(&self) {
        for file in self.catalog.in_use() {
            file.blocks.check_name(&self.files);
        }
    }

    /// Reads all files in use. The [catalog](Catalog::damage) then knows which are damaged. `pace`
    /// gets the number of bytes after each read, and returns whether to go on.
    pub fn verify(&self, mut pace: impl FnMut(u64) -> bool) {
        // Only one is held at a time, so that the space of removed files becomes free.
        let files: Vec<_> = self.catalog.in_use().iter().map(Arc::downgrade).collect();
        for file in files.iter().filter_map(Weak::upgrade) {
            if let Ok(false) = file.verify(&mut pace) {
                return;
            }
        }
    }
}

/// Takes bytes from a budget, if it has enough.
pub(crate) fn take(left: &mut u64, bytes: u64) -> bool {
    left.checked_sub(bytes).map(|rest| *left = rest).is_some()
}

fn marker_of(file: &DataFile) -> PathBuf {
    let mut path = file.blocks.path.clone().into_os_string();
    path.push(DAMAGED);
    path.into()
}

/// Calls `found` for each element of a list that has one of these ids. Both must ascend.
fn find_all<T>(
    ids: &[ItemId],
    list: &mut [T],
    id_of: impl Fn(&T) -> ItemId,
    mut found: impl FnMut(&mut T),
) {
    let mut rest = list;
    for &id in ids {
        let before = count_before(rest, |it| id_of(it) < id);
        rest = rest.split_at_mut(before).1;
        match rest.first_mut() {
            Some(it) if id_of(it) == id => found(it),
            Some(_) => {}
            None => return,
        }
    }
}

/// Like `partition_point`, but faster if the result is small. It first looks at twice as many
/// elements each time.
fn count_before<T>(list: &[T], is_before: impl Fn(&T) -> bool) -> usize {
    let mut near = 1;
    while list.get(near).is_some_and(&is_before) {
        near *= 2;
    }
    list.get(..near).unwrap_or(list).partition_point(is_before)
}
