//! Executes transactions: evaluates the conditions, and runs the steps of one branch at one
//! revision.

use std::collections::VecDeque;

use raft_kv_api::{
    CommandReply, Condition, Delete, KeyRange, KeyValue, Put, Query, QueryReply, Rejection, Step,
    StepReply, Transaction, TransactionReply, deleted_max,
};

use super::transaction_draft::TransactionDraft;
use super::{DeclaredWrites, Execute, Origin, put};
use crate::Store;
use crate::item::{Item, ItemId};
use crate::keys::KEY_VALUE_OVERHEAD_BYTES;
use crate::large_value::{FetchValue, read_evicted_or_panic};
use crate::query::sorts_values;

/// The most keys that a transaction may compare in ranges, sort or filter. Every replica
/// executes a transaction, and does nothing else meanwhile.
pub(super) const VISITED_KEYS_MAX: usize = 10_000;

/// The most bytes of values that all queries of a transaction together may sort.
const SORTED_VALUE_BYTES_MAX: usize = 1 << 20;

/// Counting this many keys takes as long as visiting one.
const COUNTED_KEYS_PER_KEY_VISIT: usize = 10_000;

impl Execute for Transaction {
    fn writes(&self, store: &Store) -> DeclaredWrites<'_> {
        DeclaredWrites::Branches {
            conditions: &self.conditions,
            then: writes_of_steps(&self.then, store),
            otherwise: writes_of_steps(&self.otherwise, store),
        }
    }

    fn execute(&self, store: &mut Store, origin: Origin<'_>) -> CommandReply {
        let fetch = &mut read_evicted_or_panic;
        let mut execution = TransactionExecution::new(store, origin.user, fetch);
        // The steps change only a draft, so a rejected step leaves the store unchanged.
        let (succeeded, steps) = match execution.execute(store, self) {
            Ok(done) => done,
            Err(rejection) => return CommandReply::Rejected(rejection),
        };

        execution.commit(store);
        CommandReply::Transaction(TransactionReply {
            succeeded,
            revision: store.revision,
            steps,
        })
    }

    fn fetch_values(&self, store: &Store, fetch: FetchValue<'_>) {
        // The draft is discarded, so this changes nothing.
        let _ = TransactionExecution::new(store, &[], fetch).execute(store, self);
    }
}

fn writes_of_steps<'a>(steps: &'a [Step], store: &Store) -> Vec<DeclaredWrites<'a>> {
    let writes = steps.iter().filter_map(|step| match step {
        Step::Put(put) => Some(put.writes(store)),
        Step::Delete(delete) => Some(delete.writes(store)),
        Step::Transaction(nested) => Some(nested.writes(store)),
        Step::Get(_) => None,
    });
    writes.collect()
}

impl Store {
    /// Executes a transaction that [only reads](Transaction::is_read_only).
    ///
    /// # Errors
    /// The transaction visits too many keys, or its reply is too large.
    pub fn read_transaction(
        &self,
        transaction: &Transaction,
        fetch: FetchValue<'_>,
    ) -> Result<TransactionReply, Rejection> {
        let (succeeded, steps) =
            TransactionExecution::new(self, &[], fetch).execute(self, transaction)?;
        Ok(TransactionReply {
            succeeded,
            revision: self.revision,
            steps,
        })
    }

    /// Whether a read-only transaction may visit more than about `keys_max` keys. The estimate
    /// takes no longer than visiting them.
    #[must_use]
    pub fn may_visit_more_keys_than(&self, transaction: &Transaction, keys_max: usize) -> bool {
        self.key_visits_left_after(transaction, keys_max).is_none()
    }

    /// Subtracts the keys that a read-only transaction visits from `left`. `None` if it may visit
    /// more.
    fn key_visits_left_after(&self, transaction: &Transaction, left: usize) -> Option<usize> {
        // Treat a condition on a range as over the limit, because it may read many large values.
        if !transaction.conditions.iter().all(Condition::is_for_one_key) {
            return None;
        }
        if transaction
            .conditions
            .iter()
            .any(Condition::searches_history)
        {
            return None;
        }

        let left = left.checked_sub(transaction.conditions.len())?;
        transaction.steps().try_fold(left, |left, step| {
            let left = left.checked_sub(1)?;
            match step {
                Step::Get(query) => left.checked_sub(self.keys_visited_by_query(query)),
                Step::Transaction(nested) => self.key_visits_left_after(nested, left),
                Step::Put(_) | Step::Delete(_) => None,
            }
        })
    }
}

/// A transaction that is being executed: its draft and its remaining budgets. The store is
/// unchanged until [`commit`](Self::commit).
pub(super) struct TransactionExecution<'a> {
    user: &'a [u8],
    fetch: FetchValue<'a>,
    /// For each transaction that is not executed yet, including nested ones, whether its conditions
    /// are true.
    condition_results: VecDeque<bool>,
    draft: TransactionDraft,
    reply_budget: ReplyBudget,
    /// How many more keys the queries may visit without returning them.
    visits_left: usize,
    /// How many more bytes of values the queries may sort.
    sorted_bytes_left: usize,
    /// How many more keys may be deleted.
    deletions_left: usize,
}

impl<'a> TransactionExecution<'a> {
    pub(super) fn new(store: &Store, user: &'a [u8], fetch: FetchValue<'a>) -> Self {
        Self {
            user,
            fetch,
            condition_results: VecDeque::new(),
            draft: TransactionDraft::default(),
            reply_budget: ReplyBudget::new(store),
            visits_left: VISITED_KEYS_MAX,
            sorted_bytes_left: SORTED_VALUE_BYTES_MAX,
            deletions_left: deleted_max(store.cluster_version),
        }
    }

    /// Executes a top-level transaction on the draft. Returns whether its conditions are true, and
    /// the replies of its steps.
    fn execute(
        &mut self,
        store: &Store,
        transaction: &Transaction,
    ) -> Result<(bool, Vec<StepReply>), Rejection> {
        // All conditions, also nested ones, refer to the state before the first step.
        self.evaluate_conditions(store, transaction)?;
        self.execute_branch(store, transaction)
    }

    /// Evaluates the conditions of a transaction, then those of the nested transactions that will
    /// be executed.
    fn evaluate_conditions(
        &mut self,
        store: &Store,
        transaction: &Transaction,
    ) -> Result<(), Rejection> {
        for condition in &transaction.conditions {
            self.charge_key_visits(store.keys_visited_by_condition(condition))?;
        }

        let succeeded = store
            .first_false_condition(&transaction.conditions, self.fetch)
            .is_none();
        self.condition_results.push_back(succeeded);

        for step in transaction.branch(succeeded) {
            if let Step::Transaction(nested) = step {
                self.evaluate_conditions(store, nested)?;
            }
        }
        Ok(())
    }

    fn execute_branch(
        &mut self,
        store: &Store,
        transaction: &Transaction,
    ) -> Result<(bool, Vec<StepReply>), Rejection> {
        // `evaluate_conditions` has visited the same transactions in the same order.
        let succeeded = self.condition_results.pop_front().unwrap_or_default();
        let steps = transaction.branch(succeeded).iter();
        let replies: Result<_, _> = steps.map(|step| self.execute_step(store, step)).collect();
        Ok((succeeded, replies?))
    }

    fn execute_step(&mut self, store: &Store, step: &Step) -> Result<StepReply, Rejection> {
        Ok(match step {
            Step::Put(put) => {
                let previous = self.put(store, put)?;
                StepReply::Put { previous }
            }
            Step::Delete(delete) => {
                let (count, previous) = self.delete(store, delete)?;
                StepReply::Deleted { count, previous }
            }
            Step::Get(query) => StepReply::Got(self.get(store, query)?),
            Step::Transaction(nested) => {
                let (succeeded, steps) = self.execute_branch(store, nested)?;
                StepReply::Transaction { succeeded, steps }
            }
        })
    }

    /// Executes a put on the draft. Returns the previous key-value, if the put requests it.
    fn put(&mut self, store: &Store, put: &Put) -> Result<Option<KeyValue>, Rejection> {
        let before = self.draft.item(&store.keys, &put.key);
        // Charge the previous value to the reply budget if it is returned or kept. A kept value may
        // be copied, and the copy uses memory until the command ends.
        if let Some(before) = before.filter(|_| put.want_previous || put.keep_value) {
            self.reply_budget
                .reserve(before.key(), before.value_len())?;
        }

        let (value, lease) = put::resolve_value_and_lease(put, before, &store.leases)?;
        let id = ItemId {
            revision: store.next_revision(),
            step: self.draft.step_count(),
        };
        let after = Item::after_put(before, id, &put.key, value, self.user, lease);

        let previous = match before {
            Some(item) if put.want_previous => Some(item.to_key_value(self.fetch)),
            _ => None,
        };
        self.draft.put(&store.keys, after);
        Ok(previous)
    }

    /// Executes a deletion on the draft. Returns the number of deleted keys and, if requested, the
    /// previous key-values.
    pub(super) fn delete(
        &mut self,
        store: &Store,
        delete: &Delete,
    ) -> Result<(u64, Vec<KeyValue>), Rejection> {
        let count = self.count_keys(store, &delete.keys)?;
        // The limit is for the whole transaction, because the node applies it without a pause.
        let left = self.deletions_left.checked_sub(count);
        self.deletions_left = left.ok_or(Rejection::TooManyDeleted)?;

        let previous = if delete.want_previous {
            // Read the key-values before deleting them. They count towards the size of the reply.
            self.get(store, &Query::new(delete.keys.clone()))?.kvs
        } else {
            Vec::new()
        };

        self.draft.delete(&delete.keys);
        Ok((count as u64, previous))
    }

    fn get(&mut self, store: &Store, query: &Query) -> Result<QueryReply, Rejection> {
        let count = self.count_keys(store, &query.keys)?;
        if query.scans_whole_range() {
            self.charge_key_visits(count)?;
        }
        if sorts_values(query) && count > 1 {
            let bytes = self.draft.value_bytes(&store.keys, &query.keys);
            let left = self.sorted_bytes_left.checked_sub(bytes);
            self.sorted_bytes_left = left.ok_or(Rejection::ValuesTooLarge)?;
        }
        let bytes_max = usize::try_from(self.reply_budget.bytes_left).unwrap_or(usize::MAX);

        let reply = self
            .draft
            .query(&store.keys, query, count, bytes_max, self.fetch);
        // Only the query's own limit may omit keys. Otherwise the reply has exceeded its size
        // limit.
        if reply.more && reply.kvs.len() as u64 != query.limit {
            return Err(Rejection::ReplyTooLarge);
        }
        for kv in &reply.kvs {
            self.reply_budget.reserve(&kv.key, kv.value.len())?;
        }
        Ok(reply)
    }

    /// Counts the keys in a range, and charges the work to the budget of visited keys.
    fn count_keys(&mut self, store: &Store, keys: &KeyRange) -> Result<usize, Rejection> {
        let (count, changes) = self.draft.count(&store.keys, keys);
        self.charge_key_visits(changes + count / COUNTED_KEYS_PER_KEY_VISIT)?;
        Ok(count)
    }

    fn charge_key_visits(&mut self, keys: usize) -> Result<(), Rejection> {
        let left = self.visits_left.checked_sub(keys);
        self.visits_left = left.ok_or(Rejection::TooManyKeys)?;
        Ok(())
    }

    /// Applies the draft to the store. If any key changes, the store gets a new revision.
    pub(super) fn commit(self, store: &mut Store) {
        let changes = self.draft.apply(store);
        if !changes.is_empty() {
            store.commit_revision(changes);
        }
    }
}

/// The remaining space for key-values in the reply to a command, in bytes. One key-value always
/// fits, so every value can be returned.
struct ReplyBudget {
    bytes_left: u64,
    has_key_value: bool,
}

impl ReplyBudget {
    fn new(store: &Store) -> Self {
        Self {
            bytes_left: store.settings.command_reply_bytes_max,
            has_key_value: false,
        }
    }

    /// Reserves space for a key-value.
    fn reserve(&mut self, key: &[u8], value_bytes: usize) -> Result<(), Rejection> {
        let bytes = (key.len() + value_bytes + KEY_VALUE_OVERHEAD_BYTES) as u64;
        if bytes > self.bytes_left && self.has_key_value {
            return Err(Rejection::ReplyTooLarge);
        }
        self.bytes_left = self.bytes_left.saturating_sub(bytes);
        self.has_key_value = true;
        Ok(())
    }
}
