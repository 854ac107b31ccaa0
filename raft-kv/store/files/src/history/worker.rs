//! The blocking disk I/O on history files, which runs on the node's worker threads.

use std::io;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft_core::ClusterId;
use raft_kv_api::Revision;
use raft_kv_state::history::{History, KeyChange, ReleasedChanges};
use raft_log::{FileHandle, Files};

use super::change_transfer::{FetchedChanges, decode_record};
use super::file::{self, FILE_NAME_PREFIX, HistoryFile, RecordWriter, RevisionSpan};
use crate::block_file::{self, BlockFile, BlockWriter, OpenFileFn};

/// The temporary name of the history file that is being written from memory.
const WRITTEN_TEMP_NAME: &str = "history-written.part";
/// The temporary name of the history file that is being fetched from other members.
const RECEIVED_TEMP_NAME: &str = "history-received.part";

/// A task on history files, for a worker thread. Tasks that change files must run in order.
#[derive(Debug)]
pub enum HistoryTask {
    /// Find the files of this cluster, and remove incomplete ones.
    Open(ClusterId),
    /// Write a file with these revisions. Files usually have about `file_bytes`.
    Write {
        history: History,
        revisions: RangeInclusive<Revision>,
        file_bytes: u64,
    },
    /// Write a file with the changes that remain of `file` after a compaction at its last revision.
    Compact {
        file: Arc<HistoryFile>,
        file_bytes: u64,
    },
    Remove(Vec<Arc<HistoryFile>>),
    /// Write the next changes of a file that this node fetches.
    Receive(FetchedChanges),
    /// Remove the file that was being received.
    AbandonReceived,
    /// Drop released changes, so that the node loop does not spend time on freeing their memory.
    FreeMemory(ReleasedChanges),
}

/// The result of a [`HistoryTask`].
#[derive(Debug)]
pub enum HistoryResult {
    Opened(io::Result<Vec<HistoryFile>>),
    /// A file with changes from memory is written and durable.
    Written(io::Result<HistoryFile>),
    /// The file that replaces a compacted one is durable.
    Compacted(io::Result<HistoryFile>),
    /// The files of a [`HistoryTask::Remove`] are gone.
    Removed,
    /// Fetched changes are written. After the last ones, the file is durable.
    Received(io::Result<Option<HistoryFile>>),
}

/// Runs [`HistoryTask`]s on a worker thread.
pub struct HistoryWorker<F: Files> {
    files: F,
    dir: PathBuf,
    open: Arc<OpenFileFn>,
    /// The cluster id in the file names. It is known after [`HistoryTask::Open`].
    cluster: ClusterId,
    received: Option<PartialFile<F>>,
}

/// The file that is being fetched.
struct PartialFile<F: Files> {
    handle: F::Handle,
    bytes: u64,
    records: RecordWriter,
}

impl<F: Files> HistoryWorker<F> {
    /// Creates a worker for the history files in the data directory `dir`.
    pub fn new(files: F, dir: &Path) -> Self {
        let reader = files.clone();
        Self {
            files,
            dir: dir.to_path_buf(),
            // Each read opens its file, because there may be more than the node can keep open.
            open: Arc::new(move |path| Ok(Arc::new(reader.open_read(path)?))),
            cluster: ClusterId::UNKNOWN,
            received: None,
        }
    }

    /// Runs a task. If `is_cancelled` returns true, a long one ends early with an error.
    pub fn run(
        &mut self,
        task: HistoryTask,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Option<HistoryResult> {
        match task {
            HistoryTask::Open(cluster) => {
                return Some(HistoryResult::Opened(self.list_files(cluster)));
            }
            HistoryTask::Write {
                history,
                revisions,
                file_bytes,
            } => {
                let (first, last) = revisions.into_inner();
                let span = RevisionSpan { first, last };
                let revisions = history
                    .iter_from(span.first)
                    .take_while(|(revision, _)| *revision <= span.last);
                let written = self.write(revisions, span, file_bytes, is_cancelled);
                return Some(HistoryResult::Written(written));
            }
            HistoryTask::Compact { file, file_bytes } => {
                let compacted = self.compact(&file, file_bytes, is_cancelled);
                return Some(HistoryResult::Compacted(compacted));
            }
            HistoryTask::Remove(files) => {
                files.iter().for_each(|file| self.remove(&file.path));
                return Some(HistoryResult::Removed);
            }
            HistoryTask::Receive(changes) => {
                let received = self
                    .write_fetched_changes(&changes, is_cancelled)
                    .inspect_err(|_| self.remove_partial_file());
                return Some(HistoryResult::Received(received));
            }
            HistoryTask::AbandonReceived => self.remove_partial_file(),
            HistoryTask::FreeMemory(released) => {
                drop(released);
            }
        }
        None
    }

    fn list_files(&mut self, cluster: ClusterId) -> io::Result<Vec<HistoryFile>> {
        self.cluster = cluster;
        let mut history_files = Vec::new();
        for name in self.files.list(&self.dir)? {
            let path = self.dir.join(&name);
            match file::parse_file_name(cluster, &name) {
                Some(span) => {
                    let length = || self.files.open_read(&path)?.len();
                    match length().or_else(|_| length()) {
                        Ok(bytes) => history_files.push(self.history_file(span, bytes)),
                        // Skip a file that cannot be opened. The node fetches its revisions from
                        // another member.
                        Err(error) => {
                            tracing::warn!(file = %path.display(), %error, "cannot open a history file");
                        }
                    }
                }
                // Remove a history file that is incomplete, or belongs to another cluster.
                None if name.starts_with(FILE_NAME_PREFIX) => self.remove(&path),
                None => {}
            }
        }

        // A file that contains another one may be corrupt, and the other one a part of its
        // replacement. The archive must know that, or it would keep only the larger one.
        for file in &history_files {
            let is_inside = |other: &HistoryFile| {
                let RevisionSpan { first, last } = other.span;
                other.span != file.span && file.span.contains(first) && file.span.contains(last)
            };
            if history_files.iter().any(is_inside) {
                // A failed check marks the file as corrupt.
                let _ = file.verify();
            }
        }

        // Sync the directory, because an earlier process may have been killed before the name of
        // its last file was durable.
        if !history_files.is_empty() {
            self.files.sync_dir(&self.dir)?;
        }
        Ok(history_files)
    }

    /// Describes the file with these revisions, without opening it.
    fn history_file(&self, span: RevisionSpan, bytes: u64) -> HistoryFile {
        let name = file::file_name(self.cluster, span);
        let blocks = BlockFile::new(self.dir.join(&name), &name, bytes, self.open.clone());
        HistoryFile::new(span, blocks)
    }

    fn write<'a>(
        &self,
        revisions: impl Iterator<Item = (Revision, &'a [KeyChange])>,
        span: RevisionSpan,
        file_bytes: u64,
        is_cancelled: &dyn Fn() -> bool,
    ) -> io::Result<HistoryFile> {
        let name = file::file_name(self.cluster, span);
        let out = self.files.create(&self.dir.join(WRITTEN_TEMP_NAME))?;
        let written = file::write(&out, &name, revisions, file_bytes, is_cancelled);
        let finished =
            written.and_then(|bytes| self.sync_and_rename(&out, WRITTEN_TEMP_NAME, span, bytes));
        // Remove the incomplete file after an error, because the disk may be full.
        finished.inspect_err(|_| self.remove(&self.dir.join(WRITTEN_TEMP_NAME)))
    }

    fn compact(
        &self,
        old: &HistoryFile,
        file_bytes: u64,
        is_cancelled: &dyn Fn() -> bool,
    ) -> io::Result<HistoryFile> {
        let changes = old.read_compacted_changes()?;
        let last = old.span.last;
        let span = RevisionSpan { first: last, last };

        let revisions = std::iter::once((last, &changes[..]));
        let mut new = self.write(revisions, span, file_bytes, is_cancelled)?;
        new.is_compacted = true;
        Ok(new)
    }

    fn write_fetched_changes(
        &mut self,
        changes: &FetchedChanges,
        is_cancelled: &dyn Fn() -> bool,
    ) -> io::Result<Option<HistoryFile>> {
        let mut file = match self.received.take() {
            Some(file) if !changes.is_first => file,
            _ => PartialFile {
                handle: self.files.create(&self.dir.join(RECEIVED_TEMP_NAME))?,
                bytes: 0,
                records: RecordWriter::new(changes.file_bytes),
            },
        };

        let name = file::file_name(self.cluster, changes.span);
        let mut out = BlockWriter::new(&file.handle, &name, is_cancelled).resume_at(file.bytes);
        // The block of a revision without changes has no record.
        for record in changes.blocks.iter().filter_map(decode_record) {
            file.records.add(&mut out, &record)?;
        }

        if changes.is_last {
            let bytes = file.records.finish(out)?;
            return (self.sync_and_rename(&file.handle, RECEIVED_TEMP_NAME, changes.span, bytes))
                .map(Some);
        }

        file.records.end_block(&mut out)?;
        file.bytes = out.flush_and_pause()?;
        self.received = Some(file);
        Ok(None)
    }

    fn remove_partial_file(&mut self) {
        self.received = None;
        self.remove(&self.dir.join(RECEIVED_TEMP_NAME));
    }

    /// Makes a file durable under its final name. After an error, the next attempt writes a new
    /// one.
    fn sync_and_rename(
        &self,
        out: &F::Handle,
        temp_name: &str,
        span: RevisionSpan,
        bytes: u64,
    ) -> io::Result<HistoryFile> {
        let file = self.history_file(span, bytes);
        // The content is synced first, so that a crash never leaves an incomplete file under the
        // final name.
        out.sync_all()?;
        self.files.rename(&self.dir.join(temp_name), &file.path)?;
        // If this sync fails, the file stays, because it may have replaced a corrupt file.
        self.files.sync_dir(&self.dir)?;
        Ok(file)
    }

    fn remove(&self, path: &Path) {
        block_file::remove(&self.files, path);
    }
}
