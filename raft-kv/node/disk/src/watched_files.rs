//! `WatchedFiles`: the file system of a running node, which detects disk stalls and failed syncs.
//! All threads of the node use their files through this type, so neither can go unnoticed.
//!
//! Each system call is timed separately. A long task consists of many calls that return, so it does
//! not count as a stall.

use std::cell::Cell;
use std::fmt;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread::{self, Thread};

use raft_log::files::OsDirectory;
use raft_log::{FileHandle, Files, OsFiles};
use raft_node_replica::Lane;

/// What a thread uses the files for. The role determines whether its system calls block requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ThreadRole {
    /// The thread that writes the Raft log.
    Log,
    /// A worker thread, which runs the jobs of one lane.
    Worker(Lane),
    /// A thread that scrubs the files, or checks that they still exist.
    Scrub,
    /// Any other thread. Such threads read for commands, clients or followers.
    Reader,
}

thread_local! {
    static ROLE: Cell<ThreadRole> = Cell::new(if raft_log::advanced::is_log_thread() {
        ThreadRole::Log
    } else {
        ThreadRole::Reader
    });
}

impl ThreadRole {
    /// Assigns this role to the current thread.
    pub fn set_for_current_thread(self) {
        ROLE.set(self);
    }
}

/// The operating system's file system, with tracking of running system calls and failed syncs.
/// Clones share the tracked state.
#[derive(Clone, Debug, Default)]
pub struct WatchedFiles(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    failed_sync: OnceLock<String>,
}

#[derive(Debug, Default)]
struct State {
    /// The system calls in progress, at most one for each thread. Empty slots are reused.
    calls: Vec<Option<PendingSyscall>>,
    failure: Option<String>,
}

/// A system call that has not returned yet.
#[derive(Clone, Debug)]
pub struct PendingSyscall {
    verb: &'static str,
    path: Arc<Path>,
    thread: Thread,
    role: ThreadRole,
    /// How long the call has been running, in ticks.
    pub age_ticks: u32,
    /// For how many consecutive ticks the call has blocked requests.
    blocking_ticks: u32,
}

/// The longest durations among the system calls in progress.
#[derive(Debug, Default)]
pub struct SyscallWaits {
    pub oldest: Option<PendingSyscall>,
    /// The longest time for which a running system call has blocked requests, in ticks.
    pub blocking_ticks: u32,
}

/// A guard that tracks a system call as running until it is dropped.
struct SyscallGuard {
    files: WatchedFiles,
    slot: usize,
}

/// An open file whose system calls are tracked by [`WatchedFiles`].
pub struct WatchedFile {
    file: File,
    /// The path with which the file was opened.
    path: Arc<Path>,
    files: WatchedFiles,
    /// Tracks the `close` system call. This field follows `file`, so it is dropped after the file
    /// is closed.
    closing: Option<SyscallGuard>,
}

impl fmt::Display for PendingSyscall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let thread = self.thread.name().unwrap_or("without a name");
        let path = self.path.display();
        write!(f, "thread {thread} waits to {} {path}", self.verb)
    }
}

impl WatchedFiles {
    /// Locks the state. The mutex is never poisoned, because no code panics while holding it.
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds `ticks` to the age of the system calls in progress. `blocks_requests` says whether
    /// requests wait for a thread with the given role.
    ///
    /// The caller counts the time, because a pause of the whole process must not count.
    pub fn advance_ticks(
        &self,
        ticks: u32,
        blocks_requests: impl Fn(ThreadRole) -> bool,
    ) -> SyscallWaits {
        let mut state = self.state();
        for call in state.calls.iter_mut().flatten() {
            call.age_ticks = call.age_ticks.saturating_add(ticks);
            call.blocking_ticks = if blocks_requests(call.role) {
                call.blocking_ticks.saturating_add(ticks)
            } else {
                0
            };
        }

        let calls = || state.calls.iter().flatten();
        SyscallWaits {
            oldest: calls().max_by_key(|call| call.age_ticks).cloned(),
            blocking_ticks: calls().map(|call| call.blocking_ticks).max().unwrap_or(0),
        }
    }

    /// Returns the error of the first sync that has failed, if any. The node must stop then.
    pub fn failed_sync(&self) -> Option<&String> {
        self.0.failed_sync.get()
    }

    /// Records the failure of a background file operation that returns no result to the node loop.
    pub fn report_failure(&self, why: String) {
        self.state().failure = Some(why);
    }

    /// Takes the last failure that was reported.
    pub fn take_failure(&self) -> Option<String> {
        self.state().failure.take()
    }

    /// Runs and tracks a system call on `path`. `verb` names the operation in messages.
    pub fn track_syscall<T>(&self, verb: &'static str, path: &Path, call: impl FnOnce() -> T) -> T {
        let _running = self.begin_syscall(verb, path.into());
        call()
    }

    fn begin_syscall(&self, verb: &'static str, path: Arc<Path>) -> SyscallGuard {
        let call = PendingSyscall {
            verb,
            path,
            thread: thread::current(),
            role: ROLE.get(),
            age_ticks: 0,
            blocking_ticks: 0,
        };

        let calls = &mut self.state().calls;
        let slot = match calls
            .iter_mut()
            .enumerate()
            .find(|(_, slot)| slot.is_none())
        {
            Some((slot, empty)) => {
                *empty = Some(call);
                slot
            }
            None => {
                calls.push(Some(call));
                calls.len() - 1
            }
        };
        let files = self.clone();
        SyscallGuard { files, slot }
    }

    /// Runs and tracks a sync. After one sync has failed, all later syncs fail: the kernel may have
    /// dropped any written page, and reports that only once.
    fn sync(&self, path: Arc<Path>, sync: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        if let Some(why) = self.failed_sync() {
            return Err(io::Error::other(format!("an earlier sync failed: {why}")));
        }

        let _running = self.begin_syscall("sync", path.clone());
        sync().inspect_err(|error| {
            let why = || format!("{}: {error}", path.display());
            self.0.failed_sync.get_or_init(why);
        })
    }

    fn open_with(
        &self,
        path: &Path,
        open: impl FnOnce() -> io::Result<File>,
    ) -> io::Result<WatchedFile> {
        let path: Arc<Path> = path.into();
        let _running = self.begin_syscall("open", path.clone());
        Ok(WatchedFile {
            file: open()?,
            path,
            files: self.clone(),
            closing: None,
        })
    }
}

impl Files for WatchedFiles {
    type Handle = WatchedFile;
    type Lock = <OsFiles as Files>::Lock;

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        self.track_syscall("create", dir, || OsFiles.create_dir(dir))
    }

    fn lock(&self, dir: &Path) -> io::Result<Option<Self::Lock>> {
        self.track_syscall("lock", dir, || OsFiles.lock(dir))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.track_syscall("list", dir, || OsFiles.list(dir))
    }

    fn create(&self, file: &Path) -> io::Result<WatchedFile> {
        self.open_with(file, || OsFiles.create(file))
    }

    fn open(&self, file: &Path) -> io::Result<WatchedFile> {
        self.open_with(file, || OsFiles.open(file))
    }

    fn open_read(&self, file: &Path) -> io::Result<WatchedFile> {
        self.open_with(file, || OsFiles.open_read(file))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.track_syscall("rename", from, || OsFiles.rename(from, to))
    }

    /// Removes a file, and reports a failure to the node. Most callers ignore the error, although
    /// the disk would fill up.
    fn remove(&self, file: &Path) -> io::Result<()> {
        let removed = self.track_syscall("remove", file, || OsFiles.remove(file));
        removed.inspect_err(|error| {
            if error.kind() != ErrorKind::NotFound {
                self.report_failure(format!("cannot remove {}: {error}", file.display()));
            }
        })
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        // A failure to open the directory does not count as a failed sync, because nothing is lost.
        let opened = self.track_syscall("open", dir, || OsDirectory::open(dir))?;
        let synced = self.sync(dir.into(), || opened.sync());

        self.track_syscall("close", dir, || drop(opened));
        synced
    }
}

impl FileHandle for WatchedFile {
    fn len(&self) -> io::Result<u64> {
        let _running = self.files.begin_syscall("measure", self.path.clone());
        self.file.len()
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let _running = self.files.begin_syscall("read", self.path.clone());
        self.file.read_at(buf, offset)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let _running = self.files.begin_syscall("write", self.path.clone());
        self.file.write_all_at(bytes, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.files.sync(self.path.clone(), || self.file.sync_data())
    }

    fn sync_all(&self) -> io::Result<()> {
        self.files.sync(self.path.clone(), || self.file.sync_all())
    }
}

impl Drop for WatchedFile {
    /// Tracks the `close` system call, which may block on disk I/O too.
    fn drop(&mut self) {
        self.closing = Some(self.files.begin_syscall("close", self.path.clone()));
    }
}

impl Drop for SyscallGuard {
    fn drop(&mut self) {
        if let Some(call) = self.files.state().calls.get_mut(self.slot) {
            *call = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_short_syscalls_do_not_add_up_to_a_stall() {
        let files = WatchedFiles::default();
        let path = Path::new("file");
        for _ in 0..10 {
            let waits = files.track_syscall("read", path, || files.advance_ticks(7, |_| true));
            assert_eq!(
                (waits.oldest.unwrap().age_ticks, waits.blocking_ticks),
                (7, 7)
            );
        }
        assert!(files.advance_ticks(7, |_| true).oldest.is_none());
        assert_eq!(files.state().calls.len(), 1);
    }

    #[test]
    fn blocking_time_counts_only_while_requests_wait_for_the_syscall() {
        let files = WatchedFiles::default();
        let _running = files.begin_syscall("write", Path::new("file").into());
        assert_eq!(files.advance_ticks(100, |_| false).blocking_ticks, 0);
        files.advance_ticks(2, |_| true);
        let waits = files.advance_ticks(3, |_| true);
        assert_eq!(
            (waits.oldest.unwrap().age_ticks, waits.blocking_ticks),
            (105, 5)
        );
    }

    /// A sync is never trusted after an earlier one has failed.
    #[test]
    fn all_syncs_fail_after_one_has_failed() {
        let files = WatchedFiles::default();
        let dir = tempfile::tempdir().unwrap();
        let file = files.create(&dir.path().join("file")).unwrap();
        files.sync_dir(&dir.path().join("missing")).unwrap_err();
        file.sync_all().unwrap();

        // NFS and FUSE may return any error.
        let failed = files.sync(Path::new("other").into(), || {
            Err(ErrorKind::PermissionDenied.into())
        });
        assert!(failed.is_err());
        assert!(files.failed_sync().unwrap().starts_with("other: "));
        assert!(file.sync_all().is_err() && file.sync_data().is_err());
        assert!(files.sync_dir(dir.path()).is_err());
    }

    #[test]
    fn failed_removal_is_reported_unless_the_file_is_missing() {
        let files = WatchedFiles::default();
        let dir = tempfile::tempdir().unwrap();
        files.remove(&dir.path().join("missing")).unwrap_err();
        assert_eq!(files.take_failure(), None);
        files.remove(dir.path()).unwrap_err();
        assert!(files.take_failure().unwrap().starts_with("cannot remove"));
    }
}
