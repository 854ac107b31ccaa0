//! Client quotas: limits on the memory and the concurrent requests of each connection and user.
//! `docs/reference/limits.md` lists the limits.
//!
//! A request holds memory from the budget `requests` until its response is sent. While that budget
//! is exhausted, the connection is not read. A large reply takes memory from the budget `replies`
//! once it exists. If that fails, the client gets an error and retries its request.
//!
//! The number of requests in progress is limited too. All connections share a thread, and a user
//! who sends requests without a pause would otherwise keep it busy for seconds.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use raft_node_protocol::access::has_limited_share;
use raft_node_protocol::budget::{self, Account, Budget, Budgets};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The size of the memory budget `requests`, which covers all requests in progress.
const REQUEST_BUDGET_BYTES: usize = 128 << 20;
/// The size of the memory budget `replies`, which covers the large replies that are not sent yet.
const REPLY_BUDGET_BYTES: usize = 256 << 20;
/// The maximum number of requests in progress for one user. A single in-process connection may use
/// all of them, because it serves many clients.
pub(super) const USER_REQUESTS_MAX: usize = 4096;
/// The maximum number of requests in progress on one network connection. It is below the user's
/// limit, so that a stalled client does not block the user's other connections.
pub(super) const SOCKET_REQUESTS_MAX: usize = USER_REQUESTS_MAX / 4;
/// About how much memory a request takes in addition to its content, with a small reply.
const REQUEST_OVERHEAD_BYTES: usize = 1024;
/// The size up to which a reply takes no memory from the budget `replies`.
const SMALL_REPLY_BYTES: usize = REQUEST_OVERHEAD_BYTES / 2;

/// The limits that all connections share.
#[derive(Debug)]
pub(super) struct NodeQuota {
    requests: Arc<Budget>,
    replies: Arc<Budget>,
    /// The users with open connections.
    users: Mutex<BTreeMap<Bytes, UserQuota>>,
}

#[derive(Debug)]
struct UserQuota {
    connections: usize,
    /// The user's free slots for requests in progress. `None` if the user has no limit.
    slots: Option<Arc<Semaphore>>,
}

impl NodeQuota {
    /// Creates the node's quotas.
    pub(super) fn new(budgets: &Budgets) -> Self {
        Self {
            requests: budgets.add("requests", REQUEST_BUDGET_BYTES),
            replies: budgets.add("replies", REPLY_BUDGET_BYTES),
            users: Mutex::default(),
        }
    }

    /// Locks the table of users. The lock is never poisoned, because no holder panics.
    fn users(&self) -> MutexGuard<'_, BTreeMap<Bytes, UserQuota>> {
        self.users.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The limits of one connection.
#[derive(Debug)]
pub(super) struct ConnectionQuota {
    node_quota: Arc<NodeQuota>,
    user: Bytes,
    requests: Account,
    replies: Account,
    /// The connection's free slots for requests in progress.
    slots: Arc<Semaphore>,
    user_slots: Option<Arc<Semaphore>>,
}

impl ConnectionQuota {
    /// Creates the limits of a new connection, which may have `requests_max` requests in progress.
    pub(super) fn open(node_quota: Arc<NodeQuota>, user: Bytes, requests_max: usize) -> Self {
        let mut users = node_quota.users();
        let user_quota = users.entry(user.clone()).or_insert_with(|| UserQuota {
            connections: 0,
            slots: has_limited_share(&user).then(|| Arc::new(Semaphore::new(USER_REQUESTS_MAX))),
        });
        user_quota.connections += 1;
        let user_slots = user_quota.slots.clone();
        drop(users);

        Self {
            requests: Account::new(&node_quota.requests).for_user(user.clone()),
            replies: Account::new(&node_quota.replies).for_user(user.clone()),
            slots: Arc::new(Semaphore::new(requests_max)),
            user_slots,
            node_quota,
            user,
        }
    }

    /// Takes the permit for a request of `request_bytes`. Returns `None` if the connection or its
    /// user has reached a limit.
    pub(super) fn try_take(&self, request_bytes: usize) -> Option<Permit> {
        let slot = self.slots.clone().try_acquire_owned().ok()?;
        let user_slot = match &self.user_slots {
            Some(slots) => Some(slots.clone().try_acquire_owned().ok()?),
            None => None,
        };
        let memory = self
            .requests
            .try_take(request_bytes + REQUEST_OVERHEAD_BYTES)?;
        Some(self.permit(slot, user_slot, memory))
    }

    /// Like [`try_take`](Self::try_take), but waits until enough responses have been sent. The
    /// caller must first submit all earlier requests to the node loop, or it waits for them
    /// forever.
    pub(super) async fn take(&self, request_bytes: usize) -> Permit {
        let acquire = async |slots: Arc<Semaphore>| {
            slots
                .acquire_owned()
                .await
                .expect("the semaphore is never closed")
        };

        let slot = acquire(self.slots.clone()).await;
        let memory = self
            .requests
            .take(request_bytes + REQUEST_OVERHEAD_BYTES)
            .await;
        // Take the user's slot last, because the user's other connections need these slots too.
        let user_slot = match &self.user_slots {
            Some(slots) => Some(acquire(slots.clone()).await),
            None => None,
        };
        self.permit(slot, user_slot, memory)
    }

    fn permit(
        &self,
        slot: OwnedSemaphorePermit,
        user_slot: Option<OwnedSemaphorePermit>,
        request: budget::Permit,
    ) -> Permit {
        Permit {
            _slots: (slot, user_slot),
            _request: request,
            reply: ReplyMemory::Small(self.replies.clone()),
        }
    }

    /// Takes the memory for responses that are forwarded from another member. Returns `None` if the
    /// user has reached its limit.
    pub(super) fn try_take_forwarding_memory(&self, bytes: usize) -> Option<budget::Permit> {
        self.replies.try_take(bytes)
    }

    /// Whether no request is in progress. `requests_max` is the limit that the connection was
    /// opened with.
    pub(super) fn is_idle(&self, requests_max: usize) -> bool {
        self.slots.available_permits() == requests_max
    }
}

impl Drop for ConnectionQuota {
    fn drop(&mut self) {
        let mut users = self.node_quota.users();
        if let Some(user_quota) = users.get_mut(&self.user) {
            user_quota.connections -= 1;
            // Remove the entry, or the map would grow with every user that ever connected.
            if user_quota.connections == 0 {
                users.remove(&self.user);
            }
        }
    }
}

/// A request's share of the quotas. It is dropped, and so released, when the response is sent.
#[derive(Debug)]
pub struct Permit {
    _slots: (OwnedSemaphorePermit, Option<OwnedSemaphorePermit>),
    _request: budget::Permit,
    reply: ReplyMemory,
}

/// The memory that is reserved for a reply.
#[derive(Debug)]
enum ReplyMemory {
    /// No memory is reserved yet. A large reply would take it from this account.
    Small(Account),
    Large(budget::Permit),
}

impl Permit {
    /// Reserves memory for a reply of `reply_bytes`. Returns false if the budget is exhausted.
    pub(super) fn try_reserve_reply(&mut self, reply_bytes: usize) -> bool {
        let larger = match &self.reply {
            ReplyMemory::Small(_) if reply_bytes <= SMALL_REPLY_BYTES => return true,
            ReplyMemory::Large(held) if held.covers(reply_bytes) => return true,
            ReplyMemory::Small(account) => account.try_take(reply_bytes),
            ReplyMemory::Large(held) => held.account().try_take(reply_bytes),
        };

        let Some(larger) = larger else { return false };
        self.reply = ReplyMemory::Large(larger);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn quota() -> Arc<NodeQuota> {
        Arc::new(NodeQuota::new(&Budgets::default()))
    }

    fn connect(node_quota: &Arc<NodeQuota>, user: &'static str) -> ConnectionQuota {
        ConnectionQuota::open(node_quota.clone(), user.into(), SOCKET_REQUESTS_MAX)
    }

    fn take_all(connection: &ConnectionQuota, bytes: usize) -> Vec<Permit> {
        std::iter::from_fn(|| connection.try_take(bytes)).collect()
    }

    /// Without this limit, one user could keep the thread of all connections busy for seconds.
    #[test]
    fn a_user_has_a_limited_number_of_requests_in_progress() {
        let node_quota = quota();
        let eve: Vec<_> = (0..5).map(|_| connect(&node_quota, "eve")).collect();

        let mut permits: Vec<_> = eve.iter().map(|eve| take_all(eve, 0)).collect();

        let counts: Vec<usize> = permits.iter().map(Vec::len).collect();
        assert_eq!(counts, [1024, 1024, 1024, 1024, 0]);
        assert!(connect(&node_quota, "web").try_take(0).is_some());
        permits[0].pop();
        assert!(eve[4].try_take(0).is_some());

        // Clients without TLS have no user, so the limit per user does not apply.
        let clients: Vec<_> = (0..5).map(|_| connect(&node_quota, "")).collect();
        let permits: Vec<_> = clients.iter().map(|client| take_all(client, 0)).collect();
        assert!(permits.iter().all(|permits| permits.len() == 1024));
    }

    /// Clients that do not read large replies must neither exhaust the memory nor block other
    /// users.
    #[test]
    fn unread_replies_block_only_large_replies_of_the_same_user() {
        let node_quota = quota();
        let (eve, web) = (connect(&node_quota, "eve"), connect(&node_quota, "web"));
        let mut unread = take_all(&eve, 0);

        unread.retain_mut(|permit| permit.try_reserve_reply(1 << 20));

        assert_eq!(unread.len(), 127);
        assert!(
            unread[0].try_reserve_reply(1 << 20),
            "it has this memory already"
        );
        assert!(eve.try_take(1 << 20).unwrap().try_reserve_reply(100));
        assert!(web.try_take(1 << 20).unwrap().try_reserve_reply(1 << 20));
    }

    #[tokio::test]
    async fn connection_at_memory_limit_waits_until_a_permit_is_released() {
        let node_quota = quota();
        let quota = Arc::new(connect(&node_quota, ""));
        let mut in_progress = take_all(&quota, 2 << 20);
        assert_eq!(in_progress.len(), 31);
        assert!(connect(&node_quota, "").try_take(2 << 20).is_some());

        let waiting = tokio::spawn(async move { quota.take(2 << 20).await });
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished());

        in_progress.pop();
        waiting.await.unwrap();
    }
}
