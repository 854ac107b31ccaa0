//! A crash-safe write-ahead log. [`Log`] is the entry point.
//!
// These definitions replace the links of README.md, which lead to files in the repository.
//! [docs/reference/guarantees.md]: #other-documents
//! [raft-core/durable-counter/README.md]: #other-documents
//! [raft-log/sim/README.md]: #other-documents
//!
#![doc = include_str!("../README.md")]
//!
//! # Main types
//!
//! - [`Log`] is an open log. [`Log::commit`] makes a [`Batch`] durable, and [`Log::compact`]
//!   removes old records.
//! - [`Recovery`] describes what [`Log::open`] found. [`Log::open_with_incarnation`] also returns a
//!   random number that identifies the directory.
//! - [`Reader`] reads durable records from any thread.
//! - [`writer::Writer`] is a thread that commits batches from a bounded queue. All waiting
//!   batches share one sync (group commit), and a callback receives the highest durable job number.
//! - [`inspect::Inspection`] verifies and reads a log that is not open, without changing it. So do
//!   the commands `raft-kv log verify` and `raft-kv log dump`.
//! - `storage::LogStorage` implements the `Storage` trait of raft-core. It needs the feature
//!   `raft-core`.
//! - [`Files`] is the interface to the file system. The package `raft-log-sim` implements it with a
//!   simulated disk, for tests.
//!
//! Each operation has its own error type. A message says what happened, in which file, and what to
//! do. The modules [`log_format`] and [`snapshot_format`] specify the files.
//!
//! # Snapshots
//!
//! A snapshot is a file that replaces all records up to an index. [`Log::snapshots`] returns a
//! handle for any thread. [`Snapshots::create`] writes a snapshot as a stream, and
//! [`Snapshots::open`] reads one and returns only verified data. [`Snapshots::receive`] takes one
//! from another node in chunks. An interrupted transfer can continue, even from a different node.
//! [`Snapshots::save`] and [`Snapshots::load`] write and read a small snapshot in one call.
//!
//! Besides its payload, a snapshot has *metadata*: other information from the replaced records,
//! such as the membership of a cluster. [`Snapshots::metadata`] reads it without the payload.
//!
//! `finish` makes the file durable. Then commit a batch that *marks* it as the log's current
//! snapshot: with [`Batch::snapshot`] for a snapshot of this log, or [`Batch::install_snapshot`]
//! for one from another node. The latter **removes all records** if the log does not contain the
//! snapshot's last one. When the mark is durable, older snapshot files are removed, but open
//! readers keep working. A failed snapshot does not affect the log. If the mark comes later,
//! [`Snapshots::find`] returns the finished snapshot.
//!
//! To write and read snapshot files outside a log, such as backups, use
//! [`advanced::SnapshotEncoder`] and [`SnapshotReader::open_file`].
//!
//! # Full disk
//!
//! A full disk is not a failure. When [`Log::space`] returns [`Space::Full`], there is no space for
//! the next segment. Stop accepting new records, and free space or call [`Log::compact`]. The
//! current segment still accepts what fits. After that, a batch with records returns
//! [`WriteError::Full`], and nothing was written: keep the batch and commit it again later.
//!
//! Batches without records, such as votes and truncations, can use reserved space. The module
//! [`writer`] says what an application with a `Writer` should do.
//!
//! All this needs a file system that overwrites in place, such as ext4 or XFS. On Btrfs and ZFS,
//! every write needs free space, so a full disk can fail any commit with [`WriteError::Failed`].
//! Nothing acknowledged is lost. Open the log again until that succeeds: an attempt that finds no
//! space frees the segment that was prepared as the next one.
//!
//! # Repair
//!
//! If opening reports corruption or a bad sector, the module [`salvage`] reads what is left, and
//! builds a new log from it.
//!
//! The module [`advanced`] has the scrubbing of an open log.
//!
//! # Other documents
//!
//! Some links on this page refer to these files in the repository:
//!
//! - `docs/reference/guarantees.md`
//! - `raft-core/durable-counter/README.md`
//! - `raft-log/sim/README.md`
#![cfg_attr(docsrs, feature(doc_cfg))]
#![warn(missing_debug_implementations)]

pub mod advanced;
pub mod files;
pub mod inspect;
#[cfg(doc)]
pub mod log_format;
pub mod salvage;
#[cfg(doc)]
pub mod snapshot_format;
#[cfg(feature = "raft-core")]
pub mod storage;
mod threads;
pub mod writer;

mod batch;
mod counters;
mod error;
mod file_kind;
mod format;
mod incarnation;
mod index;
mod log;
mod open;
mod options;
mod position;
mod prepare_segment;
mod read_ahead;
mod reader;
mod recovery;
mod scrub;
mod segment;
mod segment_cache;
mod shared_state;
mod snapshot;
mod spare_segments;
mod superblock;
mod system;
mod tail_repair;
mod trimmed_copy;

pub use batch::{Batch, OwnedRecord, Record};
pub use counters::Counters;
pub use error::{Corruption, Failure, InvalidBatch, OpenError, Oversized, ReadError, WriteError};
pub use file_kind::LogFile;
pub use files::{FileHandle, Files, OsFiles, OsLock};
pub use log::Log;
pub use open::Recovery;
pub use options::{
    IDENTITY_BYTES_MAX, METADATA_BYTES_MAX, Options, OptionsError, SEGMENT_BYTES_MAX,
    SEGMENT_BYTES_MIN, SNAPSHOT_METADATA_BYTES_MAX,
};
pub use position::{Position, RecordId};
pub use prepare_segment::Space;
pub use reader::Reader;
pub use recovery::TrimmedTail;
pub use snapshot::{
    FinishedSnapshot, SnapshotCorruption, SnapshotId, SnapshotReadError, SnapshotReader,
    SnapshotReceiveError, SnapshotReceiver, SnapshotWriteError, SnapshotWriter, Snapshots,
};
