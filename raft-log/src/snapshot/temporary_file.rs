//! The temporary file of a snapshot that is being written.

use std::path::PathBuf;
use std::sync::Arc;

use super::error::{SnapshotReadError, SnapshotWriteError};
use super::format::BLOCK_BYTES;
use super::{FinishedSnapshot, SnapshotId, SnapshotReader, Snapshots};
use crate::files::{FileHandle, Files};

/// The size of each write to a snapshot file, and so of the write buffer.
const WRITE_BUFFER_BYTES: usize = 256 * 1024;
/// The number of bytes between two syncs of a snapshot file. It is small enough that a commit of
/// the log, which syncs at the same time, does not wait long.
const SYNC_INTERVAL_BYTES: usize = 8 * 1024 * 1024;

/// A snapshot file under its temporary name. Dropping it removes the file, unless it was published.
pub(super) struct TemporaryFile<F: Files> {
    snapshots: Snapshots<F>,
    file: F::Handle,
    path: PathBuf,
    /// The bytes that are not written yet.
    buf: Vec<u8>,
    written_bytes: u64,
    unsynced_bytes: usize,
    /// Whether the file has its final name.
    is_published: bool,
    /// Keeps the directory locked, so that the file is never renamed into a directory that another
    /// log uses.
    _lock: Arc<F::Lock>,
}

impl<F: Files> TemporaryFile<F> {
    pub(super) fn create(
        snapshots: &Snapshots<F>,
        index: u64,
        term: u64,
    ) -> Result<Self, SnapshotWriteError> {
        let closed = || SnapshotWriteError::Closed {
            dir: snapshots.dir.clone(),
        };
        let lock = snapshots.lock.upgrade().ok_or_else(closed)?;

        let path = snapshots
            .dir
            .join(snapshots.registry.temporary_name(index, term));
        let file = snapshots
            .files
            .create(&path)
            .map_err(|source| SnapshotWriteError::new("create the snapshot", &path, 0, source))?;

        Ok(TemporaryFile {
            snapshots: snapshots.clone(),
            file,
            path,
            buf: Vec::new(),
            written_bytes: 0,
            unsynced_bytes: 0,
            is_published: false,
            _lock: lock,
        })
    }

    pub(super) fn path(&self) -> &std::path::Path {
        &self.path
    }

    /// Appends at most one block to the write buffer, and writes the buffer out when it is full.
    pub(super) fn push(&mut self, bytes: &[u8]) -> Result<(), SnapshotWriteError> {
        debug_assert!(bytes.len() <= BLOCK_BYTES, "a push is at most one block");
        self.buf.extend_from_slice(bytes);
        if self.buf.len() < WRITE_BUFFER_BYTES {
            return Ok(());
        }
        self.flush_buffer()
    }

    pub(super) fn open(&self, id: &SnapshotId) -> Result<SnapshotReader<F>, SnapshotReadError> {
        SnapshotReader::open(&self.snapshots.files, self.path.clone(), id)
    }

    pub(super) fn flush_buffer(&mut self) -> Result<(), SnapshotWriteError> {
        if self.buf.is_empty() {
            return Ok(());
        }

        self.file
            .write_all_at(&self.buf, self.written_bytes)
            .map_err(|source| self.write_error("write the snapshot", source))?;
        self.written_bytes += self.buf.len() as u64;
        self.unsynced_bytes += self.buf.len();
        self.buf.clear();

        // Sync in small steps, because one large sync would delay the commits of the log.
        if self.unsynced_bytes >= SYNC_INTERVAL_BYTES {
            self.file
                .sync_data()
                .map_err(|source| self.write_error("sync the snapshot", source))?;
            self.unsynced_bytes = 0;
        }
        Ok(())
    }

    /// Makes the file durable, gives it its final name, and makes that durable too.
    pub(super) fn publish(
        mut self,
        id: SnapshotId,
    ) -> Result<FinishedSnapshot, SnapshotWriteError> {
        self.flush_buffer()?;
        assert_eq!(
            self.written_bytes, id.bytes,
            "the snapshot file has the length in its id"
        );

        // The file must be durable before it gets its final name.
        self.file
            .sync_all()
            .map_err(|source| self.write_error("sync the snapshot", source))?;

        let snapshots = &self.snapshots;
        let path = snapshots.path_of(&id);
        let rename = || {
            snapshots
                .files
                .rename(&self.path, &path)
                .map_err(|source| self.write_error("rename the snapshot", source))
        };
        snapshots.registry.publish(id, rename)?;
        // From here on, the temporary name is gone, and `drop` has nothing to remove.
        self.is_published = true;

        let dir = &self.snapshots.dir;
        self.snapshots.files.sync_dir(dir).map_err(|source| {
            SnapshotWriteError::new("sync the directory", dir, self.written_bytes, source)
        })?;
        Ok(self.snapshots.registry.record_durable_name(id))
    }

    fn write_error(&self, operation: &'static str, source: std::io::Error) -> SnapshotWriteError {
        SnapshotWriteError::new(operation, &self.path, self.written_bytes, source)
    }
}

impl<F: Files> Drop for TemporaryFile<F> {
    fn drop(&mut self) {
        if self.is_published {
            return;
        }
        if let Err(error) = self.snapshots.files.remove(&self.path) {
            let file = self.path.display();
            tracing::warn!(%file, %error, "cannot remove an unfinished snapshot now; the next start removes it");
        }
    }
}
