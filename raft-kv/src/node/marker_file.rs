//! Empty files in the data directory, for facts that a node must know at once after its start.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use raft_log::{FileHandle, Files};
use tokio::task::spawn_blocking;
use tracing::error;

use super::watched_files::WatchedFiles;

/// A file that exists while a fact holds.
#[derive(Debug)]
pub(crate) struct MarkerFile {
    /// Locked while the file is created or removed.
    path: Mutex<PathBuf>,
    is_set: AtomicBool,
}

impl MarkerFile {
    pub(crate) fn open(data_dir: &Path, name: &str) -> Arc<Self> {
        let path = data_dir.join(name);
        Arc::new(Self {
            is_set: AtomicBool::new(path.exists()),
            path: Mutex::new(path),
        })
    }

    pub(crate) fn is_set(&self) -> bool {
        self.is_set.load(Ordering::Relaxed)
    }

    /// Creates or removes the file, if the fact has changed. Another thread does it, because the
    /// disk may hang.
    pub(crate) fn set(self: &Arc<Self>, is_set: bool, disk: &WatchedFiles) {
        if is_set == self.is_set() {
            return;
        }
        self.is_set.store(is_set, Ordering::Relaxed);

        let (marker, disk) = (self.clone(), disk.clone());
        spawn_blocking(move || {
            let path = marker.path.lock().unwrap_or_else(PoisonError::into_inner);
            // There may be several of these calls, and the last one sees the last state.
            if let Err(error) = write(&disk, &path, marker.is_set()) {
                let what = format!("cannot create or remove {}", path.display());
                error!(%error, "{what}");
                disk.report_failure(format!("{what}: {error}"));
            }
        });
    }
}

fn write(disk: &WatchedFiles, path: &Path, is_set: bool) -> io::Result<()> {
    if is_set {
        // Creating it again would remove it for a moment.
        let opened = disk.open(path).or_else(|_| disk.create(path));
        opened?.sync_all()?;
    } else if let Err(error) = disk.remove(path)
        && error.kind() != ErrorKind::NotFound
    {
        return Err(error);
    }

    // Only this makes the new file, or its removal, durable.
    path.parent().map_or(Ok(()), |dir| disk.sync_dir(dir))
}
