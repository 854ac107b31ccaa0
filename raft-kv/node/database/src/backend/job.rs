//! The jobs that the backend gives to threads, and their results.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use raft_core::{ClusterId, Entries, Index};
use raft_node_machine::hash::Scanned;
use raft_node_replica::fetch::Block;
use raft_node_replica::{Lane, Notice};

use super::{Context, Offered};
use crate::engine::Failure;
use crate::host::{Applied, PendingScan};
use crate::objects::Offer;
use crate::records::Position;

/// Work on the database, for another thread.
pub struct Job(pub(crate) Work);

/// The result of a [`Job`].
pub struct JobResult(pub(crate) Done);

pub(crate) enum Work {
    Apply {
        cluster: ClusterId,
        entries: Vec<Entries>,
        may_compare: bool,
    },
    Sync,
    /// Open the database, which must belong to the given cluster.
    Open(ClusterId),
    /// Hash the database's content for a divergence check.
    Hash(PendingScan),
    /// Create an image and its manifest, to offer them to other members.
    Offer,
    /// Drop an offered image, which may block on disk I/O.
    Forget(Arc<Offered>),
    Replace(Step),
    /// Free the memory and file handles of a failed replacement. The staged files stay for the next
    /// attempt.
    EndReplacement,
    /// Remove the staged files of a failed replacement.
    RemoveStaged,
}

/// The steps that replace the database with another member's image, in order.
pub(crate) enum Step {
    /// Close the database, and hash the blocks that this node has.
    Survey { block_bytes: u64 },
    /// Find out which blocks of an image this node lacks.
    Plan { offer: Offer, manifest: Bytes },
    /// Write fetched blocks to the staged files.
    Write(Vec<Block>),
    /// Copy the reusable blocks from the old files, verify the staged files, and make them the
    /// database.
    Install { cluster: ClusterId, needed: Index },
}

/// The outcome of each kind of job.
pub(crate) enum Done {
    Applied(Box<Applied>),
    /// The batch was not applied, because the database is closed or corrupt, or its disk is full.
    NotApplied {
        position: Option<Position>,
        full: Option<Failure>,
    },
    Synced(Result<Index, Failure>),
    Opened(Result<Position, Failure>),
    Hashed(Index, Result<Scanned, String>),
    Offered(Option<Arc<Offered>>),
    Step(Result<StepDone, Failure>),
}

/// The result of a successful step of a replacement.
pub(crate) enum StepDone {
    Surveyed,
    /// The numbers of the blocks to fetch.
    Planned(Vec<u32>),
    Written,
    Installed(Position),
}

impl Work {
    pub(super) fn start(self, context: &mut Context<'_>) {
        context.start_job(self.lane(), Job(self));
    }

    /// Returns the lane, and so the thread, that runs the job. Only jobs that commands wait for
    /// anyway share the lane that applies commands.
    fn lane(&self) -> Lane {
        match self {
            Self::Apply { .. } | Self::Sync => Lane::StateWrite,
            Self::Hash(_) | Self::Offer | Self::Forget(_) => Lane::StateRead,
            Self::Open(_) | Self::Replace(_) | Self::EndReplacement | Self::RemoveStaged => {
                Lane::Receive
            }
        }
    }
}

impl Job {
    /// Whether the job installs fetched files as the database.
    #[must_use]
    pub fn installs_database(&self) -> bool {
        matches!(self.0, Work::Replace(Step::Install { .. }))
    }
}

impl JobResult {
    /// Whether fetched files have become the database.
    #[must_use]
    pub fn has_installed_database(&self) -> bool {
        matches!(self.0, Done::Step(Ok(StepDone::Installed(_))))
    }
}

impl Done {
    /// Returns the notice that tells the node's status whether the state was saved, if any.
    pub(super) fn notice(&self) -> Option<Notice> {
        match self {
            Self::Synced(Err(failure)) | Self::Opened(Err(failure)) | Self::Step(Err(failure)) => {
                let why = failure.why.clone();
                Some(Notice::StateNotSaved { why })
            }
            Self::Synced(Ok(_)) | Self::Opened(Ok(_)) | Self::Step(Ok(_)) => {
                Some(Notice::StateSaved)
            }
            Self::Applied(_) | Self::NotApplied { .. } | Self::Hashed(..) | Self::Offered(_) => {
                None
            }
        }
    }
}

impl fmt::Debug for Job {
    /// Prints only the kind of job, without its commands or blocks.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match &self.0 {
            Work::Apply { .. } => "Apply",
            Work::Sync => "Sync",
            Work::Open(_) => "Open",
            Work::Hash(_) => "Hash",
            Work::Offer => "Offer",
            Work::Forget(_) => "Forget",
            Work::Replace(Step::Survey { .. }) => "Survey",
            Work::Replace(Step::Plan { .. }) => "Plan",
            Work::Replace(Step::Write(_)) => "WriteBlocks",
            Work::Replace(Step::Install { .. }) => "Install",
            Work::EndReplacement => "EndReplacement",
            Work::RemoveStaged => "RemoveStaged",
        })
    }
}
