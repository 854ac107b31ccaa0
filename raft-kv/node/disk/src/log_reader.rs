//! Reads log entries for the replica.

use raft_core::{FetchJob, Index};
use raft_log::{Files, ReadError, Reader};
use raft_node_replica::{Backend, Corruption, DiskEvent, type_conversions};

/// Reads log entries. Returns no entries if they were truncated or compacted since the request.
pub fn fetch_entries<F: Files, B: Backend>(
    reader: &Reader<F>,
    job: FetchJob,
) -> Result<DiskEvent<B>, String> {
    let id = job.id;
    let mut records = match reader.read(job.from.0, job.bytes_max) {
        Ok(records) => records,
        Err(ReadError::Compacted { .. } | ReadError::BeyondEnd { .. }) => Vec::new(),
        Err(ReadError::Corrupt {
            file,
            offset,
            index,
        }) => {
            let what = format!(
                "{}, byte {offset}: entry {index} is corrupt",
                file.display()
            );
            let index = Index(index);
            let corruption = Corruption::in_log(&file, what);
            return Ok(DiskEvent::CorruptEntry {
                id,
                index,
                corruption,
            });
        }
        Err(error) => return Err(error.to_string()),
    };

    // Drop the records after the requested range, because the reader limits only the bytes.
    records.retain(|record| record.index <= job.to.0);
    let entries = type_conversions::entries_from_records(records)
        .map_err(|error| format!("cannot decode a log entry: {error}"))?;
    Ok(DiskEvent::EntriesFetched { id, entries })
}
