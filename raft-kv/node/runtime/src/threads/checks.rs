//! The threads that check the files of a running node. The node loop decides when.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError, SyncSender};
use std::time::Duration;

use raft_node_disk::{
    BURST_BYTES, CheckObserver, DirectoryLost, ExpectedFiles, Finding, NodeFiles, OpenedDirectory,
    Progress, StorageFiles,
};
use raft_node_replica::{DiskEvent, Storage};

use super::spawn_thread;
use crate::node_loop::inbox::{CheckEvent, LocalEvent, LocalQueue};

/// The order for a check. It ends the one in progress.
pub(crate) struct CheckJob<T: StorageFiles> {
    pub(crate) number: u64,
    /// The check reads at most this many MiB a second.
    pub(crate) mib_per_second: u32,
    pub(crate) expected: ExpectedFiles<T>,
}

/// Starts the thread that checks that the files are still there. It does one check for each message
/// that it is sent, and ends when the returned sender is dropped.
pub(crate) fn spawn_for_names<T: StorageFiles>(
    node: NodeFiles<T>,
    dir: Arc<OpenedDirectory>,
    events: LocalQueue<T>,
) -> io::Result<SyncSender<ExpectedFiles<T>>> {
    let (checks, orders) = mpsc::sync_channel(1);
    spawn_thread("name-check", events.clone(), move || {
        // This fails only if the node has stopped.
        let report = |event| drop(events.send(event));
        for expected in orders {
            let checked = node.check_names(&dir, &expected, |finding| report(event_of(finding)));
            if let Err(DirectoryLost(path)) = checked {
                return report(LocalEvent::Disk(DiskEvent::DirectoryLost(path)));
            }
        }
    })?;
    Ok(checks)
}

fn event_of<T: Storage>(finding: Finding) -> LocalEvent<T> {
    match finding {
        Finding::MembersIntact => LocalEvent::Check(CheckEvent::MembersIntact),
        Finding::Damage(found) => LocalEvent::Disk(DiskEvent::Damage(found)),
    }
}

/// Starts the thread that reads all files. It ends when the returned sender is dropped.
pub(crate) fn spawn<T: StorageFiles>(
    node: NodeFiles<T>,
    dir: PathBuf,
    events: LocalQueue<T>,
) -> io::Result<mpsc::Sender<CheckJob<T>>> {
    let (sender, jobs) = mpsc::channel::<CheckJob<T>>();
    spawn_thread("file-check", events.clone(), move || {
        let mut next = None;
        while let Some(job) = next.or_else(|| jobs.recv().ok()) {
            let mut run = Run {
                job: &job,
                jobs: &jobs,
                events: &events,
                files: 0,
                bytes: 0,
                is_stopped: false,
                next: None,
            };

            node.check_all(&dir, &job.expected, &mut run);
            run.report(!run.is_stopped);
            next = run.next;
        }
    })?;
    Ok(sender)
}

/// A check in progress.
struct Run<'a, T: StorageFiles> {
    job: &'a CheckJob<T>,
    jobs: &'a mpsc::Receiver<CheckJob<T>>,
    events: &'a LocalQueue<T>,
    files: u64,
    bytes: u64,
    /// Whether the node has stopped, or has ordered the `next` check.
    is_stopped: bool,
    next: Option<CheckJob<T>>,
}

impl<T: StorageFiles> Run<'_, T> {
    fn report(&self, has_read_all: bool) {
        self.send(LocalEvent::Check(CheckEvent::Progress {
            number: self.job.number,
            files: self.files,
            bytes: self.bytes,
            has_read_all,
        }));
    }

    fn send(&self, event: LocalEvent<T>) {
        // This fails only if the node has stopped.
        let _ = self.events.send(event);
    }
}

impl<T: StorageFiles> CheckObserver for Run<'_, T> {
    fn found(&mut self, finding: Finding) {
        self.send(event_of(finding));
    }
}

impl<T: StorageFiles> Progress for Run<'_, T> {
    fn add_bytes(&mut self, bytes: u64) -> bool {
        let bursts = (self.bytes + bytes) / BURST_BYTES - self.bytes / BURST_BYTES;
        self.bytes += bytes;
        if bursts == 0 || self.is_stopped {
            return !self.is_stopped;
        }

        self.report(false);
        let pause = Duration::from_secs(bursts) / self.job.mib_per_second;
        match self.jobs.recv_timeout(pause) {
            Err(RecvTimeoutError::Timeout) => true,
            received => {
                self.next = received.ok();
                self.is_stopped = true;
                false
            }
        }
    }

    fn add_files(&mut self, files: u64) {
        self.files += files;
        self.report(false);
    }
}
