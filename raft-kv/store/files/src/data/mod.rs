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
//!
//! Each checkpoint visits all keys to find the items in use. Counters would be cheaper, but one
//! wrong count could delete a file that is still needed.

mod checkpoint;
mod file;
mod item_transfer;
mod load;
mod salvage;
mod scrub;
mod staging;

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use raft_core::{Incarnation, Index};
use raft_kv_state::large_value::ValueAddress;
use raft_kv_state::{Item, ItemId};
use raft_log::{FileHandle, Files};

use super::block_file::{self, BlockFile, BlockWriter};
pub(crate) use checkpoint::SnapshotForm;
use file::DataFile;
pub use item_transfer::HeldFiles;
pub(crate) use item_transfer::{ItemReader, decode_item};
pub use load::{LostValues, MissingItems};
pub use salvage::SalvagedFile;
pub(crate) use staging::ItemReceiver;

/// The default memory budget for large values, in bytes.
pub const VALUE_MEMORY_BYTES: u64 = 256 << 20;
/// The suffix of a data file that is being written.
const UNFINISHED_SUFFIX: &str = ".part";
/// The suffix of a staged file, which has items of a checkpoint that has not arrived completely.
const STAGED_SUFFIX: &str = ".received";
/// The suffix of an empty marker file. The marker says that a data file is corrupt, and that the
/// node has given up the search for its values.
const CORRUPT_MARKER_SUFFIX: &str = ".damaged";

/// The limits of the data files, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DataConfig {
    /// The approximate maximum size of a data file.
    pub file_bytes: u64,
    /// The memory budget for large values. Beyond it, the oldest are evicted.
    pub value_memory: u64,
}

impl DataConfig {
    /// Returns the default file size with this memory budget for values.
    #[must_use]
    pub const fn new(value_memory: u64) -> Self {
        Self {
            file_bytes: 64 << 20,
            value_memory,
        }
    }
}

/// Whether a data file is in use, or staged for an incomplete transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FileState {
    InUse,
    Staged,
}

/// The list of a node's data files, which its threads share. No method blocks on disk I/O.
#[derive(Clone, Default)]
pub struct Catalog(Arc<Mutex<FileLists>>);

#[derive(Default)]
struct FileLists {
    /// Durable files, the newest last.
    in_use: Vec<Arc<DataFile>>,
    /// Files that only older checkpoints need, and that are not removed yet.
    retired: Vec<RetiredFile>,
    /// Files with the items of an incomplete transfer. See [`staging`].
    staged: Vec<Arc<DataFile>>,
    /// The files that were marked as corrupt before this start.
    marked_corrupt: Vec<PathBuf>,
    /// The highest sequence number in the name of a data file.
    last_file_number: u64,
    /// Whether a checkpoint or a start has decided to keep a value out of memory.
    has_evicted: bool,
    /// The last entry and the form of the newest snapshot that was taken or restored.
    newest_snapshot: Option<(Index, SnapshotForm)>,
}

/// A data file that the newest checkpoint no longer needs. A start after a crash may still need it.
#[derive(Clone)]
struct RetiredFile {
    /// The index of the checkpoint that has retired the file.
    retired_at: Index,
    file: Arc<DataFile>,
    /// Whether the file was corrupt when it was retired. Later, a scrub may mistake its removal for
    /// corruption.
    was_corrupt: bool,
}

impl FileLists {
    fn files_in_state(&mut self, state: FileState) -> &mut Vec<Arc<DataFile>> {
        match state {
            FileState::InUse => &mut self.in_use,
            FileState::Staged => &mut self.staged,
        }
    }
}

impl fmt::Debug for Catalog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Catalog").finish_non_exhaustive()
    }
}

impl Catalog {
    /// Locks the lists. The lock is never poisoned, because no code panics while it holds it.
    fn lists(&self) -> MutexGuard<'_, FileLists> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn files_in_use(&self) -> Vec<Arc<DataFile>> {
        self.lists().in_use.clone()
    }

    /// The files in use and the retired ones, in the order in which to look for an item: the newest
    /// first, corrupt ones last.
    fn files_in_lookup_order(&self) -> Vec<Arc<DataFile>> {
        let lists = self.lists();
        let retired = lists.retired.iter().map(|retired| &retired.file);
        let all = lists.in_use.iter().rev().chain(retired).cloned();
        let (mut intact, corrupt): (Vec<_>, _) = all.partition(|file| !file.is_corrupt());
        intact.extend(corrupt);
        intact
    }

    /// The number of all data files, and their total size in bytes.
    pub fn count_and_bytes(&self) -> (usize, u64) {
        let all = [self.files_in_lookup_order(), self.staged_files()].concat();
        (all.len(), all.iter().map(|file| file.blocks.bytes).sum())
    }

    /// Describes the corruption of the first corrupt file in use, if there is one.
    pub fn corruption(&self) -> Option<String> {
        self.lists().in_use.iter().find_map(|file| {
            let reason = file.blocks.corruption.get()?;
            Some(format!("{}: {reason}", file.blocks.path.display()))
        })
    }

    /// Whether some values may be only on disk. A corrupt value counts as evicted, however small
    /// the state is.
    pub(crate) fn may_have_evicted(&self) -> bool {
        let lists = self.lists();
        lists.has_evicted || lists.in_use.iter().any(|file| file.is_corrupt())
    }

    /// The index of the oldest checkpoint whose retired files are not removed yet.
    pub fn oldest_retirement(&self) -> Option<Index> {
        self.lists()
            .retired
            .iter()
            .map(|retired| retired.retired_at)
            .min()
    }
}

/// The data files in a directory. Clones share the same catalog.
#[derive(Clone, Debug)]
pub struct DataFiles<F> {
    pub(crate) files: F,
    pub(crate) dir: PathBuf,
    /// The prefix of all file names, with the directory's incarnation. Files of another directory
    /// may have different items with the same ids.
    prefix: String,
    pub config: DataConfig,
    pub catalog: Catalog,
}

impl<F: Files> DataFiles<F> {
    /// Opens the files of a directory, and changes nothing.
    ///
    /// # Errors
    /// A file cannot be opened. Corruption is not an error.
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
        for file_name in &names {
            let (name, state) = match file_name.strip_suffix(STAGED_SUFFIX) {
                Some(name) => (name, FileState::Staged),
                None => (file_name.as_str(), FileState::InUse),
            };
            let number = name.strip_prefix(&data.prefix).map(str::parse);
            let Some(Ok(number)) = number else { continue };

            let handle = data.files.open_read(&dir.join(file_name))?;
            let file = data.open_data_file(name, state, handle.len()?, handle);
            let mut lists = data.catalog.lists();
            if names
                .binary_search(&format!("{name}{CORRUPT_MARKER_SUFFIX}"))
                .is_ok()
            {
                lists.marked_corrupt.push(file.blocks.path.clone());
                let _ = file
                    .blocks
                    .corruption
                    .set("it was found to be corrupt before this start".into());
            }
            lists.files_in_state(state).push(file);
            lists.last_file_number = lists.last_file_number.max(number);
        }
        Ok(data)
    }

    /// Removes the unfinished files and stale markers that a crash has left, and syncs the
    /// directory.
    ///
    /// # Errors
    /// A file system operation fails.
    pub fn recover(&self) -> io::Result<()> {
        let mut names = self.files.list(&self.dir)?;
        names.retain(|name| name.starts_with(&self.prefix));
        for name in &names {
            let marked = name.strip_suffix(CORRUPT_MARKER_SUFFIX);
            let is_stale_marker = marked.is_some_and(|file| names.iter().all(|name| name != file));
            if name.ends_with(UNFINISHED_SUFFIX) || is_stale_marker {
                self.files.remove(&self.dir.join(name))?;
            }
        }

        if names.is_empty() {
            Ok(())
        } else {
            // The next checkpoint relies on these files, so their names must be durable.
            self.files.sync_dir(&self.dir)
        }
    }

    /// The path of a file in use or of a staged file. `name` is the name that it has when it is in
    /// use.
    fn path(&self, name: &str, state: FileState) -> PathBuf {
        match state {
            FileState::InUse => self.dir.join(name),
            FileState::Staged => self.dir.join(format!("{name}{STAGED_SUFFIX}")),
        }
    }

    fn open_data_file(
        &self,
        name: &str,
        state: FileState,
        bytes: u64,
        handle: F::Handle,
    ) -> Arc<DataFile> {
        // The file stays open, because its values may still be read after it is removed.
        let handle: Arc<dyn FileHandle> = Arc::new(handle);
        let open = Arc::new(move |_: &Path| Ok(handle.clone()));
        Arc::new(DataFile::open(BlockFile::new(
            self.path(name, state),
            name,
            bytes,
            open,
        )))
    }

    /// Writes items, whose ids must ascend, to new files. They are durable when this returns.
    fn write_items(&self, items: &[Item], is_cancelled: &dyn Fn() -> bool) -> io::Result<()> {
        self.write_items_in_state(FileState::InUse, items, is_cancelled)
    }

    fn write_items_in_state(
        &self,
        state: FileState,
        mut items: &[Item],
        is_cancelled: &dyn Fn() -> bool,
    ) -> io::Result<()> {
        while !items.is_empty() {
            let mut bytes_left = self.config.file_bytes;
            // Take one item more than fits into the limit, so that each file has at least one.
            let fitting = items
                .iter()
                .take_while(|item| take_from_budget(&mut bytes_left, file::item_bytes(item)));
            let (first, rest) = items.split_at(items.len().min(fitting.count() + 1));

            let name = {
                let mut lists = self.catalog.lists();
                lists.last_file_number += 1;
                format!("{}{:010}", self.prefix, lists.last_file_number)
            };

            self.write_file(&name, state, first, is_cancelled)
                .inspect_err(|_| {
                    // Remove the file under both of its names: after a failed write or sync, it
                    // must never be used.
                    self.remove(&self.dir.join(format!("{name}{UNFINISHED_SUFFIX}")));
                    self.remove(&self.path(&name, state));
                })?;
            items = rest;
        }
        Ok(())
    }

    fn write_file(
        &self,
        name: &str,
        state: FileState,
        items: &[Item],
        is_cancelled: &dyn Fn() -> bool,
    ) -> io::Result<()> {
        let unfinished = self.dir.join(format!("{name}{UNFINISHED_SUFFIX}"));
        let handle = self.files.create(&unfinished)?;
        // With files of 64 MiB, blocks of records have 16 KiB.
        let block_bytes = (self.config.file_bytes / 4096).max(100) as usize;
        let out = BlockWriter::new(&handle, name, is_cancelled);
        let (bytes, offsets) = file::write(out, items, block_bytes)?;

        handle.sync_all()?;
        self.files.rename(&unfinished, &self.path(name, state))?;
        // Sync the directory before the checkpoint gets its name, because a start may use any
        // checkpoint that has one.
        self.files.sync_dir(&self.dir)?;

        let file = self.open_data_file(name, state, bytes, handle);
        if let Some(reason) = file.blocks.corruption.get() {
            return Err(io::Error::other(format!(
                "{name} cannot be read back: {reason}"
            )));
        }

        // Point the values to the file only if it is in use, because the store must not rely on a
        // staged file.
        if state == FileState::InUse {
            for (item, offset) in offsets {
                let file = file.clone();
                item.set_value_address(ValueAddress { file, offset });
            }
        }
        self.catalog.lists().files_in_state(state).push(file);
        Ok(())
    }

    /// Removes the files that checkpoints up to `recorded` have retired. The log must refer to the
    /// checkpoint at `recorded`.
    pub fn remove_retired(&self, recorded: Index) {
        let mut garbage = self.catalog.lists().retired.clone();
        garbage.retain(|retired| retired.retired_at <= recorded);
        for RetiredFile { file, .. } in &garbage {
            self.remove(&file.blocks.path);
            if file.is_corrupt() {
                self.remove(&corruption_marker_path(file));
            }
        }

        // Update the list last, because a defragmentation ends when the files leave it. They are
        // closed afterwards, without the lock.
        self.catalog
            .lists()
            .retired
            .retain(|retired| retired.retired_at > recorded);
    }

    fn remove(&self, path: &Path) {
        block_file::remove(&self.files, path);
    }

    /// Creates a marker file for each corrupt data file. The next start then checks their values,
    /// and does not use a checkpoint that lacks one.
    pub(crate) fn write_corruption_markers(&self) -> io::Result<()> {
        let files = self.catalog.files_in_lookup_order();
        for file in files.iter().filter(|file| file.is_corrupt()) {
            self.files.create(&corruption_marker_path(file))?;
        }
        Ok(())
    }

    /// Checks that the files in use still exist under their names. If not, they count as corrupt,
    /// and the next checkpoint copies their items from the open handles.
    pub(crate) fn check_files_exist(&self) {
        for file in self.catalog.files_in_use() {
            file.blocks.check_file_exists(&self.files);
        }
    }

    /// Reads and checks all files in use. The [catalog](Catalog::corruption) then knows which are
    /// corrupt. `pace` gets the number of bytes after each read, and returns whether to go on.
    pub fn verify(&self, mut pace: impl FnMut(u64) -> bool) {
        // Hold only one file at a time, so that the space of removed files becomes free.
        let files: Vec<_> = self
            .catalog
            .files_in_use()
            .iter()
            .map(Arc::downgrade)
            .collect();
        for file in files.iter().filter_map(Weak::upgrade) {
            if let Ok(false) = file.verify(&mut pace) {
                return;
            }
        }
    }
}

/// Subtracts `bytes` from a budget if enough is left, and returns whether it has done so.
pub(crate) fn take_from_budget(bytes_left: &mut u64, bytes: u64) -> bool {
    bytes_left
        .checked_sub(bytes)
        .map(|rest| *bytes_left = rest)
        .is_some()
}

fn corruption_marker_path(file: &DataFile) -> PathBuf {
    let mut path = file.blocks.path.clone().into_os_string();
    path.push(CORRUPT_MARKER_SUFFIX);
    path.into()
}

/// Calls `on_match` for each element of `list` whose id is in `ids`. Both must be in ascending
/// order.
fn for_each_with_id<T>(
    ids: &[ItemId],
    list: &mut [T],
    id_of: impl Fn(&T) -> ItemId,
    mut on_match: impl FnMut(&mut T),
) {
    let mut rest = list;
    for &id in ids {
        let before = galloping_partition_point(rest, |element| id_of(element) < id);
        rest = rest.split_at_mut(before).1;
        match rest.first_mut() {
            Some(element) if id_of(element) == id => on_match(element),
            Some(_) => {}
            None => return,
        }
    }
}

/// Like `partition_point`, but with an exponential search, which is faster if the result is small.
fn galloping_partition_point<T>(list: &[T], is_before: impl Fn(&T) -> bool) -> usize {
    let mut bound = 1;
    while list.get(bound).is_some_and(&is_before) {
        bound *= 2;
    }
    list.get(..bound).unwrap_or(list).partition_point(is_before)
}
