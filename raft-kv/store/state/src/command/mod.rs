//! Executes the commands of the store, with one file for each command. `raft-kv-api` has their
//! fields, limits and replies.
//!
//! To add a command, write its file, and add it to [`executor_of`].

mod alarm;
mod cluster_version;
mod compact;
mod condition;
mod declared_writes;
mod delete;
mod lease;
mod put;
mod set_access;
mod set_full;
mod transaction;
mod transaction_draft;

use raft_core::Index;
use raft_kv_api::{CommandReply, Operation, Rejection};

use crate::Store;
use crate::large_value::{FetchValue, read_evicted_or_panic};
use crate::storage_quota::GROWTH_BYTES_MAX;

pub(crate) use alarm::ALARMS_MAX;
pub(crate) use declared_writes::{DeclaredWrites, KeyWrite, ValueWrite};

/// The log entry and the user of a command.
#[derive(Clone, Copy)]
pub(super) struct Origin<'a> {
    /// The index of the command's log entry.
    pub(super) index: Index,
    /// The user who sent the command. Empty for clients without TLS, and for commands that a leader
    /// proposes by itself.
    pub(super) user: &'a [u8],
}

/// A command that the store can execute.
trait Execute {
    /// Declares an upper bound on the writes of [`execute`](Self::execute) in this state. It must
    /// not read values, which may be evicted. No command may add more than `GROWTH_BYTES_MAX` bytes
    /// of data.
    fn writes(&self, store: &Store) -> DeclaredWrites<'_>;

    /// Executes the command. All changes get one revision. A command that is rejected must not
    /// change anything.
    fn execute(&self, store: &mut Store, origin: Origin<'_>) -> CommandReply;

    /// Reads the values that [`execute`](Self::execute) would read, and changes nothing.
    fn fetch_values(&self, _: &Store, _: FetchValue<'_>) {}
}

/// The [`Execute`] implementation of an operation, without the operation's conditions.
fn executor_of(operation: &Operation) -> &dyn Execute {
    match operation {
        Operation::Put(put, _) => put,
        Operation::Delete(delete, _) => delete,
        Operation::Transaction(transaction) => transaction,
        Operation::Grant(grant) => grant,
        Operation::Revoke(revoke) => revoke,
        Operation::Expire(expire) => expire,
        Operation::Compact(compact) => compact,
        Operation::SetClusterVersion(upgrade) => upgrade,
        Operation::SetAccess(set) => set,
        Operation::LeaseCheckpoint(checkpoint) => checkpoint,
        Operation::SetAlarm(set) => set,
        Operation::SetFull(set) => set,
    }
}

/// An upper bound on the writes of an operation in this state, whether or not its conditions are
/// true.
pub(crate) fn writes<'a>(operation: &'a Operation, store: &Store) -> DeclaredWrites<'a> {
    executor_of(operation).writes(store)
}

/// The keys that the command would set in this state. Empty if it would delete too, because that
/// may free the space for them.
pub(crate) fn keys_that_need_space<'a>(
    operation: &'a Operation,
    store: &Store,
    fetch: FetchValue<'_>,
) -> Vec<KeyWrite<'a>> {
    if check_conditions(operation, store, fetch).is_some() {
        return Vec::new();
    }

    let mut keys = Vec::new();
    let mut visits = 0;
    let mut pending = vec![writes(operation, store)];
    while let Some(next) = pending.pop() {
        match next {
            DeclaredWrites::Key(write) => keys.push(write),
            DeclaredWrites::Deletion => return Vec::new(),
            DeclaredWrites::Lease | DeclaredWrites::Maintenance => {}
            DeclaredWrites::Branches {
                conditions,
                then,
                otherwise,
            } => {
                for condition in conditions {
                    visits += store.keys_visited_by_condition(condition);
                    // A command that visits too many keys is rejected, and so needs no space.
                    if visits > transaction::VISITED_KEYS_MAX {
                        return Vec::new();
                    }
                }
                let succeeded = store.first_false_condition(conditions, fetch).is_none();
                pending.extend(if succeeded { then } else { otherwise });
            }
        }
    }
    keys
}

/// Executes the command, if all conditions are true.
pub(crate) fn execute(
    operation: &Operation,
    store: &mut Store,
    origin: Origin<'_>,
) -> CommandReply {
    let execute = |store: &mut Store| executor_of(operation).execute(store, origin);
    match check_conditions(operation, store, &mut read_evicted_or_panic) {
        Some(reply) => reply,
        None if cfg!(debug_assertions) => {
            let bytes_max = store.state_bytes() + GROWTH_BYTES_MAX;
            let reply =
                writes(operation, store).execute_and_assert_declared(store, origin.user, execute);

            // Exempt oversized operations from the assertion. A node never admits them, but the
            // store itself executes them.
            let is_admissible = operation.bytes() as u64 <= GROWTH_BYTES_MAX / 2;
            assert!(
                !is_admissible || store.state_bytes() <= bytes_max || operation.validate().is_err(),
                "a valid command must add at most GROWTH_MAX bytes"
            );
            reply
        }
        None => execute(store),
    }
}

/// Reads the values that [`execute`](Operation::execute) would read, and changes nothing.
pub(crate) fn fetch_values(operation: &Operation, store: &Store, fetch: FetchValue<'_>) {
    if check_conditions(operation, store, fetch).is_none() {
        executor_of(operation).fetch_values(store, fetch);
    }
}

/// Evaluates the conditions of an operation. Returns the reply if one is false, or if they visit
/// too many keys.
fn check_conditions(
    operation: &Operation,
    store: &Store,
    fetch: FetchValue<'_>,
) -> Option<CommandReply> {
    let conditions = operation.conditions();
    let visits = conditions
        .iter()
        .map(|condition| store.keys_visited_by_condition(condition));
    if visits.sum::<usize>() > transaction::VISITED_KEYS_MAX {
        return Some(CommandReply::Rejected(Rejection::TooManyKeys));
    }

    let failed = store.first_false_condition(conditions, fetch)?;
    // Return the current item, so that the client can decide what to do without another read.
    let current = store.keys.item(failed.keys.start());
    Some(CommandReply::ConditionFailed {
        current: current.map(|item| item.to_key_value(fetch)),
        revision: store.revision,
    })
}
