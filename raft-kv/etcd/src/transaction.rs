//! The `Txn` method. It checks all rules that etcd checks before it applies a transaction.

use std::collections::BTreeSet;
use std::ops::Bound;

use bytes::Bytes;
use futures_util::future::join_all;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use raft_kv_api::{
    CommandReply, Condition, Delete, Field, Header, KeyRange, Operation, Query, QueryReply,
    RangeSet, Rejection, Relation, Revision, Step, StepReply, Transaction, TransactionReply,
};
use raft_kv_client::raw::{NO_KEYS, write};
use raft_kv_client::{WriteError, WriteRejection};

use crate::Call;
use crate::error::{
    APPLIED_WITHOUT_READS, DUPLICATE_KEY, KEY_NOT_FOUND, NESTED_TOO_DEEPLY, READ_TOO_LARGE, Status,
    TOO_MANY_NESTED_OPERATIONS, TOO_MANY_OPERATIONS, TOO_MANY_REQUESTS, UNEXPECTED_REPLY,
};
use crate::in_memory_results::{ResultSize, read_whole_result};
use crate::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::response_op::Response;
use crate::proto::etcdserverpb::{
    Compare, DeleteRangeResponse, PutResponse, RequestOp, ResponseHeader, ResponseOp, TxnRequest,
    TxnResponse,
};
use crate::put_delete_compact::{
    delete_command, put_command, range_response, to_etcd_key_value, to_key_range, to_query,
};
use crate::range::make_compaction_retryable;
use crate::read_mode::ReadMode;

/// The most comparisons of a transaction, and the most steps in each of its branches.
const OPERATIONS_MAX: usize = 128;
/// The deepest nesting of transactions that the store accepts. etcd has no such limit.
const NESTING_DEPTH_MAX: usize = 8;
/// The most comparisons and steps in a transaction and all nested ones.
const TOTAL_OPERATIONS_MAX: usize = 4096;

/// Limits the number of comparisons and steps in a transaction before it is decoded. An empty one
/// takes 2 bytes on the wire, and 128 bytes when it is decoded.
pub(crate) fn check_operation_count(transaction: &[u8]) -> Result<(), Status> {
    let mut transactions = vec![transaction];
    let mut operation_count = 0;
    // If the outermost transaction alone has too many, it exceeds etcd's limit too.
    let mut error = TOO_MANY_OPERATIONS;
    while let Some(mut transaction) = transactions.pop() {
        while let Some((_, mut operation)) = take_protobuf_field(&mut transaction) {
            operation_count += 1;
            if operation_count > TOTAL_OPERATIONS_MAX {
                return Err(error);
            }
            while let Some((field, nested)) = take_protobuf_field(&mut operation) {
                // Field 4 of a step is `request_txn`. In a comparison, field 4 is a number.
                if field == 4 {
                    transactions.push(nested);
                }
            }
        }
        error = TOO_MANY_NESTED_OPERATIONS;
    }
    Ok(())
}

/// Consumes the first field of a protobuf message. Returns its number and, if it is
/// length-delimited, its bytes. None at the end, or if the field is malformed.
fn take_protobuf_field<'a>(message: &mut &'a [u8]) -> Option<(u32, &'a [u8])> {
    let (field, wire_type) = decode_key(message).ok()?;
    let length = match wire_type {
        WireType::LengthDelimited => decode_varint(message).ok()?,
        _ => {
            skip_field(wire_type, field, message, DecodeContext::default()).ok()?;
            0
        }
    };
    let bytes = message.split_off(..usize::try_from(length).ok()?)?;
    Some((field, bytes))
}

/// Whether a transaction has no step that writes.
pub(crate) fn is_read_only(request: &TxnRequest) -> bool {
    requested_steps(request).all(|step| matches!(step, Some(Request::RequestRange(_))))
}

/// Whether any node may serve a transaction from its local state. That requires at least one step,
/// and that all steps are serializable reads. A transaction that only compares has not opted in.
fn is_serializable(request: &TxnRequest) -> bool {
    let allows = |step: &_| matches!(step, Some(Request::RequestRange(read)) if read.serializable);
    requested_steps(request).all(allows) && requested_steps(request).next().is_some()
}

/// Iterates over the steps of both branches, including those of nested transactions.
fn requested_steps(request: &TxnRequest) -> impl Iterator<Item = &Option<Request>> {
    let mut steps = request.success.iter().chain(&request.failure);
    let mut nested = Vec::new();
    std::iter::from_fn(move || {
        loop {
            match steps.next().map(|step| &step.request) {
                Some(Some(Request::RequestTxn(transaction))) => nested.push(transaction),
                Some(step) => return Some(step),
                None => {
                    let transaction = nested.pop()?;
                    steps = transaction.success.iter().chain(&transaction.failure);
                }
            }
        }
    })
}

pub(crate) async fn txn(call: Call, request: TxnRequest) -> Result<TxnResponse, Status> {
    let mode = if is_serializable(&request) {
        ReadMode::Stale
    } else {
        ReadMode::Linearizable
    };
    let transaction = to_store_transaction(request, OPERATIONS_MAX, 1)?;
    WriteSet::of_transaction(&transaction)?;

    // Handle reads of old revisions separately: a store transaction reads only the newest state.
    if let Some(revisions) = read_revision_bounds(&transaction) {
        // Check the revisions first: a transaction that reads a compacted or future revision must
        // change nothing.
        let check_revision = |revision| {
            let empty_query = Query {
                revision,
                ..Query::new(NO_KEYS)
            };
            mode.read(&call, empty_query)
        };
        for read_result in join_all(revisions.into_iter().map(check_revision)).await {
            read_result?;
        }
        let defers_all_reads = reads_precede_writes(&transaction, &mut WriteSet::default());
        return Box::pin(txn_with_deferred_reads(
            &call,
            transaction,
            mode,
            defers_all_reads,
        ))
        .await;
    }

    match execute_in_store(&call, transaction.clone(), mode).await? {
        Ok((header, reply)) => Ok(txn_response(
            call.response_header(&header, reply.revision),
            reply,
        )),
        // If the reads exceed the store's limits on a reply, nothing has changed. Retry with the
        // reads deferred until after the transaction.
        Err(Rejection::ReplyTooLarge | Rejection::TooManyKeys | Rejection::ValuesTooLarge)
            if reads_precede_writes(&transaction, &mut WriteSet::default()) =>
        {
            Box::pin(txn_with_deferred_reads(&call, transaction, mode, true)).await
        }
        Err(rejection) => Err(rejection.into()),
    }
}

/// Lets the store execute or reject a transaction. A read-only transaction is served according to
/// `mode`, without a log entry.
async fn execute_in_store(
    call: &Call,
    transaction: Transaction,
    mode: ReadMode,
) -> Result<Result<(Header, TransactionReply), Rejection>, Status> {
    if transaction.is_read_only() {
        transaction.validate_read()?;
        let (header, reply) = mode.read(call, transaction).await?;
        return Ok(reply.map(|reply| (header, reply)));
    }

    match write(&call.client, Operation::Transaction(transaction)).await {
        Ok((header, CommandReply::Transaction(reply))) => Ok(Ok((header, reply))),
        Ok(_) => Err(UNEXPECTED_REPLY),
        Err(WriteError::Rejected(WriteRejection::Store(rejection))) => Ok(Err(rejection)),
        Err(error) => Err(error.into()),
    }
}

/// Executes a transaction without its reads of old revisions, and runs those reads afterwards. With
/// `defers_all_reads`, the other reads also run afterwards, at the revision before the transaction.
async fn txn_with_deferred_reads(
    call: &Call,
    transaction: Transaction,
    mode: ReadMode,
    defers_all_reads: bool,
) -> Result<TxnResponse, Status> {
    let is_deferred = |query: &Query| defers_all_reads || query.revision != 0;
    let mut without_reads = transaction.clone();
    replace_reads_with_counts(&mut without_reads, &is_deferred);
    let (header, mut reply) = execute_in_store(call, without_reads, mode).await??;

    let has_changed = has_changes(&reply.steps);
    // Compute the revision before the transaction, which only creates one if it changes something.
    let revision_before = reply.revision - u64::from(has_changed);

    let mut reads = Vec::new();
    collect_reads(&transaction, reply.succeeded, &mut reply.steps, &mut reads);
    let too_large = if has_changed {
        APPLIED_WITHOUT_READS
    } else {
        READ_TOO_LARGE
    };

    let replies = call.reply_memory();
    let mut memory = Vec::new();
    let mut size = ResultSize::default();
    for (query, read_result) in reads.into_iter().filter(|(query, _)| is_deferred(query)) {
        let reads_latest = query.revision == 0;
        let query = Query {
            revision: if reads_latest {
                revision_before
            } else {
                query.revision
            },
            ..query.clone()
        };
        *read_result = match read_whole_result(call, &query, mode).await {
            Ok((_, read_result)) => read_result,
            // If the writes were applied, return the error that tells the client so.
            Err(_) if has_changed => return Err(too_large),
            Err(error) => return Err(make_compaction_retryable(error, reads_latest)),
        };

        if size.add(&read_result.kvs).is_err() {
            return Err(too_large);
        }

        // These keys stay in memory during the next read, so they need a reservation.
        match replies.try_reserve(read_result.content_bytes()) {
            Some(reserved) => memory.push(reserved),
            None if has_changed => return Err(too_large),
            None => return Err(TOO_MANY_REQUESTS),
        }
    }
    Ok(txn_response(
        call.response_header(&header, reply.revision),
        reply,
    ))
}

/// Validates a `TxnRequest`, and converts it to the store's transaction. Nested transactions share
/// the limit on operations.
fn to_store_transaction(
    request: TxnRequest,
    operations_max: usize,
    depth: usize,
) -> Result<Transaction, Status> {
    let TxnRequest {
        compare,
        success,
        failure,
    } = request;
    // As in etcd, the limit applies to the comparisons and to each branch separately.
    let longest = compare.len().max(success.len()).max(failure.len());
    let Some(operations_left) = operations_max.checked_sub(longest) else {
        return Err(TOO_MANY_OPERATIONS);
    };
    if depth > NESTING_DEPTH_MAX {
        return Err(NESTED_TOO_DEEPLY);
    }

    let mut conditions = Vec::new();
    for compare in compare {
        add_conditions(compare, &mut conditions)?;
    }

    let steps = |steps: Vec<RequestOp>| -> Result<Vec<Step>, Status> {
        let step = |step: RequestOp| {
            Ok(match step.request.ok_or(KEY_NOT_FOUND)? {
                Request::RequestRange(request) => Step::Get(to_query(request)?),
                Request::RequestPut(request) => Step::Put(put_command(request)?),
                Request::RequestDeleteRange(request) => Step::Delete(delete_command(request)?),
                Request::RequestTxn(request) => {
                    Step::Transaction(to_store_transaction(request, operations_left, depth + 1)?)
                }
            })
        };
        steps.into_iter().map(step).collect()
    };

    Ok(Transaction {
        conditions,
        then: steps(success)?,
        otherwise: steps(failure)?,
    })
}

fn add_conditions(compare: Compare, conditions: &mut Vec<Condition>) -> Result<(), Status> {
    let keys = to_key_range(compare.key, compare.range_end)?;
    let relation = match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => Relation::Equal,
        Ok(CompareResult::Greater) => Relation::Greater,
        Ok(CompareResult::Less) => Relation::Less,
        Ok(CompareResult::NotEqual) => Relation::NotEqual,
        Err(error) => return Err(Status::invalid_argument(error)),
    };

    // An operand for another field than the target counts as a missing one: 0, or an empty value.
    let operand = compare.target_union;
    let number = |field: fn(u64) -> Field, operand: i64| match (u64::try_from(operand), relation) {
        (Ok(operand), _) => Some(Condition::new(keys.clone(), relation, field(operand))),
        // All fields are at least 0, so they are greater than a negative operand.
        (Err(_), Relation::Greater | Relation::NotEqual) => None,
        (Err(_), _) => Some(Condition::new(keys.clone(), Relation::Less, field(0))),
    };

    let condition = match (CompareTarget::try_from(compare.target), operand) {
        (Ok(CompareTarget::Version), Some(TargetUnion::Version(operand))) => {
            number(Field::Version, operand)
        }
        (Ok(CompareTarget::Version), _) => number(Field::Version, 0),
        (Ok(CompareTarget::Create), Some(TargetUnion::CreateRevision(operand))) => {
            number(Field::CreateRevision, operand)
        }
        (Ok(CompareTarget::Create), _) => number(Field::CreateRevision, 0),
        (Ok(CompareTarget::Mod), Some(TargetUnion::ModRevision(operand))) => {
            number(Field::ModRevision, operand)
        }
        (Ok(CompareTarget::Mod), _) => number(Field::ModRevision, 0),
        (Ok(CompareTarget::Lease), Some(TargetUnion::Lease(operand))) => {
            // Unlike the other fields, the id of a lease can be negative.
            let lease = Field::Lease(operand.cast_unsigned());
            match relation {
                Relation::Equal | Relation::NotEqual => {
                    Some(Condition::new(keys.clone(), relation, lease))
                }
                _ => number(Field::Lease, operand),
            }
        }
        (Ok(CompareTarget::Lease), _) => number(Field::Lease, 0),
        (Ok(CompareTarget::Value), operand) => {
            let value = match operand {
                Some(TargetUnion::Value(value)) => value,
                _ => Bytes::new(),
            };
            // For "not equal", also require that the key exists. In etcd, unlike in the store,
            // every comparison with the value of a missing key is false.
            if relation == Relation::NotEqual {
                let exists = Condition::new(keys.clone(), Relation::Greater, Field::Version(0));
                conditions.push(exists);
            }
            Some(Condition::new(keys.clone(), relation, Field::Value(value)))
        }
        (Err(error), _) => return Err(Status::invalid_argument(error)),
    };
    conditions.extend(condition);
    Ok(())
}

/// The keys that a transaction writes, whichever branches are executed.
#[derive(Clone, Default)]
struct WriteSet {
    puts: BTreeSet<Bytes>,
    deleted: RangeSet,
}

impl WriteSet {
    /// Collects the writes of both branches.
    ///
    /// # Errors
    /// If a branch puts a key twice, or puts and deletes it. The two branches of one transaction
    /// may write the same keys.
    fn of_transaction(transaction: &Transaction) -> Result<Self, Status> {
        let mut all = Self::of_branch(&transaction.then)?;
        all.merge(Self::of_branch(&transaction.otherwise)?);
        Ok(all)
    }

    fn of_branch(steps: &[Step]) -> Result<Self, Status> {
        let mut all = Self::default();
        for step in steps {
            let step_writes = match step {
                Step::Put(put) => {
                    let mut step_writes = Self::default();
                    step_writes.puts.insert(put.key.clone());
                    step_writes
                }
                // A delete without an upper bound may come before a put, as in etcd. After a put,
                // the store would change nothing, and the revision before the transaction would be
                // unclear.
                Step::Delete(Delete {
                    keys: keys @ KeyRange::Range(_, None),
                    ..
                }) if !all.has_put_in(keys) => continue,
                Step::Delete(delete) => {
                    let mut step_writes = Self::default();
                    step_writes.deleted.add(&delete.keys);
                    step_writes
                }
                Step::Transaction(nested) => Self::of_transaction(nested)?,
                Step::Get(_) => continue,
            };

            let is_put_again = |key: &Bytes| all.puts.contains(key) || all.deleted.contains(key);
            let is_deleted_again = step_writes.deleted.iter().any(|keys| all.has_put_in(&keys));
            if is_deleted_again || step_writes.puts.iter().any(is_put_again) {
                return Err(DUPLICATE_KEY);
            }
            all.merge(step_writes);
        }
        Ok(all)
    }

    fn has_put_in(&self, keys: &KeyRange) -> bool {
        let Some((from, to)) = keys.bounds() else {
            return false;
        };
        let to = to.map_or(Bound::Unbounded, Bound::Excluded);
        self.puts
            .range::<Bytes, _>((Bound::Included(from), to))
            .next()
            .is_some()
    }

    /// Whether a range may contain a key that is written.
    fn overlaps(&self, keys: &KeyRange) -> bool {
        self.deleted.overlaps(keys) || self.has_put_in(keys)
    }

    fn merge(&mut self, mut other: Self) {
        self.puts.append(&mut other.puts);
        for keys in other.deleted.iter() {
            self.deleted.add(&keys);
        }
    }
}

fn steps_of_both_branches(transaction: &Transaction) -> impl Iterator<Item = &Step> {
    transaction.then.iter().chain(&transaction.otherwise)
}

/// Returns the lowest and the highest revision that the reads request. None if all of them read the
/// latest revision.
fn read_revision_bounds(transaction: &Transaction) -> Option<[Revision; 2]> {
    let of_steps = steps_of_both_branches(transaction).filter_map(|step| match step {
        Step::Get(query) if query.revision != 0 => Some([query.revision; 2]),
        Step::Transaction(nested) => read_revision_bounds(nested),
        _ => None,
    });
    of_steps.reduce(|[a, b], [c, d]| [a.min(c), b.max(d)])
}

/// Whether each read precedes all writes to its range. Then the reads can be done at the revision
/// before the transaction.
fn reads_precede_writes(transaction: &Transaction, earlier_writes: &mut WriteSet) -> bool {
    let come_first = |steps: &[Step], earlier_writes: &mut WriteSet| {
        steps.iter().all(|step| match step {
            Step::Get(query) => query.revision != 0 || !earlier_writes.overlaps(&query.keys),
            Step::Transaction(nested) => reads_precede_writes(nested, earlier_writes),
            Step::Put(put) => {
                earlier_writes.puts.insert(put.key.clone());
                true
            }
            Step::Delete(delete) => {
                earlier_writes.deleted.add(&delete.keys);
                true
            }
        })
    };

    // Check each branch with its own copy of the earlier writes, since only one is executed.
    let mut otherwise = earlier_writes.clone();
    if !come_first(&transaction.then, earlier_writes)
        || !come_first(&transaction.otherwise, &mut otherwise)
    {
        return false;
    }
    earlier_writes.merge(otherwise);
    true
}

/// Replaces the selected reads by counts at the latest revision. Counts have small replies, and
/// need the same permissions.
fn replace_reads_with_counts(transaction: &mut Transaction, is_replaced: &impl Fn(&Query) -> bool) {
    let Transaction {
        then, otherwise, ..
    } = transaction;
    for step in then.iter_mut().chain(otherwise) {
        match step {
            Step::Get(query) if is_replaced(query) => {
                query.count_only = true;
                query.revision = 0;
            }
            Step::Transaction(nested) => replace_reads_with_counts(nested, is_replaced),
            _ => {}
        }
    }
}

/// Collects the reads of the executed branches, with their replies.
fn collect_reads<'a>(
    transaction: &'a Transaction,
    succeeded: bool,
    replies: &'a mut [StepReply],
    reads: &mut Vec<(&'a Query, &'a mut QueryReply)>,
) {
    let branch = if succeeded {
        &transaction.then
    } else {
        &transaction.otherwise
    };
    for (step, reply) in branch.iter().zip(replies) {
        match (step, reply) {
            (Step::Get(query), StepReply::Got(read_result)) => reads.push((query, read_result)),
            (Step::Transaction(nested), StepReply::Transaction { succeeded, steps }) => {
                collect_reads(nested, *succeeded, steps, reads);
            }
            _ => {}
        }
    }
}

fn has_changes(replies: &[StepReply]) -> bool {
    replies.iter().any(|reply| match reply {
        StepReply::Put { .. } => true,
        StepReply::Deleted { count, .. } => *count > 0,
        StepReply::Got(_) => false,
        StepReply::Transaction { steps, .. } => has_changes(steps),
    })
}

fn txn_response(header: Option<ResponseHeader>, reply: TransactionReply) -> TxnResponse {
    // The steps before the first change have the revision before the transaction.
    let mut revision = reply.revision - u64::from(has_changes(&reply.steps));
    TxnResponse {
        header,
        succeeded: reply.succeeded,
        responses: step_responses(reply.steps, &mut revision, reply.revision),
    }
}

/// Converts the replies of steps to etcd's responses. `revision` starts as the revision before the
/// steps, and becomes `after` with the first change.
fn step_responses(
    replies: Vec<StepReply>,
    revision: &mut Revision,
    after: Revision,
) -> Vec<ResponseOp> {
    let response = |reply: StepReply| {
        // Advance the revision at a step that changes something. For a nested transaction, its own
        // steps do that, because it may read before it writes.
        if has_changes(std::slice::from_ref(&reply))
            && !matches!(reply, StepReply::Transaction { .. })
        {
            *revision = after;
        }

        let header = Some(ResponseHeader {
            revision: revision.cast_signed(),
            ..ResponseHeader::default()
        });
        let response = match reply {
            StepReply::Put { previous } => Response::ResponsePut(PutResponse {
                header,
                prev_kv: previous.map(to_etcd_key_value),
            }),
            StepReply::Deleted { count, previous } => {
                Response::ResponseDeleteRange(DeleteRangeResponse {
                    header,
                    deleted: count.cast_signed(),
                    prev_kvs: previous.into_iter().map(to_etcd_key_value).collect(),
                })
            }
            StepReply::Got(read_result) => {
                Response::ResponseRange(range_response(header, read_result))
            }
            StepReply::Transaction { succeeded, steps } => Response::ResponseTxn(TxnResponse {
                // etcd leaves the header of a nested transaction empty.
                header: Some(ResponseHeader::default()),
                succeeded,
                responses: step_responses(steps, revision, after),
            }),
        };
        ResponseOp {
            response: Some(response),
        }
    };
    replies.into_iter().map(response).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_operations_count_towards_the_limit_also_when_nested() {
        // Empty elements of `compare`, and of `success`.
        for field in [b"\x0a\0", b"\x12\0"] {
            assert_eq!(
                check_operation_count(&field.repeat(TOTAL_OPERATIONS_MAX)),
                Ok(())
            );
            let too_many = field.repeat(TOTAL_OPERATIONS_MAX + 1);
            assert_eq!(check_operation_count(&too_many), Err(TOO_MANY_OPERATIONS));
            // The same elements also count inside a nested transaction.
            let mut nested = Vec::new();
            for tag in [4, 3] {
                let inner = if tag == 4 { &too_many } else { &nested };
                let mut outer = vec![tag << 3 | 2];
                prost::encoding::encode_varint(inner.len() as u64, &mut outer);
                outer.extend_from_slice(inner);
                nested = outer;
            }
            assert_eq!(
                check_operation_count(&nested),
                Err(TOO_MANY_NESTED_OPERATIONS)
            );
        }
    }
}
