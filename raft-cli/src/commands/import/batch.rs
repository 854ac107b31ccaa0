//! The requests of an import. Each is one transaction, with one step for each key of a batch.

use bytes::Bytes;
use raft_kv_client::api::{
    Condition, Field, KeyRange, Put, Relation, Revision, STEPS_MAX, Step, StepReply, Transaction,
};
use raft_kv_client::{Client, ReadError};

use crate::failure::{Exit, Failure};
use crate::paging_and_batching::nest_in_transactions;

/// The maximum number of keys in a batch. With this many, [`compare_with_cluster`] stays within a
/// node's limits on the parts of a transaction, and on the large values that it compares.
const BATCH_KEYS_MAX: usize = 6 * STEPS_MAX;
/// The most bytes of keys and values in a request, unless it has only one key.
const BATCH_BYTES_MAX: usize = 1 << 20;

/// A key, and the value to import for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct KeyValuePair {
    pub(super) key: Bytes,
    pub(super) value: Bytes,
}

impl KeyValuePair {
    /// The most bytes that this pair adds to a request. [`compare_with_cluster`] names the key
    /// three times.
    pub(super) fn request_bytes(&self) -> usize {
        3 * self.key.len() + self.value.len()
    }
}

/// Whether a batch may have this number of keys and of [bytes](KeyValuePair::request_bytes).
pub(super) fn fits_in_request(keys: usize, bytes: usize) -> bool {
    keys == 1 || keys <= BATCH_KEYS_MAX && bytes <= BATCH_BYTES_MAX
}

/// How a key in the cluster compares with the value to import.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyState {
    Missing,
    Same,
    /// The key has another value, or a lease that will delete it.
    Different,
}

/// Compares each pair with the key in the cluster. Sends the values as conditions, because the
/// stored values may be too large for one reply.
pub(super) async fn compare_with_cluster(
    client: &Client,
    pairs: &[KeyValuePair],
) -> Result<Vec<KeyState>, Failure> {
    // First check whether the whole key range is empty. That is usual, and one count costs far less
    // than a step for each key.
    if is_range_empty(client, pairs).await? {
        return Ok(vec![KeyState::Missing; pairs.len()]);
    }

    let step = |pair: &KeyValuePair| {
        let is_missing = Transaction {
            conditions: vec![Condition::absent(pair.key.clone())],
            ..Transaction::default()
        };
        Step::Transaction(Transaction {
            conditions: vec![
                Condition::value(pair.key.clone(), pair.value.clone()),
                Condition::new(pair.key.clone(), Relation::Equal, Field::Lease(0)),
            ],
            then: Vec::new(),
            otherwise: vec![Step::Transaction(is_missing)],
        })
    };
    let replies = execute_steps(client, pairs.iter().map(step).collect()).await?;

    let state = |reply: &StepReply| match reply {
        reply if has_succeeded(reply) => KeyState::Same,
        StepReply::Transaction { steps, .. } if steps.iter().any(has_succeeded) => {
            KeyState::Missing
        }
        _ => KeyState::Different,
    };
    Ok(replies.iter().map(state).collect())
}

/// Whether the cluster is known to have no key from the lowest of the pairs to the highest.
async fn is_range_empty(client: &Client, pairs: &[KeyValuePair]) -> Result<bool, Failure> {
    let keys = || pairs.iter().map(|pair| &pair.key);
    let (Some(lowest), Some(highest)) = (keys().min(), keys().max()) else {
        return Ok(true);
    };

    let end = [highest, &b"\0"[..]].concat();
    let range = client.range(KeyRange::Range(lowest.clone(), Some(end.into())));
    match range.count_only().await {
        Ok(listed) => Ok(listed.count == 0),
        // Treat a rejected count as "unknown": the user may lack permission for the keys in
        // between.
        Err(ReadError::Rejected(_)) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Writes the keys that do not exist. Returns the pairs whose keys already exist.
pub(super) async fn put_if_absent(
    client: &Client,
    pairs: &[KeyValuePair],
) -> Result<Vec<KeyValuePair>, Failure> {
    let step = |pair: &KeyValuePair| {
        Step::Transaction(Transaction {
            conditions: vec![Condition::absent(pair.key.clone())],
            then: vec![put_step(pair.clone())],
            otherwise: Vec::new(),
        })
    };
    let replies = execute_steps(client, pairs.iter().map(step).collect()).await?;

    Ok(pairs
        .iter()
        .zip(&replies)
        .filter(|(_, reply)| !has_succeeded(reply))
        .map(|(pair, _)| pair.clone())
        .collect())
}

/// Puts all pairs in one transaction. Returns its revision, or None if there are no pairs.
pub(super) async fn put(
    client: &Client,
    pairs: Vec<KeyValuePair>,
) -> Result<Option<Revision>, Failure> {
    if pairs.is_empty() {
        return Ok(None);
    }

    let steps: Vec<Step> = pairs.into_iter().map(put_step).collect();
    let mut transaction = client.transaction();
    for group in nest_in_transactions(&steps) {
        transaction = transaction.then(group);
    }
    Ok(Some(transaction.await?.revision))
}

fn put_step(pair: KeyValuePair) -> Step {
    Step::Put(Put::new(pair.key, pair.value))
}

fn has_succeeded(reply: &StepReply) -> bool {
    matches!(reply, StepReply::Transaction { succeeded, .. } if *succeeded)
}

/// Executes steps in one transaction. Returns one reply for each.
async fn execute_steps(client: &Client, steps: Vec<Step>) -> Result<Vec<StepReply>, Failure> {
    if steps.is_empty() {
        return Ok(Vec::new());
    }

    let mut transaction = client.transaction();
    for group in nest_in_transactions(&steps) {
        transaction = transaction.then(group);
    }

    let mut replies = Vec::with_capacity(steps.len());
    for group in transaction.await?.steps {
        if let StepReply::Transaction { steps, .. } = group {
            replies.extend(steps);
        }
    }

    if replies.len() != steps.len() {
        let message = "the reply of the node does not fit the request";
        return Err(Failure::new(Exit::Other, message));
    }
    Ok(replies)
}
