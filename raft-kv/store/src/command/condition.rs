//! Evaluates conditions (etcd's compares), which compare a field of a key with a value.

use std::cmp::Ordering;

use raft_kv_api::{Condition, Field, KeyRange, Relation};

use super::transaction::VISITED_MAX;
use crate::Store;
use crate::item::{Item, Metadata};
use crate::large_value::Fetch;

/// Comparing this many bytes takes as long as visiting a key.
const COMPARED_BYTES_PER_VISIT: usize = 1024;
/// Comparing a large value counts as at least this many visits, because it may be evicted.
const VISITS_PER_READ: usize = 10;
/// A search of the history counts as this many visits. It may sort all replicated changes.
const VISITS_PER_SEARCH: usize = VISITED_MAX / 2;

impl Store {
    /// Returns the first condition that is false, or `None` if all are true.
    pub(super) fn first_failed<'a>(
        &self,
        conditions: &'a [Condition],
        fetch: Fetch<'_>,
    ) -> Option<&'a Condition> {
        // Fetch all compared values first. Otherwise, a node would discover the evicted values one
        // at a time.
        for condition in conditions
            .iter()
            .filter(|condition| matches!(condition.field, Field::Value(_)))
        {
            let compared = self
                .keys
                .range(&condition.keys)
                .filter(|item| reads_value_of(condition, item));
            for item in compared {
                item.value(fetch);
            }
        }

        conditions
            .iter()
            .find(|condition| !self.holds(condition, fetch))
    }

    fn holds(&self, condition: &Condition, fetch: Fetch<'_>) -> bool {
        if let Field::LastChange(wanted) = condition.field {
            let order = self.history.compare_last_change(&condition.keys, wanted);
            return relates(&order, condition.relation, &Ordering::Equal);
        }
        if let KeyRange::Key(key) = &condition.keys {
            return holds_for(condition, self.keys.item(key), fetch);
        }
        let mut items = self.keys.range(&condition.keys);
        holds_for(condition, items.next(), fetch)
            && items.all(|item| holds_for(condition, Some(item), fetch))
    }

    /// The cost of a condition beyond one lookup, as a number of visited keys.
    pub(crate) fn visited_by_condition(&self, condition: &Condition) -> usize {
        if condition.searches_history() {
            return VISITS_PER_SEARCH;
        }

        let count = if condition.is_for_one_key() {
            0
        } else {
            self.keys.count(&condition.keys)
        };
        let Field::Value(value) = &condition.field else {
            return count;
        };

        let visits = count.saturating_mul(1 + value.len() / COMPARED_BYTES_PER_VISIT);
        if visits > VISITED_MAX {
            return visits;
        }

        // The comparison may read whole values from the disk, however short the condition's value
        // is.
        let read = self
            .keys
            .range(&condition.keys)
            .filter(|item| reads_value_of(condition, item));
        let large = read.filter_map(Item::value_digest);
        visits.max(
            large
                .map(|digest| VISITS_PER_READ.max(digest.length / COMPARED_BYTES_PER_VISIT))
                .sum(),
        )
    }
}

/// Whether a condition must read the value of an item. A test for equality need not read a value of
/// a different length.
fn reads_value_of(condition: &Condition, item: &Item) -> bool {
    let orders = matches!(condition.relation, Relation::Less | Relation::Greater);
    matches!(&condition.field, Field::Value(value) if orders || value.len() == item.value_len())
}

fn holds_for(condition: &Condition, item: Option<&Item>, fetch: Fetch<'_>) -> bool {
    let number = |of: fn(Metadata) -> u64| item.map_or(0, |item| of(item.metadata()));
    let (found, wanted) = match &condition.field {
        Field::Value(value) => {
            return match item.filter(|item| reads_value_of(condition, item)) {
                Some(item) => relates(&*item.value(fetch), condition.relation, value),
                // A missing key has no value, so it is neither equal, nor lower, nor higher.
                None => condition.relation == Relation::NotEqual,
            };
        }
        Field::CreateRevision(wanted) => (number(|numbers| numbers.create_revision), wanted),
        Field::ModRevision(wanted) => (number(|numbers| numbers.mod_revision), wanted),
        Field::Version(wanted) => (number(|numbers| numbers.version), wanted),
        Field::Lease(wanted) => (number(|numbers| numbers.lease), wanted),
        Field::LastChange(_) => unreachable!("the history decides this condition, not an item"),
    };
    relates(&found, condition.relation, wanted)
}

fn relates<T: Ord + ?Sized>(found: &T, relation: Relation, wanted: &T) -> bool {
    match relation {
        Relation::Equal => found == wanted,
        Relation::NotEqual => found != wanted,
        Relation::Less => found < wanted,
        Relation::Greater => found > wanted,
    }
}
