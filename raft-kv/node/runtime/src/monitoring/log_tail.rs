//! `LogTail`: reads the newest log entries of a running node, like `tail -f`.

use raft_log::{OwnedRecord, ReadError, Reader};
use raft_node_disk::WatchedFiles;

/// How many entries one read returns at most.
const READ_ENTRIES_MAX: u64 = 64;
/// Limit on the payload bytes that one read returns. The first entry may exceed the limit.
const READ_BYTES_MAX: usize = 4 << 20;

/// Tails a node's log, for diagnosis. It reads the log files directly, so it never delays the node,
/// and it also returns uncommitted entries.
#[derive(Debug)]
pub struct LogTail {
    reader: Reader<WatchedFiles>,
    /// The index and the term of the last entry that was returned.
    last_returned: Option<(u64, u64)>,
}

impl LogTail {
    pub(crate) fn new(reader: Reader<WatchedFiles>) -> Self {
        Self {
            reader,
            last_returned: None,
        }
    }

    /// Reads the entries that have become durable since the last call. This blocks the thread.
    ///
    /// Only the newest 64 entries are returned, so the reader keeps up with any load. After a
    /// truncation, it starts again with the newest 64.
    ///
    /// # Errors
    /// Fails if the log is corrupt, or cannot be read.
    pub fn read_new(&mut self) -> Result<Vec<OwnedRecord>, ReadError> {
        let after_seen = self.last_returned.map_or(0, |(index, _)| index + 1);
        let newest = (self.reader.last_index() + 1).saturating_sub(READ_ENTRIES_MAX);
        let from = after_seen.max(newest).max(self.reader.first_index());

        let mut records = match self.reader.read(from, READ_BYTES_MAX) {
            Ok(records) => records,
            Err(ReadError::BeyondEnd { .. } | ReadError::Compacted { .. }) => Vec::new(),
            Err(error) => return Err(error),
        };
        records.truncate(READ_ENTRIES_MAX as usize);

        // Check for a truncation after the read, because the log may be truncated during it.
        if let Some((index, term)) = self.last_returned
            && self.reader.term(index) != Some(term)
        {
            self.last_returned = None;
            return self.read_new();
        }

        if let Some(last) = records.last() {
            self.last_returned = Some((last.index, last.term));
        }
        Ok(records)
    }
}

#[cfg(test)]
mod tests {
    use std::ops::RangeInclusive;

    use raft_log::{Batch, Log, Options, Record};

    use super::*;

    /// Writes entries of `term` at `indexes`, and first truncates the log if they overlap it.
    fn write_entries(log: &mut Log<WatchedFiles>, indexes: RangeInclusive<u64>, term: u64) {
        let mut batch = Batch::new();
        if *indexes.start() <= log.last_index() {
            batch.truncate_from(*indexes.start());
        }

        for index in indexes {
            batch.append(Record {
                index,
                term,
                kind: 0,
                payload: b"",
            });
        }
        log.commit(&batch).unwrap();
    }

    #[test]
    fn log_tail_follows_appends_and_truncations_and_skips_a_backlog() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("log");
        let opened = Log::open_with(WatchedFiles::default(), &dir, Options::new("tail"));
        let (mut log, _) = opened.unwrap();

        let mut tail = LogTail::new(log.reader());
        let mut read = || -> Vec<(u64, u64)> {
            let records = tail.read_new().unwrap();
            records
                .iter()
                .map(|record| (record.index, record.term))
                .collect()
        };
        assert_eq!(read(), []);

        write_entries(&mut log, 1..=2, 1);
        assert_eq!(read(), [(1, 1), (2, 1)]);
        assert_eq!(read(), []);

        write_entries(&mut log, 2..=3, 2);
        assert_eq!(read(), [(1, 1), (2, 2), (3, 2)]);
        write_entries(&mut log, 4..=4, 2);
        assert_eq!(read(), [(4, 2)]);

        write_entries(&mut log, 5..=200, 2);
        let newest: Vec<_> = (137..=200).map(|index| (index, 2)).collect();
        assert_eq!(read(), newest);
    }
}
