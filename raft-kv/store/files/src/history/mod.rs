//! The history of the key-value store on disk: all changes since the last compaction, for watches
//! and for reads of old revisions.
//!
//! The replicated state has only the newest changes. Each node writes its changes to immutable
//! files, and then releases them from memory. The files are not replicated state: no
//! command depends on them, and each node has its own limit. They hold only committed changes, so a
//! file stays valid even if it is ahead of the log after a crash, unless the cluster has lost them.
//!
//! The [`HistoryKeeper`] decides what to write, remove and `fetch`. It does no I/O: the `worker`
//! runs its tasks. Readers use the [`Archive`], the list of the files, for a `query` or a `watch`.
//!
//! A record has the value before and after its change, so each file can be read, sent and removed
//! by itself. LZ4 removes most of the repetition. Current values are in other files, because the
//! history may be dropped, lost or fetched later, and they may not.

mod archive;
mod change_transfer;
mod fetch;
mod file;
mod key_counts;
mod query;
mod salvage;
mod scrub;
mod watch;
mod worker;

use std::io;
use std::sync::Arc;

use raft_core::{ClusterId, MemberId};
use raft_kv_api::Revision;
use raft_kv_state::Store;
use raft_kv_state::history::History;
use raft_node_disk::is_disk_full;
use raft_node_protocol::{Problem, ProblemKind};
use raft_node_replica::fetch::Download;
use tracing::warn;

use crate::block_file::is_corruption;
pub use archive::Archive;
pub use archive::Unavailable;
pub use change_transfer::{ChangeReader, FetchedChanges};
use fetch::{ExceedsSizeLimit, HistoryFetcher, WantedHistory};
pub use file::{HistoryFile, Position};
pub use query::read_with_evicted;
pub use salvage::salvage_items;
pub use watch::EVENT_OVERHEAD_BYTES;
pub use watch::{WatchChunk, WatchRead};
pub use worker::{HistoryResult, HistoryTask, HistoryWorker};

/// The default limit on the total size of the history files.
pub const HISTORY_BYTES_MAX: u64 = 2 << 30;
/// The backoff after a disk error, and the interval between checks for corrupt files, in
/// milliseconds.
const DISK_RETRY_MS: u64 = 1000;
/// How long a leader applies backpressure so that the history files can catch up, in milliseconds.
/// With a slower disk, serving clients matters more than the history.
const BACKPRESSURE_MS_MAX: u64 = 1000;
/// How long the limit stays lower after the disk was full, in milliseconds.
const LOWERED_LIMIT_DURATION_MS: u64 = 3_600_000;

/// The limits of the history on disk, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HistoryConfig {
    /// The limit on the total size of the files. Beyond it, the oldest are discarded.
    pub bytes_max: u64,
    /// The approximate size of a file. A larger revision has a file of its own.
    pub file_bytes: u64,
    /// The memory limit for changes that wait for the disk. From an eighth of it on, a leader takes
    /// no requests. Beyond the limit, the changes are dropped, and fetched from other members
    /// later.
    pub unsaved_bytes_max: u64,
}

impl HistoryConfig {
    /// Returns the settings that suit this limit on the total size of the files.
    #[must_use]
    pub const fn new(bytes_max: u64) -> Self {
        Self {
            bytes_max,
            file_bytes: if bytes_max < 64 << 20 {
                1 << 20
            } else {
                8 << 20
            },
            unsaved_bytes_max: 256 << 20,
        }
    }
}

/// The task whose result the keeper is waiting for.
#[derive(Clone, Copy, Debug)]
enum PendingTask {
    Open,
    Write { last: Revision },
    Compact,
}

/// Decides which history files a node writes, compacts, fetches and removes. It does no I/O.
#[derive(Debug)]
pub struct HistoryKeeper {
    config: HistoryConfig,
    archive: Archive,
    is_open: bool,
    pending: Option<PendingTask>,
    /// After a failure of the disk: when to try again.
    retry_at_ms: Option<u64>,
    check_at_ms: u64,
    /// When to retry a failed compaction of a file.
    compact_at_ms: u64,
    /// The number of tasks that remove files, and have not ended.
    pending_removals: usize,
    /// Whether the disk is too full for the Raft log.
    is_log_full: bool,
    /// Whether a write of another file has failed on a full disk since the last check.
    had_full_disk_error: bool,
    /// A temporary size limit after the disk was full, in bytes, and when it ends, in milliseconds.
    lowered_limit: Option<(u64, u64)>,
    /// The share of the limit that the last warning was about, in percent.
    warned_percent: u64,
    warning: Option<Box<Problem>>,
    /// Since when many changes have been waiting for the disk.
    behind_since_ms: Option<u64>,
    /// A change before this revision has an evicted value that cannot be read.
    unreadable_before: Revision,
    /// The first revision that the watchers of this node are about to read from memory.
    watched_from: Revision,
    fetch: HistoryFetcher,
    now_ms: u64,
    tasks: Vec<HistoryTask>,
}

impl HistoryKeeper {
    /// Creates a keeper that knows no files yet. The store must [keep](Store::retain_history) its
    /// changes until the keeper releases them.
    pub fn new(config: HistoryConfig) -> Self {
        let mut archive = Archive::default();
        archive.wanted_from = Some(0);
        Self {
            config,
            archive,
            is_open: false,
            pending: None,
            retry_at_ms: None,
            check_at_ms: 0,
            compact_at_ms: 0,
            pending_removals: 0,
            is_log_full: false,
            had_full_disk_error: false,
            lowered_limit: None,
            warned_percent: 0,
            warning: None,
            behind_since_ms: None,
            unreadable_before: 0,
            watched_from: Revision::MAX,
            fetch: HistoryFetcher::default(),
            now_ms: 0,
            tasks: Vec::new(),
        }
    }

    /// The history files, for reads and watches.
    pub fn archive(&self) -> &Archive {
        &self.archive
    }

    /// The history files, to serve the fetch requests of other members. None until the directory is
    /// listed.
    pub fn listed_files(&self) -> Option<&Archive> {
        self.is_open.then_some(&self.archive)
    }

    /// The downloads of the history that this node lacks.
    pub fn downloads(&mut self) -> impl Iterator<Item = &mut Download> {
        self.fetch.downloads()
    }

    /// The current limit on the total size of the files. It is lower than configured after a full
    /// disk.
    pub fn bytes_max(&self) -> u64 {
        let lowered = self.lowered_limit.map_or(u64::MAX, |(bytes, _)| bytes);
        self.config.bytes_max.min(lowered)
    }

    /// How many bytes of changes can follow before the newest revision may be discarded. It is in
    /// whole MiB, so that it does not reveal the length of a secret.
    pub fn undo_bytes_max(&self, store: &Store) -> u64 {
        let limit = self.bytes_max().max(store.settings().history_bytes_max);

        // Subtract the size of the newest revision, or of one file if that is more: a revision is
        // discarded together with the rest of its file.
        let newest = store.revision();
        let own_bytes = store.history().size_bytes(newest, newest + 1);
        let left = limit.saturating_sub(own_bytes.max(self.config.file_bytes));
        left - left % (1 << 20)
    }

    /// Whether a leader should apply backpressure and take no requests, so that the files catch up.
    pub fn is_behind(&self) -> bool {
        let is_recent = |since_ms| self.now_ms < since_ms + BACKPRESSURE_MS_MAX;
        self.retry_at_ms.is_none() && self.behind_since_ms.is_some_and(is_recent)
    }

    /// Whether many changes wait for the disk, however long they have done so.
    pub(crate) fn has_backlog(&self) -> bool {
        self.behind_since_ms.is_some()
    }

    /// Whether a snapshot may replace the log before the revision `before`: the files have all
    /// older changes, or the disk cannot take them now.
    pub fn has_saved(&self, memory: &History, before: Revision) -> bool {
        self.archive.first_unsaved_revision(memory) >= before
            || self.retry_at_ms.is_some()
            || self.is_log_full
    }

    /// Whether the disk has freed the space of the compacted changes. Only the oldest file may
    /// still begin with some.
    pub fn has_freed_compacted(&self, memory: &History) -> bool {
        let compacted = memory.compacted_revision();
        let is_busy = match self.pending {
            Some(PendingTask::Write { last }) => last <= compacted,
            Some(PendingTask::Open | PendingTask::Compact) => true,
            None => false,
        };
        let oldest = self.archive.files().first();
        let has_older = oldest.is_some_and(|file| file.span.last < compacted);
        let has_corrupt =
            (self.archive.quarantined().iter()).any(|file| file.span.last < compacted);

        // Compacted changes must have left the memory too: those that are kept for watchers may
        // keep removed data files open.
        memory.first_in_memory() >= compacted
            && !is_busy
            && !has_older
            && !has_corrupt
            && self.pending_removals == 0
            && self.file_to_compact(memory).is_none()
    }

    /// Records whether the disk is too full for the Raft log. While it is, the history shrinks.
    pub fn set_log_full(&mut self, is_full: bool) {
        self.is_log_full = is_full;
    }

    /// Records whether a write has failed on a full disk. The history then shrinks: a follower may
    /// need the space for a snapshot, although its log does not grow.
    pub(crate) fn record_full_disk(&mut self, was_full: bool) {
        self.had_full_disk_error |= was_full;
    }

    /// Keeps the changes from this revision on in memory, even if they are compacted, up to
    /// [`HistoryConfig::unsaved_bytes_max`]. Otherwise, a compaction could overtake the watchers
    /// within one round.
    pub fn keep_for_watchers(&mut self, from: Revision) {
        self.watched_from = from;
    }

    /// Returns the tasks to run on another thread. Call it after each round of the node loop.
    /// `sources` returns the members to fetch from, or none while this node hears no leader,
    /// because then their silence means nothing.
    pub fn poll(
        &mut self,
        store: &mut Store,
        cluster: ClusterId,
        sources: impl FnOnce() -> Option<Vec<MemberId>>,
        now_ms: u64,
    ) -> Vec<HistoryTask> {
        self.now_ms = now_ms;

        // The checks do not run in every round: `quarantine_corrupt_files` visits all files, and
        // `adapt_limit_to_full_disk` halves the history with each call while the disk is full.
        let is_check_due = now_ms >= self.check_at_ms;
        // Do not check or remove files while one is being compacted. It may be replaced already:
        // then it looks corrupt, and a removal would delete its replacement.
        if !matches!(self.pending, Some(PendingTask::Compact)) {
            if is_check_due {
                self.check_at_ms = now_ms + DISK_RETRY_MS;
                self.archive.quarantine_corrupt_files();
                self.adapt_limit_to_full_disk();
            }
            self.remove_old_files(store.history());
        }

        self.remove_replaced_files(store.history());
        self.compact_oldest_file(store.history());

        // One task at a time, because the result of a write decides where the next file starts.
        if self.pending.is_none() && self.retry_at_ms.is_none_or(|at| now_ms >= at) {
            if self.is_open {
                self.write_next_file(store.history());
            } else {
                self.start_task(PendingTask::Open, HistoryTask::Open(cluster));
            }
        }

        self.release_memory(store);
        self.poll_fetch(store.history(), sources);
        std::mem::take(&mut self.tasks)
    }

    /// Takes the warning that [`poll`](Self::poll) has produced. The node logs it, with advice from
    /// the binary.
    pub(crate) fn take_warning(&mut self) -> Option<Box<Problem>> {
        self.warning.take()
    }

    fn poll_fetch(&mut self, memory: &History, sources: impl FnOnce() -> Option<Vec<MemberId>>) {
        // Do not fetch during a compaction, because both may write a file with the same name.
        if matches!(self.pending, Some(PendingTask::Compact)) {
            return;
        }

        // Until the files are listed, the node cannot tell what it lacks.
        let gaps = if self.is_open {
            self.archive.missing_revision_spans(memory)
        } else {
            Vec::new()
        };
        // Do not fetch while the disk is full, because the file would take space that the log
        // needs.
        let sources = (!gaps.is_empty() && !self.is_log_full)
            .then(sources)
            .flatten();
        let wanted = WantedHistory {
            gaps: &gaps,
            compacted: memory.compacted_revision(),
            sources: sources.as_deref(),
        };
        let config = HistoryConfig {
            bytes_max: self.bytes_max(),
            ..self.config
        };

        if let Err(ExceedsSizeLimit(last)) =
            self.fetch
                .poll(wanted, config, self.now_ms, &mut self.tasks)
        {
            self.discard_history_before(last + 1);
        }
        let newest_missing = self.fetch.missing_revisions().keys().next_back();
        self.archive.missing_before = newest_missing.map_or(0, |revision| revision + 1);
    }

    fn start_task(&mut self, pending: PendingTask, task: HistoryTask) {
        self.pending = Some(pending);
        self.tasks.push(task);
    }

    /// The file that ends with the compacted revision, unless it is compacted already. After a
    /// large deletion, it has all deleted values, and no later compaction may come to remove it.
    fn file_to_compact(&self, memory: &History) -> Option<&Arc<HistoryFile>> {
        let oldest = self.archive.files().first();
        oldest.filter(|file| file.span.last == memory.compacted_revision() && !file.is_compacted)
    }

    fn compact_oldest_file(&mut self, memory: &History) {
        if self.pending.is_none()
            && !self.fetch.is_writing()
            && self.now_ms >= self.compact_at_ms
            && let Some(file) = self.file_to_compact(memory)
            // Do not compact a corrupt file, which is about to be quarantined. During the
            // compaction, it would count as repaired.
            && file.corruption.get().is_none()
        {
            let task = HistoryTask::Compact {
                file: file.clone(),
                file_bytes: self.config.file_bytes,
            };
            self.start_task(PendingTask::Compact, task);
        }
    }

    /// Replaces a file by its compacted version, or schedules a retry if the compaction has failed.
    fn on_file_compacted(&mut self, new: io::Result<HistoryFile>) {
        self.pending = None;
        match new {
            Ok(new) => {
                let mut old = self.archive.remove(|old| old.span.last == new.span.last);
                // Do not delete an old file with the same span: it had the same name, so the new
                // file has overwritten it.
                old.retain(|old| old.span != new.span);
                self.remove_files(old);
                self.add_files(vec![new]);
            }
            Err(error) => {
                self.record_full_disk(is_disk_full(&error));
                self.compact_at_ms = self.now_ms + DISK_RETRY_MS;
                warn!(%error, "cannot compact a history file; trying again in a second");
            }
        }
    }

    /// Begins the next file if there are enough changes for it, or if a snapshot would lack some.
    fn write_next_file(&mut self, memory: &History) {
        let first = self.archive.first_unsaved_revision(memory);
        let file_bytes = self.config.file_bytes;
        if first >= memory.first_replicated()
            && memory.size_bytes(first, Revision::MAX) < file_bytes
        {
            return;
        }

        let fits = |last: &Revision| memory.size_bytes(first, last + 1) <= file_bytes;
        let last = (first..=memory.newest_revision())
            .take_while(fits)
            .last()
            .unwrap_or(first);

        // Discard changes that alone exceed the size limit, because their file would be removed at
        // once.
        if memory.size_bytes(first, last + 1) > self.bytes_max() {
            self.retry_at_ms = None;
            return self.discard_history_before(last + 1);
        }
        if self.is_log_full {
            return;
        }

        let task = HistoryTask::Write {
            history: memory.clone(),
            revisions: first..=last,
            file_bytes,
        };
        self.start_task(PendingTask::Write { last }, task);
    }

    /// Releases changes from memory that are saved in files, or that exceed the memory limit.
    fn release_memory(&mut self, store: &mut Store) {
        let memory = store.history();
        let unsaved = self.archive.first_unsaved_revision(memory);
        let mut before = unsaved.min(memory.first_replicated());

        // The file that is being written does not count as backlog. Otherwise, one large revision
        // could exceed the limit by itself.
        let waiting = match self.pending {
            Some(PendingTask::Write { last }) => before.max(last + 1),
            _ => before,
        };
        // Deletions add nothing to the memory, so they may wait however many they are.
        let waiting_bytes = memory.added_bytes(waiting, memory.first_replicated());
        self.behind_since_ms = if waiting_bytes > self.config.unsaved_bytes_max / 8 {
            self.behind_since_ms.or(Some(self.now_ms))
        } else {
            None
        };

        // Keep the compacted changes that watchers have not read yet, within the memory limit. Only
        // a compaction is sudden enough to overtake a watcher.
        if self.watched_from < memory.compacted_revision()
            && memory.added_bytes(self.watched_from, before) <= self.config.unsaved_bytes_max
        {
            before = before.min(self.watched_from);
        }

        // Drop unsaved changes to bound the memory. The node fetches them from other members later.
        if waiting_bytes > self.config.unsaved_bytes_max {
            before = memory.first_replicated();
            warn!(
                before,
                "the disk does not keep up with the history; dropping changes"
            );
        }

        // Changes with unreadable values can never be saved. The node fetches them from another
        // member instead.
        let unreadable_before = self.unreadable_before.min(memory.first_replicated());
        before = before.max(unreadable_before);

        // Another thread frees the memory, which is not worth it for a few changes. But compacted
        // ones would keep removed data files open, and so keep their space.
        if unreadable_before
            .max(memory.compacted_revision())
            .min(before)
            > memory.first_in_memory()
            || memory.size_bytes(memory.first_in_memory(), before) > self.config.file_bytes / 8
        {
            let released = store.release_history(before);
            self.tasks.push(HistoryTask::FreeMemory(released));
        }
    }

    /// Removes the files that are compacted or exceed the limit.
    fn remove_old_files(&mut self, memory: &History) {
        let wanted = self.archive.oldest_wanted_revision(memory);
        let bytes_max = self.bytes_max();
        let mut bytes = self.archive.bytes();
        let mut discarded = None;
        let oldest = self.archive.files().first();

        // The files are sorted, so the oldest one tells whether any has to go. This avoids
        // rebuilding the list in every round.
        if oldest.is_some_and(|file| file.span.last < wanted || bytes > bytes_max) {
            let removed = self.archive.remove(|file| {
                if file.span.last >= wanted {
                    if bytes <= bytes_max {
                        return false;
                    }
                    discarded = Some(file.span.last);
                }
                bytes -= file.bytes;
                true
            });
            self.remove_files(removed);
        }

        if let Some(last) = discarded {
            // Mark the removed revisions as discarded, or the node would fetch them again.
            self.discard_history_before(last + 1);
        } else if bytes > bytes_max / 5 * 4 && self.warned_percent < 80 {
            self.warned_percent = 80;
            self.warning = Some(Box::new(ProblemKind::HistoryNearLimit.with_text(format!(
                "the history takes over 80 % of its limit ({bytes} of {bytes_max} bytes); at the \
                 limit, its oldest part is discarded; compact it, or raise the limit"
            ))));
        } else if memory.compacted_revision() >= wanted && bytes < bytes_max / 2 {
            // Warn again only after a compaction has freed much of the space, and not whenever the
            // size falls a little.
            self.warned_percent = 0;
        }
    }

    /// Discards the history before a revision, because of the size limit.
    fn discard_history_before(&mut self, revision: Revision) {
        self.archive.wanted_from = self.archive.wanted_from.max(Some(revision));
        let bytes_max = self.bytes_max();
        if std::mem::replace(&mut self.warned_percent, 100) < 100 && bytes_max > 0 {
            warn!(
                bytes_max,
                "the history has reached its limit; discarding the oldest revisions from now on"
            );
        }
    }

    /// Removes the corrupt files whose revisions are replaced or no longer wanted.
    fn remove_replaced_files(&mut self, memory: &History) {
        // Wait until no file is being written, because a new file may get the name of a corrupt
        // one.
        if self.archive.quarantined().is_empty()
            || self.pending.is_some()
            || self.fetch.is_writing()
        {
            return;
        }

        let mut replaced = self.archive.take_replaced_files(memory);
        // Do not delete a corrupt file whose span a usable file has: both have the same name, so it
        // is overwritten already.
        let files = self.archive.files();
        replaced.retain(|old| files.iter().all(|new| new.span != old.span));
        self.remove_files(replaced);
    }

    /// Halves the history while the disk is full, because the log needs the space more. The limit
    /// stays low for a while, or the history would soon fill the disk again.
    fn adapt_limit_to_full_disk(&mut self) {
        let is_full = std::mem::take(&mut self.had_full_disk_error) || self.is_log_full;
        let bytes_max = self.archive.bytes() / 2;
        if is_full && self.is_open && bytes_max < self.bytes_max() {
            warn!(
                bytes_max,
                "the disk is full; lowering the limit on the history for an hour"
            );
            self.lowered_limit = Some((bytes_max, self.now_ms + LOWERED_LIMIT_DURATION_MS));
        }
        self.lowered_limit
            .take_if(|(_, until_ms)| self.now_ms >= *until_ms);
    }

    fn remove_files(&mut self, files: Vec<Arc<HistoryFile>>) {
        if !files.is_empty() {
            self.pending_removals += 1;
            self.tasks.push(HistoryTask::Remove(files));
        }
    }

    fn add_files(&mut self, files: Vec<HistoryFile>) {
        let superfluous = self.archive.add(files);
        self.remove_files(superfluous);
    }

    /// Handles the result of a [`HistoryTask`].
    pub fn on_result(&mut self, result: HistoryResult) {
        match result {
            HistoryResult::Opened(files) => {
                self.is_open = files.is_ok();
                self.on_opened_or_written(files);
            }
            HistoryResult::Written(file) => self.on_opened_or_written(file.map(|file| vec![file])),
            HistoryResult::Compacted(file) => self.on_file_compacted(file),
            HistoryResult::Removed => self.pending_removals -= 1,
            HistoryResult::Received(file) => self.on_changes_received(file),
        }
    }

    fn on_changes_received(&mut self, file: io::Result<Option<HistoryFile>>) {
        self.fetch.on_changes_written(file.is_ok(), self.now_ms);
        match file {
            Ok(file) => self.add_files(file.into_iter().collect()),
            Err(error) => {
                self.record_full_disk(is_disk_full(&error));
                warn!(%error, "cannot store the history that this node has fetched");
            }
        }
    }

    fn on_opened_or_written(&mut self, files: io::Result<Vec<HistoryFile>>) {
        if let (Some(PendingTask::Write { last }), Err(error)) = (self.pending.take(), &files)
            && is_corruption(error)
        {
            // A retry would fail on the same corrupt value, so `release_memory` drops these
            // changes.
            self.unreadable_before = last + 1;
        }

        match files {
            Ok(files) => {
                self.retry_at_ms = None;
                self.add_files(files);
            }
            Err(error) => {
                self.record_full_disk(is_disk_full(&error));
                if self
                    .retry_at_ms
                    .replace(self.now_ms + DISK_RETRY_MS)
                    .is_none()
                {
                    warn!(%error, "cannot save the history; trying again every second");
                }
            }
        }
    }
}
