//! The list of a node's history files, and which revisions they make available.

use std::cmp::Reverse;
use std::sync::Arc;

use raft_kv_api::{RequestError, Revision, RevisionError};
use raft_kv_state::history::History;
use raft_log::Files;

use super::file::{HistoryFile, RevisionSpan};

/// The history files of a node at one moment. Clones are cheap. The default has no files, and
/// expects none.
#[derive(Clone, Debug, Default)]
pub struct Archive {
    /// The usable files, in ascending order. Files of different nodes overlap, but none contains
    /// another.
    files: Arc<Vec<Arc<HistoryFile>>>,
    /// Quarantined corrupt files, the newest first. They stay until other files have all their
    /// revisions, and only fetches read them.
    quarantined: Arc<Vec<Arc<HistoryFile>>>,
    /// The ranges of revisions that the usable files cover. Adjacent ranges are merged.
    spans: Arc<Vec<RevisionSpan>>,
    bytes: u64,
    /// The oldest revision that the node wants to have in files. The size limit has discarded older
    /// ones.
    pub(super) wanted_from: Option<Revision>,
    /// No member had the changes before this revision.
    pub(super) missing_before: Revision,
}

/// Why a revision cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unavailable {
    /// The revision was compacted or discarded, or no member has it.
    Gone { oldest: Revision },
    /// The node is still fetching the revision from other members.
    StillFetching,
}

impl From<Unavailable> for RequestError {
    fn from(reason: Unavailable) -> Self {
        match reason {
            Unavailable::Gone { oldest } => RevisionError::Compacted { oldest }.into(),
            Unavailable::StillFetching => Self::ReadFailed,
        }
    }
}

impl Archive {
    /// The total size of the usable history files.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn files(&self) -> &[Arc<HistoryFile>] {
        &self.files
    }

    /// Checks that the files still exist under their names. If not, they count as corrupt.
    pub fn check_files_exist(&self, files: &impl Files) {
        self.files
            .iter()
            .for_each(|file| file.check_file_exists(files));
    }

    /// The oldest revision that can be read and watched, from these files and from memory.
    pub fn oldest_revision(&self, memory: &History) -> Revision {
        let span = self.span_containing(memory.first_in_memory() - 1);
        let oldest = span.map_or(memory.first_in_memory(), |span| span.first);
        oldest.max(memory.compacted_revision())
    }

    /// The oldest revision that should be in history files: it is neither compacted nor discarded
    /// by the size limit.
    pub(super) fn oldest_wanted_revision(&self, memory: &History) -> Revision {
        self.wanted_from
            .unwrap_or(Revision::MAX)
            .max(memory.compacted_revision())
    }

    /// The first revision in memory that still has to be written to a file.
    pub(super) fn first_unsaved_revision(&self, memory: &History) -> Revision {
        let first = memory
            .first_in_memory()
            .max(self.oldest_wanted_revision(memory));
        self.span_containing(first)
            .map_or(first, |span| span.last + 1)
    }

    /// Whether the node is still looking for older revisions at other members.
    pub fn is_fetching(&self, memory: &History) -> bool {
        self.check_available(memory, self.oldest_revision(memory) - 1)
            == Err(Unavailable::StillFetching)
    }

    /// Checks that a revision is still available in files or in memory.
    pub fn check_available(&self, memory: &History, revision: Revision) -> Result<(), Unavailable> {
        let oldest = self.oldest_revision(memory);
        // Revisions that the node wants but lacks are being fetched, so the client should try
        // again. If no member had them, they count as gone instead.
        let expected = if oldest == self.missing_before {
            oldest
        } else {
            oldest.min(self.oldest_wanted_revision(memory))
        };

        match revision {
            _ if revision >= oldest => Ok(()),
            _ if revision >= expected => Err(Unavailable::StillFetching),
            _ => Err(Unavailable::Gone { oldest: expected }),
        }
    }

    fn span_containing(&self, revision: Revision) -> Option<RevisionSpan> {
        let before = self.spans.partition_point(|span| span.last < revision);
        let span = self.spans.get(before).copied();
        span.filter(|span| span.contains(revision))
    }

    /// The ranges of revisions that belong in files, but are in none: first the range before the
    /// oldest readable revision, then the ranges of older corrupt files.
    pub(super) fn missing_revision_spans(&self, memory: &History) -> Vec<RevisionSpan> {
        let wanted = self.oldest_wanted_revision(memory);
        let gap_up_to = |revision: Revision| {
            let last = self
                .span_containing(revision)
                .map_or(revision, |span| span.first - 1);
            let older = self.spans.iter().rfind(|span| span.last < last);
            let first = older.map_or(0, |span| span.last + 1).max(wanted);
            (first <= last).then_some(RevisionSpan { first, last })
        };

        let newest = self.oldest_revision(memory) - 1;
        let older = self
            .quarantined
            .iter()
            .filter(|file| file.span.last < newest)
            .filter_map(|file| gap_up_to(file.span.last).filter(|gap| gap.last >= file.span.first));
        gap_up_to(newest).into_iter().chain(older).collect()
    }

    /// The files that may have changes of a revision: first the usable ones, then the corrupt ones.
    pub(super) fn files_that_may_contain(
        &self,
        revision: Revision,
    ) -> impl Iterator<Item = &Arc<HistoryFile>> {
        let before = self.files.partition_point(|file| file.span.last < revision);
        let intact = self
            .files
            .iter()
            .skip(before)
            .take_while(move |file| file.span.contains(revision));
        let corrupt = self.quarantined.iter();
        intact.chain(corrupt.filter(move |file| file.span.contains(revision)))
    }

    /// The corrupt files that are not replaced yet.
    pub(super) fn quarantined(&self) -> &[Arc<HistoryFile>] {
        &self.quarantined
    }

    /// Stops using the files in which corruption was found. Their revisions become a gap, which the
    /// node fetches. The files stay until then, because they may have the only copy of some
    /// changes.
    pub(super) fn quarantine_corrupt_files(&mut self) {
        let is_corrupt = |file: &Arc<HistoryFile>| file.corruption.get().is_some();
        if self.files.iter().any(is_corrupt) {
            let corrupt = self.remove(is_corrupt);
            self.add_quarantined(corrupt);
        }
    }

    fn add_quarantined(&mut self, files: Vec<Arc<HistoryFile>>) {
        let corrupt = Arc::make_mut(&mut self.quarantined);
        corrupt.extend(files);
        corrupt.sort_by_key(|file| Reverse(file.span.last));
    }

    /// Removes and returns the corrupt files whose revisions are in other files, or are no longer
    /// wanted.
    pub(super) fn take_replaced_files(&mut self, memory: &History) -> Vec<Arc<HistoryFile>> {
        let is_replaced = |file: &Arc<HistoryFile>| {
            let first = file.span.first.max(self.oldest_wanted_revision(memory));
            let has_rest = |span: RevisionSpan| span.last >= file.span.last;
            first > file.span.last || self.span_containing(first).is_some_and(has_rest)
        };
        let (replaced, kept): (Vec<_>, _) = self.quarantined.iter().cloned().partition(is_replaced);

        if !replaced.is_empty() {
            self.quarantined = Arc::new(kept);
        }
        replaced
    }

    /// The oldest file that holds a revision.
    pub(super) fn file_containing(&self, revision: Revision) -> Option<&Arc<HistoryFile>> {
        let before = self.files.partition_point(|file| file.span.last < revision);
        let file = self.files.get(before);
        file.filter(|file| file.span.contains(revision))
    }

    /// The files that cover `span`, each with its part of the revisions. Stops at a gap, so call
    /// [`check_available`](Self::check_available) for the first revision beforehand.
    pub(super) fn files_covering(
        &self,
        span: RevisionSpan,
    ) -> impl Iterator<Item = (&HistoryFile, RevisionSpan)> {
        let mut first = span.first;
        std::iter::from_fn(move || {
            let file = self.file_containing(first).filter(|_| first <= span.last)?;
            let last = file.span.last.min(span.last);
            let part = RevisionSpan { first, last };
            first = last + 1;
            Some((&**file, part))
        })
    }

    /// Adds files. Returns those that are superfluous, because others contain their revisions.
    pub(super) fn add(&mut self, new: Vec<HistoryFile>) -> Vec<Arc<HistoryFile>> {
        // Quarantine corrupt files first, so that none of them makes an intact file superfluous.
        self.quarantine_corrupt_files();
        let new = new.into_iter().map(Arc::new);
        let (corrupt, intact): (Vec<_>, Vec<_>) =
            new.partition(|file| file.corruption.get().is_some());
        self.add_quarantined(corrupt);

        let mut all: Vec<_> = intact
            .into_iter()
            .chain(self.files.iter().cloned())
            .collect();
        // Of files with the same start, the longest comes first, so the shorter ones are found to
        // be superfluous below.
        all.sort_by_key(|file| (file.span.first, Reverse(file.span.last)));
        // Keep one file for each span. Equal spans have the same file name, so the new file has
        // replaced the old one.
        all.dedup_by_key(|file| file.span);

        let mut end = 0;
        let (needed, superfluous) = all.into_iter().partition(|file| {
            let is_needed = file.span.last > end;
            end = end.max(file.span.last);
            is_needed
        });

        self.set_files(needed);
        superfluous
    }

    /// Takes the files that match `is_removed` out of the list, and returns them. The predicate is
    /// called for the oldest file first.
    pub(super) fn remove(
        &mut self,
        is_removed: impl FnMut(&Arc<HistoryFile>) -> bool,
    ) -> Vec<Arc<HistoryFile>> {
        let (removed, kept) = self.files.iter().cloned().partition(is_removed);
        self.set_files(kept);
        removed
    }

    fn set_files(&mut self, files: Vec<Arc<HistoryFile>>) {
        let mut spans: Vec<RevisionSpan> = Vec::new();
        for file in &files {
            match spans.last_mut() {
                Some(span) if file.span.first <= span.last + 1 => span.last = file.span.last,
                _ => spans.push(file.span),
            }
        }

        self.bytes = files.iter().map(|file| file.bytes).sum();
        self.files = Arc::new(files);
        self.spans = Arc::new(spans);
    }
}
