//! Follows the end of the log of a running node.

use raft_log::{OwnedRecord, ReadError, Reader};
use raft_node_disk::WatchedFiles;

/// How many entries one read returns at most.
const ENTRIES_MAX: u64 = 64;
/// Limit on the payloads of one read. Its first entry may exceed it.
const BYTES_MAX: usize = 4 << 20;

/// Follows the end of a node's log, for diagnosis. It reads the files, so the node does not wait
/// for it. It also sees entries that are not committed.
#[derive(Debug)]
pub struct LogTail {
    reader: Reader<WatchedFiles>,
    /// The index and the term of the last entry that was returned.
    seen: Option<(u64, u64)>,
}

impl LogTail {
    pub(crate) fn new(reader: Reader<WatchedFiles>) -> Self {
        Self { reader, seen: None }
    }

    /// Reads the entries that have become durable since the last call. This blocks the thread.
    ///
    /// It skips all but the newest 64 entries, so it keeps up with any load. After a truncation,
    /// it starts again with the newest 64.
    ///
    /// # Errors
    /// The log is damaged, or cannot be read.
    pub fn read_new(&mut self) -> Result<Vec<OwnedRecord>, ReadError> {
        let after_seen = self.seen.map_or(0, |(index, _)| index + 1);
        let newest = (self.reader.last_index() + 1).saturating_sub(ENTRIES_MAX);
        let from = after_seen.max(newest).max(self.reader.first_index());

        let mut records = match self.reader.read(from, BYTES_MAX) {
            Ok(records) => records,
            Err(ReadError::BeyondEnd { .. } | ReadError::Compacted { .. }) => Vec::new(),
            Err(error) => return Err(error),
        };
        records.truncate(ENTRIES_MAX as usize);

        // Checked after the read, because the log may be truncated during it.
        if let Some((index, term)) = self.seen
            && self.reader.term(index) != Some(term)
        {
            self.seen = None;
            return self.read_new();
        }

        if let Some(last) = records.last() {
            self.seen = Some((last.index, last.term));
        }
        Ok(records)
    }
}

#[cfg(test)]
mod tests {
    use std::ops::RangeInclusive;

    use raft_log::{Batch, Log, Options, Record};

    use super::*;

    /// Replaces the end of a log by entries of this term.
    fn write(log: &mut Log<WatchedFiles>, indexes: RangeInclusive<u64>, term: u64) {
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
    fn a_tail_follows_appends_and_truncations_and_skips_a_backlog() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("log");
        let opened = Log::open_with(WatchedFiles::default(), &dir, Options::new("tail"));
        let (mut log, _) = opened.unwrap();

        let mut tail = LogTail::new(log.reader());
        let mut read = || -> Vec<(u64, u64)> {
            let records = tail.read_new().unwrap();
            records.iter().map(|it| (it.index, it.term)).collect()
        };
        assert_eq!(read(), []);

        write(&mut log, 1..=2, 1);
        assert_eq!(read(), [(1, 1), (2, 1)]);
        assert_eq!(read(), []);

        write(&mut log, 2..=3, 2);
        assert_eq!(read(), [(1, 1), (2, 2), (3, 2)]);
        write(&mut log, 4..=4, 2);
        assert_eq!(read(), [(4, 2)]);

        write(&mut log, 5..=200, 2);
        let newest: Vec<_> = (137..=200).map(|index| (index, 2)).collect();
        assert_eq!(read(), newest);
    }
}
