//! Finds out whether a change can be undone.
//!
//! The history has a limit, so a large change can push out the revision before it. Nodes discard
//! history in the background, and a read right after the change may still succeed. So a command
//! compares sizes before it writes, and suggests `revert` only if the change fits.

use std::time::Duration;

use raft_kv_api::{KEY_BYTES_MAX, KeyRange, Revision, RevisionError, VALUE_BYTES_MAX};
use raft_kv_client::{ReadError, raw};
use tokio::time::timeout;

use crate::commands::leader::wait_for_leader;
use crate::context::Context;
use crate::failure::Failure;
use crate::output::print_note;

/// The most bytes that the history needs for a key-value, besides its key and its value.
const HISTORY_OVERHEAD_BYTES: usize = 256;

/// The most bytes that an old or a new key-value takes in the history. An index repeats the key.
pub(crate) fn history_bytes(key_bytes: usize, value_bytes: usize) -> u64 {
    (2 * key_bytes + value_bytes + HISTORY_OVERHEAD_BYTES) as u64
}

/// How many bytes the history can take before a member may discard the current revision.
pub(crate) struct HistoryCapacity {
    pub(crate) bytes: u64,
    /// The size of all data. None if it is hidden from this user.
    state_bytes: Option<u64>,
}

impl HistoryCapacity {
    pub(crate) async fn read(context: &mut Context) -> Result<HistoryCapacity, Failure> {
        context.restart_deadline();
        let overview = wait_for_leader(context).await?;

        let members = overview.members.iter();
        let stores = members.filter_map(|member| member.status.as_ref().ok()?.store);
        let state_bytes = overview.leader().map(|leader| leader.state_bytes);
        Ok(HistoryCapacity {
            bytes: stores.map(|store| store.undo_bytes_max).min().unwrap_or(0),
            state_bytes: state_bytes.filter(|bytes| *bytes > 0),
        })
    }

    /// Returns an upper bound on the [history bytes](history_bytes) of `count` stored keys. The
    /// bound is usually below the capacity, so that there is no need to read their values.
    pub(crate) fn history_bytes_upper_bound(&self, count: u64) -> u64 {
        let largest = count.saturating_mul(history_bytes(KEY_BYTES_MAX, VALUE_BYTES_MAX));
        self.state_bytes
            .map_or(largest, |bytes| largest.min(bytes.saturating_mul(2)))
    }

    /// Returns whether a change of `bytes` fits into the history. Otherwise prints a warning.
    pub(crate) fn change_fits_or_warn(&self, bytes: u64) -> bool {
        if bytes > self.bytes {
            print_note(
                "this change may be too large for the history (--history-max); then only an export or a backup can undo it",
            );
        }
        bytes <= self.bytes
    }

    /// Returns whether a change is known to fit into the history, and otherwise prints a warning.
    /// `measure` may have to read gigabytes, only for a warning. So it gets one time limit for all
    /// its requests together.
    pub(crate) async fn measure_change_or_warn(
        &self,
        time_limit: Duration,
        measure: impl Future<Output = Result<u64, Failure>>,
    ) -> bool {
        let reason = match timeout(time_limit, measure).await {
            Ok(Ok(bytes)) => return self.change_fits_or_warn(bytes),
            // Only warn if measuring fails: a missing read permission or a corrupt value must not
            // prevent the change.
            Ok(Err(failure)) => failure.message,
            Err(_) => "that takes longer than --timeout".to_owned(),
        };

        print_note(format_args!("cannot measure this change: {reason}"));
        self.change_fits_or_warn(u64::MAX)
    }
}

/// Whether the cluster reports a revision as compacted. Other clients may have compacted it
/// meanwhile.
pub(crate) async fn is_compacted(context: &Context, revision: Revision) -> bool {
    let client = context.client().timeout(context.status_timeout());
    let read = client.range(raw::NO_KEYS).at(revision).await;
    matches!(
        read,
        Err(ReadError::Revision(RevisionError::Compacted { .. }))
    )
}

/// Formats the `revert` command line that restores `keys` to the revision `to`.
pub(crate) fn revert_command(context: &Context, keys: &KeyRange, to: Revision) -> String {
    context.suggested_command("revert", keys, &format!("--to {to}"))
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    #[tokio::test]
    async fn change_counts_as_not_undoable_if_measuring_it_times_out() {
        let capacity = HistoryCapacity {
            bytes: 10,
            state_bytes: None,
        };

        assert!(
            capacity
                .measure_change_or_warn(Duration::ZERO, ready(Ok(10)))
                .await
        );
        assert!(
            !capacity
                .measure_change_or_warn(Duration::ZERO, pending())
                .await
        );
    }
}
