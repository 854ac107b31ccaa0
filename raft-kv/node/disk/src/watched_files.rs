//! The file system of a running node. All its threads use their files through this one type, so no
//! thread can hide that its disk hangs, or that a sync has failed.
//!
//! It watches single calls of the operating system. A task that takes long consists of many calls
//! that return, so it does not count as hanging.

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

/// What a thread uses the files for. It decides whether requests wait for its calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ThreadRole {
    /// Writes the log.
    Log,
    /// Runs the jobs of a lane.
    Worker(Lane),
    /// Checks the files or their names.
    Check,
    /// Any other thread. These read for commands, clients or followers.
    Reader,
}

thread_local! {
    static ROLE: Cell<ThreadRole> = Cell::new(if raft_log::is_log_thread() {
        ThreadRole::Log
    } else {
        ThreadRole::Reader
    });
}

impl ThreadRole {
    /// Gives this role to the current thread.
    pub fn assume(self) {
        ROLE.set(self);
    }
}

/// The file system. Clones share what they know.
#[derive(Clone, Debug, Default)]
pub struct WatchedFiles(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    failed_sync: OnceLock<String>,
}

#[derive(Debug, Default)]
struct State {
    /// The calls in progress, at most one for each thread. Empty slots are used again.
    calls: Vec<Option<Call>>,
    failure: Option<String>,
}

/// A call of the operating system that has not returned yet.
#[derive(Clone, Debug)]
pub struct Call {
    verb: &'static str,
    path: Arc<Path>,
    thread: Thread,
    role: ThreadRole,
    /// Its age.
    pub ticks: u32,
    /// The part of its age in which requests have waited for it.
    held_ticks: u32,
}

/// How long the calls in progress have taken.
#[derive(Debug, Default)]
pub struct Waits {
    pub oldest: Option<Call>,
    /// The longest time for which one of them has held up requests.
    pub held_ticks: u32,
}

/// Dropping this ends a call.
struct Running {
    files: WatchedFiles,
    slot: usize,
}

/// An open file.
pub struct WatchedFile {
    file: File,
    /// The name with which it was opened.
    path: Arc<Path>,
    files: WatchedFiles,
    /// It comes after `file`, so it is dropped when that is closed.
    closing: Option<Running>,
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let thread = self.thread.name().unwrap_or("without a name");
        let path = self.path.display();
        write!(f, "thread {thread} waits to {} {path}", self.verb)
    }
}

impl WatchedFiles {
    /// Never poisoned, because no code panics while it holds the lock.
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds time to the calls in progress. `holds_requests` says whether requests wait for the
    /// thread with this role.
    ///
    /// The caller counts the time, because a pause of the whole process must not count.
    pub fn advance(&self, ticks: u32, holds_requests: impl Fn(ThreadRole) -> bool) -> Waits {
        let mut state = self.state();
        for call in state.calls.iter_mut().flatten() {
            call.ticks = call.ticks.saturating_add(ticks);
            call.held_ticks = if holds_requests(call.role) {
                call.held_ticks.saturating_add(ticks)
            } else {
                0
            };
        }

        let calls = || state.calls.iter().flatten();
        Waits {
            oldest: calls().max_by_key(|call| call.ticks).cloned(),
            held_ticks: calls().map(|call| call.held_ticks).max().unwrap_or(0),
        }
    }

    /// Describes the first sync that has failed. The node must stop then.
    pub fn failed_sync(&self) -> Option<&String> {
        self.0.failed_sync.get()
    }

    /// Reports the failure of work whose result the node loop does not receive.
    pub fn report_failure(&self, why: String) {
        self.state().failure = Some(why);
    }

    /// Takes the last failure that was reported.
    pub fn take_failure(&self) -> Option<String> {
        self.state().failure.take()
    }

    /// Runs a call of the operating system that uses this path.
    pub fn watch<T>(&self, verb: &'static str, path: &Path, call: impl FnOnce() -> T) -> T {
        let _running = self.begin(verb, path.into());
        call()
    }

    fn begin(&self, verb: &'static str, path: Arc<Path>) -> Running {
        let call = Call {
            verb,
            path,
            thread: thread::current(),
            role: ROLE.get(),
            ticks: 0,
            held_ticks: 0,
        };

        let calls = &mut self.state().calls;
        let slot = match calls.iter_mut().enumerate().find(|(_, it)| it.is_none()) {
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
        Running { files, slot }
    }

    /// Runs a sync. After one has failed, all fail: the kernel may have dropped any written page,
    /// and reports that only once.
    fn sync(&self, path: Arc<Path>, sync: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        if let Some(why) = self.failed_sync() {
            return Err(io::Error::other(format!("an earlier sync failed: {why}")));
        }

        let _running = self.begin("sync", path.clone());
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
        let _running = self.begin("open", path.clone());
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
        self.watch("create", dir, || OsFiles.create_dir(dir))
    }

    fn lock(&self, dir: &Path) -> io::Result<Option<Self::Lock>> {
        self.watch("lock", dir, || OsFiles.lock(dir))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.watch("list", dir, || OsFiles.list(dir))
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
        self.watch("rename", from, || OsFiles.rename(from, to))
    }

    /// Most callers continue after a failure, although the disk would fill up.
    fn remove(&self, file: &Path) -> io::Result<()> {
        let removed = self.watch("remove", file, || OsFiles.remove(file));
        removed.inspect_err(|error| {
            if error.kind() != ErrorKind::NotFound {
                self.report_failure(format!("cannot remove {}: {error}", file.display()));
            }
        })
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        // If the directory cannot be opened, nothing was synced, and nothing is lost.
        let opened = self.watch("open", dir, || OsDirectory::open(dir))?;
        let synced = self.sync(dir.into(), || opened.sync());

        self.watch("close", dir, || drop(opened));
        synced
    }
}

impl FileHandle for WatchedFile {
    fn len(&self) -> io::Result<u64> {
        let _running = self.files.begin("measure", self.path.clone());
        self.file.len()
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let _running = self.files.begin("read", self.path.clone());
        self.file.read_at(buf, offset)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let _running = self.files.begin("write", self.path.clone());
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
    /// Closing a file may wait for the disk too.
    fn drop(&mut self) {
        self.closing = Some(self.files.begin("close", self.path.clone()));
    }
}

impl Drop for Running {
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
    fn many_short_calls_are_no_long_wait() {
        let files = WatchedFiles::default();
        let path = Path::new("file");
        for _ in 0..10 {
            let waits = files.watch("read", path, || files.advance(7, |_| true));
            assert_eq!((waits.oldest.unwrap().ticks, waits.held_ticks), (7, 7));
        }
        assert!(files.advance(7, |_| true).oldest.is_none());
        assert_eq!(files.state().calls.len(), 1);
    }

    #[test]
    fn only_the_time_counts_in_which_requests_wait_for_a_call() {
        let files = WatchedFiles::default();
        let _running = files.begin("write", Path::new("file").into());
        assert_eq!(files.advance(100, |_| false).held_ticks, 0);
        files.advance(2, |_| true);
        let waits = files.advance(3, |_| true);
        assert_eq!((waits.oldest.unwrap().ticks, waits.held_ticks), (105, 5));
    }

    /// F-L8.
    #[test]
    fn a_failed_sync_is_final() {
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
    fn a_file_that_cannot_be_removed_is_a_failure() {
        let files = WatchedFiles::default();
        let dir = tempfile::tempdir().unwrap();
        files.remove(&dir.path().join("missing")).unwrap_err();
        assert_eq!(files.take_failure(), None);
        files.remove(dir.path()).unwrap_err();
        assert!(files.take_failure().unwrap().starts_with("cannot remove"));
    }
}
