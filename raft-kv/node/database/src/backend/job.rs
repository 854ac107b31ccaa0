//! The jobs that the backend gives to threads, and their results.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use raft_core::{ClusterId, Entries, Index};
use raft_node_machine::hash::StateScanResult;
use raft_node_replica::fetch::Block;
use raft_node_replica::{Lane, Notice};

use super::{Context, OfferedImage};
use crate::database_host::{AppliedBatch, PendingScan};
use crate::erased_database::Failure;
use crate::image_transfer::Offer;
use crate::records::AppliedPosition;

/// A database operation that the backend passes to a worker thread.
pub struct Job(pub(crate) JobKind);

/// The result that a worker thread returns to the backend for a [`Job`].
pub struct JobResult(pub(crate) JobOutcome);

pub(crate) enum JobKind {
    Apply {
        cluster: ClusterId,
        entries: Vec<Entries>,
        may_check_divergence: bool,
    },
    Sync,
    /// Open the database, which must belong to the given cluster.
    Open(ClusterId),
    /// Hash the database's content for a divergence check.
    HashContent(PendingScan),
    /// Create an image and its manifest, to offer them to other members.
    PrepareOffer,
    /// Drop an offered image, which may block on disk I/O.
    DropImage(Arc<OfferedImage>),
    Replace(ReplacementStep),
    /// Free the memory and file handles of a failed replacement. The staged files stay for the next
    /// attempt.
    EndReplacement,
    /// Remove the staged files of a failed replacement.
    RemoveStaged,
}

/// The steps that replace the database with another member's image, in order.
pub(crate) enum ReplacementStep {
    /// Close the database, and hash the blocks that this node has.
    HashLocalFiles { block_bytes: u64 },
    /// Find out which blocks of an image this node lacks.
    Plan { offer: Offer, manifest: Bytes },
    /// Write fetched blocks to the staged files.
    WriteBlocks(Vec<Block>),
    /// Copy the reusable blocks from the old files, verify the staged files, and make them the
    /// database.
    Install {
        cluster: ClusterId,
        needed_index: Index,
    },
}

/// The outcome of each kind of job.
pub(crate) enum JobOutcome {
    Applied(Box<AppliedBatch>),
    /// The batch was not applied, because the database is closed or corrupt, or its disk is full.
    NotApplied {
        position: Option<AppliedPosition>,
        disk_full: Option<Failure>,
    },
    Synced(Result<Index, Failure>),
    Opened(Result<AppliedPosition, Failure>),
    Hashed(Index, Result<StateScanResult, String>),
    OfferPrepared(Option<Arc<OfferedImage>>),
    ReplacementStep(Result<StepOutcome, Failure>),
}

/// The result of a successful step of a replacement.
pub(crate) enum StepOutcome {
    LocalFilesHashed,
    /// The numbers of the blocks to fetch.
    Planned(Vec<u32>),
    Written,
    Installed(AppliedPosition),
}

impl JobKind {
    pub(super) fn start(self, context: &mut Context<'_>) {
        context.start_job(self.lane(), Job(self));
    }

    /// Returns the lane, and so the thread, that runs the job. A job shares the thread that applies
    /// commands only if commands have to wait for that job anyway.
    fn lane(&self) -> Lane {
        match self {
            Self::Apply { .. } | Self::Sync => Lane::StateWrite,
            Self::HashContent(_) | Self::PrepareOffer | Self::DropImage(_) => Lane::StateRead,
            Self::Open(_) | Self::Replace(_) | Self::EndReplacement | Self::RemoveStaged => {
                Lane::SnapshotReceive
            }
        }
    }
}

impl Job {
    /// Whether the job installs fetched files as the database.
    #[must_use]
    pub fn installs_database(&self) -> bool {
        matches!(self.0, JobKind::Replace(ReplacementStep::Install { .. }))
    }
}

impl JobResult {
    /// Whether fetched files have become the database.
    #[must_use]
    pub fn has_installed_database(&self) -> bool {
        matches!(
            self.0,
            JobOutcome::ReplacementStep(Ok(StepOutcome::Installed(_)))
        )
    }
}

impl JobOutcome {
    /// Returns the notice, if any, that reports a successful or failed database write for the
    /// node's status.
    pub(super) fn notice(&self) -> Option<Notice> {
        match self {
            Self::Synced(Err(failure))
            | Self::Opened(Err(failure))
            | Self::ReplacementStep(Err(failure)) => {
                let reason = failure.reason.clone();
                Some(Notice::StateNotSaved { reason })
            }
            Self::Synced(Ok(_)) | Self::Opened(Ok(_)) | Self::ReplacementStep(Ok(_)) => {
                Some(Notice::StateSaved)
            }
            Self::Applied(_)
            | Self::NotApplied { .. }
            | Self::Hashed(..)
            | Self::OfferPrepared(_) => None,
        }
    }
}

impl fmt::Debug for Job {
    /// Prints only the kind of job, without its commands or blocks.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match &self.0 {
            JobKind::Apply { .. } => "Apply",
            JobKind::Sync => "Sync",
            JobKind::Open(_) => "Open",
            JobKind::HashContent(_) => "Hash",
            JobKind::PrepareOffer => "Offer",
            JobKind::DropImage(_) => "Forget",
            JobKind::Replace(ReplacementStep::HashLocalFiles { .. }) => "Survey",
            JobKind::Replace(ReplacementStep::Plan { .. }) => "Plan",
            JobKind::Replace(ReplacementStep::WriteBlocks(_)) => "WriteBlocks",
            JobKind::Replace(ReplacementStep::Install { .. }) => "Install",
            JobKind::EndReplacement => "EndReplacement",
            JobKind::RemoveStaged => "RemoveStaged",
        })
    }
}
