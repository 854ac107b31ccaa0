//! The threads that do what the node loop must not wait for. They report through its inbox.

pub(crate) mod checks;
pub(crate) mod disk_use;
pub(crate) mod handshakes;
pub(crate) mod log;
pub(crate) mod marker_file;
pub(crate) mod processor_wait;
pub(crate) mod workers;

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};

use raft_core::FetchJob;
use raft_log::Log;
use raft_log::writer::Writer;
use raft_node_disk::{ExpectedFiles, NodeFiles, OpenedDirectory, StorageFiles, WatchedFiles};
use raft_node_replica::{DiskEvent, Storage, panic_message};

use crate::node_loop::inbox::{LocalEvent, LocalQueue};
use checks::CheckJob;
use workers::Workers;

/// The threads that read and write the data directory. Each ends when its field is dropped.
pub(crate) struct DiskThreads<T: StorageFiles> {
    pub(crate) workers: Workers<T>,
    pub(crate) writer: Writer<WatchedFiles>,
    pub(crate) fetches: mpsc::Sender<FetchJob>,
    /// Starts a check that reads all files.
    pub(crate) checks: mpsc::Sender<CheckJob<T>>,
    /// Starts a check that the files are still there.
    pub(crate) name_checks: mpsc::SyncSender<ExpectedFiles<T>>,
}

impl<T: StorageFiles> DiskThreads<T> {
    pub(crate) fn spawn(
        path: &Path,
        files: &WatchedFiles,
        log: Log<WatchedFiles>,
        data: T::Open<WatchedFiles>,
        events: &LocalQueue<T>,
    ) -> io::Result<Self> {
        let dir = Arc::new(OpenedDirectory::new(path.to_owned())?);
        let node = NodeFiles {
            files: files.clone(),
            reader: log.reader(),
            snapshots: log.snapshots(),
            data,
        };

        Ok(Self {
            workers: Workers::spawn(&node, path, events)?,
            writer: log::spawn_writer(log, dir.clone(), events.clone())?,
            fetches: log::spawn_reader(node.reader.clone(), dir.clone(), events.clone())?,
            checks: checks::spawn(node.clone(), path.to_owned(), events.clone())?,
            name_checks: checks::spawn_for_names(node, dir, events.clone())?,
        })
    }
}

/// Starts a thread that the node cannot do without. If it panics, the node stops.
pub(crate) fn spawn_thread<T: Storage>(
    name: &'static str,
    events: LocalQueue<T>,
    work: impl FnOnce() + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    thread::Builder::new().name(name.into()).spawn(move || {
        if let Err(panic) = catch_unwind(AssertUnwindSafe(work)) {
            let why = format!("thread {name}: {}", panic_message(&*panic));
            // This fails only if the node has stopped.
            let _ = events.send(LocalEvent::Disk(DiskEvent::Panicked(why)));
        }
    })
}
