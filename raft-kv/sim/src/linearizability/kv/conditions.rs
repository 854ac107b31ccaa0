//! Evaluates the conditions of writes.

use std::cmp::Ordering;

use raft_kv_api::{Field, Relation};

use super::state::Record;

pub(super) fn condition_holds(record: Option<&Record>, relation: Relation, field: &Field) -> bool {
    let number = |of: fn(&Record) -> u64| record.map_or(0, of);
    let order = match field {
        Field::Value(value) => match record {
            Some(record) => record.value.cmp(value),
            None => return relation == Relation::NotEqual,
        },
        Field::CreateRevision(wanted) => number(|record| record.create_revision).cmp(wanted),
        Field::ModRevision(wanted) => number(|record| record.mod_revision).cmp(wanted),
        Field::Version(wanted) => number(|record| record.version).cmp(wanted),
        Field::Lease(wanted) => number(|record| record.lease).cmp(wanted),
        Field::LastChange(_) => unreachable!("the oracle decides this from its history"),
    };

    satisfies_relation(order, relation)
}

pub(crate) fn satisfies_relation(order: Ordering, relation: Relation) -> bool {
    match relation {
        Relation::Equal => order.is_eq(),
        Relation::NotEqual => order.is_ne(),
        Relation::Less => order.is_lt(),
        Relation::Greater => order.is_gt(),
    }
}
