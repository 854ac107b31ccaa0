//! Reads and writes more keys than fit into one reply, or into one branch of a transaction.

use raft_kv_client::api::{STEPS_MAX, Step, Transaction};
use raft_kv_client::{Listed, Range};

use crate::failure::Failure;

/// The number of keys in each step of a deletion that is split. Every cluster version accepts twice
/// as many, which leaves a margin for keys that other clients add meanwhile.
pub(crate) const DELETION_STEP_KEYS: usize = raft_kv_api::deleted_max(1) / 2;

/// Reads a key range page by page. All pages are from one revision.
pub(crate) struct RangePages {
    /// The part of the range that is not read yet. `None` after the last page.
    unread_range: Option<Range>,
}

impl RangePages {
    pub(crate) fn new(range: Range) -> RangePages {
        RangePages {
            unread_range: Some(range),
        }
    }

    /// Reads the next page of keys. Returns `None` after the last page.
    pub(crate) async fn next_page(&mut self) -> Result<Option<Listed>, Failure> {
        let Some(range) = self.unread_range.take() else {
            return Ok(None);
        };

        let (page, rest) = range.first_page().await?;
        self.unread_range = rest;
        Ok(Some(page))
    }
}

/// Groups `steps` into nested transactions, because a branch may have at most [`STEPS_MAX`] steps.
pub(crate) fn nest_in_transactions(steps: &[Step]) -> impl Iterator<Item = Step> {
    steps.chunks(STEPS_MAX).map(|group| {
        Step::Transaction(Transaction {
            then: group.to_vec(),
            ..Transaction::default()
        })
    })
}
