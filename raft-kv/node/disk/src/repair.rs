//! Repairs a damaged data directory, so that the node can start with what is left. The core's
//! claim keeps the cluster safe until other nodes have sent the rest.

use std::path::Path;

use raft_core::{Index, LogId, MemberId, Membership, NodeId};
use raft_log::salvage::{End, Salvage};
use raft_log::{Damage, Files, OpenError, Options};
use raft_node_machine::wire::read_snapshot_head;
use raft_node_protocol::StateKind;
use raft_node_replica::wire::{self, Fallback, Metadata};
use raft_node_replica::{FormedDisk, encode_fallback};
use tracing::warn;

use crate::directory::decode_identity;
use crate::{DirectoryError, DiskError, members_file, recovered};

/// Why a corrupt data directory was not repaired.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NoRepair {
    /// Log entries may be lost, and there is no other voter to fetch them from.
    #[error(
        "Entries after {kept} may be lost, and there is no other voter that could send them. No data was changed; restore a backup"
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

/// Damage that a start has found.
pub(crate) struct Found {
    /// The place and the kind, in words.
    what: String,
    /// Whether a whole file is missing.
    is_missing: bool,
    /// Whether the backend lacks parts of the snapshot. Then that counts as damaged.
    pub(crate) is_in_backend: bool,
}

impl Found {
    /// None if the error has another cause.
    pub(crate) fn in_error(error: &DirectoryError) -> Option<Self> {
        match error {
            DirectoryError::Open {
                source: damage @ OpenError::Corrupt { what, .. },
                ..
            } => Some(Self {
                what: describe(damage),
                is_missing: matches!(
                    what,
                    Damage::SuperblockMissing | Damage::SegmentMissing | Damage::SnapshotMissing
                ),
                is_in_backend: false,
            }),
            // A bad sector is damage too, and a repair can read the rest of the file. Other I/O
            // errors say nothing about the content.
            DirectoryError::Open {
                source: OpenError::Io(failure),
                ..
            } if failure.is_bad_sector() => Some(Self {
                what: format!("{}: {}", failure.file.display(), failure.source),
                is_missing: false,
                is_in_backend: false,
            }),
            DirectoryError::MissingParts { source, .. } => Some(Self {
                what: source.why.clone(),
                is_missing: source.absent_file.is_some(),
                is_in_backend: true,
            }),
            _ => None,
        }
    }
}

/// Repairs the directory of node `id`, in which opening has found damage.
pub(crate) fn repair<F: Files>(
    files: F,
    dir: &Path,
    id: NodeId,
    kind: StateKind,
    options: Options,
    found: &Found,
) -> Result<(), DirectoryError> {
    let damage = &found.what;
    let is_missing = found.is_missing;
    let refused = |why| DirectoryError::Damaged {
        dir: dir.to_path_buf(),
        damage: damage.clone(),
        why,
    };
    let repair_bytes = |salvage: &Salvage<F>| salvage.bytes + options.segment_bytes;
    let failed = |source: OpenError, bytes| match source {
        OpenError::Io(failure) if failure.is_full() => refused(NoRepair::Full { bytes }),
        OpenError::Corrupt { .. } => refused(NoRepair::failed(describe(&source))),
        source => DirectoryError::Open {
            dir: dir.to_path_buf(),
            source,
        },
    };

    let recorded_members = members_file::read(&files, dir);
    let salvage = if found.is_in_backend {
        Salvage::open_without_snapshot(files, dir)
    } else {
        Salvage::open_with(files, dir)
    };
    let mut salvage = salvage.map_err(|source| failed(source, 0))?;

    let member = member(&salvage, dir, id, kind)?;
    let fallback = plan(&mut salvage, member, recorded_members).map_err(refused)?;
    let Metadata {
        cluster,
        hard_state,
    } = fallback.metadata;
    let kept = kept(&salvage);
    let bytes = repair_bytes(&salvage);
    let has_lost_last_write = salvage.has_lost_last_write;

    // A script that omits a file does so on all nodes. After their repairs, none of them could
    // lead, and putting the file back would not help.
    if is_missing && hard_state.claim.is_some() {
        return Err(refused(NoRepair::FileMissing { kept }));
    }

    let metadata = wire::encode_metadata(&fallback.metadata);
    let next = encode_fallback(cluster, hard_state, fallback.is_only_voter);
    let repaired = salvage.repair(options.clone(), &metadata, &next);
    repaired.map_err(|source| failed(source, bytes))?;

    let outcome = match hard_state.claim {
        None if !has_lost_last_write => "no entry is lost, and the node has repaired them",
        _ => "the node will ask the others for the entries that it has lost",
    };
    warn!(dir = %dir.display(), %kept, "found corrupt files; {outcome}. Check the disk. The first error: {damage}");
    Ok(())
}

/// The member that the directory belongs to, which must be node `id` with this kind of state.
fn member<F: Files>(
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

/// Decides with which metadata the node starts, and checks that it can.
fn plan<F: Files>(
    salvage: &mut Salvage<F>,
    me: MemberId,
    recorded_members: Option<(Index, Membership)>,
) -> Result<Fallback, NoRepair> {
    let metadata = safe_metadata(salvage).map_err(NoRepair::failed)?;
    let metadata = metadata.ok_or(NoRepair::VotesLost)?;
    let disk = salvaged(salvage, metadata).map_err(NoRepair::failed)?;

    let is_only_voter = match fallback(salvage).map_err(NoRepair::failed)? {
        Some(fallback) => fallback.is_only_voter,
        // The readable part of the log may end before the cluster grew. The file `members` tells.
        None => {
            let readable = disk.and_then(|disk| disk.newest_membership());
            let readable = readable.map(|(at, membership)| (at.index, membership));
            let known = readable.into_iter().chain(recorded_members);
            let newest = known.max_by_key(|(at, _)| *at);
            newest.is_some_and(|(_, newest)| newest.is_only_voter(me))
        }
    };

    // No other node has the lost entries. Unchanged files leave all options to the operator.
    if is_only_voter && (metadata.hard_state.claim.is_some() || salvage.has_lost_last_write) {
        let kept = kept(salvage);
        return Err(NoRepair::OnlyVoter { kept });
    }
    Ok(Fallback {
        metadata,
        is_only_voter,
    })
}

fn kept<F: Files>(salvage: &Salvage<F>) -> LogId {
    LogId::new(salvage.kept.index, salvage.kept.term)
}

fn fallback<F: Files>(salvage: &Salvage<F>) -> Result<Option<Fallback>, DiskError> {
    let decoded = (salvage.fallback.clone()).map(|bytes| wire::decode_fallback(bytes.into()));
    let what = "the fallback";
    (decoded.transpose()).map_err(|source| DiskError::Decode { what, source })
}

fn decode(metadata: &[u8]) -> Result<Metadata, DiskError> {
    let what = "the metadata";
    let decoded = wire::decode_metadata(metadata.to_vec().into());
    decoded.map_err(|source| DiskError::Decode { what, source })
}

/// The metadata with which a node breaks no promise of its damaged log. None if there is none.
pub fn safe_metadata<F: Files>(salvage: &Salvage<F>) -> Result<Option<Metadata>, DiskError> {
    let mut metadata = match &salvage.end {
        End::Known {
            last,
            metadata: Some(newest),
        } => {
            let newest = decode(newest)?;
            let last = LogId::new(last.index, last.term);
            Metadata {
                hard_state: newest.hard_state.after_damage(last),
                ..newest
            }
        }
        End::MetadataLost { last } => {
            let Some(Fallback { mut metadata, .. }) = fallback(salvage)? else {
                return Ok(None);
            };

            // Earlier metadata has the claim of every repair. That of a survey may be lost here, but
            // the next survey makes up for it.
            let earlier = salvage
                .recovery
                .metadata
                .as_deref()
                .map(decode)
                .transpose()?;
            metadata.hard_state.claim = earlier.and_then(|it| it.hard_state.claim);

            let last = LogId::new(last.index, last.term);
            metadata.hard_state = metadata.hard_state.after_damage(last);
            metadata
        }
        End::Known { .. } | End::Unknown => match fallback(salvage)? {
            Some(fallback) => fallback.metadata,
            None => return Ok(None),
        },
    };

    let state = &mut metadata.hard_state;
    let kept = kept(salvage);
    // What is left is as up to date as the claim, so the log itself refuses the same candidates.
    if state.claim.is_some_and(|claim| claim <= kept) {
        state.claim = None;
    }

    // A snapshot arrives before the term of its leader is stored.
    if kept.term > state.term {
        state.term = kept.term;
        state.voted_for = None;
    }
    Ok(Some(metadata))
}

/// What a repair with this metadata would leave.
fn salvaged<F: Files>(
    salvage: &mut Salvage<F>,
    metadata: Metadata,
) -> Result<Option<FormedDisk>, DiskError> {
    salvage.recovery.metadata = Some(wire::encode_metadata(&metadata).to_vec());
    recovered(&salvage.recovery, &salvage.reader, |_| {
        let snapshot = salvage.snapshot.as_mut();
        read_snapshot_head(snapshot.ok_or(std::io::ErrorKind::NotFound)?)
    })
}

/// Says where the damage is, without the advice of the log.
pub(crate) fn describe(error: &OpenError) -> String {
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
