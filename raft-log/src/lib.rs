#![doc = include_str!("../README.md")]
//!
//! # Main types
//!
//! - [`Log`] is an open log. [`Log::commit`] makes a [`Batch`] durable, and [`Log::compact`]
//!   removes old records.
//! - [`Recovery`] describes what [`Log::open`] found.
//! - [`Reader`] reads durable records from any thread.
//! - [`writer::Writer`] commits from a thread of its own, with one sync for many batches.
//! - [`Snapshots`] writes, receives and reads snapshot files. [`Batch::snapshot`] marks a snapshot
//!   of this log, and [`Batch::install_snapshot`] one that replaces it.
//! - [`inspect::Inspection`] verifies and reads a log without changing it.
//! - [`Salvage`] reads what is left of a damaged log, and repairs it. [`Remains`] reads the parts
//!   between the damage too, so that damaged logs can complete each other.
//! - [`Files`] is the interface to the file system. The package `raft-log-sim` implements it with a
//!   simulated disk, for tests.
//!
//! Each operation has its own error type. A message says what happened, in which file, and what to
//! do.

pub mod files;
pub mod inspect;
#[cfg(doc)]
pub mod log_format;
#[cfg(doc)]
pub mod snapshot_format;
pub mod writer;

mod batch;
mod check;
mod counters;
mod error;
mod format;
mod index;
mod log;
mod open;
mod open_files;
mod options;
mod position;
mod prepare;
mod read_ahead;
mod reader;
mod recovery;
mod recycle;
mod salvage;
mod segment;
mod shared;
mod snapshot;
mod superblock;
mod tail;

pub use batch::{Batch, OwnedRecord, Record};
pub use counters::Counters;
pub use error::{Damage, Failure, InvalidBatch, OpenError, Oversized, ReadError, WriteError};
pub use files::{FileHandle, Files, OsFiles, OsLock};
pub use log::Log;
pub use open::{Recovery, peek_identity, peek_identity_with};
pub use options::{
    FALLBACK_BYTES_MAX, IDENTITY_BYTES_MAX, METADATA_BYTES_MAX, Options, OptionsError,
    SEGMENT_BYTES_MAX, SEGMENT_BYTES_MIN,
};
pub use position::{Position, RecordId};
pub use prepare::Space;
pub use reader::Reader;
pub use recovery::TrimmedTail;
pub use salvage::{End, Remains, Run, Salvage};
pub use snapshot::{
    FinishedSnapshot, SnapshotDamage, SnapshotEncoder, SnapshotId, SnapshotReadError,
    SnapshotReader, SnapshotReceiveError, SnapshotReceiver, SnapshotWriteError, SnapshotWriter,
    Snapshots,
};
pub use superblock::SUPERBLOCK;
