//! Evaluates conditions (etcd's compares), which compare a field of a key with a value.

use std::cmp::Ordering;

use raft_kv_api::{Condition, Field, KeyRange, Relation};

use super::transaction::VISITED_KEYS_MAX;
use crate::Store;
use crate::item::{Item, Metadata};
use crate::large_value::FetchValue;

/// Comparing this many bytes takes as long as visiting a key.
const COMPARED_BYTES_PER_KEY_VISIT: usize = 1024;
/// Comparing a large value counts as at least this many visits, because it may be evicted.
const KEY_VISITS_PER_LARGE_VALUE: usize = 10;
/// A search of the history counts as this many visits. It may sort all replicated changes.
const KEY_VISITS_PER_HISTORY_SEARCH: usize = VISITED_KEYS_MAX / 2;

impl Store {
    /// Returns the first condition that is false, or `None` if all are true.
    pub(super) fn first_false_condition<'a>(
        &self,
        conditions: &'a [Condition],
        fetch: FetchValue<'_>,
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
            .find(|condition| !self.condition_holds(condition, fetch))
    }

    fn condition_holds(&self, condition: &Condition, fetch: FetchValue<'_>) -> bool {
        if let Field::LastChange(expected) = condition.field {
            let order = self.history.compare_last_change(&condition.keys, expected);
            return relation_holds(&order, condition.relation, &Ordering::Equal);
        }
        if let KeyRange::Key(key) = &condition.keys {
            return condition_holds_for_item(condition, self.keys.item(key), fetch);
        }
        let mut items = self.keys.range(&condition.keys);
        condition_holds_for_item(condition, items.next(), fetch)
            && items.all(|item| condition_holds_for_item(condition, Some(item), fetch))
    }

    /// The cost of a condition beyond one lookup, as a number of visited keys.
    pub(crate) fn keys_visited_by_condition(&self, condition: &Condition) -> usize {
        if condition.searches_history() {
            return KEY_VISITS_PER_HISTORY_SEARCH;
        }

        let count = if condition.is_for_one_key() {
            0
        } else {
            self.keys.count(&condition.keys)
        };
        let Field::Value(value) = &condition.field else {
            return count;
        };

        let visits = count.saturating_mul(1 + value.len() / COMPARED_BYTES_PER_KEY_VISIT);
        if visits > VISITED_KEYS_MAX {
            return visits;
        }

        // Also count the large values that are compared. They may be read whole from the disk,
        // however short the condition's value is.
        let read = self
            .keys
            .range(&condition.keys)
            .filter(|item| reads_value_of(condition, item));
        let large = read.filter_map(Item::value_digest);
        visits.max(
            large
                .map(|digest| {
                    KEY_VISITS_PER_LARGE_VALUE.max(digest.length / COMPARED_BYTES_PER_KEY_VISIT)
                })
                .sum(),
        )
    }
}

/// Whether a condition must read the value of an item. A test for equality need not read a value of
/// a different length.
fn reads_value_of(condition: &Condition, item: &Item) -> bool {
    let compares_order = matches!(condition.relation, Relation::Less | Relation::Greater);
    matches!(
        &condition.field,
        Field::Value(value) if compares_order || value.len() == item.value_len()
    )
}

fn condition_holds_for_item(
    condition: &Condition,
    item: Option<&Item>,
    fetch: FetchValue<'_>,
) -> bool {
    let number = |of: fn(Metadata) -> u64| item.map_or(0, |item| of(item.metadata()));
    let (actual, expected) = match &condition.field {
        Field::Value(value) => {
            return match item.filter(|item| reads_value_of(condition, item)) {
                Some(item) => relation_holds(&*item.value(fetch), condition.relation, value),
                // A missing key has no value, so it is neither equal, nor lower, nor higher.
                None => condition.relation == Relation::NotEqual,
            };
        }
        Field::CreateRevision(expected) => (number(|metadata| metadata.create_revision), expected),
        Field::ModRevision(expected) => (number(|metadata| metadata.mod_revision), expected),
        Field::Version(expected) => (number(|metadata| metadata.version), expected),
        Field::Lease(expected) => (number(|metadata| metadata.lease), expected),
        Field::LastChange(_) => unreachable!("the history decides this condition, not an item"),
    };
    relation_holds(&actual, condition.relation, expected)
}

fn relation_holds<T: Ord + ?Sized>(actual: &T, relation: Relation, expected: &T) -> bool {
    match relation {
        Relation::Equal => actual == expected,
        Relation::NotEqual => actual != expected,
        Relation::Less => actual < expected,
        Relation::Greater => actual > expected,
    }
}
