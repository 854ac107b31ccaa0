//! Records which commands and conditions of the store a run has used.
//!
//! The patterns here have no wildcards for variants. So a new one does not compile without a
//! coverage mark, and a campaign with `--marks` then fails until a client uses it.

use raft_kv_api::{Condition, Field, Operation, Put, Relation, Step, Transaction};

use crate::coverage::{Mark, Marks};

pub(super) fn note_operation(operation: &Operation, marks: &mut Marks) {
    let mark = match operation {
        Operation::Put(put, _) => {
            note_put(put, marks);
            Mark::CommandPut
        }
        Operation::Delete(..) => Mark::CommandDelete,
        Operation::Transaction(transaction) => {
            note_transaction(transaction, marks);
            Mark::CommandTransaction
        }
        Operation::Grant(_) => Mark::CommandGrant,
        Operation::Revoke(_) => Mark::CommandRevoke,
        Operation::Expire(_) => Mark::CommandExpire,
        Operation::Compact(_) => Mark::CommandCompact,
        Operation::SetClusterVersion(_) => Mark::CommandSetClusterVersion,
        Operation::SetAccess(_) => Mark::CommandSetAccess,
        Operation::LeaseCheckpoint(_) => Mark::CommandLeaseCheckpoint,
        Operation::SetAlarm(_) => Mark::CommandSetAlarm,
        Operation::SetFull(_) => Mark::CommandSetFull,
    };

    marks.hit(mark);
    note_conditions(operation.conditions(), marks);
}

fn note_transaction(transaction: &Transaction, marks: &mut Marks) {
    note_conditions(&transaction.conditions, marks);
    for step in transaction.steps() {
        match step {
            Step::Put(put) => note_put(put, marks),
            Step::Transaction(nested) => note_transaction(nested, marks),
            Step::Delete(_) | Step::Get(_) => {}
        }
    }
}

fn note_put(put: &Put, marks: &mut Marks) {
    if put.keep_value {
        marks.hit(Mark::PutKeepsValue);
    }
    if put.keep_lease {
        marks.hit(Mark::PutKeepsLease);
    }
}

fn note_conditions(conditions: &[Condition], marks: &mut Marks) {
    for condition in conditions {
        marks.hit(match condition.field {
            Field::Value(_) => Mark::ComparesValue,
            Field::CreateRevision(_) => Mark::ComparesCreateRevision,
            Field::ModRevision(_) => Mark::ComparesModRevision,
            Field::Version(_) => Mark::ComparesVersion,
            Field::Lease(_) => Mark::ComparesLease,
            Field::LastChange(_) => Mark::ComparesLastChange,
        });
        marks.hit(match condition.relation {
            Relation::Equal => Mark::RelationEqual,
            Relation::NotEqual => Mark::RelationNotEqual,
            Relation::Less => Mark::RelationLess,
            Relation::Greater => Mark::RelationGreater,
        });

        if !condition.is_for_one_key() && !condition.searches_history() {
            marks.hit(Mark::ComparesRange);
        }
    }
}
