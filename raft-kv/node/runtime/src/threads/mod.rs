//! The threads that run blocking work, such as disk I/O, for the node loop. They send their results
//! to the loop's inbox.
//!
//! An idle node has only the thread of its loop, and the one that writes its log. The others start
//! when they have work, or all nodes of the process share them.
//!
//! Slow reads run in tokio's blocking pool. These are the most important other threads of a node:
//!
//! | thread | task |
//! | --- | --- |
//! | `raft-node` | runs the node loop and the connections |
//! | `raft-log-write` | writes and syncs the log |
//! | `raft-log-prepare` | prepares the log's next segment file before it is needed |
//! | `file-check` | scrubs all files: once a day, after corruption, and on request |
//! | `name-check` | checks that the data directory and its files are still there |
//! | `log-reader` | reads entries that are no longer in memory |
//! | `snapshot-take`, `snapshot-receive` | write snapshots; store and install fetched ones |
//! | `read-back` | restores a snapshot while it is written, to check it |
//! | `block-read` | reads the blocks that members ask for |
//! | `state-write` | writes, receives and removes history files; or applies batches to a database |
//! | `state-read` | loads evicted values for a command; or hashes a state or an image |
//! | `backup` | encodes a backup, and checks that it can be restored; at most two run at a time |
//! | `processor-wait` | measures whether the process gets too little CPU time |
//! | `name-lookup` | resolves one host name |
//! | `handshakes` | accepts and opens connections, with TLS, and answers health checks |
//! | `http` | answers other HTTP requests; with the etcd API, one per two cores, at most four |

pub(crate) mod cached_value;
pub(crate) mod cpu_wait;
pub(crate) mod disk_use;
pub(crate) mod disk_workers;
pub(crate) mod handshake_thread;
pub(crate) mod log_io;
pub(crate) mod marker_file;
pub(crate) mod node_thread;
mod on_demand_thread;
pub(crate) mod scrub;

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use raft_core::FetchJob;
use raft_log::Log;
use raft_log::writer::Writer;
use raft_node_disk::{BackendFiles, DirectoryMonitor, NodeFiles, WatchedFiles};
use raft_node_replica::{Backend, DiskEvent, panic_message};

use crate::inbox::{LocalEvent, LocalQueue};
use disk_workers::DiskWorkers;
use on_demand_thread::OnDemandThread;
use scrub::{MissingFileChecker, ScrubJob};

/// The threads that read and write the data directory. Each ends when its field is dropped.
pub(crate) struct DiskThreads<T: BackendFiles> {
    pub(crate) workers: DiskWorkers<T::Backend>,
    pub(crate) log_fetcher: OnDemandThread<FetchJob, T::Backend>,
    /// The thread that scrubs all files.
    pub(crate) scrubber: OnDemandThread<ScrubJob<T::Backend>, T::Backend>,
    pub(crate) missing_file_checker: MissingFileChecker<T>,
    /// The log writer. This field is last, because dropping it blocks on the disk.
    pub(crate) writer: Writer<WatchedFiles>,
}

impl<T: BackendFiles> DiskThreads<T> {
    pub(crate) fn spawn(
        path: &Path,
        files: &WatchedFiles,
        log: Log<WatchedFiles>,
        backend_files: T,
        events: &LocalQueue<T::Backend>,
    ) -> io::Result<Self> {
        let dir = Arc::new(DirectoryMonitor::new(path.to_owned())?);
        let node = NodeFiles {
            files: files.clone(),
            reader: log.reader(),
            snapshots: log.snapshots(),
            backend_files,
        };

        Ok(Self {
            workers: DiskWorkers::new(&node, path, events),
            writer: log_io::spawn_writer(log, dir.clone(), events.clone())?,
            log_fetcher: log_io::reader_thread(node.reader.clone(), dir.clone(), events.clone()),
            scrubber: scrub::new_scrub_thread(node.clone(), path.to_owned(), events.clone()),
            missing_file_checker: MissingFileChecker::new(node, dir, events.clone()),
        })
    }
}

/// Starts a thread that the node cannot do without. If it panics, the node stops.
pub(crate) fn spawn_thread<T: Backend>(
    name: &'static str,
    events: LocalQueue<T>,
    work: impl FnOnce() + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    thread::Builder::new().name(name.into()).spawn(move || {
        if let Err(panic) = catch_unwind(AssertUnwindSafe(work)) {
            report_thread_failure(&events, name, &panic_message(&*panic));
        }
    })
}

/// Reports a fatal failure of the thread `name` to the node loop, which then stops the node.
fn report_thread_failure<T: Backend>(events: &LocalQueue<T>, name: &str, reason: &str) {
    let reason = format!("thread {name}: {reason}");
    // Sending fails only if the node has stopped.
    let _ = events.send(LocalEvent::Disk(DiskEvent::Panicked(reason)));
}
