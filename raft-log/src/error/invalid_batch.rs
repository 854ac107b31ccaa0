//! The errors for invalid batches. An invalid batch is a bug in the caller, and none of it is
//! written.

use thiserror::Error;

use crate::position::RecordId;

/// Why a batch is invalid.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum InvalidBatch {
    /// A record does not have the index after the last one.
    #[error("record {found} does not follow record {last}; the next one has index {}", last.saturating_add(1))]
    Gap {
        /// The last index before it.
        last: u64,
        /// The index of the record.
        found: u64,
    },
    /// An index is higher than 2⁶³ - 1.
    #[error("index {index} is higher than the highest index that a log can hold, {max}")]
    IndexTooHigh {
        /// The given index.
        index: u64,
        /// The highest possible index.
        max: u64,
    },
    /// The term of a record is 0.
    #[error(
        "record {index} has term 0, but terms begin at 1; without terms, start with 1, and raise it at each truncation"
    )]
    TermZero {
        /// The index of the record.
        index: u64,
    },
    /// The term of a record is lower than that of the previous record.
    #[error(
        "record {index} has term {found}, but the previous record has term {last}; terms never decrease"
    )]
    Term {
        /// The index of the record.
        index: u64,
        /// The term of the previous record.
        last: u64,
        /// The term of the record.
        found: u64,
    },
    /// A truncation outside the log.
    #[error(
        "index {index} is outside the range that can be truncated: {}",
        DisplayIndexRange { first: *first, last: *last, verb: "truncate" }
    )]
    TruncateRange {
        /// The given index.
        index: u64,
        /// The lowest allowed index.
        first: u64,
        /// The highest allowed index.
        last: u64,
    },
    /// The index of a compaction is after the last record.
    #[error(
        "index {index} is outside the range that can be compacted: {}",
        DisplayIndexRange { first: *first, last: *last, verb: "compact" }
    )]
    CompactRange {
        /// The given index.
        index: u64,
        /// The lowest allowed index.
        first: u64,
        /// The highest allowed index.
        last: u64,
    },
    /// A compaction would remove records that the newest snapshot does not cover.
    #[error(
        "records up to {index} cannot be removed: the newest snapshot covers records up to {snapshot}; mark a newer one first"
    )]
    CompactBeyondSnapshot {
        /// The given index.
        index: u64,
        /// The last index that the newest snapshot covers.
        snapshot: u64,
    },
    /// The snapshot is older than the newest marked one, or than the last compaction.
    #[error(
        "the snapshot for index {index} is not needed: a snapshot already covers the records up to {newest}"
    )]
    SnapshotOld {
        /// The index of the snapshot.
        index: u64,
        /// The last index that is already covered.
        newest: u64,
    },
    /// The term of the snapshot contradicts the newest marked one, or the last compaction.
    #[error(
        "the snapshot for index {index} has term {term}, but the records up to {} end with term {}: it comes from another history and cannot be used",
        newest.index,
        newest.term
    )]
    SnapshotTerm {
        /// The index of the snapshot.
        index: u64,
        /// The term of the snapshot.
        term: u64,
        /// The last record that is already covered.
        newest: RecordId,
    },
    /// The log does not contain the last record of the snapshot. See
    /// [`Batch::snapshot`](crate::Batch::snapshot).
    #[error(
        "the log, which ends with {last}, does not contain record {index}@{term}, the last one in the snapshot; use `install_snapshot` for a snapshot from another node: it replaces the log"
    )]
    SnapshotNotHeld {
        /// The index of the snapshot.
        index: u64,
        /// The term of the snapshot.
        term: u64,
        /// The log's last record.
        last: RecordId,
    },
    /// Another snapshot is marked for this index.
    #[error("a different snapshot is already marked for index {index}; keep that one")]
    SnapshotDiffers {
        /// The index of the snapshot.
        index: u64,
    },
    /// The snapshot is not a file of this log, or its file was replaced or removed.
    #[error("the snapshot for index {index} is no longer a file of this log; create it again")]
    SnapshotForeign {
        /// The index of the snapshot.
        index: u64,
    },
    /// A payload, the metadata or the whole batch is too large.
    #[error("{what} has {bytes} bytes, {} more than the limit of {max}", bytes.saturating_sub(*max))]
    TooLarge {
        /// The part that is too large.
        what: Oversized,
        /// The size of the oversized part, in bytes.
        bytes: u64,
        /// The size limit, in bytes.
        max: u64,
    },
}

/// The part of a batch that exceeds its size limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Oversized {
    /// The payload of the record with this index. The limit is
    /// [`Options::record_bytes_max`](crate::Options::record_bytes_max).
    Record(u64),
    /// The metadata. The limit is [`METADATA_BYTES_MAX`](crate::METADATA_BYTES_MAX).
    Metadata,
    /// The fallback. The limit is [`FALLBACK_BYTES_MAX`](crate::advanced::FALLBACK_BYTES_MAX).
    Fallback,
    /// The whole batch, with the headers of its records. The limit is half of
    /// [`SEGMENT_BYTES_MAX`](crate::SEGMENT_BYTES_MAX).
    Batch,
}

impl std::fmt::Display for Oversized {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Oversized::Record(index) => write!(f, "the payload of record {index}"),
            Oversized::Metadata => f.write_str("the metadata"),
            Oversized::Fallback => f.write_str("the fallback"),
            Oversized::Batch => f.write_str("the whole batch"),
        }
    }
}

/// Displays the lowest and highest possible index.
struct DisplayIndexRange {
    first: u64,
    last: u64,
    verb: &'static str,
}

impl std::fmt::Display for DisplayIndexRange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let DisplayIndexRange { first, last, verb } = self;
        if first > last {
            write!(f, "there is nothing to {verb}")
        } else {
            write!(f, "{first} to {last}")
        }
    }
}
