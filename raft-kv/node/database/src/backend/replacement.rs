//! One attempt to replace the database with the image of another member.
//!
//! ```text
//! Asking ─► HashingLocalFiles ─► Asking ─► FetchingManifest ─► Planning ─► FetchingBlocks
//!        ─► Installing
//! ```
//!
//! The database stays open until a member has an image. Hashing this node's files may take so long
//! that the member drops the image, so the node asks again afterwards.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::iter;

use raft_core::{Index, MemberId};
use raft_node_replica::fetch::{Block, Download};

use super::{Context, Step, StepDone, Work};
use crate::engine::Failure;
use crate::objects::{Answer, Name, Offer, PIECE_BYTES, block_id};
use crate::records::Position;

/// How long a thread that reads a whole database counts as making progress, in election timeouts.
/// This applies both on this node and on the source. After that time, its disk is assumed to hang.
const READING_TIMEOUTS: u64 = 1800;

pub(super) struct Replacement {
    /// The lowest applied index that the image must have.
    needed: Index,
    /// The members that may offer an image. The first of them is currently being asked.
    sources: VecDeque<MemberId>,
    /// When the current source was first asked, in ticks.
    asked_at: Option<u64>,
    /// The members that have not applied the needed entry yet.
    behind: BTreeMap<MemberId, Progress>,
    has_closed: bool,
    stage: Stage,
}

/// A source's applied index, and the tick of the request that first showed that index.
struct Progress {
    applied: u64,
    since: u64,
}

enum Stage {
    /// Waits until the given tick before the next request for an offer.
    Pausing(u64),
    Asking(Download),
    /// A thread has been hashing the local files since the given tick.
    Surveying(u64),
    Manifest(Offer, Download, Vec<u8>),
    Planning(Offer),
    Blocks {
        download: Download,
        /// The number of blocks that a thread is writing.
        writing: Option<usize>,
    },
    /// A thread has been installing the staged files since the given tick.
    Installing(u64),
}

impl Replacement {
    pub(super) fn new(needed: Index, sources: Vec<MemberId>) -> Self {
        Self {
            needed,
            sources: sources.into(),
            asked_at: None,
            behind: BTreeMap::new(),
            has_closed: false,
            stage: Stage::Pausing(0),
        }
    }

    /// Whether this attempt has started the job that closes the database.
    pub(super) fn has_closed(&self) -> bool {
        self.has_closed
    }

    /// Increases the index that the image must have applied. An attempt that has already closed the
    /// database keeps its index and continues, because that makes the next attempt much shorter.
    pub(super) fn require(&mut self, needed: Index) {
        if !self.has_closed {
            self.needed = self.needed.max(needed);
        }
    }

    pub(super) fn download(&mut self) -> Option<&mut Download> {
        match &mut self.stage {
            Stage::Asking(download)
            | Stage::Manifest(_, download, _)
            | Stage::Blocks { download, .. } => Some(download),
            Stage::Pausing(_) | Stage::Surveying(_) | Stage::Planning(_) | Stage::Installing(_) => {
                None
            }
        }
    }

    /// Advances the attempt with the blocks that have arrived. `may_close` says that no batch is
    /// running. `progress_counter` increases while the attempt waits for a member or a thread that
    /// is at work. `unhealthy_members` has the members that have responded with [`Answer::Unfit`],
    /// and have offered no image since.
    pub(super) fn poll(
        &mut self,
        may_close: bool,
        steps: &mut u64,
        unfit: &mut BTreeSet<MemberId>,
        context: &mut Context<'_>,
    ) -> Result<(), Failure> {
        match &mut self.stage {
            Stage::Pausing(until) if context.ticks() >= *until => self.ask(context),
            Stage::Asking(download) => {
                let answer = download.arrived().next();
                if answer.is_none() && download.not_found(context.repair_timeout_ticks()).is_none()
                {
                    return Ok(());
                }
                *steps += 1;
                let answer = answer.and_then(|block| Answer::decode(&block.content));
                self.note_fitness(answer, unfit);
                self.note_progress(answer);
                self.on_answer(answer, may_close, context)
            }
            Stage::Manifest(offer, download, manifest) => {
                let pieces: Vec<Block> = download.arrived().collect();
                download.accept(pieces.len());
                manifest.extend(pieces.iter().flat_map(|piece| &piece.content));
                if manifest.len() as u64 > offer.manifest_bytes {
                    return Err(Failure::other("the manifest is longer than announced"));
                }
                if !download.is_complete() {
                    return check_source(download, context);
                }

                let offer = *offer;
                let manifest = std::mem::take(manifest).into();
                Work::Replace(Step::Plan { offer, manifest }).start(context);
                self.stage = Stage::Planning(offer);
                Ok(())
            }
            Stage::Blocks { download, .. } if download.is_complete() => {
                let cluster = context.cluster();
                let needed = self.needed;
                Work::Replace(Step::Install { cluster, needed }).start(context);
                self.stage = Stage::Installing(context.ticks());
                Ok(())
            }
            Stage::Blocks { download, writing } if writing.is_none() => {
                let blocks: Vec<Block> = download.arrived().collect();
                if blocks.is_empty() {
                    return check_source(download, context);
                }
                *writing = Some(blocks.len());
                Work::Replace(Step::Write(blocks)).start(context);
                Ok(())
            }
            Stage::Surveying(since) | Stage::Installing(since) => {
                *steps += u64::from(context.ticks() < *since + context.timeouts(READING_TIMEOUTS));
                Ok(())
            }
            Stage::Pausing(_) | Stage::Planning(_) | Stage::Blocks { .. } => Ok(()),
        }
    }

    fn ask(&mut self, context: &Context<'_>) -> Result<(), Failure> {
        let needed = self.needed.0;
        self.asked_at.get_or_insert(context.ticks());
        self.stage = Stage::Asking(self.fetch(Name::Offer { needed }, iter::once(0))?);
        Ok(())
    }

    fn asked(&self) -> MemberId {
        *self.sources.front().expect("the member was asked")
    }

    fn note_progress(&mut self, answer: Option<Answer>) {
        let applied = match answer {
            Some(Answer::Behind(applied)) => applied,
            // A silent member may be about to open its database, so it counts as behind.
            None => 0,
            Some(_) => return,
        };

        let source = self.asked();
        let known = self.behind.get(&source);
        if known.is_none_or(|known| applied > known.applied) {
            let since = self.asked_at.expect("the member was asked");
            self.behind.insert(source, Progress { applied, since });
        }
    }

    /// Returns for how many ticks the current source has been behind without applying an entry.
    fn stalled_ticks(&self, now: u64) -> u64 {
        let progress = self.behind.get(&self.asked());
        now - progress
            .expect("the response of the member was recorded")
            .since
    }

    fn note_fitness(&self, answer: Option<Answer>, unfit: &mut BTreeSet<MemberId>) {
        let source = self.asked();
        match answer {
            Some(Answer::Unfit) => {
                unfit.insert(source);
            }
            Some(Answer::Preparing | Answer::Ready(_)) => {
                unfit.remove(&source);
            }
            // An unhealthy member also responds like this between its own attempts to get an image.
            Some(Answer::Behind(_)) | None => {}
        }
    }

    /// Chooses the next stage after a request for an offer. `response` is `None` if the member is
    /// silent, or has no image.
    fn on_answer(
        &mut self,
        answer: Option<Answer>,
        may_close: bool,
        context: &mut Context<'_>,
    ) -> Result<(), Failure> {
        let now = context.ticks();
        let asked_at = self.asked_at.expect("the member was asked");
        let gives_up_at = asked_at + context.timeouts(READING_TIMEOUTS);
        let pause = Stage::Pausing(now + context.timeouts(1) / 20 + 1);

        self.stage = match answer {
            Some(Answer::Ready(offer)) if self.has_closed => {
                let pieces = 0..offer.manifest_bytes.div_ceil(PIECE_BYTES);
                let download = self.fetch(Name::Manifest(offer.id), pieces)?;
                Stage::Manifest(offer, download, Vec::new())
            }
            Some(Answer::Ready(Offer { block_bytes, .. })) if may_close => {
                self.has_closed = true;
                Work::Replace(Step::Survey { block_bytes }).start(context);
                Stage::Surveying(now)
            }
            Some(Answer::Ready(_) | Answer::Preparing) if now < gives_up_at => pause,
            // Under load, each follower is behind its leader. Giving up on a member that is
            // catching up would let a corrupt database serve reads.
            Some(Answer::Behind(_)) | None
                if self.stalled_ticks(now) < context.repair_timeout_ticks() =>
            {
                self.sources.rotate_left(1);
                self.asked_at = None;
                pause
            }
            Some(_) | None => {
                self.sources.pop_front();
                self.asked_at = None;
                return self.ask(context);
            }
        };
        Ok(())
    }

    /// Handles the result of a step. Returns the position of the new database after the last step.
    pub(super) fn on_step(&mut self, done: StepDone) -> Result<Option<Position>, Failure> {
        match (&mut self.stage, done) {
            (Stage::Surveying(_), StepDone::Surveyed) => self.stage = Stage::Pausing(0),
            (&mut Stage::Planning(offer), StepDone::Planned(missing)) => {
                let missing = missing.into_iter().map(u64::from);
                self.stage = Stage::Blocks {
                    download: self.fetch(Name::Blocks(offer.id), missing)?,
                    writing: None,
                };
            }
            (Stage::Blocks { download, writing }, StepDone::Written) => {
                download.accept(writing.take().expect("blocks were being written"));
            }
            (Stage::Installing(_), StepDone::Installed(position)) => return Ok(Some(position)),
            _ => unreachable!("a replacement neither goes on nor ends while a step runs"),
        }
        Ok(None)
    }

    /// Begins to fetch blocks from the current source. Fails if no source is left.
    fn fetch(
        &self,
        name: Name,
        blocks: impl Iterator<Item = u64> + Send + Sync + 'static,
    ) -> Result<Download, Failure> {
        let Some(&source) = self.sources.front() else {
            return Err(Failure::other(format_args!(
                "no other member offers one with entry {}",
                self.needed
            )));
        };
        Ok(Download::new(
            name.encode(),
            blocks.map(block_id),
            &[source],
        ))
    }
}

/// Fails if the source is silent, or no longer has the image.
fn check_source(download: &Download, context: &Context<'_>) -> Result<(), Failure> {
    match download.not_found(context.repair_timeout_ticks()) {
        Some(_) => Err(Failure::other("the member has stopped sending its image")),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use raft_core::{Incarnation, NodeId};

    use super::*;

    #[test]
    fn a_member_that_catches_up_is_not_stalled_although_another_one_is() {
        let member = |node| MemberId {
            node: NodeId(node),
            incarnation: Incarnation(1),
        };
        let mut attempt = Replacement::new(Index(100), vec![member(2), member(3)]);
        let mut next_answers = |applied, now| {
            attempt.sources.rotate_left(1);
            attempt.asked_at = Some(now);
            attempt.note_progress(Some(Answer::Behind(applied)));
            attempt.stalled_ticks(now)
        };

        for round in 0..10 {
            let now = 1000 * round;
            assert_eq!(next_answers(99, now), now);
            assert_eq!(next_answers(round, now), 0);
        }
    }
}
