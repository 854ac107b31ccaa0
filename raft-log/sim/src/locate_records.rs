//! Finds the records in a segment, so that a test can corrupt a specific record.

use std::ops::Range;

use raft_log::RecordId;

const FIRST_RECORD: usize = 512;
const HEADER_BYTES: usize = 48;
const TYPE_ENTRY: u8 = 1;
const TYPE_TRUNCATE: u8 = 3;

/// A record in a segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FoundRecord {
    /// The byte range of the header and the payload in the file.
    pub bytes: Range<usize>,
    /// The index and the term, if the record is an entry.
    pub entry: Option<RecordId>,
    /// Whether the record is a truncation.
    pub truncates: bool,
}

/// The records in the bytes of an intact segment. Does not verify checksums.
#[must_use]
pub fn records(segment: &[u8]) -> Vec<FoundRecord> {
    let mut records = Vec::new();
    let mut at = FIRST_RECORD;
    while let Some(record) = record_at(segment, at) {
        at = record.bytes.end.next_multiple_of(8);
        records.push(record);
    }
    records
}

fn record_at(segment: &[u8], at: usize) -> Option<FoundRecord> {
    let header = segment.get(at..at + HEADER_BYTES)?;
    let number = |at: usize| Some(u64::from_le_bytes(*header.get(at..)?.first_chunk()?));

    // Zeros follow the last record.
    let record_type = *header.get(16).filter(|byte| **byte != 0)?;
    let end = at + HEADER_BYTES + number(8)? as u32 as usize;
    let id = RecordId {
        index: number(32)?,
        term: number(40)?,
    };

    (end <= segment.len()).then_some(FoundRecord {
        bytes: at..end,
        entry: (record_type == TYPE_ENTRY).then_some(id),
        truncates: record_type == TYPE_TRUNCATE,
    })
}
