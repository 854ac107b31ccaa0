//! The threads that scrub the files of a running node, and check that they still exist. The node
//! loop schedules both.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;

use raft_node_disk::{
    BURST_BYTES, BackendFiles, CheckObserver, DirectoryLost, ExpectedFiles, Finding, NodeFiles,
    OpenedDirectory, Progress, ThreadRole,
};
use raft_node_replica::{Backend, DiskEvent};

use super::on_demand::OnDemandThread;
use super::spawn_thread;
use crate::node_loop::inbox::{CheckEvent, LocalEvent, LocalQueue};

/// A request to start a scrub, which cancels the scrub in progress.
pub(crate) struct CheckJob<T: Backend> {
    pub(crate) number: u64,
    /// The scrub's rate limit, in MiB per second.
    pub(crate) mib_per_second: u32,
    pub(crate) expected: ExpectedFiles<T>,
}

/// Checks that the node's files still exist. Each check spawns a short-lived thread, because an
/// idle node runs only one check every few seconds.
pub(crate) struct NameChecks<T: BackendFiles> {
    node: NodeFiles<T>,
    dir: Arc<OpenedDirectory>,
    events: LocalQueue<T::Backend>,
    last: Option<JoinHandle<()>>,
}

impl<T: BackendFiles> NameChecks<T> {
    pub(crate) fn new(
        node: NodeFiles<T>,
        dir: Arc<OpenedDirectory>,
        events: LocalQueue<T::Backend>,
    ) -> Self {
        Self {
            node,
            dir,
            events,
            last: None,
        }
    }

    /// Starts a check for missing files, unless the previous one is still blocked on the disk.
    pub(crate) fn start(&mut self, expected: ExpectedFiles<T::Backend>) {
        if self.last.as_ref().is_some_and(|last| !last.is_finished()) {
            return;
        }

        let node = self.node.clone();
        let dir = self.dir.clone();
        let events = self.events.clone();
        let check = move || {
            ThreadRole::Check.assume();
            // Sending fails only if the node has stopped.
            let report = |event| {
                let _ = events.send(event);
            };
            let checked = node.check_names(&dir, &expected, |finding| report(event_of(finding)));
            if let Err(DirectoryLost(path)) = checked {
                report(LocalEvent::Disk(DiskEvent::DirectoryLost(path)));
            }
        };

        // If no thread can be started, the next check tries again.
        self.last = spawn_thread("name-check", self.events.clone(), check).ok();
    }
}

fn event_of<T: Backend>(finding: Finding) -> LocalEvent<T> {
    match finding {
        Finding::MembersIntact => LocalEvent::Check(CheckEvent::MembersIntact),
        Finding::Damage(found) => LocalEvent::Disk(DiskEvent::Damage(found)),
    }
}

/// Creates the on-demand thread that scrubs all files.
pub(crate) fn file_checks<T: BackendFiles>(
    node: NodeFiles<T>,
    dir: PathBuf,
    events: LocalQueue<T::Backend>,
) -> OnDemandThread<CheckJob<T::Backend>, T::Backend> {
    OnDemandThread::new("file-check", events.clone(), move |first, jobs| {
        ThreadRole::Check.assume();
        let mut next = Some(first);
        while let Some(job) = next {
            let mut run = Run {
                job: &job,
                jobs,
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
    })
}

/// A scrub in progress, which reports to the node loop and enforces the rate limit.
struct Run<'a, T: Backend> {
    job: &'a CheckJob<T>,
    jobs: &'a mpsc::Receiver<CheckJob<T>>,
    events: &'a LocalQueue<T>,
    files: u64,
    bytes: u64,
    /// Whether the scrub is cancelled, because the node has stopped or has requested another scrub.
    is_stopped: bool,
    next: Option<CheckJob<T>>,
}

impl<T: Backend> Run<'_, T> {
    fn report(&self, has_read_all: bool) {
        self.send(LocalEvent::Check(CheckEvent::Progress {
            number: self.job.number,
            files: self.files,
            bytes: self.bytes,
            has_read_all,
        }));
    }

    fn send(&self, event: LocalEvent<T>) {
        // Sending fails only if the node has stopped.
        let _ = self.events.send(event);
    }
}

impl<T: Backend> CheckObserver for Run<'_, T> {
    fn found(&mut self, finding: Finding) {
        self.send(event_of(finding));
    }
}

impl<T: Backend> Progress for Run<'_, T> {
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
