//! Limits the memory for requests in progress and their responses, and the connections of a user.
//!
//! Each connection has its own limit. When it is reached, the connection is not read until
//! responses have been sent, so a client that does not read its responses only blocks itself. There
//! is also a common limit for all connections. Above it, requests are refused as busy at once.
//! Nobody gets more of it than is left for others, and the same is true for connections.
//!
//! The number of requests in progress is limited too, for each connection and for each user.
//! Further ones wait in their connection. All connections share a thread, so without this, a user
//! who sends requests without a pause would keep it busy for seconds.
//!
//! Every response, also a refusal, holds a permit for its part of the limits until it is sent. The
//! permit of a range read includes the largest possible reply, and is taken before the reply is
//! created. Other large replies share their memory with the state, but keep values that were
//! overwritten. So their permit grows when the reply exists, and the client gets an error if there
//! is no room.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use raft_node_protocol::access::{has_limited_share, is_fair};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Common limit for all connections, in bytes.
const BYTES_MAX: usize = 256 << 20;
/// Limit for one connection, in bytes.
const CONNECTION_BYTES_MAX: u32 = 32 << 20;
/// The most requests of one connection that are in progress.
const CONNECTION_REQUESTS_MAX: u32 = 1024;
/// The most requests of all connections of a user that are in progress.
const USER_REQUESTS_MAX: usize = 4096;
/// About how much memory each request and its response take in addition to their content.
const OVERHEAD_BYTES: usize = 512;
/// This part of the common limit stays free when permits grow. So clients that do not read large
/// replies cannot stop all requests.
const FREE_PART: usize = 4;

/// The common limit of all connections.
#[derive(Debug)]
pub(super) struct Quota {
    bytes: AtomicUsize,
    bytes_max: usize,
    connections_max: usize,
    users: Mutex<Users>,
}

/// The users with open connections.
#[derive(Debug, Default)]
struct Users {
    connections: usize,
    map: BTreeMap<Bytes, OfUser>,
}

#[derive(Debug)]
struct OfUser {
    connections: usize,
    in_progress: Arc<InProgress>,
    /// The number of further requests that may be in progress.
    requests: Arc<Semaphore>,
}

/// The size of the requests of a user that are in progress.
#[derive(Debug)]
struct InProgress {
    user: Bytes,
    bytes: AtomicUsize,
}

impl OfUser {
    fn new(user: Bytes) -> Self {
        let requests_max = if has_limited_share(&user) {
            USER_REQUESTS_MAX
        } else {
            Semaphore::MAX_PERMITS
        };
        Self {
            connections: 0,
            in_progress: Arc::new(InProgress {
                user,
                bytes: AtomicUsize::new(0),
            }),
            requests: Arc::new(Semaphore::new(requests_max)),
        }
    }
}

impl Quota {
    /// `connections_max` is the limit on the connections of all clients.
    pub(super) fn new(connections_max: usize) -> Self {
        Self {
            bytes: AtomicUsize::new(0),
            bytes_max: BYTES_MAX,
            connections_max,
            users: Mutex::default(),
        }
    }

    /// Takes a permit for a user. None if less than `free` bytes would be left.
    fn take(
        self: &Arc<Self>,
        own: &Arc<InProgress>,
        bytes: usize,
        free: usize,
    ) -> Option<CommonPermit> {
        let all = self.bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let own_before = own.bytes.fetch_add(bytes, Ordering::Relaxed);
        // Create the permit first: dropping it gives the bytes back if they were too many.
        let permit = CommonPermit {
            of: self.clone(),
            own: own.clone(),
            bytes,
        };

        let left = self.bytes_max.checked_sub(all)?.checked_sub(free)?;
        is_fair(&own.user, own_before, left).then_some(permit)
    }

    /// Never poisoned, because no code panics while it holds the lock.
    fn users(&self) -> MutexGuard<'_, Users> {
        self.users.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A permit for bytes of the common limit. It is given back when dropped.
#[derive(Debug)]
struct CommonPermit {
    of: Arc<Quota>,
    own: Arc<InProgress>,
    bytes: usize,
}

impl Drop for CommonPermit {
    fn drop(&mut self) {
        self.of.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        self.own.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// The limit of one connection.
#[derive(Debug)]
pub(super) struct ConnectionQuota {
    capacity: Arc<Semaphore>,
    common: Arc<Quota>,
    /// As in [`OfUser`].
    own: Arc<InProgress>,
    requests: Arc<Semaphore>,
    has_slot: bool,
}

impl ConnectionQuota {
    /// Creates the limit of a new connection of a user.
    pub(super) fn new(common: Arc<Quota>, user: Bytes) -> Self {
        let mut users = common.users();
        let left = common.connections_max.saturating_sub(users.connections);
        // Counted in any case, because dropping the result takes it away again.
        users.connections += 1;

        let of_user = users.map.entry(user.clone());
        let of_user = of_user.or_insert_with(|| OfUser::new(user.clone()));
        let has_slot = is_fair(&user, of_user.connections, left);
        of_user.connections += 1;
        let own = of_user.in_progress.clone();
        let requests = of_user.requests.clone();
        drop(users);

        Self {
            capacity: Arc::new(Semaphore::new(CONNECTION_BYTES_MAX as usize)),
            common,
            own,
            requests,
            has_slot,
        }
    }

    /// Whether the user may have this connection. Otherwise it has to end at once.
    pub(super) fn has_slot(&self) -> bool {
        self.has_slot
    }

    /// Takes the permit of a request. `request_bytes` is the size of the request and of its largest
    /// possible reply. None if this connection or its user has reached the limit.
    pub(super) fn try_take(&self, request_bytes: usize) -> Option<Permit> {
        let (bytes, counted) = cost(request_bytes);
        let own = self.capacity.clone().try_acquire_many_owned(counted).ok()?;
        let request = self.requests.clone().try_acquire_owned().ok()?;
        Some(self.permit([own, request], bytes))
    }

    /// Like [`try_take`](Self::try_take), but waits until enough responses have been sent. The
    /// caller must pass all earlier requests on first, or it waits for them forever.
    pub(super) async fn take(&self, request_bytes: usize) -> Option<Permit> {
        let (bytes, counted) = cost(request_bytes);
        let own = self
            .capacity
            .clone()
            .acquire_many_owned(counted)
            .await
            .ok()?;
        let request = self.requests.clone().acquire_owned().await.ok()?;
        Some(self.permit([own, request], bytes))
    }

    fn permit(&self, permits: [OwnedSemaphorePermit; 2], bytes: usize) -> Permit {
        Permit {
            _permits: permits,
            common: self.common.take(&self.own, bytes, 0),
        }
    }
}

impl Drop for ConnectionQuota {
    fn drop(&mut self) {
        let mut users = self.common.users();
        users.connections -= 1;
        if let Some(of_user) = users.map.get_mut(&self.own.user) {
            of_user.connections -= 1;
            // Otherwise, the map would grow with every user that ever connected.
            if of_user.connections == 0 {
                users.map.remove(&self.own.user);
            }
        }
    }
}

/// The size that counts for the common limit, and for that of the connection. The latter is capped,
/// so that a very large request can proceed when no other one is in progress. Small requests count
/// more there, which limits their number.
fn cost(request_bytes: usize) -> (usize, u32) {
    let bytes = request_bytes.saturating_add(OVERHEAD_BYTES);
    let counted = u32::try_from(bytes).unwrap_or(u32::MAX);
    let least = CONNECTION_BYTES_MAX / CONNECTION_REQUESTS_MAX;
    (bytes, counted.clamp(least, CONNECTION_BYTES_MAX))
}

/// The permit of a request. It is given back when dropped, which is when the response is sent.
#[derive(Debug)]
pub struct Permit {
    _permits: [OwnedSemaphorePermit; 2],
    common: Option<CommonPermit>,
}

impl Permit {
    /// Whether the common limit is reached. Then the request must be refused as busy.
    pub(super) fn is_busy(&self) -> bool {
        self.common.is_none()
    }

    /// Makes the permit large enough for a reply. Returns false if there is no room for it.
    pub(super) fn grow_to(&mut self, reply_bytes: usize) -> bool {
        let Some(permit) = &mut self.common else {
            return reply_bytes <= OVERHEAD_BYTES;
        };

        let more = reply_bytes.saturating_sub(permit.bytes);
        if more == 0 {
            return true;
        }

        let free = permit.of.bytes_max / FREE_PART;
        match permit.of.take(&permit.own, more, free) {
            Some(mut added) => {
                // Taken out, so that dropping `added` does not give the bytes back.
                permit.bytes += std::mem::take(&mut added.bytes);
                true
            }
            None => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn quota(bytes_max: usize, connections_max: usize) -> Arc<Quota> {
        Arc::new(Quota {
            bytes_max,
            ..Quota::new(connections_max)
        })
    }

    fn connect(common: &Arc<Quota>, user: &'static str) -> ConnectionQuota {
        ConnectionQuota::new(common.clone(), user.into())
    }

    /// Otherwise, one user could make the requests of all others fail.
    #[test]
    fn a_user_leaves_room_for_others() {
        let common = quota(512 * 100, 10);
        let first = connect(&common, "eve");
        let mut more: Vec<_> = (1..10).map(|_| connect(&common, "eve")).collect();
        let with_slot = more.iter().filter(|eve| eve.has_slot()).count();
        assert_eq!(with_slot, 4, "and the first one");
        // The others end at once.
        more.retain(ConnectionQuota::has_slot);
        let web = connect(&common, "web");
        assert!(first.has_slot() && web.has_slot());

        let take = |user: &ConnectionQuota| {
            let requests = std::iter::repeat_with(|| user.try_take(0).unwrap());
            requests.take_while(|request| !request.is_busy()).collect()
        };
        let own: Vec<Permit> = take(&first);
        assert_eq!(own.len(), 50);
        assert!(more[0].try_take(0).unwrap().is_busy());
        let others: Vec<Permit> = take(&web);
        assert_eq!(others.len(), 25);
        assert!(!connect(&common, "admin").try_take(0).unwrap().is_busy());
        drop((own, others, first, more, web));
        assert!(common.users().map.is_empty());
        assert_eq!(common.bytes.load(Ordering::Relaxed), 0);
    }

    /// Otherwise, one user could keep the thread of all connections busy for seconds.
    #[test]
    fn a_user_has_a_limited_number_of_requests_in_progress() {
        let common = quota(BYTES_MAX, 100);
        let eve: Vec<_> = (0..10).map(|_| connect(&common, "eve")).collect();
        let take = |of: &ConnectionQuota| -> Vec<Permit> {
            std::iter::from_fn(|| of.try_take(0)).collect()
        };
        let mut shares: Vec<_> = eve.iter().map(take).collect();
        let counts: Vec<usize> = shares.iter().map(Vec::len).collect();
        assert_eq!(counts[..5], [1024, 1024, 1024, 1024, 0]);
        assert!(connect(&common, "web").try_take(0).is_some());
        shares[0].pop();
        assert!(eve[9].try_take(0).is_some());
        // Clients without TLS are no users.
        let clients: Vec<_> = (0..5).map(|_| connect(&common, "")).collect();
        let shares: Vec<_> = clients.iter().map(take).collect();
        assert!(shares.iter().all(|shares| shares.len() == 1024));
    }

    /// Otherwise, clients that do not read large replies could fill the memory, or stop others.
    #[test]
    fn permits_grow_while_there_is_capacity() {
        let common = quota(512 * 100, 10);
        let eve = connect(&common, "eve");
        let web = connect(&common, "web");
        let mut shares = Vec::new();
        let mut grown = |user: &ConnectionQuota| {
            let replies = (0..100).filter(|_| {
                shares.push(user.try_take(0).unwrap());
                // The second call changes nothing.
                let mut grow = || {
                    shares
                        .last_mut()
                        .is_some_and(|permit| permit.grow_to(5 * 512))
                };
                grow() && grow()
            });
            let count = replies.count();
            shares.retain(|permit| {
                permit
                    .common
                    .as_ref()
                    .is_some_and(|permit| permit.bytes > 512)
            });
            count
        };
        assert_eq!((grown(&eve), grown(&web)), (7, 4));
        assert!(!eve.try_take(0).unwrap().is_busy());
        drop(shares);
        assert_eq!(common.bytes.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn requests_above_the_common_limit_are_refused_as_busy() {
        let common = quota(2000, 10);
        let one = connect(&common, "");
        let other = connect(&common, "");
        let first = one.try_take(488).unwrap();
        let second = other.try_take(488).unwrap();
        assert!(!first.is_busy() && !second.is_busy());
        let refused = one.try_take(0).unwrap();
        assert!(refused.is_busy());
        drop((first, refused));
        assert!(!other.try_take(488).unwrap().is_busy());
        drop(second);
        assert_eq!(common.bytes.load(Ordering::Relaxed), 0);
    }

    #[tokio::test]
    async fn a_connection_at_its_limit_waits_for_its_responses() {
        let quota = Arc::new(connect(&quota(BYTES_MAX, 10), ""));
        // It is larger than the limit, but must not wait forever.
        let first = quota.try_take(1 << 30).unwrap();
        assert!(first.is_busy(), "the common limit is reached too");
        assert!(quota.try_take(0).is_none());
        let waiting = tokio::spawn({
            let quota = quota.clone();
            async move { quota.take(0).await }
        });
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished());
        drop(first);
        assert!(!waiting.await.unwrap().unwrap().is_busy());
    }
}
