//! Records, and batches of changes that become durable together.

use bytes::Bytes;

use crate::error::{InvalidBatch, Oversized};
use crate::format::{MARK_KEEPS_LOG, MARK_REPLACES_LOG, RecordContent, RecordType, record_bytes};
use crate::options::{FALLBACK_BYTES_MAX, METADATA_BYTES_MAX};
use crate::snapshot::FinishedSnapshot;

/// A record to append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record<'a> {
    /// One more than the index of the previous record. The first is 1.
    pub index: u64,
    /// At least 1, and at least the term of the previous record. Without terms, start with 1, and
    /// raise it whenever you truncate the log.
    pub term: u64,
    /// A record type that the caller defines. [`Recovery::kinds`](crate::Recovery::kinds) lists the
    /// records whose kind is not 0.
    pub kind: u8,
    /// The content of the record, at most
    /// [`Options::record_bytes_max`](crate::Options::record_bytes_max) bytes.
    pub payload: &'a [u8],
}

/// A record that owns its payload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OwnedRecord {
    /// The index of the record: one more than that of the previous record.
    pub index: u64,
    /// The [term](Record::term) of the record, at least 1.
    pub term: u64,
    /// A [record type](Record::kind) that the caller defines.
    pub kind: u8,
    /// The [content](Record::payload) of the record.
    pub payload: Bytes,
}

impl OwnedRecord {
    /// Returns a [`Record`] that borrows the payload.
    #[must_use]
    pub fn as_record(&self) -> Record<'_> {
        Record {
            index: self.index,
            term: self.term,
            kind: self.kind,
            payload: &self.payload,
        }
    }
}

/// Changes that become durable together or not at all. They take effect in the order of the calls.
#[derive(Clone, Debug, Default)]
pub struct Batch<'a> {
    ops: Vec<RecordContent<'a>>,
    snapshots: Vec<&'a FinishedSnapshot>,
    bytes: u64,
    records: u64,
    use_reserve: bool,
    pub(crate) fallback: Option<&'a [u8]>,
    pub(crate) removes_corrupt_files: bool,
    pub(crate) updates_watermark: bool,
    /// `None` leaves the log's setting as it is.
    pub(crate) keeps_obsolete_files: Option<bool>,
}

/// How much of a segment's reserve a batch may use on a full disk.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReserveUse {
    /// The batch may not use the reserve, because it has records.
    None,
    /// The batch may use three quarters of the reserve.
    ThreeQuarters,
    /// The batch may use the whole reserve, because it frees space or opens the log.
    All,
}

impl<'a> Batch<'a> {
    /// Creates an empty batch.
    #[must_use]
    pub fn new() -> Self {
        Batch::default()
    }

    /// Creates an empty batch with capacity for `operations` operations. Each record, metadata blob
    /// and truncation is one operation.
    #[must_use]
    pub fn with_capacity(operations: usize) -> Self {
        Batch {
            ops: Vec::with_capacity(operations),
            ..Batch::default()
        }
    }

    /// Replaces the metadata, at most [`METADATA_BYTES_MAX`] bytes.
    #[doc(alias = "hard_state")]
    pub fn metadata(&mut self, metadata: &'a [u8]) -> &mut Self {
        self.push(RecordContent {
            record_type: RecordType::Metadata,
            kind: 0,
            index: 0,
            term: 0,
            payload: metadata,
        })
    }

    /// Marks a snapshot of this log, which makes it the log's current snapshot. It then covers all
    /// records up to its index, and the files of older snapshots are removed. The records stay
    /// until [`Log::compact`] removes them.
    ///
    /// The log must contain the last record of the snapshot, with the same index and term.
    /// Otherwise the batch is rejected with [`InvalidBatch::SnapshotNotHeld`]. A snapshot that is
    /// older than the newest marked one or than the last compaction is rejected too.
    ///
    /// [`Log::compact`]: crate::Log::compact
    pub fn snapshot(&mut self, finished: &'a FinishedSnapshot) -> &mut Self {
        self.push_snapshot_mark(finished, MARK_KEEPS_LOG)
    }

    /// Marks a snapshot that comes from another node. If the log contains its last record, this is
    /// the same as [`Batch::snapshot`]. Otherwise **all records are removed**, and the log
    /// continues with the index after the snapshot.
    pub fn install_snapshot(&mut self, finished: &'a FinishedSnapshot) -> &mut Self {
        self.push_snapshot_mark(finished, MARK_REPLACES_LOG)
    }

    fn push_snapshot_mark(&mut self, finished: &'a FinishedSnapshot, kind: u8) -> &mut Self {
        let id = finished.id();
        self.snapshots.push(finished);
        self.push(RecordContent {
            record_type: RecordType::Snapshot,
            kind,
            index: id.index,
            term: id.term,
            payload: finished.mark_payload(),
        })
    }

    /// Makes the commit [update the watermark](crate::Log::update_watermark) before it returns.
    /// Corruption of this batch then cannot pass for a torn write. That costs a second sync, so use
    /// it if no other machine has a copy of the batch.
    pub fn update_watermark(&mut self) -> &mut Self {
        self.updates_watermark = true;
        self
    }

    /// Removes all records from `index` on. `index` may be one more than the last index, which
    /// removes nothing. Records that the newest snapshot covers cannot be removed.
    pub fn truncate_from(&mut self, index: u64) -> &mut Self {
        self.push(RecordContent::without_payload(
            RecordType::Truncate,
            index,
            0,
        ))
    }

    /// Appends a record.
    pub fn append(&mut self, record: Record<'a>) -> &mut Self {
        let Record {
            index,
            term,
            kind,
            payload,
        } = record;
        self.records += 1;
        self.push(RecordContent {
            record_type: RecordType::Entry,
            kind,
            index,
            term,
            payload,
        })
    }

    /// How much of a segment's reserve the batch may use. `replaces_log` says whether a snapshot in
    /// it replaces the log.
    pub(crate) fn allowed_reserve_use(&self, replaces_log: bool) -> ReserveUse {
        let frees_space = |op: &RecordContent<'_>| {
            matches!(
                op.record_type,
                // These records free space, or open the log so that it can be compacted.
                RecordType::Compact | RecordType::Snapshot | RecordType::Boot
            )
        };

        if replaces_log {
            // The snapshot frees all segments, so even a batch with records may use everything.
            ReserveUse::All
        } else if self.records == 0 && self.ops.iter().any(frees_space) {
            ReserveUse::All
        } else if self.records == 0 || self.use_reserve {
            ReserveUse::ThreeQuarters
        } else {
            ReserveUse::None
        }
    }

    /// Whether the batch writes nothing to a segment.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }

    /// The number of records that the batch appends.
    #[must_use]
    pub fn records(&self) -> u64 {
        self.records
    }

    /// The size of the batch in the log, in bytes, with all headers.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn with_record(content: RecordContent<'a>) -> Self {
        let mut batch = Batch::default();
        batch.push(content);
        batch
    }

    fn push(&mut self, content: RecordContent<'a>) -> &mut Self {
        self.bytes += record_bytes(content.payload.len());
        self.ops.push(content);
        self
    }

    pub(crate) fn ops(&self) -> &[RecordContent<'a>] {
        &self.ops
    }

    /// The snapshots that the batch marks.
    pub(crate) fn snapshots(&self) -> &[&'a FinishedSnapshot] {
        &self.snapshots
    }

    /// Checks the size limits of the batch. The order of its operations is checked when the log
    /// stages the batch.
    pub(crate) fn check_sizes(
        &self,
        record_bytes_max: u32,
        batch_bytes_max: u64,
    ) -> Result<(), InvalidBatch> {
        let check = |what, bytes: u64, max: u64| {
            if bytes > max {
                Err(InvalidBatch::TooLarge { what, bytes, max })
            } else {
                Ok(())
            }
        };

        for op in &self.ops {
            let (what, max) = match op.record_type {
                RecordType::Metadata => (Oversized::Metadata, METADATA_BYTES_MAX as u64),
                RecordType::Entry => (Oversized::Record(op.index), u64::from(record_bytes_max)),
                // The other record types have small payloads of fixed size.
                _ => continue,
            };
            check(what, op.payload.len() as u64, max)?;
        }

        let fallback = self.fallback.map_or(0, <[u8]>::len);
        check(
            Oversized::Fallback,
            fallback as u64,
            FALLBACK_BYTES_MAX as u64,
        )?;
        check(Oversized::Batch, self.bytes, batch_bytes_max)
    }
}

/// Lets a batch with records use the space that is reserved for a full disk. The reserve is an
/// eighth of each segment, at most 64 KiB, and is normally kept for batches without records,
/// such as votes. Its last quarter is only for compacting, marking snapshots and opening the
/// log.
///
/// Use this only for records that cannot wait for space, such as a membership change that
/// replaces this node.
pub fn use_reserve<'a, 'b>(batch: &'b mut Batch<'a>) -> &'b mut Batch<'a> {
    batch.use_reserve = true;
    batch
}

/// Removes the corrupt files that a [repair](crate::salvage::Salvage::repair) has kept, after
/// the batch is durable. Use it when the lost records have been restored. Without such files,
/// it costs nothing.
pub fn remove_corrupt_files<'a, 'b>(batch: &'b mut Batch<'a>) -> &'b mut Batch<'a> {
    batch.removes_corrupt_files = true;
    batch
}

/// Sets whether the log keeps its compacted segments, from this batch on. Use it while data is
/// lost of which [`Remains`](crate::salvage::Remains) may find a copy in them. The log then removes
/// or reuses a segment only if the disk is full. The setting ends when the log is closed.
pub fn keep_obsolete_files<'a, 'b>(batch: &'b mut Batch<'a>, keep: bool) -> &'b mut Batch<'a> {
    batch.keeps_obsolete_files = Some(keep);
    batch
}

/// Replaces the fallback, at most [`FALLBACK_BYTES_MAX`] bytes. The fallback is a small value
/// that a [`Salvage`] returns even if all segments are lost. It becomes durable before the rest
/// of the batch, in both copies of the superblock.
///
/// Changing the fallback costs two more syncs, while repeating it is free. Therefore, store a
/// bound that holds for a long time, such as a term that is far ahead.
///
/// [`Salvage`]: crate::salvage::Salvage
pub fn set_fallback<'a, 'b>(batch: &'b mut Batch<'a>, fallback: &'a [u8]) -> &'b mut Batch<'a> {
    batch.fallback = Some(fallback);
    batch
}
