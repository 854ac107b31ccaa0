//! Extracts revisions and key-values from answers.

use bytes::Bytes;

use super::state::contains;
use super::{Input, Output};
use raft_kv::api::{
    CommandReply, Delete, DeleteReply, KeyValue, Operation, Put, PutReply, Revision, RevokeReply,
    Step, StepReply, Transaction, TransactionReply,
};

/// Returns the revision in an answer, and whether the operation created it. Returns `None` if the
/// answer has no revision, or does not say whether anything changed.
pub(super) fn revision(input: &Input, output: &Output) -> Option<(Revision, bool)> {
    Some(match output {
        Output::Write(reply) => match *reply {
            CommandReply::Put(PutReply { revision, .. }) => (revision, true),
            CommandReply::Deleted(DeleteReply {
                count, revision, ..
            })
            | CommandReply::Revoked(RevokeReply { count, revision }) => (revision, count > 0),
            CommandReply::ConditionFailed { revision, .. } => (revision, false),
            CommandReply::Transaction(TransactionReply {
                succeeded,
                revision,
                ref steps,
            }) => (revision, changed(branch(input, succeeded)?, steps)?),
            _ => return None,
        },
        Output::Read { revision, .. } | Output::Answer { revision, .. } => ((*revision)?, false),
        Output::Seen { revision } => (*revision, true),
    })
}

/// Returns whether it is unclear if the operation created a revision.
pub(super) fn is_ambiguous(input: &Input, output: &Output) -> bool {
    let may = matches!(output, Output::Write(CommandReply::Transaction(_)));
    may && revision(input, output).is_none()
}

fn branch(input: &Input, succeeded: bool) -> Option<&[Step]> {
    let Input::Write(Operation::Transaction(transaction)) = input else {
        return None;
    };
    Some(taken(transaction, succeeded))
}

fn taken(transaction: &Transaction, succeeded: bool) -> &[Step] {
    if succeeded {
        &transaction.then
    } else {
        &transaction.otherwise
    }
}

/// Returns the executed steps with their replies, including those of nested transactions.
fn flat<'a>(steps: &'a [Step], replies: &'a [StepReply]) -> Vec<(&'a Step, &'a StepReply)> {
    let pairs = steps.iter().zip(replies);
    let flat = pairs.flat_map(|pair| match pair {
        (Step::Transaction(nested), StepReply::Transaction { succeeded, steps }) => {
            flat(taken(nested, *succeeded), steps)
        }
        pair => vec![pair],
    });
    flat.collect()
}

/// Returns whether these steps changed anything. The result is `None` if the steps deleted only
/// keys that they had put: these may not have existed before.
fn changed(steps: &[Step], replies: &[StepReply]) -> Option<bool> {
    let mut put = Vec::new();
    let mut uncertain = false;
    for (step, reply) in flat(steps, replies) {
        match (step, reply) {
            (Step::Put(Put { key, .. }), _) => put.push(key),
            (Step::Delete(Delete { keys, .. }), StepReply::Deleted { count: 1.., .. }) => {
                let before = put.len();
                put.retain(|key| !contains(keys, key));
                if put.len() == before {
                    return Some(true);
                }
                uncertain = true;
            }
            _ => {}
        }
    }
    match (put.is_empty(), uncertain) {
        (false, _) => Some(true),
        (true, true) => None,
        (true, false) => Some(false),
    }
}

/// Returns the key-values in an answer.
pub(super) fn shown_in(output: &Output) -> Box<dyn Iterator<Item = &KeyValue> + '_> {
    match output {
        Output::Read { reply, .. } => Box::new(reply.kvs.iter()),
        Output::Write(CommandReply::Put(PutReply { previous, .. })) => Box::new(previous.iter()),
        Output::Write(CommandReply::Deleted(DeleteReply { previous, .. })) => {
            Box::new(previous.iter())
        }
        Output::Write(CommandReply::ConditionFailed { current, .. }) => Box::new(current.iter()),
        Output::Write(CommandReply::Transaction(TransactionReply { steps, .. })) => {
            let all = steps.iter().flat_map(found);
            // An empty value may only mean that the client asked for keys.
            Box::new(all.filter(|kv| !kv.value.is_empty()))
        }
        Output::Write(_) | Output::Answer { .. } | Output::Seen { .. } => {
            Box::new(std::iter::empty())
        }
    }
}

/// Returns the key-values in the reply to a step.
fn found(step: &StepReply) -> Vec<&KeyValue> {
    match step {
        StepReply::Put { previous } => previous.iter().collect(),
        StepReply::Deleted { previous, .. } => previous.iter().collect(),
        StepReply::Got(reply) => reply.kvs.iter().collect(),
        StepReply::Transaction { steps, .. } => steps.iter().flat_map(found).collect(),
    }
}

/// Returns all keys and values that a transaction can put, in either branch.
pub(super) fn may_put(transaction: &Transaction) -> Vec<(&Bytes, &Bytes)> {
    let steps = transaction.then.iter().chain(&transaction.otherwise);
    let puts = steps.flat_map(|step| match step {
        Step::Put(Put { key, value, .. }) => vec![(key, value)],
        Step::Transaction(nested) => may_put(nested),
        _ => Vec::new(),
    });
    puts.collect()
}
