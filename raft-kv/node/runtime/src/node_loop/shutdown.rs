//! Releases the data directory and the port of a node that has shut down or failed.

use std::path::PathBuf;
use std::time::Duration;

use raft_log::writer::CloseError;
use raft_node_disk::halt_file;
use raft_node_replica::Exit;
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout, timeout_at};
use tracing::{error, warn};

use super::{NodeComponents, NodeLoop};
use crate::service::Service;
use crate::threads::DiskThreads;

/// The time limit for closing the log, after the election timeout that a stopping node gets to
/// transfer leadership. It leaves the process 0.3 s to exit within 5 s. If the log is not closed by
/// then, the disk is unresponsive.
pub(super) const LOG_CLOSE_TIMEOUT: Duration = Duration::from_millis(4700);

/// How long a failed node waits for its threads, which may hang on a broken disk.
const FAILURE_CLEANUP_TIMEOUT: Duration = Duration::from_secs(3);

impl<S: Service> NodeLoop<S> {
    /// Waits until the data directory and the port are free. Many errors advise another start, and
    /// an application may follow that advice at once, in the same process.
    pub(super) async fn release_after_failure(self, exit: &Exit) {
        // Drop the rest of the node now, so that no client or peer waits for it.
        let (threads, port, data_dir) = {
            let this = self;
            (this.node.threads, this.node.port, this.node.data_dir)
        };

        // The data directory is still locked, so no node can start before the halt file is written.
        if let Exit::Fatal(fatal) = exit
            && let Some(reason) = fatal.reason_to_halt()
        {
            write_halt_file(data_dir, reason).await;
        }

        let (stopped_sender, threads_stopped) = oneshot::channel();
        std::thread::spawn(move || {
            drop((
                threads.log_fetcher,
                threads.scrubber,
                threads.missing_file_checker,
            ));
            threads.workers.stop();
            drop(threads.writer);
            let _ = stopped_sender.send(());
        });

        let deadline = Instant::now() + FAILURE_CLEANUP_TIMEOUT;
        let _ = timeout_at(deadline, threads_stopped).await;
        let _ = timeout_at(deadline, port.wait_until_closed()).await;
    }

    /// Flushes and closes the log, stops the disk threads, and waits until the port is free.
    pub(super) async fn close_gracefully(self) -> Exit {
        // Publish the loss of leadership now, because closing may take long.
        drop(self.node.publisher);

        let NodeComponents { threads, port, .. } = self.node;
        let DiskThreads {
            writer,
            workers,
            log_fetcher,
            scrubber,
            missing_file_checker,
        } = threads;

        let deadline = self
            .shutdown_deadline
            .unwrap_or_else(|| Instant::now() + LOG_CLOSE_TIMEOUT);
        drop(self.node.peers);
        let _ = timeout_at(deadline, self.node.name_writer).await;

        let time_left = deadline.saturating_duration_since(Instant::now());
        let exit = close_log_within(time_left, move || writer.close()).await;

        // Cancel the remaining disk jobs, because their threads keep the data directory in use.
        let (stopped_sender, threads_stopped) = oneshot::channel();
        std::thread::spawn(move || {
            // Dropping the threads closes their files, which may block on the disk.
            drop((log_fetcher, scrubber, missing_file_checker));
            workers.stop();
            let _ = stopped_sender.send(());
        });
        if timeout_at(deadline, threads_stopped).await.is_err() {
            warn!(
                "a snapshot is still being written; the data directory stays in use until it ends"
            );
        }

        // Let HTTP requests in progress finish. Then the port is free.
        let _ = timeout_at(deadline, port.wait_until_closed()).await;
        exit
    }
}

/// Writes the halt file, which prevents the node from starting again. The write has no timeout,
/// because the node no longer serves anything, and its exit may trigger a restart.
async fn write_halt_file(data_dir: PathBuf, reason: String) {
    let written = spawn_blocking(move || {
        if let Err(error) = halt_file::write(&data_dir, &reason) {
            let file = halt_file::path(&data_dir);
            error!(%error, "cannot create {}; do not start this node again", file.display());
        }
    });
    // The task fails only if the runtime shuts down.
    let _ = written.await;
}

/// Closes the log on a separate thread, with a timeout, so that a hanging disk cannot keep the
/// process from exiting.
async fn close_log_within(
    limit: Duration,
    close: impl FnOnce() -> Result<(), CloseError> + Send + 'static,
) -> Exit {
    let (done, closed) = oneshot::channel();
    let thread = std::thread::Builder::new().name("raft-log-close".into());
    let spawned = thread.spawn(move || {
        let _ = done.send(close());
    });
    if let Err(error) = spawned {
        return Exit::Log(format!("cannot start a thread to close it: {error}"));
    }
    match timeout(limit, closed).await {
        Ok(Ok(Ok(()))) => Exit::Stopped,
        // A full disk still allows a clean stop, because the entries that did not fit were never
        // acknowledged.
        Ok(Ok(Err(error @ CloseError::Full { .. }))) => {
            warn!(%error, "stopped on a full disk");
            Exit::Stopped
        }
        // The next start compacts the log.
        Ok(Ok(Err(CloseError::NotCompacted { .. }))) => Exit::Stopped,
        Ok(Ok(Err(error))) => Exit::Log(error.to_string()),
        Ok(Err(_)) => Exit::Log("the thread that writes the log has stopped".into()),
        Err(_) => Exit::Log(format!(
            "the disk does not respond: the log could not be closed within {limit:.1?}; acknowledged writes are on disk"
        )),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn closing_the_log_times_out_if_the_disk_hangs() {
        let (_hold, hangs) = mpsc::channel::<()>();
        let exit = close_log_within(Duration::from_millis(20), move || {
            let _ = hangs.recv();
            Ok(())
        })
        .await;
        assert!(
            matches!(&exit, Exit::Log(reason) if reason.contains("does not respond")),
            "{exit}"
        );
    }

    #[tokio::test]
    async fn closing_the_log_tolerates_a_full_disk_but_reports_a_panic() {
        let full = CloseError::Full {
            dir: PathBuf::from("dir"),
            job: 7,
        };
        assert_eq!(
            close_log_within(LOG_CLOSE_TIMEOUT, move || Err(full)).await,
            Exit::Stopped
        );
        assert_eq!(
            close_log_within(LOG_CLOSE_TIMEOUT, || Ok(())).await,
            Exit::Stopped
        );
        let exit = close_log_within(LOG_CLOSE_TIMEOUT, || panic!("as the callback might")).await;
        assert!(matches!(exit, Exit::Log(_)), "{exit}");
    }
}
