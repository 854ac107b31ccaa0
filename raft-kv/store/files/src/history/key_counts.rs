//! Counts the keys that a history file adds to a range, for the count of a read at a past revision.

use std::collections::BTreeMap;
use std::io;
use std::sync::PoisonError;

use raft_kv_api::KeyRange;

use super::file::{HistoryFile, IndexBlock, IndexEntry, RevisionSpan};

/// The net number of keys that index blocks add within some of a file's revisions. The table has
/// that number only for all revisions. Each page of a list needs the same numbers, so a file keeps
/// those of the last read.
#[derive(Default)]
pub(super) struct PartialKeyCounts {
    span: Option<RevisionSpan>,
    by_block_offset: BTreeMap<u64, i64>,
}

impl HistoryFile {
    /// The number of keys that these revisions create in a range, minus those that they delete.
    pub(super) fn net_keys_added(&self, span: RevisionSpan, keys: &KeyRange) -> io::Result<i64> {
        let mut added = 0;
        for index in self.table()?.index_blocks_for(keys) {
            let is_inside = keys.contains(&index.first_key) && keys.contains(&index.last_key);
            added += if !is_inside {
                self.count_in_block(index, span, keys)?
            } else if span == self.span {
                index.key_count_delta
            } else {
                self.partial_count_of_block(index, span, keys)?
            };
        }
        Ok(added)
    }

    /// Like [`count_in_block`](Self::count_in_block), but remembers the result. All keys of the
    /// block must be in the range.
    fn partial_count_of_block(
        &self,
        index: &IndexBlock,
        span: RevisionSpan,
        keys: &KeyRange,
    ) -> io::Result<i64> {
        let counts = self.partial_key_counts.lock();
        let mut counts = counts.unwrap_or_else(PoisonError::into_inner);
        if counts.span.replace(span) != Some(span) {
            counts.by_block_offset.clear();
        }
        if let Some(&added) = counts.by_block_offset.get(&index.block.offset) {
            return Ok(added);
        }

        let added = self.count_in_block(index, span, keys)?;
        counts.by_block_offset.insert(index.block.offset, added);
        Ok(added)
    }

    fn count_in_block(
        &self,
        index: &IndexBlock,
        span: RevisionSpan,
        keys: &KeyRange,
    ) -> io::Result<i64> {
        let block = self.read(index.block)?;
        let entries = self.decode::<IndexEntry<'_>>(&block)?.into_iter();
        Ok(entries
            .filter(|entry| span.contains(entry.revision) && keys.contains(entry.key))
            .map(|entry| i64::from(entry.key_count_delta))
            .sum())
    }
}
