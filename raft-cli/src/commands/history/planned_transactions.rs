//! The writes of a revert or a sync, and their division into transactions.
//!
//! A plan has its own copy of the values. So it does not matter if the history is compacted after
//! the preview, which the writes of a large revert can cause themselves.

use std::fmt;

use bytes::Bytes;
use raft_kv_client::api::{Delete, KeyRange, PARTS_MAX, Put, STEPS_MAX, Step};

use super::history_capacity::history_bytes;
use super::key_comparison::Difference;
use crate::failure::Failure;
use crate::spool::{Spool, SpoolReader};

/// The maximum number of keys in one transaction.
pub(super) const TRANSACTION_KEYS_MAX: usize = 10_000;
/// The most bytes of keys and values in one transaction, unless it has a single key. Their encoding
/// must fit into a request of 2 MiB.
pub(super) const TRANSACTION_BYTES_MAX: usize = 3 << 19;

// Checks that the largest transaction, with its nesting and condition, stays below `PARTS_MAX`.
const _: () = assert!(TRANSACTION_KEYS_MAX + TRANSACTION_KEYS_MAX.div_ceil(STEPS_MAX) < PARTS_MAX);

/// The numbers of keys in a plan, and of the transactions that write them.
#[derive(Clone, Copy, Default)]
pub(super) struct PlanCounts {
    pub(super) created: u64,
    pub(super) changed: u64,
    pub(super) deleted: u64,
    pub(super) skipped: u64,
    pub(super) transactions: u64,
    /// The number of changed keys that lose a lease.
    pub(super) losing_lease: u64,
    /// The bytes that the writes add to the history.
    pub(super) history_bytes: u64,
}

impl PlanCounts {
    pub(super) fn keys_to_write(&self) -> u64 {
        self.created + self.changed + self.deleted
    }
}

/// Formats the actions that occur, as in "create 3 keys, delete 1 key".
impl fmt::Display for PlanCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let actions = [
            ("create", self.created),
            ("change", self.changed),
            ("delete", self.deleted),
            ("skip", self.skipped),
        ];
        let parts = actions.iter().filter_map(|(action, count)| match count {
            0 => None,
            1 => Some(format!("{action} 1 key")),
            _ => Some(format!("{action} {count} keys")),
        });
        f.write_str(&parts.collect::<Vec<_>>().join(", "))
    }
}

/// Whether a plan skips a key, because writing it could recreate or release a lock. An existing key
/// that was only attached to a lease later is no lock, unless it was recreated.
pub(super) fn is_skipped_as_possible_lock(difference: &Difference) -> bool {
    difference.new_has_lease || (difference.old_has_lease && !difference.has_same_create_revision)
}

/// A write of a plan, and whether it is the first of a transaction.
type PlannedWrite = (Step, bool);

/// The writes of a revert or a sync, divided into transactions.
pub(super) struct WritePlan {
    entries: Spool<PlannedWrite>,
    counts: PlanCounts,
    /// The number of keys in the transaction that is being filled.
    open_transaction_keys: usize,
    open_transaction_bytes: usize,
}

impl WritePlan {
    pub(super) fn new() -> WritePlan {
        WritePlan {
            entries: Spool::new(),
            counts: PlanCounts::default(),
            open_transaction_keys: 0,
            open_transaction_bytes: 0,
        }
    }

    pub(super) fn counts(&self) -> PlanCounts {
        self.counts
    }

    /// Adds the write that gives a key its new state, or skips the key. Returns the number of keys
    /// with the same action so far.
    pub(super) fn add(&mut self, difference: &Difference) -> Result<u64, Failure> {
        if !is_skipped_as_possible_lock(difference) {
            self.push_write(difference)?;
        }

        let count = match (&difference.old, &difference.new) {
            _ if is_skipped_as_possible_lock(difference) => &mut self.counts.skipped,
            (None, _) => &mut self.counts.created,
            (_, None) => &mut self.counts.deleted,
            _ => &mut self.counts.changed,
        };
        *count += 1;
        Ok(*count)
    }

    fn push_write(&mut self, difference: &Difference) -> Result<(), Failure> {
        let key = difference.key.clone();
        self.counts.losing_lease += u64::from(difference.old_has_lease);
        for value in difference.old.iter().chain(&difference.new) {
            self.counts.history_bytes += history_bytes(key.len(), value.len());
        }

        let bytes = key.len() + difference.new.as_ref().map_or(0, Bytes::len);
        let step = match &difference.new {
            Some(value) => Step::Put(Put::new(key, value.clone())),
            None => Step::Delete(Delete {
                keys: KeyRange::Key(key),
                want_previous: false,
            }),
        };

        let is_full = self.open_transaction_keys == TRANSACTION_KEYS_MAX
            || self.open_transaction_bytes + bytes > TRANSACTION_BYTES_MAX;
        let is_first = is_full || self.counts.transactions == 0;
        if is_first {
            self.counts.transactions += 1;
            self.open_transaction_keys = 0;
            self.open_transaction_bytes = 0;
        }

        self.open_transaction_keys += 1;
        self.open_transaction_bytes += bytes;
        self.entries.push(&(step, is_first))
    }

    pub(super) fn into_transactions(self) -> Result<TransactionReader, Failure> {
        let mut entries = self.entries.into_reader()?;
        let first = entries.read()?.map(|(step, _)| step);
        Ok(TransactionReader { entries, first })
    }
}

/// Reads the transactions of a plan, one at a time.
pub(super) struct TransactionReader {
    entries: SpoolReader<PlannedWrite>,
    /// The first step of the next transaction.
    first: Option<Step>,
}

impl TransactionReader {
    /// The steps of the next transaction, or None at the end.
    pub(super) fn next_transaction(&mut self) -> Result<Option<Vec<Step>>, Failure> {
        let Some(first) = self.first.take() else {
            return Ok(None);
        };

        let mut steps = vec![first];
        while let Some((step, is_first)) = self.entries.read()? {
            if is_first {
                self.first = Some(step);
                break;
            }
            steps.push(step);
        }
        Ok(Some(steps))
    }
}

#[cfg(test)]
mod tests {
    use raft_kv_client::api::VALUE_BYTES_MAX;

    use super::*;

    /// The numbers of keys in the transactions that create values of these sizes.
    fn transaction_sizes(sizes: &[usize]) -> Vec<usize> {
        let mut plan = WritePlan::new();
        for &size in sizes {
            let difference = Difference {
                key: "k".into(),
                old: None,
                new: Some(vec![0; size].into()),
                has_same_create_revision: false,
                old_has_lease: false,
                new_has_lease: false,
            };
            plan.add(&difference).unwrap();
        }

        let announced = plan.counts().transactions;
        let mut transactions = plan.into_transactions().unwrap();
        let all = std::iter::from_fn(|| transactions.next_transaction().unwrap());
        let lengths: Vec<usize> = all.map(|steps| steps.len()).collect();
        assert_eq!(lengths.len() as u64, announced);
        lengths
    }

    #[test]
    fn plan_splits_transactions_at_the_key_limit_and_the_byte_limit() {
        assert!(transaction_sizes(&[]).is_empty());
        assert_eq!(
            transaction_sizes(&[0; TRANSACTION_KEYS_MAX]),
            [TRANSACTION_KEYS_MAX]
        );
        assert_eq!(
            transaction_sizes(&[0; TRANSACTION_KEYS_MAX + 1]),
            [TRANSACTION_KEYS_MAX, 1]
        );
        assert_eq!(
            transaction_sizes(&[TRANSACTION_BYTES_MAX - 2, 0, 0]),
            [2, 1]
        );
        assert_eq!(
            transaction_sizes(&[VALUE_BYTES_MAX, 0, VALUE_BYTES_MAX]),
            [1, 1, 1]
        );
    }
}
