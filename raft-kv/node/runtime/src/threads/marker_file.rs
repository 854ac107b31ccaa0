//! Marker files: empty files in the data directory, for flags that a node must know immediately
//! after a restart.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use raft_node_disk::{WatchedFiles, write_marker};
use tokio::task::spawn_blocking;
use tracing::error;

/// The delay before a failed update of a marker file is retried.
const WRITE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// A persistent flag, stored as the existence of an empty file.
#[derive(Debug)]
pub(crate) struct MarkerFile {
    /// The file's path. Its lock is held while the file is created or removed.
    path: Mutex<PathBuf>,
    is_flag_set: AtomicBool,
    /// When to retry a failed update. `None` if no retry is pending.
    retry_at: Mutex<Option<Instant>>,
}

impl MarkerFile {
    pub(crate) fn open(data_dir: &Path, name: &str) -> Arc<Self> {
        let path = data_dir.join(name);
        Arc::new(Self {
            is_flag_set: AtomicBool::new(path.exists()),
            path: Mutex::new(path),
            retry_at: Mutex::default(),
        })
    }

    pub(crate) fn is_flag_set(&self) -> bool {
        self.is_flag_set.load(Ordering::Relaxed)
    }

    fn retry_at(&self) -> MutexGuard<'_, Option<Instant>> {
        self.retry_at.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Creates or removes the file, if the flag has changed or a retry is due. Call this method
    /// after each round of the node loop. The I/O runs on another thread, because the disk may
    /// hang.
    pub(crate) fn set_flag(self: &Arc<Self>, is_set: bool, disk: &WatchedFiles) {
        let has_changed = is_set != self.is_flag_set();
        let retry = self.retry_at().take_if(|at| *at <= Instant::now());
        if !has_changed && retry.is_none() {
            return;
        }
        self.is_flag_set.store(is_set, Ordering::Relaxed);

        let marker = self.clone();
        let disk = disk.clone();
        spawn_blocking(move || {
            let path = marker.path.lock().unwrap_or_else(PoisonError::into_inner);
            // Several updates may be queued. Each reads the flag again, so the last one writes the
            // newest value.
            if let Err(error) = write_marker(&disk, &path, marker.is_flag_set()) {
                let message = format!("cannot create or remove {}", path.display());
                if has_changed {
                    error!(%error, "{message}; trying again each second");
                }
                disk.report_failure(format!("{message}: {error}"));
                *marker.retry_at() = Some(Instant::now() + WRITE_RETRY_DELAY);
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sets the marker repeatedly, as the node loop does, until `is_done` returns true.
    async fn set_until(marker: &Arc<MarkerFile>, disk: &WatchedFiles, is_done: impl Fn() -> bool) {
        let deadline = Instant::now() + Duration::from_secs(30);
        while !is_done() {
            assert!(
                Instant::now() < deadline,
                "timed out waiting for the condition"
            );
            marker.set_flag(true, disk);
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    #[tokio::test]
    async fn failed_marker_creation_is_reported_and_retried() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("missing");
        let marker = MarkerFile::open(&dir, "marker");
        let disk = WatchedFiles::default();

        set_until(&marker, &disk, || disk.take_failure().is_some()).await;
        std::fs::create_dir(&dir).unwrap();
        set_until(&marker, &disk, || dir.join("marker").exists()).await;
    }
}
