//! The state of the disk, and what each operation changes.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use super::file_content::{Inode, overwrite};
use super::held_operations::HoldState;
use super::power_loss::{Change, Fate, settle_write};
use super::{Fault, Operation, io_error, no_space, power_loss};

/// A change that is not durable yet.
#[derive(Clone, Debug)]
pub(super) enum PendingChange {
    Write {
        inode: u64,
        offset: u64,
        bytes: Arc<[u8]>,
    },
    Length {
        inode: u64,
        len: u64,
    },
    Name {
        /// The path at the time of the change.
        dir: Arc<Path>,
        dir_id: u64,
        change: NameChange,
    },
    Directory {
        dir: Arc<Path>,
    },
    /// The new name of a directory.
    DirectoryName {
        dir_id: u64,
        to: Arc<Path>,
    },
}

impl PendingChange {
    /// Whether this change affects the content or the length of this file.
    pub(super) fn is_of_file(&self, file: u64) -> bool {
        matches!(self, Self::Write { inode, .. } | Self::Length { inode, .. } if *inode == file)
    }

    /// Whether this change creates or renames a directory in `parent`.
    pub(super) fn is_directory_in(&self, parent: Option<&Path>) -> bool {
        matches!(self, Self::Directory { dir } | Self::DirectoryName { to: dir, .. } if dir.parent() == parent)
    }
}

/// A change of a directory.
#[derive(Clone, Debug)]
pub(super) enum NameChange {
    Link {
        name: String,
        inode: u64,
    },
    Unlink {
        name: String,
    },
    Rename {
        from: String,
        to: String,
        inode: u64,
    },
}

#[derive(Clone, Debug, Default)]
pub(super) struct Dir {
    /// The id of the directory, which stays the same when it is renamed.
    pub(super) id: u64,
    /// The path of the directory after a power failure. None if another directory has durably
    /// replaced it.
    durable_path: Option<PathBuf>,
    pub(super) live: BTreeMap<String, u64>,
    durable: BTreeMap<String, u64>,
}

/// A planned fault of an operation that changes something.
#[derive(Clone, Debug)]
pub(super) enum PlannedFault {
    Fault(Fault),
    Misdirected(Misdirection),
}

/// A planned fault of a read.
#[derive(Clone, Debug)]
pub(super) enum ReadFault {
    Io,
    Misdirected(Misdirection),
}

/// The wrong location of a misdirected read or write.
#[derive(Clone, Debug)]
pub(super) struct Misdirection {
    pub(super) file: PathBuf,
    pub(super) offset: u64,
}

#[derive(Clone, Debug, Default)]
pub(super) struct State {
    pub(super) dirs: BTreeMap<PathBuf, Dir>,
    /// Directories that a pending rename has replaced.
    replaced_dirs: Vec<Dir>,
    last_dir_id: u64,
    inodes: BTreeMap<u64, Inode>,
    last_inode: u64,
    pub(super) pending: Vec<PendingChange>,
    pub(super) operations: u64,
    pub(super) last_operation: Option<(Operation, Arc<Path>)>,
    pub(super) reads: u64,
    pub(super) faults: BTreeMap<u64, PlannedFault>,
    /// Faults for the next operation of a kind on a file.
    pub(super) faults_on_files: Vec<(Operation, PathBuf, Fault)>,
    pub(super) read_faults: BTreeMap<u64, ReadFault>,
    /// The inode and the offset of each byte that cannot be read.
    pub(super) unreadable_bytes: BTreeSet<(u64, u64)>,
    pub(super) capacity: Option<u64>,
    /// From this operation on, syncs do nothing.
    pub(super) lying_from: Option<u64>,
    pub(super) latencies: BTreeMap<Operation, Duration>,
    pub(super) elapsed: Duration,
    pub(super) holds: Vec<HoldState>,
    pub(super) last_hold_id: u64,
    pub(super) locks: BTreeSet<PathBuf>,
    pub(super) boot: u64,
    is_powered_off: bool,
    /// The states that a power failure during each operation would find. See
    /// [`super::SimDisk::record`].
    pub(super) recording: Option<Vec<State>>,
}

pub(super) fn name_of(path: &Path) -> io::Result<String> {
    let name = path.file_name().ok_or(io::ErrorKind::InvalidInput)?;
    Ok(name.to_string_lossy().into_owned())
}

fn split(path: &Path) -> io::Result<(&Path, String)> {
    Ok((path.parent().unwrap_or(Path::new("")), name_of(path)?))
}

impl Dir {
    fn apply(names: &mut BTreeMap<String, u64>, change: &NameChange) {
        match change {
            NameChange::Link { name, inode } => {
                names.insert(name.clone(), *inode);
            }
            NameChange::Unlink { name } => {
                names.remove(name);
            }
            NameChange::Rename { from, to, inode } => {
                // The old name may belong to another file by now.
                if names.get(from) == Some(inode) {
                    names.remove(from);
                }
                names.insert(to.clone(), *inode);
            }
        }
    }
}

impl State {
    pub(super) fn check_power(&self) -> io::Result<()> {
        if self.is_powered_off {
            Err(io::Error::other("the machine is off"))
        } else {
            Ok(())
        }
    }

    pub(super) fn check_boot(&self, boot: u64) -> io::Result<()> {
        if self.boot == boot {
            self.check_power()
        } else {
            Err(io::Error::other(
                "the handle was opened before the machine restarted",
            ))
        }
    }

    /// Moves the fault that was planned for this kind of operation on this file, if any, to the
    /// current operation.
    pub(super) fn arm_fault_planned_for_file(&mut self, operation: Operation, path: &Path) {
        let is_match =
            |(kind, file, _): &(Operation, PathBuf, Fault)| *kind == operation && file == path;
        if let Some(nth) = self.faults_on_files.iter().position(is_match) {
            let (.., fault) = self.faults_on_files.remove(nth);
            let number = self.operations + 1;
            self.faults.insert(number, PlannedFault::Fault(fault));
        }
    }

    pub(super) fn add_latency(&mut self, operation: Operation) {
        let latency = self.latencies.get(&operation);
        self.elapsed += latency.copied().unwrap_or_default();
    }

    /// Counts a read. Returns its wrong location, if one is planned.
    pub(super) fn count_read(&mut self) -> io::Result<Option<Misdirection>> {
        self.reads += 1;
        match self.read_faults.remove(&self.reads) {
            Some(ReadFault::Io) => Err(io::Error::other("simulated read error")),
            Some(ReadFault::Misdirected(target)) => Ok(Some(target)),
            None => Ok(None),
        }
    }

    /// Counts an operation, and returns its planned fault. A power failure begins here.
    fn count_operation(&mut self) -> Option<PlannedFault> {
        self.operations += 1;
        let planned = self.faults.remove(&self.operations);

        match planned {
            Some(PlannedFault::Fault(Fault::PowerLoss)) => self.is_powered_off = true,
            Some(PlannedFault::Fault(Fault::Slow(latency))) => {
                self.elapsed += latency;
                return None;
            }
            Some(PlannedFault::Fault(Fault::Panic)) => panic!("simulated panic"),
            _ => {}
        }
        planned
    }

    /// Saves a copy of the state, if a recording is active. Called at the moment of a possible
    /// power failure: when the change of an operation is pending, and before a sync does anything.
    fn record_crash_point(&mut self) {
        if let Some(mut states) = self.recording.take() {
            states.push(self.clone());
            self.recording = Some(states);
        }
    }

    /// [`State::count_operation`] for operations that cannot be misdirected.
    fn begin_fault(&mut self) -> Option<Fault> {
        match self.count_operation() {
            Some(PlannedFault::Fault(fault)) => Some(fault),
            Some(PlannedFault::Misdirected(_)) | None => None,
        }
    }

    /// Creates, renames or removes a name in a directory. After a power failure the change is
    /// pending, and after an error it is not done.
    pub(super) fn change_names<T>(
        &mut self,
        change: impl FnOnce(&mut Self) -> io::Result<(T, PendingChange)>,
    ) -> io::Result<T> {
        let fault = self.begin_fault();
        match fault {
            Some(Fault::Io) => return Err(io_error()),
            Some(Fault::NoSpace) => return Err(no_space()),
            _ => {}
        }

        let (done, pending) = change(self)?;
        if fault != Some(Fault::Lie) {
            self.pending.push(pending);
        }
        self.record_crash_point();

        if fault == Some(Fault::PowerLoss) {
            Err(power_loss())
        } else {
            Ok(done)
        }
    }

    /// Creates a directory, which is durable at once.
    pub(super) fn create_dir(&mut self, dir: &Path) -> io::Result<()> {
        self.change_names(|state| {
            // Its name may be free only because of a rename, which is synced with it.
            state.settle_directories_in(dir.parent());

            state.last_dir_id += 1;
            state.dirs.entry(dir.to_path_buf()).or_insert(Dir {
                id: state.last_dir_id,
                durable_path: Some(dir.to_path_buf()),
                ..Dir::default()
            });
            Ok(((), PendingChange::Directory { dir: dir.into() }))
        })?;

        let is_this_directory = |pending: &PendingChange| {
            matches!(
                pending,
                PendingChange::Directory { dir: at } if **at == *dir
            )
        };
        self.pending.retain(|pending| !is_this_directory(pending));
        Ok(())
    }

    /// Makes the names of the directories in `parent` durable.
    fn settle_directories_in(&mut self, parent: Option<&Path>) {
        let is_in_parent = |pending: &mut PendingChange| pending.is_directory_in(parent);
        let chosen: Vec<PendingChange> = self.pending.extract_if(.., is_in_parent).collect();
        for pending in chosen {
            self.settle_change(&pending, Fate::Kept);
        }
    }

    /// The names of the directories in a directory.
    pub(super) fn subdirectories(&self, dir: &Path) -> impl Iterator<Item = String> {
        let inside = self
            .dirs
            .keys()
            .filter(move |path| path.parent() == Some(dir));
        inside.filter_map(|path| name_of(path).ok())
    }

    /// Renames a directory that contains only files. It may replace an empty one.
    pub(super) fn rename_dir(&mut self, from: &Path, to: &Path) -> io::Result<PendingChange> {
        if self.subdirectories(from).next().is_some() {
            return Err(io::ErrorKind::Unsupported.into());
        }
        if self.inode_of(to).is_some() {
            return Err(io::ErrorKind::NotADirectory.into());
        }
        let has_files = self.dirs.get(to).is_some_and(|dir| !dir.live.is_empty());
        if has_files || self.subdirectories(to).next().is_some() {
            return Err(io::ErrorKind::DirectoryNotEmpty.into());
        }

        let dir = self.dirs.remove(from).ok_or(io::ErrorKind::NotFound)?;
        let dir_id = dir.id;
        if let Some(replaced) = self.dirs.insert(to.to_path_buf(), dir) {
            self.replaced_dirs.push(replaced);
        }
        let to = to.into();
        Ok(PendingChange::DirectoryName { dir_id, to })
    }

    fn all_dirs(&mut self) -> impl Iterator<Item = &mut Dir> {
        self.dirs.values_mut().chain(&mut self.replaced_dirs)
    }

    pub(super) fn new_inode(&mut self) -> u64 {
        self.last_inode += 1;
        self.inodes.insert(self.last_inode, Inode::default());
        self.last_inode
    }

    pub(super) fn inode_of(&self, path: &Path) -> Option<u64> {
        let (dir, name) = split(path).ok()?;
        self.dirs.get(dir)?.live.get(&name).copied()
    }

    pub(super) fn visible_content(&self, inode: u64) -> &[u8] {
        self.inodes.get(&inode).map_or(&[], |inode| &inode.visible)
    }

    pub(super) fn files(&self) -> Vec<PathBuf> {
        let paths = |(dir, names): (&PathBuf, &Dir)| -> Vec<PathBuf> {
            names.live.keys().map(|name| dir.join(name)).collect()
        };
        self.dirs.iter().flat_map(paths).collect()
    }

    pub(super) fn name_change(
        &mut self,
        path: &Path,
        change: impl FnOnce(String) -> NameChange,
    ) -> io::Result<PendingChange> {
        let (dir, name) = split(path)?;
        let change = change(name);

        let names = self.dirs.get_mut(dir).ok_or(io::ErrorKind::NotFound)?;
        Dir::apply(&mut names.live, &change);
        Ok(PendingChange::Name {
            dir: dir.into(),
            dir_id: names.id,
            change,
        })
    }

    pub(super) fn write(&mut self, inode: u64, bytes: &[u8], offset: u64) -> io::Result<()> {
        let planned = self.count_operation();
        let half = bytes.get(..bytes.len() / 2).unwrap_or_default();
        let fits = self.has_capacity_for(inode, offset + bytes.len() as u64);

        let (written, result) = match &planned {
            Some(PlannedFault::Fault(Fault::PowerLoss)) => (bytes, Err(power_loss())),
            // A write that fails may have changed a part.
            Some(PlannedFault::Fault(Fault::Io)) => (half, Err(io_error())),
            Some(PlannedFault::Fault(Fault::NoSpace)) => (half, Err(no_space())),
            _ if !fits => (half, Err(no_space())),
            _ => (bytes, Ok(())),
        };

        let Some(node) = self.inodes.get_mut(&inode) else {
            return Err(io::ErrorKind::NotFound.into());
        };
        let before = node.visible.len();
        overwrite(&mut node.visible, written, offset);
        let len = node.visible.len();
        let bytes = written;

        match &planned {
            // The disk reports success, but forgets the write.
            Some(PlannedFault::Fault(Fault::Lie)) => {}
            Some(PlannedFault::Misdirected(target)) => self.write_misdirected(target, bytes),
            _ => {
                let bytes = bytes.into();
                self.pending.push(PendingChange::Write {
                    inode,
                    offset,
                    bytes,
                });
            }
        }

        // The length is metadata, which can become durable before the data.
        if len > before {
            let len = len as u64;
            self.pending.push(PendingChange::Length { inode, len });
        }

        self.record_crash_point();
        result
    }

    /// Writes to a wrong location, durably.
    fn write_misdirected(&mut self, target: &Misdirection, bytes: &[u8]) {
        let inode = self.inode_of(&target.file);
        let Some(node) = inode.and_then(|inode| self.inodes.get_mut(&inode)) else {
            return;
        };

        let bytes_left = (node.visible.len() as u64).saturating_sub(target.offset);
        let bytes = bytes.get(..bytes_left as usize).unwrap_or(bytes);
        overwrite(&mut node.durable, bytes, target.offset);
        overwrite(&mut node.visible, bytes, target.offset);
    }

    /// Whether the capacity allows a write. A write that does not extend the file always fits.
    fn has_capacity_for(&self, inode: u64, end: u64) -> bool {
        let Some(capacity) = self.capacity else {
            return true;
        };

        let growth = end.saturating_sub(self.visible_content(inode).len() as u64);
        let len = |inode: &u64| self.visible_content(*inode).len() as u64;
        let used: u64 = self
            .dirs
            .values()
            .flat_map(|dir| dir.live.values())
            .map(len)
            .sum();
        growth == 0 || used + growth <= capacity
    }

    /// Makes the chosen pending changes durable.
    pub(super) fn sync(&mut self, chosen: impl Fn(&PendingChange) -> bool) -> io::Result<()> {
        let fault = self.begin_fault();
        self.record_crash_point();

        let lying = self.lying_from.is_some_and(|from| self.operations >= from);
        match fault {
            Some(Fault::PowerLoss) => return Err(power_loss()),
            Some(Fault::Lie) => return Ok(()),
            None if lying => return Ok(()),
            _ => {}
        }

        let (chosen, rest): (Vec<_>, Vec<_>) = std::mem::take(&mut self.pending)
            .into_iter()
            .partition(chosen);
        self.pending = rest;
        for pending in chosen {
            match (&pending, fault) {
                (_, None) => self.settle_change(&pending, Fate::Kept),
                // The file system keeps names and writes them later. But it drops file content that
                // could not be written, and reports the error only once.
                (PendingChange::Write { .. } | PendingChange::Length { .. }, Some(_)) => {}
                (_, Some(_)) => self.pending.push(pending),
            }
        }

        match fault {
            None => Ok(()),
            Some(Fault::NoSpace) => Err(no_space()),
            Some(_) => Err(io_error()),
        }
    }

    /// Applies a pending change to the durable state, according to its fate.
    fn settle_change(&mut self, pending: &PendingChange, fate: Fate) {
        match pending {
            PendingChange::Write {
                inode,
                offset,
                bytes,
            } => {
                if let Some(node) = self.inodes.get_mut(inode) {
                    settle_write(node, bytes, *offset, fate);
                }
            }
            _ if fate != Fate::Kept => {
                if let PendingChange::Directory { dir } = pending {
                    self.dirs.remove(&**dir);
                }
            }
            PendingChange::Length { inode, len } => {
                if let Some(node) = self.inodes.get_mut(inode) {
                    node.durable_len = node.durable_len.max(*len);
                }
            }
            PendingChange::Name { dir_id, change, .. } => {
                if let Some(names) = self.all_dirs().find(|dir| dir.id == *dir_id) {
                    Dir::apply(&mut names.durable, change);
                }
            }
            PendingChange::DirectoryName { dir_id, to } => {
                for dir in self.all_dirs() {
                    if dir.id == *dir_id {
                        dir.durable_path = Some(to.to_path_buf());
                    } else if dir.durable_path.as_deref() == Some(&**to) {
                        dir.durable_path = None;
                    }
                }
                self.replaced_dirs.retain(|dir| dir.durable_path.is_some());
            }
            PendingChange::Directory { .. } => {}
        }
    }

    pub(super) fn changes(&self) -> Vec<Change> {
        let describe = |pending: &PendingChange| match pending {
            PendingChange::Write {
                inode,
                offset,
                bytes,
            } => Change::Write {
                file: *inode,
                offset: *offset,
                bytes: bytes.len(),
            },
            PendingChange::Length { inode, len } => Change::Length {
                file: *inode,
                len: *len,
            },
            PendingChange::Name { dir, .. } => Change::Name {
                dir: dir.to_path_buf(),
            },
            PendingChange::Directory { dir } => Change::Directory {
                dir: dir.to_path_buf(),
            },
            PendingChange::DirectoryName { to, .. } => Change::Name {
                dir: to.parent().unwrap_or(to).to_path_buf(),
            },
        };
        self.pending.iter().map(describe).collect()
    }

    pub(super) fn restart(&mut self, mut fate: impl FnMut(usize, &Change) -> Fate) {
        let changes = self.changes();
        let pending = std::mem::take(&mut self.pending);
        for (nth, (pending, change)) in pending.iter().zip(&changes).enumerate() {
            self.settle_change(pending, fate(nth, change));
        }

        for node in self.inodes.values_mut() {
            node.drop_pending();
        }

        let dirs = std::mem::take(&mut self.dirs)
            .into_values()
            .chain(std::mem::take(&mut self.replaced_dirs));
        self.dirs = dirs
            .filter_map(|dir| Some((dir.durable_path.clone()?, dir)))
            .collect();

        let mut named = BTreeSet::new();
        for dir in self.dirs.values_mut() {
            dir.live.clone_from(&dir.durable);
            named.extend(dir.live.values().copied());
        }
        // A file without a name does not survive a restart.
        self.inodes.retain(|inode, _| named.contains(inode));

        self.kill();
    }

    pub(super) fn kill(&mut self) {
        self.locks.clear();
        self.faults.clear();
        self.faults_on_files.clear();
        self.read_faults.clear();
        self.boot += 1;
        self.is_powered_off = false;
    }

    pub(super) fn evict(&mut self) {
        for node in self.inodes.values_mut() {
            node.reload_from_durable();
        }

        for pending in &self.pending {
            match pending {
                PendingChange::Write {
                    inode,
                    offset,
                    bytes,
                } => {
                    if let Some(node) = self.inodes.get_mut(inode) {
                        overwrite(&mut node.visible, bytes, *offset);
                    }
                }
                PendingChange::Length { inode, len } => {
                    if let Some(node) = self.inodes.get_mut(inode)
                        && (node.visible.len() as u64) < *len
                    {
                        Arc::make_mut(&mut node.visible).resize(*len as usize, 0);
                    }
                }
                PendingChange::Name { .. }
                | PendingChange::Directory { .. }
                | PendingChange::DirectoryName { .. } => {}
            }
        }
    }

    pub(super) fn rot(&mut self, file: &Path, change: impl FnOnce(&mut Vec<u8>)) {
        let Some(inode) = self.inode_of(file) else {
            return;
        };

        if let Some(node) = self.inodes.get_mut(&inode) {
            change(Arc::make_mut(&mut node.visible));
            node.make_durable();
        }

        self.pending.retain(|pending| !pending.is_of_file(inode));
    }

    pub(super) fn lose(&mut self, file: &Path) {
        let Ok((dir, name)) = split(file) else { return };
        if let Some(names) = self.dirs.get_mut(dir) {
            names.live.remove(&name);
            names.durable.remove(&name);
        }
    }

    pub(super) fn fingerprint(&self) -> u64 {
        let mut hash = Hash(0xcbf2_9ce4_8422_2325);
        for (dir, names) in &self.dirs {
            hash.add(dir.as_os_str().as_encoded_bytes());
            for (name, inode) in &names.live {
                hash.add(name.as_bytes());
                hash.add(self.visible_content(*inode));
            }
        }
        hash.0
    }
}

/// A fast hash of byte strings, to compare states.
struct Hash(u64);

impl Hash {
    fn add(&mut self, bytes: &[u8]) {
        self.word(bytes.len() as u64);
        let (words, rest) = bytes.as_chunks();
        for word in words {
            self.word(u64::from_le_bytes(*word));
        }
        self.word(rest.iter().fold(1, |all, &byte| all << 8 | u64::from(byte)));
    }

    fn word(&mut self, word: u64) {
        self.0 = (self.0.rotate_left(5) ^ word).wrapping_mul(0x517c_c1b7_2722_0a95);
    }
}
