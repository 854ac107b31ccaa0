//! Executes transactions: evaluates the conditions, and runs the steps of one branch at one
//! revision.

use std::collections::VecDeque;

use raft_kv_api::{
    CommandReply, Condition, DELETED_MAX, Delete, KeyRange, KeyValue, Put, Query, QueryReply,
    Refusal, Step, StepReply, Transaction, TransactionReply,
};

use super::draft::Draft;
use super::{Execute, Origin, Writes, put};
use crate::Store;
use crate::item::{Item, ItemId};
use crate::keys::KEY_VALUE_OVERHEAD_BYTES;
use crate::large_value::{Fetch, fetch_or_panic};
use crate::query::sorts_values;

/// The most keys that a transaction may compare in ranges, sort or filter. Every replica
/// executes a transaction, and does nothing else meanwhile.
pub(super) const VISITED_MAX: usize = 10_000;

/// The most bytes of values that all queries of a transaction together may sort.
const SORTED_BYTES_MAX: usize = 1 << 20;

/// Counting this many keys takes as long as visiting one.
const COUNTED_PER_VISIT: usize = 10_000;

impl Execute for Transaction {
    fn writes(&self, store: &Store) -> Writes<'_> {
        Writes::Branches {
            conditions: &self.conditions,
            then: writes_of(&self.then, store),
            otherwise: writes_of(&self.otherwise, store),
        }
    }

    fn execute(&self, store: &mut Store, origin: Origin<'_>) -> CommandReply {
        let fetch = &mut fetch_or_panic;
        let mut run = Run::new(store, origin.user, fetch);
        // The steps change only a draft, so a rejected step leaves the store unchanged.
        let (succeeded, steps) = match run.whole(store, self) {
            Ok(done) => done,
            Err(refusal) => return CommandReply::Refused(refusal),
        };

        run.commit(store);
        CommandReply::Transaction(TransactionReply {
            succeeded,
            revision: store.revision,
            steps,
        })
    }

    fn fetch_values(&self, store: &Store, fetch: Fetch<'_>) {
        // The draft is discarded, so this changes nothing.
        let _ = Run::new(store, &[], fetch).whole(store, self);
    }
}

fn writes_of<'a>(steps: &'a [Step], store: &Store) -> Vec<Writes<'a>> {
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
        fetch: Fetch<'_>,
    ) -> Result<TransactionReply, Refusal> {
        let (succeeded, steps) = Run::new(self, &[], fetch).whole(self, transaction)?;
        Ok(TransactionReply {
            succeeded,
            revision: self.revision,
            steps,
        })
    }

    /// Whether a read-only transaction may visit more than about `keys_max` keys. The estimate
    /// takes no longer than visiting them.
    #[must_use]
    pub fn may_visit_more(&self, transaction: &Transaction, keys_max: usize) -> bool {
        self.visits_left(transaction, keys_max).is_none()
    }

    /// Subtracts the keys that a read-only transaction visits from `left`. `None` if it may visit
    /// more.
    fn visits_left(&self, transaction: &Transaction, left: usize) -> Option<usize> {
        // A comparison of a range may read many large values.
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
                Step::Get(query) => left.checked_sub(self.visited_by(query)),
                Step::Transaction(nested) => self.visits_left(nested, left),
                Step::Put(_) | Step::Delete(_) => None,
            }
        })
    }
}

/// A transaction that is being executed: its draft and its remaining budgets. The store is
/// unchanged until [`commit`](Self::commit).
pub(super) struct Run<'a> {
    user: &'a [u8],
    fetch: Fetch<'a>,
    /// For each transaction that is not executed yet, including nested ones, whether its conditions
    /// are true.
    decisions: VecDeque<bool>,
    draft: Draft,
    budget: ReplyBudget,
    /// How many more keys the queries may visit without returning them.
    visits_left: usize,
    /// How many more bytes of values the queries may sort.
    sorted_bytes_left: usize,
    /// How many more keys may be deleted.
    deletions_left: usize,
}

impl<'a> Run<'a> {
    pub(super) fn new(store: &Store, user: &'a [u8], fetch: Fetch<'a>) -> Self {
        Self {
            user,
            fetch,
            decisions: VecDeque::new(),
            draft: Draft::default(),
            budget: ReplyBudget::of(store),
            visits_left: VISITED_MAX,
            sorted_bytes_left: SORTED_BYTES_MAX,
            deletions_left: DELETED_MAX,
        }
    }

    /// Executes a top-level transaction on the draft. Returns whether its conditions are true, and
    /// the replies of its steps.
    fn whole(
        &mut self,
        store: &Store,
        transaction: &Transaction,
    ) -> Result<(bool, Vec<StepReply>), Refusal> {
        // All conditions, also nested ones, refer to the state before the first step.
        self.decide(store, transaction)?;
        self.transaction(store, transaction)
    }

    /// Evaluates the conditions of a transaction, then those of the nested transactions that will
    /// be executed.
    fn decide(&mut self, store: &Store, transaction: &Transaction) -> Result<(), Refusal> {
        for condition in &transaction.conditions {
            self.visit(store.visited_by_condition(condition))?;
        }

        let succeeded = store
            .first_failed(&transaction.conditions, self.fetch)
            .is_none();
        self.decisions.push_back(succeeded);

        for step in transaction.branch(succeeded) {
            if let Step::Transaction(nested) = step {
                self.decide(store, nested)?;
            }
        }
        Ok(())
    }

    fn transaction(
        &mut self,
        store: &Store,
        transaction: &Transaction,
    ) -> Result<(bool, Vec<StepReply>), Refusal> {
        // `evaluate_conditions` has visited the same transactions in the same order.
        let succeeded = self.decisions.pop_front().unwrap_or_default();
        let steps = transaction.branch(succeeded).iter();
        let replies: Result<_, _> = steps.map(|step| self.step(store, step)).collect();
        Ok((succeeded, replies?))
    }

    fn step(&mut self, store: &Store, step: &Step) -> Result<StepReply, Refusal> {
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
                let (succeeded, steps) = self.transaction(store, nested)?;
                StepReply::Transaction { succeeded, steps }
            }
        })
    }

    /// Executes a put on the draft. Returns the previous key-value, if the put requests it.
    fn put(&mut self, store: &Store, put: &Put) -> Result<Option<KeyValue>, Refusal> {
        let before = self.draft.item(&store.keys, &put.key);
        // A kept value may be copied, and the copy uses memory until the command ends.
        if let Some(before) = before.filter(|_| put.want_previous || put.keep_value) {
            self.budget.take(before.key(), before.value_len())?;
        }

        let (value, lease) = put::resolve(put, before, &store.leases)?;
        let id = ItemId {
            revision: store.next_revision(),
            step: self.draft.steps(),
        };
        let after = Item::next(before, id, &put.key, value, self.user, lease);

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
    ) -> Result<(u64, Vec<KeyValue>), Refusal> {
        let count = self.count(store, &delete.keys)?;
        // The limit is for the whole transaction, because the node applies it without a pause.
        let left = self.deletions_left.checked_sub(count);
        self.deletions_left = left.ok_or(Refusal::TooManyDeleted)?;

        let previous = if delete.want_previous {
            // Read the key-values before deleting them. They count towards the size of the reply.
            self.get(store, &Query::new(delete.keys.clone()))?.kvs
        } else {
            Vec::new()
        };

        self.draft.delete(&delete.keys);
        Ok((count as u64, previous))
    }

    fn get(&mut self, store: &Store, query: &Query) -> Result<QueryReply, Refusal> {
        let count = self.count(store, &query.keys)?;
        if query.looks_at_all() {
            self.visit(count)?;
        }
        if sorts_values(query) && count > 1 {
            let bytes = self.draft.value_bytes(&store.keys, &query.keys);
            let left = self.sorted_bytes_left.checked_sub(bytes);
            self.sorted_bytes_left = left.ok_or(Refusal::ValuesTooLarge)?;
        }
        let bytes_max = usize::try_from(self.budget.left).unwrap_or(usize::MAX);

        let reply = self
            .draft
            .query(&store.keys, query, count, bytes_max, self.fetch);
        // Only the query's own limit may omit keys. Otherwise the reply has exceeded its size
        // limit.
        if reply.more && reply.kvs.len() as u64 != query.limit {
            return Err(Refusal::ReplyTooLarge);
        }
        for kv in &reply.kvs {
            self.budget.take(&kv.key, kv.value.len())?;
        }
        Ok(reply)
    }

    /// Counts the keys in a range, and charges the work to the budget of visited keys.
    fn count(&mut self, store: &Store, keys: &KeyRange) -> Result<usize, Refusal> {
        let (count, changes) = self.draft.count(&store.keys, keys);
        self.visit(changes + count / COUNTED_PER_VISIT)?;
        Ok(count)
    }

    fn visit(&mut self, keys: usize) -> Result<(), Refusal> {
        let left = self.visits_left.checked_sub(keys);
        self.visits_left = left.ok_or(Refusal::TooManyKeys)?;
        Ok(())
    }

    /// Applies the draft to the store. If any key changes, the store gets a new revision.
    pub(super) fn commit(self, store: &mut Store) {
        let changes = self.draft.apply(store);
        if !changes.is_empty() {
            store.commit(changes);
        }
    }
}

/// The remaining space for key-values in the reply to a command, in bytes. One key-value always
/// fits, so every value can be returned.
struct ReplyBudget {
    left: u64,
    taken: bool,
}

impl ReplyBudget {
    fn of(store: &Store) -> Self {
        Self {
            left: store.settings.deleted_bytes_max,
            taken: false,
        }
    }

    /// Reserves space for a key-value.
    fn take(&mut self, key: &[u8], value_bytes: usize) -> Result<(), Refusal> {
        let bytes = (key.len() + value_bytes + KEY_VALUE_OVERHEAD_BYTES) as u64;
        if bytes > self.left && self.taken {
            return Err(Refusal::ReplyTooLarge);
        }
        self.left = self.left.saturating_sub(bytes);
        self.taken = true;
        Ok(())
    }
}
