//! The threads that write and read the Raft log.

use std::sync::Arc;

use raft_core::{FetchJob, Index, JobId};
use raft_log::writer::{Completion, Writer, WriterOptions};
use raft_log::{Log, Reader, Space};
use raft_node_disk::{DirectoryMonitor, WatchedFiles};
use raft_node_replica::{Backend, DiskEvent};

use super::on_demand_thread::OnDemandThread;
use crate::inbox::{LocalEvent, LocalQueue};

/// Starts the thread that writes the log. It reports durable writes and failures through `events`.
pub(crate) fn spawn_writer<T: Backend>(
    log: Log<WatchedFiles>,
    dir: Arc<DirectoryMonitor>,
    events: LocalQueue<T>,
) -> std::io::Result<Writer<WatchedFiles>> {
    let mut was_full = false;
    // The queue needs no limit: `Replica::accepts_requests` limits the commands of clients, and the
    // core limits the entries from the leader.
    let mut options = WriterOptions::default();
    options.queue_batches_max = usize::MAX;
    options.queue_bytes_max = usize::MAX;

    Writer::spawn_with(log, options, move |completion| {
        let (event, space) = match completion {
            Completion::Durable(commit) => {
                let durable = DiskEvent::Durable {
                    job: JobId(commit.job),
                    duration: commit.took,
                };
                (Some(durable), Some(commit.space))
            }
            Completion::Failed { error, .. } => (Some(dir.failure_event(error.to_string())), None),
            Completion::Retired { last } => (Some(DiskEvent::SegmentsRetired(Index(last))), None),
            Completion::Full { .. } => (None, Some(Space::Full)),
            Completion::Space(space) => (None, Some(space)),
        };

        let full = space.map(|space| space == Space::Full);
        // Report only changes between a full and a non-full disk, although each sync reports the
        // space.
        let changed = full.filter(|&full| std::mem::replace(&mut was_full, full) != full);
        for event in event.into_iter().chain(changed.map(DiskEvent::Full)) {
            // Sending fails only if the node has stopped.
            let _ = events.send(LocalEvent::Disk(event));
        }
    })
}

/// Creates the on-demand thread that reads log entries from the disk.
pub(crate) fn reader_thread<T: Backend>(
    reader: Reader<WatchedFiles>,
    dir: Arc<DirectoryMonitor>,
    events: LocalQueue<T>,
) -> OnDemandThread<FetchJob, T> {
    OnDemandThread::new("log-reader", events.clone(), move |job, _| {
        // Skip the read if the node loop has exited.
        if events.is_closed() {
            return;
        }

        let event = raft_node_disk::fetch_entries(&reader, job)
            .unwrap_or_else(|reason| dir.failure_event(reason));
        let _ = events.send(LocalEvent::Disk(event));
    })
}
