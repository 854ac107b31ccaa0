//! Snapshots: files next to the segments that cover all records up to an index.
//!
//! A snapshot is written to a temporary file, synced, and renamed. Then it is *finished*, and the
//! log can mark it. Only a marked snapshot is valid. The type [`FinishedSnapshot`] ensures that a
//! mark never names a file that is not durable. `snapshot_format.rs` specifies the bytes and
//! the rules.

mod encode;
mod error;
pub(crate) mod format;
mod read;
mod recover;
mod registry;
mod temporary_file;
mod verify;
mod write;

use std::ops::Range;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use crate::files::{Files, OsFiles};
use crate::format::INDEX_AND_COUNTER_MAX;
use crate::position::RecordId;
use format::{Layout, MARK_BYTES, encode_mark};
pub(crate) use recover::{newest_valid_snapshot, open, plan_recovery, remove, verify};
pub(crate) use registry::SnapshotRegistry;

pub use encode::SnapshotEncoder;
pub use error::{SnapshotCorruption, SnapshotReadError, SnapshotReceiveError, SnapshotWriteError};
pub use read::SnapshotReader;
pub use write::{SnapshotReceiver, SnapshotWriter};

const SNAPSHOT_SUFFIX: &str = ".snap";
const TEMPORARY_SUFFIX: &str = ".tmp";

/// Identifies a snapshot. On all nodes, snapshots with the same id are identical files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct SnapshotId {
    /// The last index that the snapshot covers. At least 1 and below 2⁶³ - 1.
    pub index: u64,
    /// The term of that record. At least 1.
    pub term: u64,
    /// The length of the file in bytes.
    pub bytes: u64,
    /// The CRC32C of header, payload and footer.
    pub checksum: u32,
}

impl SnapshotId {
    /// The byte ranges of the header, the blocks and the footer in the file. A
    /// [receiver](SnapshotReceiver::valid_bytes) verifies each of them separately, so each may come
    /// from another copy. There are none if no snapshot can have this length.
    pub fn parts(self) -> impl Iterator<Item = Range<u64>> {
        let layout = Layout::of_file(self.bytes);
        let part_at = move |start: u64| {
            let length = layout?.part_bytes_at(start) as u64;
            (length > 0).then_some(start..start + length)
        };
        std::iter::successors(part_at(0), move |part| part_at(part.end))
    }

    /// The last record that the snapshot covers.
    pub(crate) fn last(&self) -> RecordId {
        RecordId {
            index: self.index,
            term: self.term,
        }
    }

    /// Whether the index, the term and the file length are valid for a snapshot.
    pub(crate) fn is_valid(&self) -> bool {
        is_valid_last_record(self.index, self.term) && Layout::of_file(self.bytes).is_some()
    }
}

impl std::fmt::Display for SnapshotId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let SnapshotId {
            index,
            term,
            bytes,
            checksum,
        } = self;
        write!(
            f,
            "snapshot {index}@{term} of {bytes} bytes with checksum {checksum:08x}"
        )
    }
}

/// Writes and reads the snapshots of a log, from any thread. See
/// [`Log::snapshots`](crate::Log::snapshots).
pub struct Snapshots<F: Files = OsFiles> {
    files: F,
    dir: PathBuf,
    lock: Weak<F::Lock>,
    registry: Arc<SnapshotRegistry>,
}

impl<F: Files> Snapshots<F> {
    pub(crate) fn new(
        files: F,
        dir: PathBuf,
        lock: &Arc<F::Lock>,
        registry: Arc<SnapshotRegistry>,
    ) -> Self {
        Snapshots {
            files,
            dir,
            // A weak reference, so that a handle alone does not keep the directory locked.
            lock: Arc::downgrade(lock),
            registry,
        }
    }

    fn path_of(&self, id: &SnapshotId) -> PathBuf {
        self.dir.join(snapshot_name(id.index, id.term))
    }
}

impl<F: Files> Clone for Snapshots<F> {
    fn clone(&self) -> Self {
        Snapshots {
            files: self.files.clone(),
            dir: self.dir.clone(),
            lock: Weak::clone(&self.lock),
            registry: Arc::clone(&self.registry),
        }
    }
}

impl<F: Files> std::fmt::Debug for Snapshots<F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Snapshots")
            .field("dir", &self.dir)
            .finish_non_exhaustive()
    }
}

/// A durable snapshot of this log, which can be marked. [`SnapshotWriter::finish`] and
/// [`SnapshotReceiver::finish`] return it, and [`Snapshots::find`] returns it again.
#[derive(Clone, Debug)]
pub struct FinishedSnapshot(Arc<FinishedSnapshotInner>);

#[derive(Debug)]
struct FinishedSnapshotInner {
    id: SnapshotId,
    mark: [u8; MARK_BYTES],
    registry: Arc<SnapshotRegistry>,
}

impl FinishedSnapshot {
    fn new(id: SnapshotId, registry: &Arc<SnapshotRegistry>) -> Self {
        FinishedSnapshot(Arc::new(FinishedSnapshotInner {
            id,
            mark: encode_mark(&id),
            registry: Arc::clone(registry),
        }))
    }

    /// The id of the snapshot.
    #[must_use]
    pub fn id(&self) -> SnapshotId {
        self.0.id
    }

    /// The payload of the log record that marks this snapshot.
    pub(crate) fn mark_payload(&self) -> &[u8] {
        &self.0.mark
    }

    /// Whether the snapshot was finished in the log that owns `registry`, since that log was
    /// opened.
    pub(crate) fn belongs_to(&self, registry: &Arc<SnapshotRegistry>) -> bool {
        Arc::ptr_eq(&self.0.registry, registry)
    }
}

/// Two finished snapshots are equal if they are the same file of the same open log.
impl PartialEq for FinishedSnapshot {
    fn eq(&self, other: &Self) -> bool {
        self.0.id == other.0.id && self.belongs_to(&other.0.registry)
    }
}

impl Eq for FinishedSnapshot {}

/// Whether a snapshot can end with this record. The log must be able to continue after it.
fn is_valid_last_record(index: u64, term: u64) -> bool {
    (1..INDEX_AND_COUNTER_MAX).contains(&index) && term > 0
}

impl SnapshotId {
    /// The name of the snapshot's file in the directory of the log.
    #[must_use]
    pub fn file_name(&self) -> String {
        snapshot_file_name(self)
    }
}

pub(crate) fn snapshot_name(index: u64, term: u64) -> String {
    format!("{index:020}-{term:020}{SNAPSHOT_SUFFIX}")
}

pub(crate) fn snapshot_file_name(id: &SnapshotId) -> String {
    snapshot_name(id.index, id.term)
}

fn temporary_name(index: u64, term: u64, nth: u64) -> String {
    format!("{}.{nth}{TEMPORARY_SUFFIX}", snapshot_name(index, term))
}

/// Parses the index and the term from the file name of a finished snapshot.
pub(crate) fn parse_snapshot_name(name: &str) -> Option<(u64, u64)> {
    let (index, term) = name.strip_suffix(SNAPSHOT_SUFFIX)?.split_once('-')?;
    let number = |digits: &str| {
        // Require exactly 20 digits. Otherwise a snapshot could have several names, with and
        // without leading zeros.
        let canonical = digits.len() == 20 && digits.bytes().all(|byte| byte.is_ascii_digit());
        if canonical { digits.parse().ok() } else { None }
    };
    Some((number(index)?, number(term)?))
}

/// Whether `name` is the file name of a snapshot, finished or not.
pub(crate) fn is_snapshot_name(name: &str) -> bool {
    parse_snapshot_name(name).is_some() || is_temporary_name(name)
}

/// Whether `name` is the file name of an unfinished snapshot.
pub(crate) fn is_temporary_name(name: &str) -> bool {
    let parts = name
        .strip_suffix(TEMPORARY_SUFFIX)
        .and_then(|rest| rest.rsplit_once('.'));
    parts.is_some_and(|(snapshot, nth)| {
        parse_snapshot_name(snapshot).is_some()
            && !nth.is_empty()
            && nth.bytes().all(|byte| byte.is_ascii_digit())
    })
}
