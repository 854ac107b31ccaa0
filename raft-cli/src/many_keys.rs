//! Reads and writes more keys than fit into one reply, or into one branch of a transaction.

use raft_kv_client::Range;
use raft_kv_client::api::{KeyRange, KeyValue, STEPS_MAX, Step, Transaction};

use crate::failure::Failure;

/// The keys of a range that are not read yet.
pub(crate) struct Pages {
    /// None after the last page.
    rest: Option<KeyRange>,
}

impl Pages {
    pub(crate) fn new(keys: KeyRange) -> Pages {
        Pages { rest: Some(keys) }
    }

    /// Reads the next keys in byte order, with the request that `request` makes for the rest of the
    /// range. Returns None after the last page.
    pub(crate) async fn next(
        &mut self,
        request: impl FnOnce(KeyRange) -> Range,
    ) -> Result<Option<Vec<KeyValue>>, Failure> {
        let Some(rest) = self.rest.take() else {
            return Ok(None);
        };

        let page = request(rest.clone()).await?;
        let last = page.kvs.last().filter(|_| page.more);
        self.rest = last.map(|last| rest.after(&last.key, false));
        Ok(Some(page.kvs))
    }
}

/// Groups steps into nested transactions, because a branch has only a few steps.
pub(crate) fn grouped(steps: &[Step]) -> impl Iterator<Item = Step> {
    steps.chunks(STEPS_MAX).map(|group| {
        Step::Transaction(Transaction {
            then: group.to_vec(),
            ..Transaction::default()
        })
    })
}
