//! Memory budgets for the clients of the etcd API. `docs/reference/limits.md` lists them.
//!
//! A request that finds no memory while it arrives is rejected. If it waited, its data would fill
//! the flow-control window that the connection's other requests need. For a similar reason, a
//! stream's messages are always read: the HTTP/2 library closes the whole connection when thousands
//! of them are waiting.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use raft_node_protocol::budget::{Account, Budget, Budgets, Permit};
use tokio::time::sleep;

/// About how much memory an open request takes, with a small message and a small response.
pub(crate) const OPEN_REQUEST_MEMORY_BYTES: usize = 8 << 10;
/// About how much memory an open stream takes, with its task and one watch.
pub(crate) const OPEN_STREAM_MEMORY_BYTES: usize = 28 << 10;

/// How often a connection is checked for a stall.
const STALL_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The bytes that a client must read between two checks to count as slow, and not as stalled.
/// HTTP/2 pings alone are much less.
const READ_BYTES_PER_STALL_CHECK_MIN: u64 = 16 << 10;

/// The node-wide memory budgets of the etcd API.
#[derive(Clone, Debug)]
pub struct EtcdBudgets {
    requests: Arc<Budget>,
    replies: Arc<Budget>,
    /// Only saves work, so nothing waits for it. Large lists would crowd others out of `replies`.
    lists: Arc<Budget>,
    streams: Arc<Budget>,
}

impl EtcdBudgets {
    /// Registers the budgets of the etcd API with those of a node.
    pub fn new(node: &Budgets) -> Self {
        Self {
            requests: node.add("etcd_requests", 512 << 20),
            replies: node.add("etcd_replies", 256 << 20),
            lists: node.add("etcd_lists", 128 << 20),
            streams: node.add("etcd_streams", 1 << 30),
        }
    }
}

/// The memory accounts of one connection, one for each budget.
pub(crate) struct ConnectionAccounts {
    pub(crate) requests: Account,
    pub(crate) replies: Account,
    pub(crate) lists: Account,
    pub(crate) streams: Account,
    pub(crate) unread: Arc<UnreadMessageCounter>,
}

impl ConnectionAccounts {
    pub(crate) fn new(budgets: &EtcdBudgets) -> Self {
        Self {
            requests: Account::new(&budgets.requests),
            replies: Account::new(&budgets.replies),
            lists: Account::new(&budgets.lists),
            streams: Account::new(&budgets.streams),
            unread: Arc::default(),
        }
    }
}

/// Counts the large messages of a connection, to notice when its client has stalled.
#[derive(Debug, Default)]
pub(crate) struct UnreadMessageCounter {
    queued_count: AtomicU64,
    finished_count: AtomicU64,
}

impl UnreadMessageCounter {
    /// Waits until the client has stalled: a large message stayed unread from one check to the
    /// next, and the client read almost nothing. `written` counts the bytes written to the socket.
    pub(crate) async fn wait_until_stalled(&self, written: &AtomicU64) {
        loop {
            let (queued, finished) = (
                self.queued_count.load(Relaxed),
                self.finished_count.load(Relaxed),
            );
            let written_before = written.load(Relaxed);
            sleep(STALL_CHECK_INTERVAL).await;

            let is_waiting = queued > finished && self.finished_count.load(Relaxed) == finished;
            if is_waiting && written.load(Relaxed) - written_before < READ_BYTES_PER_STALL_CHECK_MIN
            {
                return;
            }
        }
    }
}

/// A guard that counts a large message as unread until it is dropped.
pub(crate) struct UnreadMessageGuard(Arc<UnreadMessageCounter>);

impl Drop for UnreadMessageGuard {
    fn drop(&mut self) {
        self.0.finished_count.fetch_add(1, Relaxed);
    }
}

/// The account from which the large messages for a client reserve their memory.
#[derive(Clone)]
pub(crate) struct MessageMemory {
    pub(crate) account: Account,
    pub(crate) unread: Arc<UnreadMessageCounter>,
}

impl MessageMemory {
    pub(crate) fn try_reserve(&self, bytes: usize) -> Option<Reservation> {
        let permit = self.account.try_take(bytes)?;
        let unread = self.unread.clone();
        Some(Reservation { permit, unread })
    }

    pub(crate) fn try_reserve_spare(&self, bytes: usize) -> Option<Reservation> {
        let permit = self.account.try_take_spare(bytes)?;
        let unread = self.unread.clone();
        Some(Reservation { permit, unread })
    }

    pub(crate) async fn reserve(&self, bytes: usize) -> Reservation {
        let permit = self.account.take(bytes).await;
        let unread = self.unread.clone();
        Reservation { permit, unread }
    }

    /// Counts a large message as unread, without reserving memory for it.
    pub(crate) fn count_unread(&self) -> UnreadMessageGuard {
        self.unread.queued_count.fetch_add(1, Relaxed);
        UnreadMessageGuard(self.unread.clone())
    }
}

/// The memory reserved for a large message.
pub(crate) struct Reservation {
    permit: Permit,
    unread: Arc<UnreadMessageCounter>,
}

impl Reservation {
    pub(crate) fn covers(&self, bytes: usize) -> bool {
        self.permit.covers(bytes)
    }

    /// Attaches the reservation to a message, so that it lasts until the whole message is sent.
    pub(crate) fn attach_to(self, message: Bytes) -> Bytes {
        self.unread.queued_count.fetch_add(1, Relaxed);
        with_guard(message, (self.permit, UnreadMessageGuard(self.unread)))
    }
}

/// Attaches the guard `held` to `data`, so that it lives until the data is sent or dropped.
pub(crate) fn with_guard(data: Bytes, held: impl Send + 'static) -> Bytes {
    struct GuardedBytes<T>(Bytes, T);

    impl<T> AsRef<[u8]> for GuardedBytes<T> {
        fn as_ref(&self) -> &[u8] {
            &self.0
        }
    }

    Bytes::from_owner(GuardedBytes(data, held))
}

#[cfg(test)]
pub(crate) mod tests {
    use tokio::time::timeout;

    use super::*;

    pub(crate) fn reply_memory() -> MessageMemory {
        let accounts = ConnectionAccounts::new(&EtcdBudgets::new(&Budgets::default()));
        MessageMemory {
            account: accounts.replies,
            unread: accounts.unread,
        }
    }

    /// Whether a client that reads `rate` bytes per second is detected as stalled.
    async fn is_detected_as_stalled(memory: &MessageMemory, rate: u64) -> bool {
        let written = AtomicU64::new(0);
        let reading = async {
            loop {
                sleep(Duration::from_secs(1)).await;
                written.fetch_add(rate, Relaxed);
            }
        };

        tokio::select! {
            stalled = timeout(
                10 * STALL_CHECK_INTERVAL,
                memory.unread.wait_until_stalled(&written),
            ) => stalled.is_ok(),
            () = reading => unreachable!(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn client_stalls_only_if_it_barely_reads_a_large_message() {
        let memory = reply_memory();
        assert!(
            !is_detected_as_stalled(&memory, 0).await,
            "an idle client has not stalled"
        );

        let message = memory.reserve(1 << 20).await.attach_to(Bytes::new());
        assert!(
            !is_detected_as_stalled(&memory, 1000).await,
            "a slow client has not stalled"
        );
        assert!(
            is_detected_as_stalled(&memory, 17).await,
            "a client that only reads pings has stalled"
        );

        drop(message);
        assert!(!is_detected_as_stalled(&memory, 0).await);
    }
}
