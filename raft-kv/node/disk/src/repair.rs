//! Repairs a corrupt data directory, so that the node can start with the readable part of its log.
//! The node keeps voting as if it had the lost entries (its *claim*), which keeps the cluster safe
//! until other nodes have sent them again.

use std::path::Path;

use raft_core::{Index, LogId, MemberId, Membership, NodeId};
use raft_log::salvage::{End, Salvage};
use raft_log::{Corruption, Files, OpenError, Options};
use raft_node_machine::wire::read_snapshot_head;
use raft_node_protocol::StateKind;
use raft_node_replica::wire::{self, FallbackMetadata, Metadata};
use raft_node_replica::{RecoveredDisk, encode_fallback};
use tracing::warn;

use crate::directory::decode_identity;
use crate::log_recovery::recover_raft_state;
use crate::{DirectoryError, DiskError, members_file};

/// Why a corrupt data directory was not repaired.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NoRepair {
    /// Log entries may be lost, and there is no other voter to fetch them from.
    #[error(
        "Entries after {kept} may be lost, and there is no other voter that could send them. No data was changed; recover what is left of it, or restore a backup"
    )]
    OnlyVoter {
        /// The last readable entry.
        kept: LogId,
    },
    /// A log segment file is missing. Disk faults rarely remove a whole file, so the operator may
    /// still be able to put it back.
    #[error(
        "A repair would give up the entries after {kept}. No data was changed; put the file back, or replace the node, using an empty directory"
    )]
    FileMissing {
        /// The last readable entry.
        kept: LogId,
    },
    /// The record of the node's votes is lost, so the node could vote twice in one term.
    #[error(
        "No file shows in which terms this node has voted. Nothing was changed; replace the node, using an empty directory. If no other node has the data, restore a backup"
    )]
    VotesLost,
    /// The disk is too full for a copy of the readable entries.
    #[error(
        "A repair needs up to {} MiB of free space, and removes no corrupt file before the node has all entries again; free some space, then start the node again",
        .bytes.div_ceil(1 << 20)
    )]
    Full {
        /// An upper bound on the free space that the repair needs, in bytes.
        bytes: u64,
    },
    /// The files cannot be read or written, or do not belong together.
    #[error(
        "The repair has failed: {0}. If a file comes from another directory, put this node's own file back. Otherwise replace the node, using an empty directory; if no other node has the data, restore a backup"
    )]
    Failed(Box<dyn std::error::Error + Send + Sync>),
}

impl NoRepair {
    fn failed(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        Self::Failed(error.into())
    }
}

/// Corruption that was found while the data directory was opened.
pub(crate) struct StartupCorruption {
    /// The location and the kind of the corruption, for messages.
    description: String,
    /// Whether a whole file is missing.
    is_file_missing: bool,
    /// Whether the backend lacks parts of the snapshot. The snapshot then counts as corrupt.
    pub(crate) is_in_backend: bool,
}

impl StartupCorruption {
    /// Extracts the corruption from an error. Returns `None` if the error has another cause.
    pub(crate) fn from_error(error: &DirectoryError) -> Option<Self> {
        match error {
            DirectoryError::Open {
                source: open_error @ OpenError::Corrupt { what, .. },
                ..
            } => Some(Self {
                description: describe_corruption(open_error),
                is_file_missing: matches!(
                    what,
                    Corruption::SuperblockMissing
                        | Corruption::SegmentMissing
                        | Corruption::SnapshotMissing
                ),
                is_in_backend: false,
            }),
            // A bad sector is corruption too, and a repair can read the rest of the file. Other I/O
            // errors say nothing about the content.
            DirectoryError::Open {
                source: OpenError::Io(failure),
                ..
            } if failure.is_bad_sector() => Some(Self {
                description: format!("{}: {}", failure.file.display(), failure.source),
                is_file_missing: false,
                is_in_backend: false,
            }),
            DirectoryError::MissingParts { source, .. } => Some(Self {
                description: source.why.clone(),
                is_file_missing: source.absent_file.is_some(),
                is_in_backend: true,
            }),
            _ => None,
        }
    }
}

/// Repairs the directory of node `id`, after opening it has found corruption.
pub(crate) fn repair<F: Files>(
    files: F,
    dir: &Path,
    id: NodeId,
    kind: StateKind,
    options: Options,
    corruption: &StartupCorruption,
) -> Result<(), DirectoryError> {
    let description = &corruption.description;
    let is_file_missing = corruption.is_file_missing;
    let rejected = |why| DirectoryError::Corrupt {
        dir: dir.to_path_buf(),
        corruption: description.clone(),
        why,
    };
    let repair_bytes = |salvage: &Salvage<F>| salvage.bytes + options.segment_bytes;
    let repair_error = |source: OpenError, bytes| match source {
        OpenError::Io(failure) if failure.is_full() => rejected(NoRepair::Full { bytes }),
        OpenError::Corrupt { .. } => rejected(NoRepair::failed(describe_corruption(&source))),
        source => DirectoryError::Open {
            dir: dir.to_path_buf(),
            source,
        },
    };

    let recorded_members = members_file::read(&files, dir);
    let salvage = if corruption.is_in_backend {
        Salvage::open_without_snapshot(files, dir)
    } else {
        Salvage::open_with(files, dir)
    };
    let mut salvage = salvage.map_err(|source| repair_error(source, 0))?;

    let member = verify_directory_owner(&salvage, dir, id, kind)?;
    let fallback = plan_repair(&mut salvage, member, recorded_members).map_err(rejected)?;
    let Metadata {
        cluster,
        hard_state,
    } = fallback.metadata;
    let kept = last_readable_entry(&salvage);
    let bytes = repair_bytes(&salvage);
    let has_lost_last_write = salvage.has_lost_last_write;

    // Do not repair a missing file: a faulty script may have omitted it on all nodes. After their
    // repairs, none of them could lead, and putting the file back would not help.
    if is_file_missing && hard_state.claim.is_some() {
        return Err(rejected(NoRepair::FileMissing { kept }));
    }

    let metadata = wire::encode_metadata(&fallback.metadata);
    let next = encode_fallback(cluster, hard_state, fallback.is_only_voter);
    let repaired = salvage.repair(options.clone(), &metadata, &next);
    repaired.map_err(|source| repair_error(source, bytes))?;

    let outcome = match hard_state.claim {
        None if !has_lost_last_write => "no entry is lost, and the node has repaired them",
        _ => "the node will ask the others for the entries that it has lost",
    };
    warn!(
        dir = %dir.display(), %kept,
        "found corrupt files; {outcome}. Check the disk. The first error: {description}"
    );
    Ok(())
}

/// Returns the member that the directory belongs to. Fails unless that is node `id`, with the state
/// kind `kind`.
fn verify_directory_owner<F: Files>(
    salvage: &Salvage<F>,
    dir: &Path,
    id: NodeId,
    kind: StateKind,
) -> Result<MemberId, DirectoryError> {
    let identity = decode_identity(salvage.identity.clone(), dir, id, kind)?;
    Ok(MemberId {
        node: identity.node,
        incarnation: identity.incarnation,
    })
}

/// Chooses the metadata with which the node starts after the repair. Fails if a repair is unsafe.
fn plan_repair<F: Files>(
    salvage: &mut Salvage<F>,
    me: MemberId,
    recorded_members: Option<(Index, Membership)>,
) -> Result<FallbackMetadata, NoRepair> {
    let metadata = metadata_after_repair(salvage)
        .map_err(NoRepair::failed)?
        .ok_or(NoRepair::VotesLost)?;
    let disk = state_after_repair(salvage, metadata).map_err(NoRepair::failed)?;

    let is_only_voter = match read_fallback_metadata(salvage).map_err(NoRepair::failed)? {
        Some(fallback) => fallback.is_only_voter,
        // The readable part of the log may end before the cluster grew, so also consult the file
        // `members`.
        None => {
            let readable = disk
                .and_then(|disk| disk.newest_membership())
                .map(|(at, membership)| (at.index, membership));
            let memberships = readable.into_iter().chain(recorded_members);
            let newest = memberships.max_by_key(|(at, _)| *at);
            newest.is_some_and(|(_, newest)| newest.is_only_voter(me))
        }
    };

    // Do not repair a sole voter that may have lost entries, because no other node has them.
    // Unchanged files leave all options to the operator.
    if is_only_voter && (metadata.hard_state.claim.is_some() || salvage.has_lost_last_write) {
        let kept = last_readable_entry(salvage);
        return Err(NoRepair::OnlyVoter { kept });
    }
    Ok(FallbackMetadata {
        metadata,
        is_only_voter,
    })
}

fn last_readable_entry<F: Files>(salvage: &Salvage<F>) -> LogId {
    LogId::new(salvage.kept.index, salvage.kept.term)
}

fn read_fallback_metadata<F: Files>(
    salvage: &Salvage<F>,
) -> Result<Option<FallbackMetadata>, DiskError> {
    let decoded = (salvage.fallback.clone()).map(|bytes| wire::decode_fallback(bytes.into()));
    let what = "the fallback";
    (decoded.transpose()).map_err(|source| DiskError::Decode { what, source })
}

fn decode_metadata(metadata: &[u8]) -> Result<Metadata, DiskError> {
    let what = "the metadata";
    let decoded = wire::decode_metadata(metadata.to_vec().into());
    decoded.map_err(|source| DiskError::Decode { what, source })
}

/// Returns the metadata to store after a repair. Its term, vote and claim (the last entry that the
/// node votes as if it had) keep every promise that the corrupt log has made. Returns `None` if the
/// files do not show which votes the node has cast.
pub fn metadata_after_repair<F: Files>(
    salvage: &Salvage<F>,
) -> Result<Option<Metadata>, DiskError> {
    let mut metadata = match &salvage.end {
        End::Known {
            last,
            metadata: Some(newest),
        } => {
            let newest = decode_metadata(newest)?;
            let last = LogId::new(last.index, last.term);
            Metadata {
                hard_state: newest.hard_state.after_corruption(last),
                ..newest
            }
        }
        End::MetadataLost { last } => {
            let Some(FallbackMetadata { mut metadata, .. }) = read_fallback_metadata(salvage)?
            else {
                return Ok(None);
            };

            // Take the vote claim from the last readable metadata, which includes the claims of all
            // repairs. A claim from a startup survey may be lost, but the next survey makes up for
            // it.
            let earlier = salvage
                .recovery
                .metadata
                .as_deref()
                .map(decode_metadata)
                .transpose()?;
            metadata.hard_state.claim = earlier.and_then(|earlier| earlier.hard_state.claim);

            let last = LogId::new(last.index, last.term);
            metadata.hard_state = metadata.hard_state.after_corruption(last);
            metadata
        }
        End::Known { .. } | End::Unknown => match read_fallback_metadata(salvage)? {
            Some(fallback) => fallback.metadata,
            None => return Ok(None),
        },
    };

    let state = &mut metadata.hard_state;
    let kept = last_readable_entry(salvage);
    // Drop the vote claim if the readable log is as up to date, because the log alone then rejects
    // the same candidates.
    if state.claim.is_some_and(|claim| claim <= kept) {
        state.claim = None;
    }

    // Raise the term to that of the last entry, because a snapshot can arrive before the term of
    // its leader is stored.
    if kept.term > state.term {
        state.term = kept.term;
        state.voted_for = None;
    }
    Ok(Some(metadata))
}

/// Returns the Raft state that a repair with the given metadata would leave.
fn state_after_repair<F: Files>(
    salvage: &mut Salvage<F>,
    metadata: Metadata,
) -> Result<Option<RecoveredDisk>, DiskError> {
    salvage.recovery.metadata = Some(wire::encode_metadata(&metadata).to_vec());
    recover_raft_state(&salvage.recovery, &salvage.reader, |_| {
        let snapshot = salvage.snapshot.as_mut();
        read_snapshot_head(snapshot.ok_or(std::io::ErrorKind::NotFound)?)
    })
}

/// Describes the location and the kind of corruption, without the advice in the log's own message.
pub(crate) fn describe_corruption(error: &OpenError) -> String {
    match error {
        OpenError::Corrupt { file, what, .. } if what.affects_whole_file() => {
            format!("{}: {what}", file.display())
        }
        OpenError::Corrupt {
            file, offset, what, ..
        } => format!("{}, byte {offset}: {what}", file.display()),
        error => error.to_string(),
    }
}
