//! The transaction command, which executes several steps at one revision, depending on conditions.

use serde::{Deserialize, Serialize};

use super::{Condition, Delete, DescribeCommand, Put, condition};
use crate::limits::{invalid_request, validate_count, validate_query};
use crate::wire::{REQUEST_LIST_MAX, packed};
use crate::{KeyValue, Query, QueryReply, RequestError, Revision};

/// The maximum number of steps in each branch of a transaction.
pub const STEPS_MAX: usize = 128;

/// The deepest nesting of transactions. A transaction without a nested one has depth 1.
pub const DEPTH_MAX: usize = 8;

/// The maximum number of conditions and steps in a command, including those of nested transactions.
/// This is enough to write 10,000 keys at one revision.
pub const PARTS_MAX: usize = 10_240;

/// An atomic if/then/else transaction, like etcd's `Txn`. It executes one list of steps if all
/// conditions are true, and another list otherwise. All changes get one revision.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Transaction {
    /// The conditions that select the branch. The conditions of nested transactions are evaluated
    /// at the same time, before the first step.
    #[serde(deserialize_with = "packed::list")]
    pub conditions: Vec<Condition>,
    /// The steps to execute if all conditions are true. Each step sees the changes of earlier
    /// steps.
    #[serde(deserialize_with = "packed::list")]
    pub then: Vec<Step>,
    /// The steps to execute if a condition is false.
    #[serde(deserialize_with = "packed::list")]
    pub otherwise: Vec<Step>,
}

/// A step of a transaction. If one step is rejected, the whole transaction is rejected and changes
/// nothing.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Step {
    /// Set a key.
    Put(Put),
    /// Delete keys.
    Delete(Delete),
    /// Read keys, with the changes of the steps before. The revision of the query must be 0.
    Get(Query),
    /// Execute a nested transaction, at the same revision.
    Transaction(Transaction),
}

/// The reply to a [`Transaction`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TransactionReply {
    /// Whether all conditions were true, so that the steps of `then` were executed.
    pub succeeded: bool,
    /// The revision of the store after the transaction. It does not advance if the transaction has
    /// no net effect. In that case, a key-value that one step wrote and another read shows a higher
    /// revision, which the next write will get.
    pub revision: Revision,
    /// The replies of the executed steps, in order.
    #[serde(deserialize_with = "packed::list")]
    pub steps: Vec<StepReply>,
}

/// The reply to a step of a transaction.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum StepReply {
    /// The key was set.
    Put {
        /// The previous key-value, if it was requested and the key existed.
        previous: Option<KeyValue>,
    },
    /// The keys were deleted, if there were any.
    Deleted {
        /// The number of deleted keys, which may be 0.
        count: u64,
        /// The previous key-values, if they were requested.
        #[serde(deserialize_with = "packed::list")]
        previous: Vec<KeyValue>,
    },
    /// The result of a [`Step::Get`]. It is complete, unless the query has a limit.
    Got(QueryReply),
    /// The nested transaction was executed.
    Transaction {
        /// Whether all conditions of the nested transaction were true.
        succeeded: bool,
        /// The replies of the nested transaction's steps.
        #[serde(deserialize_with = "packed::list")]
        steps: Vec<StepReply>,
    },
}

impl Transaction {
    /// Whether no step writes, in either branch. Such a transaction needs no log entry.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.steps().all(|step| match step {
            Step::Get(_) => true,
            Step::Transaction(nested) => nested.is_read_only(),
            Step::Put(_) | Step::Delete(_) => false,
        })
    }

    /// Checks a transaction that is sent as a read.
    ///
    /// # Errors
    /// If the transaction exceeds a limit, or writes.
    pub fn validate_read(&self) -> Result<(), RequestError> {
        self.validate()?;
        if !self.is_read_only() {
            return invalid_request("a transaction that writes must be sent as a command");
        }
        // Apply the decoder's limit on list elements, which is lower for a read than for a command.
        validate_count("conditions and steps", self.part_count(), REQUEST_LIST_MAX)
    }

    /// All queries, including those of nested transactions.
    #[must_use]
    pub fn queries(&self) -> Vec<&Query> {
        let queries = self.steps().flat_map(|step| match step {
            Step::Get(query) => vec![query],
            Step::Transaction(nested) => nested.queries(),
            Step::Put(_) | Step::Delete(_) => Vec::new(),
        });
        queries.collect()
    }

    /// Returns the steps of `then` if the conditions `succeeded`, or else those of `otherwise`.
    pub fn branch(&self, succeeded: bool) -> &[Step] {
        if succeeded {
            &self.then
        } else {
            &self.otherwise
        }
    }

    /// The steps of both branches.
    pub fn steps(&self) -> impl Iterator<Item = &Step> {
        self.then.iter().chain(&self.otherwise)
    }

    /// All puts, including those of nested transactions.
    pub fn puts(&self) -> Vec<&Put> {
        let puts = self.steps().flat_map(|step| match step {
            Step::Put(put) => vec![put],
            Step::Transaction(nested) => nested.puts(),
            Step::Delete(_) | Step::Get(_) => Vec::new(),
        });
        puts.collect()
    }

    /// The number of conditions and steps, including those of nested transactions.
    #[must_use]
    pub fn part_count(&self) -> usize {
        let nested = self.steps().map(|step| match step {
            Step::Transaction(nested) => nested.part_count(),
            _ => 0,
        });
        self.conditions.len() + self.then.len() + self.otherwise.len() + nested.sum::<usize>()
    }

    fn validate_at_depth(&self, depth: usize) -> Result<(), RequestError> {
        // Check the depth first, because that limit ends the recursion.
        validate_count("transactions in each other", depth, DEPTH_MAX)?;
        for branch in [&self.then, &self.otherwise] {
            validate_count("steps in a branch", branch.len(), STEPS_MAX)?;
        }

        condition::validate(&self.conditions)?;
        self.steps().try_for_each(|step| match step {
            Step::Put(put) => put.validate(),
            Step::Delete(delete) => delete.validate(),
            Step::Get(query) if query.revision != 0 => {
                invalid_request("a transaction cannot read older revisions")
            }
            Step::Get(query) => validate_query(query),
            Step::Transaction(nested) => nested.validate_at_depth(depth + 1),
        })
    }
}

impl DescribeCommand for Transaction {
    fn name(&self) -> &'static str {
        "transaction"
    }

    fn validate(&self) -> Result<(), RequestError> {
        self.validate_at_depth(1)?;
        // Limit the total size to `PARTS_MAX`, the most list elements that the decoder accepts in
        // one command.
        validate_count("conditions and steps", self.part_count(), PARTS_MAX)
    }

    fn bytes(&self) -> usize {
        self.puts().into_iter().map(Put::bytes).sum()
    }
}
