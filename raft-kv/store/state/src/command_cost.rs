//! Estimates how much work a command is, for the leader's fair queueing between users.
//!
//! The work depends on the length of the command and on the number of keys that it visits, but not
//! on the size of their values. Large values are shared, not copied or hashed again. Only sorting
//! reads them, and [`Store::keys_visited_by_query`] counts that.

use bytes::Bytes;
use raft_kv_api::access::has_limited_share;
use raft_kv_api::wire;
use raft_kv_api::{Condition, KeyRange, Operation, Query, Revoke, Step, Transaction};

use super::{Store, decode_operation};

/// A command above this size, in bytes, may be long-running, even if it sets only one key.
const SHORT_COMMAND_BYTES_MAX: usize = 1024;
/// A put with more conditions than this may be long-running, because each condition looks up a key.
const SHORT_COMMAND_CONDITIONS_MAX: usize = 8;
/// Replicating this number of bytes is about as much work as writing a key.
const COMMAND_BYTES_PER_COST_UNIT: usize = 256;

/// The user of a command that may be long-running. `None` if the command is certainly short, or if
/// its user is exempt from fair shares.
#[must_use]
pub fn user_of_long_command(command: &Bytes) -> Option<&[u8]> {
    let (sender, operation) = wire::split_command(command).ok()?;
    let operation = operation.filter(|_| has_limited_share(sender.user))?;
    let is_short = command.len() <= SHORT_COMMAND_BYTES_MAX
        && wire::put_condition_count(&operation)
            .is_some_and(|count| count <= SHORT_COMMAND_CONDITIONS_MAX);
    (!is_short).then_some(sender.user)
}

impl Store {
    /// Estimates how many keys a command reads and writes. Both branches of a transaction count.
    #[must_use]
    pub fn cost_of_command(&self, command: &Bytes) -> usize {
        let keys = match decode_operation(command) {
            Some(Operation::Put(_, conditions)) => 1 + conditions.len(),
            Some(Operation::Delete(delete, conditions)) => {
                conditions.len() + self.cost_of_range(delete.keys)
            }
            Some(Operation::Revoke(Revoke { lease })) => self.lease_key_count(lease),
            Some(Operation::Transaction(transaction)) => self.cost_of_transaction(transaction),
            Some(
                Operation::Grant(_)
                | Operation::Expire(_)
                | Operation::Compact(_)
                | Operation::SetClusterVersion(_)
                | Operation::SetAccess(_)
                | Operation::LeaseCheckpoint(_)
                | Operation::SetAlarm(_)
                | Operation::SetFull(_),
            )
            | None => 1,
        };
        // Add a cost for the command's length, because large values take time although they belong
        // to few keys.
        keys + command.len() / COMMAND_BYTES_PER_COST_UNIT
    }

    fn cost_of_transaction(&self, transaction: Transaction) -> usize {
        let steps = transaction.then.into_iter().chain(transaction.otherwise);
        let keys = steps.map(|step| match step {
            Step::Put(_) => 1,
            Step::Delete(delete) => self.cost_of_range(delete.keys),
            Step::Get(query) => self.keys_visited_by_query(&query),
            Step::Transaction(nested) => self.cost_of_transaction(nested),
        });

        let conditions = transaction.conditions.into_iter();
        let compared = conditions.map(|condition| self.cost_of_condition(condition));
        compared.chain(keys).sum()
    }

    fn cost_of_condition(&self, condition: Condition) -> usize {
        if condition.searches_history() {
            self.keys_visited_by_condition(&condition)
        } else {
            self.cost_of_range(condition.keys).max(1)
        }
    }

    fn cost_of_range(&self, keys: KeyRange) -> usize {
        self.keys_visited_by_query(&Query::new(keys))
    }
}
