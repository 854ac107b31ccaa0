//! Fetches the history that a node lacks: after it has installed a snapshot, or has found a corrupt
//! file.
//!
//! The files of different members differ, so the node fetches single changes, and writes files of
//! its own. It begins with the newest revision that it lacks, so each file extends what it can
//! read:
//!
//! 1. It fetches the first change of each revision, which says how large the revision is.
//! 2. When these revisions fill a file, it fetches their other changes, and writes all in order.
//!
//! If no member supplies a change, the node treats its revision as compacted, and tries again
//! later. Meanwhile, it repairs its older corrupt files.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use raft_core::{MemberId, NodeId};
use raft_kv_api::Revision;
use raft_node_replica::fetch::{Block, BlockNotFound, Download};
use raft_node_replica::ticks::ticks_in;
use raft_node_replica::wire::BlockId;
use tracing::warn;

use super::change_transfer::{FetchedChanges, decode_revision_size};
use super::file::{RevisionSize, RevisionSpan};
use super::{HistoryConfig, HistoryTask};
use crate::fetch_objects::StoreObject;

/// How long a member may be silent before the node does without it.
const MEMBER_RESPONSE_TIMEOUT_TICKS: u64 = ticks_in(Duration::from_secs(12));
/// The backoff after an error of the node's own disk, in milliseconds.
const DISK_RETRY_MS: u64 = 3000;
/// The first backoff after no member has supplied a change, in milliseconds. It doubles each time.
const BACKOFF_MS_MIN: u64 = 5000;
const BACKOFF_MS_MAX: u64 = 3_600_000;
/// The longest backoff while a member that does not respond may have the change.
const NO_RESPONSE_BACKOFF_MS_MAX: u64 = 30_000;

/// The revisions that a node wants to fetch, and the members to ask.
#[derive(Clone, Copy, Debug)]
pub(super) struct WantedHistory<'a> {
    /// The revisions that the node lacks, the most urgent first.
    pub(super) gaps: &'a [RevisionSpan],
    /// The revision that a client has compacted.
    pub(super) compacted: Revision,
    /// The members to ask. None while the node should not fetch.
    pub(super) sources: Option<&'a [MemberId]>,
}

/// The missing revisions up to this one do not fit into the limit on all files.
pub(super) struct ExceedsSizeLimit(pub(super) Revision);

/// A revision that no member has supplied.
#[derive(Debug, Default)]
pub(super) struct MissingRevision {
    /// The members that did not respond, and may have it.
    pub(super) silent_members: Vec<NodeId>,
    backoff_ms: u64,
    retry_at_ms: u64,
}

/// The state of fetching missing history from other members.
#[derive(Debug, Default)]
pub(super) struct HistoryFetcher {
    search: Option<GapSearch>,
    /// Whether a worker thread is writing fetched changes.
    is_writing: bool,
    /// After a failure of the disk: when to try again.
    retry_at_ms: u64,
    /// The revisions that no member has supplied. Each is the last revision of a gap.
    missing_revisions: BTreeMap<Revision, MissingRevision>,
}

/// The download of one gap in the history, from its newest revision backwards.
#[derive(Debug)]
struct GapSearch {
    /// The newest revision that is in no finished file.
    last: Revision,
    compacted: Revision,
    sources: Vec<MemberId>,
    /// The first change of each revision, the newest first.
    first_changes: Download,
    /// The first change and the size of each revision for the next file, in ascending order.
    revisions: VecDeque<(Block, RevisionSize)>,
    bytes: u64,
    /// The file that is being fetched. It is set when `revisions` fill a file.
    file: Option<FileBeingFetched>,
}

#[derive(Debug)]
struct FileBeingFetched {
    span: RevisionSpan,
    /// The changes after the first one of each revision, in ascending order.
    other_changes: Download,
    is_started: bool,
    /// Whether the file's last changes were passed to the worker thread.
    is_complete: bool,
}

impl HistoryFetcher {
    pub(super) fn downloads(&mut self) -> impl Iterator<Item = &mut Download> {
        self.search.iter_mut().flat_map(|search| {
            let others = search.file.iter_mut().map(|file| &mut file.other_changes);
            others.chain([&mut search.first_changes])
        })
    }

    /// The revisions that no member has supplied.
    pub(super) fn missing_revisions(&self) -> &BTreeMap<Revision, MissingRevision> {
        &self.missing_revisions
    }

    /// Whether a thread writes fetched changes.
    pub(super) fn is_writing(&self) -> bool {
        self.is_writing
    }

    /// Continues to fill the gaps, and adds the tasks for that.
    ///
    /// # Errors
    /// The next file would exceed the limit on all files.
    pub(super) fn poll(
        &mut self,
        wanted: WantedHistory<'_>,
        config: HistoryConfig,
        now_ms: u64,
        tasks: &mut Vec<HistoryTask>,
    ) -> Result<(), ExceedsSizeLimit> {
        if self.is_writing {
            return Ok(());
        }

        let ends_gap = |revision: Revision| wanted.gaps.iter().any(|gap| gap.last == revision);
        self.missing_revisions
            .retain(|revision, _| ends_gap(*revision));
        let is_outdated = |search: &GapSearch| {
            wanted.sources.is_none()
                || search.compacted != wanted.compacted
                || !ends_gap(search.last)
        };
        if self.search.as_ref().is_some_and(is_outdated) {
            self.end_gap_search(tasks);
        }

        loop {
            self.begin_gap_search(wanted, now_ms);
            let Some(search) = &mut self.search else {
                return Ok(());
            };

            let last = search.last;
            match search.next_changes_to_write(config) {
                Ok(None) => return Ok(()),
                Ok(Some(_)) if search.bytes > config.bytes_max => {
                    self.end_gap_search(tasks);
                    return Err(ExceedsSizeLimit(last));
                }
                Ok(Some(changes)) => {
                    self.is_writing = true;
                    tasks.push(HistoryTask::Receive(changes));
                    return Ok(());
                }
                // Restart the search with only the revisions after the missing one, which can still
                // form a file.
                Err(not_found) if not_found.block.major < last => {
                    let first = not_found.block.major + 1;
                    let later = GapSearch::new(
                        RevisionSpan { first, last },
                        search.compacted,
                        &search.sources,
                    );
                    self.end_gap_search(tasks);
                    self.search = Some(later);
                }
                Err(not_found) => {
                    self.end_gap_search(tasks);
                    self.on_change_not_found(not_found, now_ms);
                }
            }
        }
    }

    /// Begins a search for the gap that has been due longest, unless one is in progress.
    fn begin_gap_search(&mut self, wanted: WantedHistory<'_>, now_ms: u64) {
        let due_at_ms = |gap: &RevisionSpan| {
            self.missing_revisions
                .get(&gap.last)
                .map_or(0, |missing| missing.retry_at_ms)
        };
        if self.search.is_none()
            && let Some(sources) = wanted.sources
            && let Some(gap) = wanted.gaps.iter().copied().min_by_key(due_at_ms)
            && now_ms >= due_at_ms(&gap).max(self.retry_at_ms)
        {
            self.search = Some(GapSearch::new(gap, wanted.compacted, sources));
        }
    }

    fn on_change_not_found(
        &mut self,
        BlockNotFound {
            block,
            silent_sources,
        }: BlockNotFound,
        now_ms: u64,
    ) {
        let missing = self
            .missing_revisions
            .entry(block.major)
            .or_insert_with(|| {
                warn!(
                    oldest = block.major + 1,
                    "no member can supply older history; this node treats it as compacted"
                );
                MissingRevision::default()
            });

        let backoff_ms_max = if silent_sources.is_empty() {
            BACKOFF_MS_MAX
        } else {
            NO_RESPONSE_BACKOFF_MS_MAX
        };
        missing.backoff_ms = (2 * missing.backoff_ms).clamp(BACKOFF_MS_MIN, backoff_ms_max);
        missing.retry_at_ms = now_ms + missing.backoff_ms;
        missing.silent_members = silent_sources;
    }

    /// Ends the search, and removes its incomplete file.
    fn end_gap_search(&mut self, tasks: &mut Vec<HistoryTask>) {
        let file = self.search.take().and_then(|search| search.file);
        if file.is_some_and(|file| file.is_started) {
            tasks.push(HistoryTask::AbandonReceived);
        }
    }

    /// Handles the result of writing fetched changes. After a failure, the worker has removed the
    /// file.
    pub(super) fn on_changes_written(&mut self, is_ok: bool, now_ms: u64) {
        self.is_writing = false;

        // Retry later after a failed write. The fault is on this node, so the revisions must not
        // count as compacted.
        if !is_ok {
            self.search = None;
            self.retry_at_ms = now_ms + DISK_RETRY_MS;
        }

        let Some(search) = &mut self.search else {
            return;
        };
        let Some(file) = search.file.take_if(|file| file.is_complete) else {
            return;
        };
        search.bytes = 0;
        search.last = file.span.first - 1;
        // End the search when all its revisions are fetched. If the gap is longer, another search
        // follows.
        self.search
            .take_if(|search| search.first_changes.is_complete());
    }
}

impl GapSearch {
    fn new(span: RevisionSpan, compacted: Revision, sources: &[MemberId]) -> Self {
        let revisions = (span.first..=span.last).rev();
        let blocks = revisions.map(|major| BlockId { major, minor: 0 });
        Self {
            last: span.last,
            compacted,
            sources: sources.to_vec(),
            first_changes: Download::new(
                StoreObject::History { compacted }.name(),
                blocks,
                sources,
            ),
            revisions: VecDeque::new(),
            bytes: 0,
            file: None,
        }
    }

    /// Returns the next changes to write.
    ///
    /// # Errors
    /// No member has supplied a change.
    fn next_changes_to_write(
        &mut self,
        config: HistoryConfig,
    ) -> Result<Option<FetchedChanges>, BlockNotFound> {
        if self.file.is_none() && self.collect_revisions(config.file_bytes)? {
            self.file = self.next_file();
        }
        let Some(file) = &mut self.file else {
            return Ok(None);
        };

        let arrived = file.other_changes.arrived().count();
        let is_valid = |block: &Block| decode_revision_size(block).is_some();
        let others: Vec<Block> = file.other_changes.arrived().take_while(is_valid).collect();
        file.other_changes.accept(others.len());
        if others.len() < arrived {
            file.other_changes.reject();
        }

        file.is_complete = file.other_changes.is_complete();
        if others.is_empty() && !file.is_complete {
            let not_found = file
                .other_changes
                .missing_block(MEMBER_RESPONSE_TIMEOUT_TICKS);
            return not_found.map_or(Ok(None), Err);
        }

        // Merge both downloads, so that the first change of each revision precedes its other
        // changes.
        let mut blocks = Vec::new();
        for other in others {
            let is_earlier = |(first, _): &mut (Block, RevisionSize)| first.id < other.id;
            while let Some((first, _)) = self.revisions.pop_front_if(is_earlier) {
                blocks.push(first);
            }
            blocks.push(other);
        }
        if file.is_complete {
            blocks.extend(self.revisions.drain(..).map(|(first, _)| first));
        }

        Ok(Some(FetchedChanges {
            span: file.span,
            file_bytes: config.file_bytes,
            blocks,
            is_first: !std::mem::replace(&mut file.is_started, true),
            is_last: file.is_complete,
        }))
    }

    /// Collects the first change of each revision as it arrives. Returns whether the next file has
    /// all its revisions.
    fn collect_revisions(&mut self, file_bytes: u64) -> Result<bool, BlockNotFound> {
        loop {
            let Some(block) = self.first_changes.arrived().next() else {
                break;
            };
            let Some(revision_size) = decode_revision_size(&block) else {
                self.first_changes.reject();
                break;
            };

            // End the file before the revision that would exceed `file_bytes`. A revision above
            // that size gets a file of its own.
            let bytes =
                (self.bytes).saturating_add(revision_size.bytes.max(block.content.len() as u64));
            if bytes > file_bytes && !self.revisions.is_empty() {
                return Ok(true);
            }
            self.bytes = bytes;
            self.revisions.push_front((block, revision_size));
            self.first_changes.accept(1);
        }

        match self
            .first_changes
            .missing_block(MEMBER_RESPONSE_TIMEOUT_TICKS)
        {
            Some(not_found) if self.revisions.is_empty() => Err(not_found),
            Some(_) => Ok(true),
            None => Ok(self.first_changes.is_complete()),
        }
    }

    fn next_file(&self) -> Option<FileBeingFetched> {
        let span = RevisionSpan {
            first: self.revisions.front()?.0.id.major,
            last: self.revisions.back()?.0.id.major,
        };

        let counts = self
            .revisions
            .iter()
            .map(|(_, revision_size)| revision_size.change_count);
        let counts: Vec<u32> = counts.collect();
        let blocks = (span.first..=span.last)
            .zip(counts)
            .flat_map(|(major, count)| (1..count).map(move |minor| BlockId { major, minor }));

        let object = StoreObject::History {
            compacted: self.compacted,
        };
        Some(FileBeingFetched {
            span,
            other_changes: Download::new(object.name(), blocks, &self.sources),
            is_started: false,
            is_complete: false,
        })
    }
}
