//! A simulated disk for tests. [`SimDisk`] is the entry point.
//!
// These definitions replace the links of README.md, which lead to files in the repository.
//! [raft-log]: raft_log
//!
#![doc = include_str!("../README.md")]
//!
//! # Model
//!
//! Each file has two contents: what a reader sees (the page cache), and what is durable. Changes
//! that are not yet durable are *pending*: writes, changes of length, and created, renamed and
//! removed names. A sync makes the pending changes of one file, or the names of one directory,
//! durable. The new name of a directory belongs to its parent, and the names in it move with it,
//! whether they are durable or not. A directory that contains another one cannot be renamed.
//!
//! A power failure makes any subset of the pending changes durable, and drops the rest. It can tear
//! a write at sectors of 512 bytes or at any byte. Lost parts read as the old content or as zeros.
//!
//! This is stricter than Linux:
//!
//! - A length is durable only after `sync_all`, and a name only after `sync_dir`.
//! - A later change can survive without an earlier one to the same file.
//!
//! Two things are taken for granted: a write does not change the bytes beside it, and writing the
//! same bytes again to a sector keeps them.
//!
//! # Faults
//!
//! | fault | function |
//! | --- | --- |
//! | power failure, between or during operations | `SimDisk::restart`, `Fault::PowerLoss` |
//! | end of the process | `SimDisk::kill` |
//! | `EIO` and `ENOSPC` | `Fault::Io`, `Fault::NoSpace`, `SimDisk::fail_read`, `SimDisk::set_capacity` |
//! | a failed sync drops pages, and the next one succeeds | `Fault::Io`; the page cache shows them until `SimDisk::evict` |
//! | a sync or write reports success without doing anything | `Fault::Lie`, `SimDisk::lie_from`, `SimDisk::set_lying` |
//! | a write or read at the wrong location | `SimDisk::misdirect_write`, `SimDisk::misdirect_read` |
//! | corrupt, lost and exchanged files | `SimDisk::rot`, `SimDisk::break_sector`, `SimDisk::lose` |
//! | an operation that hangs | `SimDisk::hold`, for tests with threads |
//! | a slow disk | `SimDisk::set_latency`, `Fault::Slow`, in virtual time |
//!
//! Faults name the operation that they affect. Operations that change something are numbered
//! from 1. All others (read, list, open, length, lock) have their own numbers.
#![warn(missing_debug_implementations)]

mod disk_state;
mod file_content;
mod files;
mod held_operations;
mod locate_records;
mod power_loss;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

#[cfg(doc)]
use raft_log::{FileHandle, Files};

use disk_state::{Misdirection, PlannedFault, ReadFault, State};
pub use files::{SimFile, SimLock};
pub use held_operations::Hold;
pub use locate_records::{FoundRecord, records};
pub use power_loss::{Change, Fate, Keep, Tear};

/// The unit of an atomic write. Only [`Tear::Bytes`] tears a sector.
pub const SECTOR_BYTES: usize = 512;

/// A fault that is injected into a file operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Fault {
    /// The machine loses power. This operation and all later ones fail until [`SimDisk::restart`].
    /// A write or a change of names is pending by then, and a sync has done nothing.
    PowerLoss,
    /// An I/O error (`EIO`). A write has written its first half, and a change of names has done
    /// nothing.
    ///
    /// A failed sync of a file drops the pending changes: they stay visible until
    /// [`SimDisk::evict`], never become durable, and the next sync succeeds. After a failed sync of
    /// a directory, its names stay pending.
    Io,
    /// The disk is full (`ENOSPC`). The effects are the same as with [`Fault::Io`].
    NoSpace,
    /// The operation reports success without doing its work. After a sync, all changes stay
    /// pending. A write or a change of names is visible, but never becomes durable.
    Lie,
    /// The operation takes this much longer, in virtual time. See [`SimDisk::elapsed`].
    Slow(Duration),
    /// The operation panics, as if the implementation of [`Files`] had a mistake.
    Panic,
}

/// The kinds of operations, for [`SimDisk::hold`], [`SimDisk::set_latency`] and
/// [`SimDisk::fail_next`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Operation {
    /// Everything that changes nothing: [`FileHandle::read_at`], [`FileHandle::len`],
    /// [`Files::open`], [`Files::list`], [`Files::lock`].
    Read,
    /// [`FileHandle::write_all_at`].
    Write,
    /// [`FileHandle::sync_data`].
    SyncData,
    /// [`FileHandle::sync_all`].
    SyncAll,
    /// [`Files::sync_dir`].
    SyncDir,
    /// [`Files::create_dir`] of a missing directory.
    CreateDir,
    /// [`Files::create`].
    Create,
    /// [`Files::rename`].
    Rename,
    /// [`Files::remove`].
    Remove,
}

/// A simulated disk. Clones are the same disk. [`SimDisk::fork`] makes a copy.
#[derive(Clone, Debug, Default)]
pub struct SimDisk {
    shared: Arc<Shared>,
}

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    /// Signalled when something changes that a held operation or [`Hold::wait`] waits for.
    changed: Condvar,
}

impl SimDisk {
    /// Creates an empty disk.
    #[must_use]
    pub fn new() -> Self {
        SimDisk::default()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.shared
            .state
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Copies the disk, which is cheap: contents are copied when they change. Open handles and
    /// holds stay with the original.
    #[must_use]
    pub fn fork(&self) -> SimDisk {
        SimDisk::from_state(self.state().clone())
    }

    fn from_state(mut state: State) -> SimDisk {
        state.holds.clear();
        state.recording = None;
        SimDisk {
            shared: Arc::new(Shared {
                state: Mutex::new(state),
                changed: Condvar::new(),
            }),
        }
    }

    /// Starts to save a copy of the disk at each operation that changes something, as a power
    /// failure during the operation would find it. So one run is enough to test all these moments.
    pub fn record(&self) {
        self.state().recording = Some(Vec::new());
    }

    /// Ends [`SimDisk::record`]. Returns one copy for each operation. Call [`SimDisk::restart`] on
    /// them.
    #[must_use]
    pub fn recorded(&self) -> Vec<SimDisk> {
        let states = self.state().recording.take().unwrap_or_default();
        states.into_iter().map(SimDisk::from_state).collect()
    }

    /// The number of operations so far that change something, also failed ones.
    #[must_use]
    pub fn operations(&self) -> u64 {
        self.state().operations
    }

    /// The last operation that changes something, with its file or directory.
    #[must_use]
    pub fn last_operation(&self) -> Option<(Operation, PathBuf)> {
        let last = self.state().last_operation.clone();
        last.map(|(operation, path)| (operation, path.to_path_buf()))
    }

    /// The number of operations so far that change nothing, also failed ones.
    #[must_use]
    pub fn reads(&self) -> u64 {
        self.state().reads
    }

    /// The number of changes that are not durable.
    #[must_use]
    pub fn pending(&self) -> usize {
        self.state().pending.len()
    }

    /// Lets the operation with this number fail. Each operation can have one fault.
    pub fn fail(&self, operation: u64, fault: Fault) {
        let planned = PlannedFault::Fault(fault);
        self.state().faults.insert(operation, planned);
    }

    /// Cancels all planned faults. The disk stays full or lying if it is.
    pub fn cancel_faults(&self) {
        let mut state = self.state();
        state.faults.clear();
        state.faults_on_files.clear();
        state.read_faults.clear();
    }

    /// Lets the next operation of this kind on this file or directory fail. Not for reads.
    pub fn fail_next(&self, operation: Operation, file: &Path, fault: Fault) {
        let next = (operation, file.to_path_buf(), fault);
        self.state().faults_on_files.push(next);
    }

    /// Lets the read with this number fail with an I/O error.
    pub fn fail_read(&self, read: u64) {
        self.state().read_faults.insert(read, ReadFault::Io);
    }

    /// Lets the operation with this number, if it is a write, change byte `offset` of `file`
    /// instead. The wrong location is durable at once, and within the length of that file. The
    /// write reports success, and the right location shows the bytes until [`SimDisk::evict`] or a
    /// power failure.
    pub fn misdirect_write(&self, operation: u64, file: &Path, offset: u64) {
        let file = file.to_path_buf();
        let planned = PlannedFault::Misdirected(Misdirection { file, offset });
        self.state().faults.insert(operation, planned);
    }

    /// Lets the read with this number return the bytes at `offset` of `file`.
    pub fn misdirect_read(&self, read: u64, file: &Path, offset: u64) {
        let file = file.to_path_buf();
        let planned = ReadFault::Misdirected(Misdirection { file, offset });
        self.state().read_faults.insert(read, planned);
    }

    /// Limits the total size of all files. `None` removes the limit. Only writes that make a file
    /// longer can fail, and half of such a write is done.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.state().capacity = bytes;
    }

    /// With `true`, all syncs report success without doing anything. With `false`, syncs work
    /// again, and the next one makes all pending changes durable.
    pub fn set_lying(&self, lying: bool) {
        self.state().lying_from = lying.then_some(0);
    }

    /// Calls [`SimDisk::set_lying`] before the operation with this number.
    pub fn lie_from(&self, operation: u64) {
        self.state().lying_from = Some(operation);
    }

    /// Sets the virtual time that operations of this kind take. They do not really wait.
    pub fn set_latency(&self, operation: Operation, latency: Duration) {
        self.state().latencies.insert(operation, latency);
    }

    /// The virtual time that all operations took so far. A simulator reads it before and after a
    /// call, and delays the result by the difference.
    #[must_use]
    pub fn elapsed(&self) -> Duration {
        self.state().elapsed
    }

    /// Stops operations of this kind before they begin, until the [`Hold`] is dropped. `file`
    /// limits this to one file or directory. If the machine is restarted meanwhile, the operation
    /// fails.
    ///
    /// This needs a second thread. With only one, use [`SimDisk::set_latency`].
    #[must_use]
    pub fn hold(&self, operation: Operation, file: Option<&Path>) -> Hold {
        Hold::new(self.clone(), operation, file)
    }

    /// Simulates a power failure. The pending changes in `keep` become durable, and the others are
    /// lost. All handles and locks become invalid, and planned faults are cancelled. Latencies, the
    /// capacity and lying stay.
    pub fn restart(&self, keep: Keep) {
        self.restart_with(keep.fates());
    }

    /// [`SimDisk::restart`] with a fate for each pending change. `fate` gets their numbers, from 0,
    /// in order.
    pub fn restart_with(&self, fate: impl FnMut(usize, &Change) -> Fate) {
        self.state().restart(fate);
        self.shared.changed.notify_all();
    }

    /// False after a [`Fault::PowerLoss`], until [`SimDisk::restart`] or [`SimDisk::kill`].
    #[must_use]
    pub fn has_power(&self) -> bool {
        self.state().check_power().is_ok()
    }

    /// All pending changes in order.
    #[must_use]
    pub fn changes(&self) -> Vec<Change> {
        self.state().changes()
    }

    /// The power failures that a test should try now: losing everything, nothing, each suffix of
    /// the pending changes and each single change, and tearing each write in several ways. In
    /// addition, `seeds` random ones, which depend on `salt`.
    #[must_use]
    pub fn power_losses(&self, seeds: u64, salt: u64) -> Vec<Keep> {
        power_loss::power_losses(&self.changes(), seeds, salt)
    }

    /// Ends the process, but not the machine. Nothing is lost. All handles and locks become
    /// invalid, and planned faults are cancelled.
    pub fn kill(&self) {
        self.state().kill();
        self.shared.changed.notify_all();
    }

    /// Empties the page cache except for pending changes. So data that a failed sync dropped, or
    /// that the disk never wrote, disappears.
    pub fn evict(&self) {
        self.state().evict();
    }

    /// All files.
    #[must_use]
    pub fn files(&self) -> Vec<PathBuf> {
        self.state().files()
    }

    /// The content of a file, as a reader sees it. Not counted as an operation. `None` if there is
    /// no such file.
    #[must_use]
    pub fn content(&self, file: &Path) -> Option<Vec<u8>> {
        let state = self.state();
        let inode = state.inode_of(file)?;
        Some(state.visible_content(inode).to_vec())
    }

    /// A hash of all names and contents, as a reader sees them. Equal disks have equal hashes.
    #[must_use]
    pub fn fingerprint(&self) -> u64 {
        self.state().fingerprint()
    }

    /// Changes the content of a file, durably and without an operation. Its pending changes are
    /// lost. Does nothing if there is no such file.
    pub fn rot(&self, file: &Path, change: impl FnOnce(&mut Vec<u8>)) {
        self.state().rot(file, change);
    }

    /// From now on, each read of the 4 KiB page with this byte fails with `EIO`. Does nothing if
    /// there is no such file.
    pub fn break_sector(&self, file: &Path, offset: u64) {
        let state = &mut *self.state();
        let inode = state.inode_of(file);
        state
            .unreadable_bytes
            .extend(inode.map(|inode| (inode, offset)));
    }

    /// Removes a file, durably and without an operation.
    pub fn lose(&self, file: &Path) {
        self.state().lose(file);
    }
}

fn no_space() -> io::Error {
    io::ErrorKind::StorageFull.into()
}

fn io_error() -> io::Error {
    io::Error::other("simulated I/O error")
}

fn power_loss() -> io::Error {
    io::Error::other("power loss")
}
