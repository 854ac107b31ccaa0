//! Fetches the history that a node lacks: after it has installed a snapshot, or has found a damaged
//! file.
//!
//! The files of different members differ, so the node fetches single changes, and writes files of
//! its own. It begins with the newest revision that it lacks, so each file extends what it can
//! read:
//!
//! 1. It fetches the first change of each revision, which says how large the revision is.
//! 2. When these revisions fill a file, it fetches their other changes, and writes all in order.
//!
//! If no member has a change, the node treats its revision as compacted, and tries again less and
//! less often.

use std::collections::VecDeque;
use std::time::Duration;

use raft_core::MemberId;
use tracing::warn;

use super::change_blocks::{FetchedChanges, extent_of};
use super::file::{Extent, Span};
use super::{HistoryConfig, HistoryTask};
use crate::api::Revision;
use crate::node::fetch::{Block, Download};
use crate::node::objects::Object;
use crate::node::ticks::ticks_in;
use crate::wire::BlockId;

/// How long a member may be silent before the node does without it.
const PATIENCE_TICKS: u64 = ticks_in(Duration::from_secs(12));
/// The pause after the node's own disk has failed, in milliseconds.
const RETRY_MS: u64 = 3000;
/// The first and the longest pause after no member had a change, in milliseconds.
const PAUSE_MS_MIN: u64 = 5000;
const PAUSE_MS_MAX: u64 = 3_600_000;

/// The revisions that a node lacks, and can extend its readable history with.
#[derive(Clone, Copy, Debug)]
pub(super) struct Gap {
    pub(super) span: Span,
    /// The revision that a client has compacted.
    pub(super) compacted: Revision,
}

/// The newest missing revisions do not fit into the limit on all files.
pub(super) struct TooLarge;

#[derive(Debug, Default)]
pub(super) struct Fetch {
    /// The newest revision that the node lacks.
    revision: Option<Revision>,
    search: Option<Search>,
    /// Whether a thread writes changes.
    is_writing: bool,
    /// No search begins before this time.
    paused_until_ms: u64,
    /// The last pause after `revision` was not found. 0 until then.
    pause_ms: u64,
}

#[derive(Debug)]
struct Search {
    compacted: Revision,
    sources: Vec<MemberId>,
    /// The first change of each revision, the newest first.
    firsts: Download,
    /// The revisions for the next file, in ascending order, and their size.
    revisions: VecDeque<(Block, Extent)>,
    bytes: u64,
    /// Set when these fill a file.
    file: Option<NextFile>,
}

#[derive(Debug)]
struct NextFile {
    span: Span,
    /// The changes after the first one of each revision, in ascending order.
    others: Download,
    is_begun: bool,
    /// Whether its last changes are being written, or are written.
    is_ended: bool,
}

impl Fetch {
    pub(super) fn downloads(&mut self) -> impl Iterator<Item = &mut Download> {
        self.search.iter_mut().flat_map(|search| {
            let others = search.file.iter_mut().map(|file| &mut file.others);
            others.chain([&mut search.firsts])
        })
    }

    /// The revision that all members were asked for in vain.
    pub(super) fn missing(&self) -> Option<Revision> {
        self.revision.filter(|_| self.pause_ms > 0)
    }

    /// Whether a thread writes fetched changes.
    pub(super) fn is_writing(&self) -> bool {
        self.is_writing
    }

    /// Continues the search for a gap, and adds its tasks. There are no `sources` while the node
    /// should not fetch.
    ///
    /// # Errors
    /// The next file would exceed the limit on all files.
    pub(super) fn poll(
        &mut self,
        gap: Option<Gap>,
        sources: Option<&[MemberId]>,
        config: HistoryConfig,
        now_ms: u64,
        tasks: &mut Vec<HistoryTask>,
    ) -> Result<(), TooLarge> {
        if self.is_writing {
            return Ok(());
        }

        let revision = gap.map(|gap| gap.span.last);
        if std::mem::replace(&mut self.revision, revision) != revision {
            self.end_search(tasks);
            self.pause_ms = 0;
            self.paused_until_ms = 0;
        }
        let (Some(gap), Some(sources)) = (gap, sources.filter(|_| now_ms >= self.paused_until_ms))
        else {
            self.end_search(tasks);
            return Ok(());
        };
        if (self.search.as_ref()).is_some_and(|search| search.compacted != gap.compacted) {
            self.end_search(tasks);
        }

        let search = self.search.get_or_insert_with(|| Search::new(gap, sources));
        match search.advance(config) {
            Ok(None) => {}
            Ok(Some(_)) if search.bytes > config.bytes_max => {
                self.end_search(tasks);
                return Err(TooLarge);
            }
            Ok(Some(changes)) => {
                self.is_writing = true;
                tasks.push(HistoryTask::Receive(changes));
            }
            Err(lost) => {
                self.end_search(tasks);
                self.on_not_found(lost, gap, sources, now_ms);
            }
        }
        Ok(())
    }

    /// No member has supplied a change of this revision.
    fn on_not_found(&mut self, lost: Revision, gap: Gap, sources: &[MemberId], now_ms: u64) {
        // The later revisions still make a file.
        if lost < gap.span.last {
            let span = Span {
                first: lost + 1,
                ..gap.span
            };
            self.search = Some(Search::new(Gap { span, ..gap }, sources));
            return;
        }

        // Only once, although the node keeps trying.
        if self.pause_ms == 0 {
            warn!(
                oldest = lost + 1,
                "no member can supply older history; this node treats it as compacted"
            );
        }
        self.pause_ms = (2 * self.pause_ms).clamp(PAUSE_MS_MIN, PAUSE_MS_MAX);
        self.paused_until_ms = now_ms + self.pause_ms;
    }

    /// Ends the search, and removes its incomplete file.
    fn end_search(&mut self, tasks: &mut Vec<HistoryTask>) {
        let file = self.search.take().and_then(|search| search.file);
        if file.is_some_and(|file| file.is_begun) {
            tasks.push(HistoryTask::Abandon);
        }
    }

    /// A thread has written changes, or has failed and removed the file.
    pub(super) fn on_written(&mut self, is_ok: bool, now_ms: u64) {
        self.is_writing = false;

        // The fault is on this node, so the revisions must not count as compacted.
        if !is_ok {
            self.search = None;
            self.paused_until_ms = now_ms + RETRY_MS;
        }

        let Some(search) = &mut self.search else {
            return;
        };
        let Some(file) = search.file.take_if(|file| file.is_ended) else {
            return;
        };
        search.bytes = 0;
        self.revision = file.span.first.checked_sub(1);
        self.pause_ms = 0;
        // The gap may be longer than this search.
        self.search.take_if(|search| search.firsts.is_complete());
    }
}

impl Search {
    fn new(Gap { span, compacted }: Gap, sources: &[MemberId]) -> Self {
        let revisions = (span.first..=span.last).rev();
        let blocks = revisions.map(|major| BlockId { major, minor: 0 });
        Self {
            compacted,
            sources: sources.to_vec(),
            firsts: Download::new(Object::History { compacted }.name(), blocks, sources),
            revisions: VecDeque::new(),
            bytes: 0,
            file: None,
        }
    }

    /// Returns the next changes to write.
    ///
    /// # Errors
    /// The revision of a change that no member has supplied.
    fn advance(&mut self, config: HistoryConfig) -> Result<Option<FetchedChanges>, Revision> {
        if self.file.is_none() && self.collect_revisions(config.file_bytes)? {
            self.file = self.next_file();
        }
        let Some(file) = &mut self.file else {
            return Ok(None);
        };

        let arrived = file.others.arrived().count();
        let is_right = |block: &Block| extent_of(block).is_some();
        let others: Vec<Block> = file.others.arrived().take_while(is_right).collect();
        file.others.accept(others.len());
        if others.len() < arrived {
            file.others.reject();
        }

        file.is_ended = file.others.is_complete();
        if others.is_empty() && !file.is_ended {
            let not_found = file.others.not_found(PATIENCE_TICKS);
            return not_found.map_or(Ok(None), |it| Err(it.block.major));
        }

        // The first change of a revision comes before its others.
        let mut blocks = Vec::new();
        for other in others {
            let is_earlier = |(first, _): &mut (Block, Extent)| first.id < other.id;
            while let Some((first, _)) = self.revisions.pop_front_if(is_earlier) {
                blocks.push(first);
            }
            blocks.push(other);
        }
        if file.is_ended {
            blocks.extend(self.revisions.drain(..).map(|(first, _)| first));
        }

        Ok(Some(FetchedChanges {
            span: file.span,
            file_bytes: config.file_bytes,
            blocks,
            is_first: !std::mem::replace(&mut file.is_begun, true),
            is_last: file.is_ended,
        }))
    }

    /// Takes the first changes that have arrived. Returns whether the next file gets no more.
    fn collect_revisions(&mut self, file_bytes: u64) -> Result<bool, Revision> {
        loop {
            let Some(block) = self.firsts.arrived().next() else {
                break;
            };
            let Some(extent) = extent_of(&block) else {
                self.firsts.reject();
                break;
            };

            // A larger revision has a file of its own.
            let bytes = (self.bytes).saturating_add(extent.bytes.max(block.content.len() as u64));
            if bytes > file_bytes && !self.revisions.is_empty() {
                return Ok(true);
            }
            self.bytes = bytes;
            self.revisions.push_front((block, extent));
            self.firsts.accept(1);
        }

        match self.firsts.not_found(PATIENCE_TICKS) {
            Some(not_found) if self.revisions.is_empty() => Err(not_found.block.major),
            Some(_) => Ok(true),
            None => Ok(self.firsts.is_complete()),
        }
    }

    fn next_file(&self) -> Option<NextFile> {
        let span = Span {
            first: self.revisions.front()?.0.id.major,
            last: self.revisions.back()?.0.id.major,
        };

        let counts = self.revisions.iter().map(|(_, extent)| extent.changes);
        let counts: Vec<u32> = counts.collect();
        let blocks = (span.first..=span.last)
            .zip(counts)
            .flat_map(|(major, count)| (1..count).map(move |minor| BlockId { major, minor }));

        let object = Object::History {
            compacted: self.compacted,
        };
        Some(NextFile {
            span,
            others: Download::new(object.name(), blocks, &self.sources),
            is_begun: false,
            is_ended: false,
        })
    }
}
