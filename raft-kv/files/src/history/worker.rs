//! The blocking disk I/O on history files, which runs on the node's worker threads.

use std::io;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft_core::ClusterId;
use raft_kv_api::Revision;
use raft_kv_store::history::{History, KeyChange, Released};
use raft_log::{FileHandle, Files};

use super::change_blocks::{FetchedChanges, record_of};
use super::file::{self, FILE_NAME_PREFIX, HistoryFile, RecordWriter, Span};
use crate::blocks::{self, BlockFile, BlockWriter, Open};

/// The temporary name of the history file that is being written from memory.
const WRITTEN: &str = "history-written.part";
/// The temporary name of the history file that is being fetched from other members.
const RECEIVED: &str = "history-received.part";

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
    Abandon,
    /// Drop released changes, so that the node loop does not spend time on freeing their memory.
    Free(Released),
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
    open: Arc<Open>,
    /// The cluster id in the file names. It is known after [`HistoryTask::Open`].
    cluster: ClusterId,
    received: Option<Unfinished<F>>,
}

/// The file that is being fetched.
struct Unfinished<F: Files> {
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
            HistoryTask::Open(cluster) => return Some(HistoryResult::Opened(self.list(cluster))),
            HistoryTask::Write {
                history,
                revisions,
                file_bytes,
            } => {
                let (first, last) = revisions.into_inner();
                let span = Span { first, last };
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
                    .receive(&changes, is_cancelled)
                    .inspect_err(|_| self.abandon());
                return Some(HistoryResult::Received(received));
            }
            HistoryTask::Abandon => self.abandon(),
            HistoryTask::Free(released) => {
                drop(released);
            }
        }
        None
    }

    fn list(&mut self, cluster: ClusterId) -> io::Result<Vec<HistoryFile>> {
        self.cluster = cluster;
        let mut found = Vec::new();
        for name in self.files.list(&self.dir)? {
            let path = self.dir.join(&name);
            match file::span_of(cluster, &name) {
                Some(span) => {
                    let length = || self.files.open_read(&path)?.len();
                    match length().or_else(|_| length()) {
                        Ok(bytes) => found.push(self.file(span, bytes)),
                        // The node fetches its revisions from another member.
                        Err(error) => {
                            tracing::warn!(file = %path.display(), %error, "cannot open a history file");
                        }
                    }
                }
                // The file is incomplete, or belongs to another cluster.
                None if name.starts_with(FILE_NAME_PREFIX) => self.remove(&path),
                None => {}
            }
        }

        // A file that contains another one may be corrupt, and the other one a part of its
        // replacement. The archive must know that, or it would keep only the larger one.
        for file in &found {
            let is_inside = |other: &HistoryFile| {
                let Span { first, last } = other.span;
                other.span != file.span && file.span.contains(first) && file.span.contains(last)
            };
            if found.iter().any(is_inside) {
                // A failed check marks the file as corrupt.
                let _ = file.verify();
            }
        }

        // An earlier process may have been killed before the name of its last file was durable.
        if !found.is_empty() {
            self.files.sync_dir(&self.dir)?;
        }
        Ok(found)
    }

    /// Describes the file with these revisions, without opening it.
    fn file(&self, span: Span, bytes: u64) -> HistoryFile {
        let name = file::name(self.cluster, span);
        let blocks = BlockFile::new(self.dir.join(&name), &name, bytes, self.open.clone());
        HistoryFile::new(span, blocks)
    }

    fn write<'a>(
        &self,
        revisions: impl Iterator<Item = (Revision, &'a [KeyChange])>,
        span: Span,
        file_bytes: u64,
        is_cancelled: &dyn Fn() -> bool,
    ) -> io::Result<HistoryFile> {
        let name = file::name(self.cluster, span);
        let out = self.files.create(&self.dir.join(WRITTEN))?;
        let written = file::write(&out, &name, revisions, file_bytes, is_cancelled);
        let finished = written.and_then(|bytes| self.finish(&out, WRITTEN, span, bytes));
        // An incomplete file would keep its space, and the disk may be full.
        finished.inspect_err(|_| self.remove(&self.dir.join(WRITTEN)))
    }

    fn compact(
        &self,
        old: &HistoryFile,
        file_bytes: u64,
        is_cancelled: &dyn Fn() -> bool,
    ) -> io::Result<HistoryFile> {
        let changes = old.read_compacted()?;
        let last = old.span.last;
        let span = Span { first: last, last };

        let revisions = std::iter::once((last, &changes[..]));
        let mut new = self.write(revisions, span, file_bytes, is_cancelled)?;
        new.is_compacted = true;
        Ok(new)
    }

    fn receive(
        &mut self,
        changes: &FetchedChanges,
        is_cancelled: &dyn Fn() -> bool,
    ) -> io::Result<Option<HistoryFile>> {
        let mut file = match self.received.take() {
            Some(file) if !changes.is_first => file,
            _ => Unfinished {
                handle: self.files.create(&self.dir.join(RECEIVED))?,
                bytes: 0,
                records: RecordWriter::new(changes.file_bytes),
            },
        };

        let name = file::name(self.cluster, changes.span);
        let mut out = BlockWriter::new(&file.handle, &name, is_cancelled).after(file.bytes);
        // The block of a revision without changes has no record.
        for record in changes.blocks.iter().filter_map(record_of) {
            file.records.add(&mut out, &record)?;
        }

        if changes.is_last {
            let bytes = file.records.finish(out)?;
            return (self.finish(&file.handle, RECEIVED, changes.span, bytes)).map(Some);
        }

        file.records.end_block(&mut out)?;
        file.bytes = out.pause()?;
        self.received = Some(file);
        Ok(None)
    }

    fn abandon(&mut self) {
        self.received = None;
        self.remove(&self.dir.join(RECEIVED));
    }

    /// Makes a file durable under its final name. After an error, the next attempt writes a new
    /// one.
    fn finish(
        &self,
        out: &F::Handle,
        now: &str,
        span: Span,
        bytes: u64,
    ) -> io::Result<HistoryFile> {
        let file = self.file(span, bytes);
        // The content is synced first, so that a crash never leaves an incomplete file under the
        // final name.
        out.sync_all()?;
        self.files.rename(&self.dir.join(now), &file.path)?;
        // If this sync fails, the file stays, because it may have replaced a corrupt file.
        self.files.sync_dir(&self.dir)?;
        Ok(file)
    }

    fn remove(&self, path: &Path) {
        blocks::remove(&self.files, path);
    }
}
