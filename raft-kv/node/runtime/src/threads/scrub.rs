//! The threads that scrub the files of a running node, and check that they still exist. The node
//! loop schedules both.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;

use raft_node_disk::{
    BackendFiles, DirectoryLost, DirectoryMonitor, ExpectedFiles, NodeFiles, SCRUB_BURST_BYTES,
    ScrubFinding, ScrubObserver, ScrubProgress, ThreadRole,
};
use raft_node_replica::{Backend, DiskEvent};

use super::on_demand_thread::OnDemandThread;
use super::spawn_thread;
use crate::inbox::{LocalEvent, LocalQueue, ScrubEvent};

/// A request to start a scrub, which cancels the scrub in progress.
pub(crate) struct ScrubJob<T: Backend> {
    pub(crate) number: u64,
    /// The scrub's rate limit, in MiB per second.
    pub(crate) mib_per_second: u32,
    pub(crate) expected_files: ExpectedFiles<T>,
}

/// Checks that the node's files still exist. Each check spawns a short-lived thread, because an
/// idle node runs only one check every few seconds.
pub(crate) struct MissingFileChecker<T: BackendFiles> {
    node: NodeFiles<T>,
    dir: Arc<DirectoryMonitor>,
    events: LocalQueue<T::Backend>,
    last_thread: Option<JoinHandle<()>>,
}

impl<T: BackendFiles> MissingFileChecker<T> {
    pub(crate) fn new(
        node: NodeFiles<T>,
        dir: Arc<DirectoryMonitor>,
        events: LocalQueue<T::Backend>,
    ) -> Self {
        Self {
            node,
            dir,
            events,
            last_thread: None,
        }
    }

    /// Starts a check for missing files, unless the previous one is still blocked on the disk.
    pub(crate) fn start(&mut self, expected: ExpectedFiles<T::Backend>) {
        if self
            .last_thread
            .as_ref()
            .is_some_and(|last| !last.is_finished())
        {
            return;
        }

        let node = self.node.clone();
        let dir = self.dir.clone();
        let events = self.events.clone();
        let check = move || {
            ThreadRole::Scrub.set_for_current_thread();
            // Sending fails only if the node has stopped.
            let report = |event| {
                let _ = events.send(event);
            };
            let checked = node
                .check_files_exist(&dir, &expected, |finding| report(finding_to_event(finding)));
            if let Err(DirectoryLost(path)) = checked {
                report(LocalEvent::Disk(DiskEvent::DirectoryLost(path)));
            }
        };

        // If no thread can be started, the next check tries again.
        self.last_thread = spawn_thread("name-check", self.events.clone(), check).ok();
    }
}

fn finding_to_event<T: Backend>(finding: ScrubFinding) -> LocalEvent<T> {
    match finding {
        ScrubFinding::MembersFileIntact => LocalEvent::Scrub(ScrubEvent::MembersFileIntact),
        ScrubFinding::CorruptFiles(files) => LocalEvent::CorruptFiles(files),
    }
}

/// Creates the on-demand thread that scrubs all files.
pub(crate) fn new_scrub_thread<T: BackendFiles>(
    node: NodeFiles<T>,
    dir: PathBuf,
    events: LocalQueue<T::Backend>,
) -> OnDemandThread<ScrubJob<T::Backend>, T::Backend> {
    OnDemandThread::new("file-check", events.clone(), move |first, jobs| {
        ThreadRole::Scrub.set_for_current_thread();
        let mut next = Some(first);
        while let Some(job) = next {
            let mut run = RunningScrub {
                job: &job,
                jobs,
                events: &events,
                files: 0,
                bytes: 0,
                is_cancelled: false,
                next_job: None,
            };

            node.scrub_all(&dir, &job.expected_files, &mut run);
            run.report_progress(!run.is_cancelled);
            next = run.next_job;
        }
    })
}

/// A scrub in progress, which reports to the node loop and enforces the rate limit.
struct RunningScrub<'a, T: Backend> {
    job: &'a ScrubJob<T>,
    jobs: &'a mpsc::Receiver<ScrubJob<T>>,
    events: &'a LocalQueue<T>,
    files: u64,
    bytes: u64,
    /// Whether the scrub is cancelled, because the node has stopped or has requested another scrub.
    is_cancelled: bool,
    next_job: Option<ScrubJob<T>>,
}

impl<T: Backend> RunningScrub<'_, T> {
    fn report_progress(&self, has_read_all: bool) {
        self.send(LocalEvent::Scrub(ScrubEvent::Progress {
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

impl<T: Backend> ScrubObserver for RunningScrub<'_, T> {
    fn on_finding(&mut self, finding: ScrubFinding) {
        self.send(finding_to_event(finding));
    }
}

impl<T: Backend> ScrubProgress for RunningScrub<'_, T> {
    fn add_bytes(&mut self, bytes: u64) -> bool {
        let bursts = (self.bytes + bytes) / SCRUB_BURST_BYTES - self.bytes / SCRUB_BURST_BYTES;
        self.bytes += bytes;
        if bursts == 0 || self.is_cancelled {
            return !self.is_cancelled;
        }

        self.report_progress(false);
        let pause = Duration::from_secs(bursts) / self.job.mib_per_second;
        match self.jobs.recv_timeout(pause) {
            Err(RecvTimeoutError::Timeout) => true,
            received => {
                self.next_job = received.ok();
                self.is_cancelled = true;
                false
            }
        }
    }

    fn add_files(&mut self, files: u64) {
        self.files += files;
        self.report_progress(false);
    }
}
