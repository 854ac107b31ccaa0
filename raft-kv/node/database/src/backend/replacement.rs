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

use super::{Context, JobKind, ReplacementStep, StepOutcome};
use crate::erased_database::Failure;
use crate::image_transfer::{MANIFEST_CHUNK_BYTES, ObjectName, Offer, OfferResponse, block_id};
use crate::records::AppliedPosition;

/// How long a read of a whole database may take, on this node or on the source, before the disk is
/// assumed to hang. The unit is election timeouts.
const FULL_READ_TIMEOUTS_MAX: u64 = 1800;

pub(super) struct Replacement {
    /// The lowest applied index that the image must have.
    needed_index: Index,
    /// The members that may offer an image. The first of them is currently being asked.
    sources: VecDeque<MemberId>,
    /// When the current source was first asked, in ticks.
    asked_at_ticks: Option<u64>,
    /// The members that have not applied the needed entry yet.
    lagging_sources: BTreeMap<MemberId, SourceProgress>,
    has_closed_database: bool,
    stage: ReplacementStage,
}

/// A source's applied index, and the tick of the request that first showed that index.
struct SourceProgress {
    applied_index: u64,
    since_ticks: u64,
}

enum ReplacementStage {
    /// Waits until the given tick before the next request for an offer.
    Pausing(u64),
    Asking(Download),
    /// A thread has been hashing the local files since the given tick.
    HashingLocalFiles(u64),
    FetchingManifest(Offer, Download, Vec<u8>),
    Planning(Offer),
    FetchingBlocks {
        download: Download,
        /// The number of blocks that a thread is writing.
        writing: Option<usize>,
    },
    /// A thread has been installing the staged files since the given tick.
    Installing(u64),
}

impl Replacement {
    pub(super) fn new(needed_index: Index, sources: Vec<MemberId>) -> Self {
        Self {
            needed_index,
            sources: sources.into(),
            asked_at_ticks: None,
            lagging_sources: BTreeMap::new(),
            has_closed_database: false,
            stage: ReplacementStage::Pausing(0),
        }
    }

    /// Whether this attempt has started the job that closes the database.
    pub(super) fn has_closed_database(&self) -> bool {
        self.has_closed_database
    }

    /// Increases the index that the image must have applied. An attempt that has already closed the
    /// database keeps its index and continues, because that makes the next attempt much shorter.
    pub(super) fn raise_needed_index(&mut self, needed_index: Index) {
        if !self.has_closed_database {
            self.needed_index = self.needed_index.max(needed_index);
        }
    }

    pub(super) fn current_download(&mut self) -> Option<&mut Download> {
        match &mut self.stage {
            ReplacementStage::Asking(download)
            | ReplacementStage::FetchingManifest(_, download, _)
            | ReplacementStage::FetchingBlocks { download, .. } => Some(download),
            ReplacementStage::Pausing(_)
            | ReplacementStage::HashingLocalFiles(_)
            | ReplacementStage::Planning(_)
            | ReplacementStage::Installing(_) => None,
        }
    }

    /// Advances the attempt with the blocks that have arrived. `may_close` says that no batch is
    /// running. `progress_counter` increases while the attempt waits for a member or a thread that
    /// is at work. `unhealthy_members` has the members that have responded with
    /// [`OfferResponse::Unhealthy`], and have offered no image since.
    pub(super) fn poll(
        &mut self,
        may_close: bool,
        progress_counter: &mut u64,
        unhealthy_members: &mut BTreeSet<MemberId>,
        context: &mut Context<'_>,
    ) -> Result<(), Failure> {
        match &mut self.stage {
            ReplacementStage::Pausing(until) if context.ticks() >= *until => {
                self.request_offer(context)
            }
            ReplacementStage::Asking(download) => {
                let response = download.arrived().next();
                if response.is_none()
                    && download
                        .missing_block(context.repair_timeout_ticks())
                        .is_none()
                {
                    return Ok(());
                }
                *progress_counter += 1;
                let response = response.and_then(|block| OfferResponse::decode(&block.content));
                self.record_source_health(response, unhealthy_members);
                self.record_source_progress(response);
                self.on_offer_response(response, may_close, context)
            }
            ReplacementStage::FetchingManifest(offer, download, manifest) => {
                let chunks: Vec<Block> = download.arrived().collect();
                download.accept(chunks.len());
                manifest.extend(chunks.iter().flat_map(|chunk| &chunk.content));
                if manifest.len() as u64 > offer.manifest_bytes {
                    return Err(Failure::other("the manifest is longer than announced"));
                }
                if !download.is_complete() {
                    return ensure_source_has_image(download, context);
                }

                let offer = *offer;
                let manifest = std::mem::take(manifest).into();
                JobKind::Replace(ReplacementStep::Plan { offer, manifest }).start(context);
                self.stage = ReplacementStage::Planning(offer);
                Ok(())
            }
            ReplacementStage::FetchingBlocks { download, .. } if download.is_complete() => {
                let cluster = context.cluster();
                let needed_index = self.needed_index;
                JobKind::Replace(ReplacementStep::Install {
                    cluster,
                    needed_index,
                })
                .start(context);
                self.stage = ReplacementStage::Installing(context.ticks());
                Ok(())
            }
            ReplacementStage::FetchingBlocks { download, writing } if writing.is_none() => {
                let blocks: Vec<Block> = download.arrived().collect();
                if blocks.is_empty() {
                    return ensure_source_has_image(download, context);
                }
                *writing = Some(blocks.len());
                JobKind::Replace(ReplacementStep::WriteBlocks(blocks)).start(context);
                Ok(())
            }
            ReplacementStage::HashingLocalFiles(since) | ReplacementStage::Installing(since) => {
                *progress_counter += u64::from(
                    context.ticks()
                        < *since + context.election_timeouts_to_ticks(FULL_READ_TIMEOUTS_MAX),
                );
                Ok(())
            }
            ReplacementStage::Pausing(_)
            | ReplacementStage::Planning(_)
            | ReplacementStage::FetchingBlocks { .. } => Ok(()),
        }
    }

    fn request_offer(&mut self, context: &Context<'_>) -> Result<(), Failure> {
        let needed_index = self.needed_index.0;
        self.asked_at_ticks.get_or_insert(context.ticks());
        self.stage = ReplacementStage::Asking(
            self.download_from_current_source(ObjectName::Offer { needed_index }, iter::once(0))?,
        );
        Ok(())
    }

    fn current_source(&self) -> MemberId {
        *self.sources.front().expect("the member was asked")
    }

    fn record_source_progress(&mut self, response: Option<OfferResponse>) {
        let applied_index = match response {
            Some(OfferResponse::Behind(applied_index)) => applied_index,
            // A silent member may be about to open its database, so it counts as behind.
            None => 0,
            Some(_) => return,
        };

        let source = self.current_source();
        let previous = self.lagging_sources.get(&source);
        if previous.is_none_or(|previous| applied_index > previous.applied_index) {
            let since_ticks = self.asked_at_ticks.expect("the member was asked");
            self.lagging_sources.insert(
                source,
                SourceProgress {
                    applied_index,
                    since_ticks,
                },
            );
        }
    }

    /// Returns for how many ticks the current source has been behind without applying an entry.
    fn source_stalled_ticks(&self, now: u64) -> u64 {
        let progress = self.lagging_sources.get(&self.current_source());
        now - progress
            .expect("the response of the member was recorded")
            .since_ticks
    }

    fn record_source_health(
        &self,
        response: Option<OfferResponse>,
        unhealthy_members: &mut BTreeSet<MemberId>,
    ) {
        let source = self.current_source();
        match response {
            Some(OfferResponse::Unhealthy) => {
                unhealthy_members.insert(source);
            }
            Some(OfferResponse::Preparing | OfferResponse::Ready(_)) => {
                unhealthy_members.remove(&source);
            }
            // Leave the source's health unchanged: an unhealthy member may also be behind or silent
            // between its own attempts to get an image.
            Some(OfferResponse::Behind(_)) | None => {}
        }
    }

    /// Chooses the next stage after a request for an offer. `response` is `None` if the member is
    /// silent, or has no image.
    fn on_offer_response(
        &mut self,
        response: Option<OfferResponse>,
        may_close: bool,
        context: &mut Context<'_>,
    ) -> Result<(), Failure> {
        let now = context.ticks();
        let asked_at = self.asked_at_ticks.expect("the member was asked");
        let gives_up_at = asked_at + context.election_timeouts_to_ticks(FULL_READ_TIMEOUTS_MAX);
        let pause = ReplacementStage::Pausing(now + context.election_timeouts_to_ticks(1) / 20 + 1);

        self.stage = match response {
            Some(OfferResponse::Ready(offer)) if self.has_closed_database => {
                let chunks = 0..offer.manifest_bytes.div_ceil(MANIFEST_CHUNK_BYTES);
                let download = self.download_from_current_source(
                    ObjectName::Manifest(offer.manifest_hash),
                    chunks,
                )?;
                ReplacementStage::FetchingManifest(offer, download, Vec::new())
            }
            Some(OfferResponse::Ready(Offer { block_bytes, .. })) if may_close => {
                self.has_closed_database = true;
                JobKind::Replace(ReplacementStep::HashLocalFiles { block_bytes }).start(context);
                ReplacementStage::HashingLocalFiles(now)
            }
            Some(OfferResponse::Ready(_) | OfferResponse::Preparing) if now < gives_up_at => pause,
            // Keep a lagging source that is catching up, and ask it again later. Under load every
            // follower lags, and giving up would let a corrupt database serve reads.
            Some(OfferResponse::Behind(_)) | None
                if self.source_stalled_ticks(now) < context.repair_timeout_ticks() =>
            {
                self.sources.rotate_left(1);
                self.asked_at_ticks = None;
                pause
            }
            Some(_) | None => {
                self.sources.pop_front();
                self.asked_at_ticks = None;
                return self.request_offer(context);
            }
        };
        Ok(())
    }

    /// Handles the result of a step. Returns the position of the new database after the last step.
    pub(super) fn on_step_outcome(
        &mut self,
        done: StepOutcome,
    ) -> Result<Option<AppliedPosition>, Failure> {
        match (&mut self.stage, done) {
            (ReplacementStage::HashingLocalFiles(_), StepOutcome::LocalFilesHashed) => {
                self.stage = ReplacementStage::Pausing(0);
            }
            (&mut ReplacementStage::Planning(offer), StepOutcome::Planned(missing)) => {
                let missing = missing.into_iter().map(u64::from);
                self.stage = ReplacementStage::FetchingBlocks {
                    download: self.download_from_current_source(
                        ObjectName::Blocks(offer.manifest_hash),
                        missing,
                    )?,
                    writing: None,
                };
            }
            (ReplacementStage::FetchingBlocks { download, writing }, StepOutcome::Written) => {
                download.accept(writing.take().expect("blocks were being written"));
            }
            (ReplacementStage::Installing(_), StepOutcome::Installed(position)) => {
                return Ok(Some(position));
            }
            _ => unreachable!("a replacement neither goes on nor ends while a step runs"),
        }
        Ok(None)
    }

    /// Begins to fetch blocks from the current source. Fails if no source is left.
    fn download_from_current_source(
        &self,
        name: ObjectName,
        blocks: impl Iterator<Item = u64> + Send + Sync + 'static,
    ) -> Result<Download, Failure> {
        let Some(&source) = self.sources.front() else {
            return Err(Failure::other(format_args!(
                "no other member offers one with entry {}",
                self.needed_index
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
fn ensure_source_has_image(download: &Download, context: &Context<'_>) -> Result<(), Failure> {
    match download.missing_block(context.repair_timeout_ticks()) {
        Some(_) => Err(Failure::other("the member has stopped sending its image")),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use raft_core::{Incarnation, NodeId};

    use super::*;

    #[test]
    fn stall_time_is_tracked_separately_for_each_source() {
        let member = |node| MemberId {
            node: NodeId(node),
            incarnation: Incarnation(1),
        };
        let mut attempt = Replacement::new(Index(100), vec![member(2), member(3)]);
        let mut next_source_responds = |applied, now| {
            attempt.sources.rotate_left(1);
            attempt.asked_at_ticks = Some(now);
            attempt.record_source_progress(Some(OfferResponse::Behind(applied)));
            attempt.source_stalled_ticks(now)
        };

        for round in 0..10 {
            let now = 1000 * round;
            assert_eq!(next_source_responds(99, now), now);
            assert_eq!(next_source_responds(round, now), 0);
        }
    }
}
