//! Until when a client may rely on its lease by its own clock, as in [`raft_kv_client`].

use std::time::Duration;

use bytes::Bytes;
use raft_kv_api::{LeaseId, Token};

use crate::event_queue::Time;

/// The clocks of the client and the leader may differ by one part in this many.
const MARGIN: u32 = 50;

/// An answer that renewed a lease. The time to live starts with the request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Promise {
    pub(super) asked: Time,
    pub(super) answered: Time,
    /// Until when the client relies on it.
    pub(super) until: Time,
}

/// A lease as its client knows it.
#[derive(Clone, Debug)]
pub(super) struct HeldLease {
    pub(super) lease: LeaseId,
    pub(super) ttl: Duration,
    /// At least one, the first by its grant.
    pub(super) promises: Vec<Promise>,
}

impl HeldLease {
    /// A lease that was just granted.
    pub(super) fn new(lease: LeaseId, ttl: Duration, pace: u32, asked: Time, now: Time) -> Self {
        let mut held = Self {
            lease,
            ttl,
            promises: Vec::new(),
        };
        held.promise(pace, asked, now);
        held
    }

    /// The lease was granted or renewed. `pace` is the speed of the client's clock, in thousandths.
    pub(super) fn promise(&mut self, pace: u32, asked: Time, now: Time) {
        let own = self.ttl - self.ttl / MARGIN;
        self.promises.push(Promise {
            asked,
            answered: now,
            until: asked + own * 1000 / pace,
        });
    }

    /// Until when the client relies on it if it is not renewed again.
    pub(super) fn until(&self) -> Time {
        let untils = self.promises.iter().map(|promise| promise.until);
        untils.max().unwrap_or_default()
    }
}

/// A time in which a client believed that it held a lock.
#[derive(Clone, Debug)]
pub(super) struct Belief {
    pub(super) client: usize,
    pub(super) lock: Bytes,
    pub(super) token: Token,
    pub(super) from: Time,
    /// When it gave up the lock or noticed the loss. `None` if it held the lock until the end.
    pub(super) given_up: Option<Time>,
    pub(super) lease: LeaseId,
}
