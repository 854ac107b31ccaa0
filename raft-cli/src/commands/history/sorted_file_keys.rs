//! Reads the keys of a file or directory in byte order, to compare them with the cluster.

use std::collections::BTreeMap;

use bytes::Bytes;
use raft_kv_client::api::Put;

use crate::context::Context;
use crate::export_format::Coverage;
use crate::failure::{Exit, Failure};
use crate::import_source::Source;
use crate::spool::{Spool, SpoolReader};
use crate::{export_format, import_source};

/// Limit on the memory for sorting a file whose keys are not in order.
const SORT_BYTES_MAX: usize = 64 << 20;
/// The approximate memory for sorting a key, without the key and its value.
const SORT_OVERHEAD_BYTES: usize = 160;

/// The selected keys of a file or directory, in byte order.
pub(super) struct SortedInput {
    /// The selected records, sorted by key and without duplicates.
    pub(super) records: SpoolReader<Put>,
    /// The number of records without a lease.
    pub(super) unleased_count: u64,
    /// The number of keys in the input that are not selected.
    pub(super) unselected_count: u64,
    pub(super) coverage: Coverage,
}

impl SortedInput {
    /// Reads and checks the whole input, and selects the keys that start with `prefix`. An export
    /// is sorted already, so it can have any size.
    pub(super) fn read(
        context: &Context,
        source: Source<'_>,
        prefix: &[u8],
    ) -> Result<Self, Failure> {
        let mut spool = Spool::new();
        let mut previous_key = Bytes::new();
        let mut is_sorted = true;
        let mut bytes = 0;
        let mut unleased_count = 0;
        let mut unselected_count = 0;

        let coverage = import_source::read(context, source, prefix, |record| {
            if !record.key.starts_with(prefix) {
                unselected_count += 1;
                return Ok(());
            }

            is_sorted &= previous_key < record.key;
            previous_key = record.key.clone();
            bytes += record.key.len() + record.value.len() + SORT_OVERHEAD_BYTES;
            unleased_count += u64::from(record.lease == 0);
            spool.push(&Put {
                lease: record.lease,
                ..Put::new(record.key, record.value)
            })
        })?;

        if !is_sorted && bytes > SORT_BYTES_MAX {
            let message = "the keys of the file are not in byte order, and too many to sort";
            return Err(Failure::new(Exit::Rejected, message)
                .hint("compare fewer keys at a time, with a longer --prefix"));
        }
        let records = spool.into_reader()?;
        Ok(SortedInput {
            records: if is_sorted { records } else { sort(records)? },
            unleased_count,
            unselected_count,
            coverage,
        })
    }

    /// The prefix of an export, if the input has exports and none covers all selected keys.
    pub(super) fn narrower_prefix(&self, selected: &[u8]) -> Option<&Bytes> {
        let prefixes = &self.coverage.prefixes;
        if prefixes.iter().any(|prefix| selected.starts_with(prefix)) {
            return None;
        }
        prefixes.first()
    }
}

/// Sorts records by key. Fails if a key occurs twice, as `import` does.
fn sort(mut records: SpoolReader<Put>) -> Result<SpoolReader<Put>, Failure> {
    let mut by_key = BTreeMap::new();
    while let Some(record) = records.read()? {
        if let Some(earlier) = by_key.insert(record.key.clone(), record) {
            return Err(export_format::duplicate_key_failure(&earlier.key));
        }
    }

    let mut sorted = Spool::new();
    for record in by_key.values() {
        sorted.push(record)?;
    }
    sorted.into_reader()
}
