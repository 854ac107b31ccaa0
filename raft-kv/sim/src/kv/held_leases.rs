//! A client's view of its leases and locks: how long it may rely on them by its own clock, as in
//! [`raft_kv_client`].

use std::time::Duration;

use bytes::Bytes;
use raft_kv_api::{LeaseId, Token};

use crate::clock::Clocks;
use crate::event_queue::Time;

/// The allowed drift between the clocks of the client and the leader, as one part in this many.
const MARGIN: u32 = 50;

/// A successful grant or renewal of a lease. The time to live starts with the request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Promise {
    pub(super) asked: Time,
    pub(super) answered: Time,
    /// Until when the client relies on the lease.
    pub(super) until: Time,
}

/// A lease as its client knows it.
#[derive(Clone, Debug)]
pub(super) struct HeldLease {
    pub(super) lease: LeaseId,
    pub(super) ttl: Duration,
    /// The grant, followed by all renewals.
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

    /// Records a grant or renewal. `clock_rate` is the speed of the client's clock, in thousandths.
    pub(super) fn promise(&mut self, pace: u32, asked: Time, now: Time) {
        let own = self.ttl - self.ttl / MARGIN;
        self.promises.push(Promise {
            asked,
            answered: now,
            until: asked + own * 1000 / pace,
        });
    }

    /// Until when the client relies on the lease if it is not renewed again.
    pub(super) fn until(&self) -> Time {
        let untils = self.promises.iter().map(|promise| promise.until);
        untils.max().unwrap_or_default()
    }

    /// Whether the client could rely on the lease at this time.
    pub(super) fn validity(&self, at: Time, clocks: &Clocks) -> Validity {
        let is_current = |promise: &&Promise| promise.answered <= at && at < promise.until;
        let current = self.promises.iter().filter(is_current);

        match current.map(|promise| promise.asked).max() {
            None => Validity::Over,
            Some(asked) if clocks.most_between(asked, at) < self.ttl => Validity::Valid,
            Some(_) => Validity::OutrunByNode,
        }
    }
}

/// What the clocks say about a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Validity {
    /// The lease lasts by all clocks.
    Valid,
    /// The lease lasts by the client's clock, but the clock of a node is faster than the margin
    /// allows. Only fencing tokens protect a lock then.
    OutrunByNode,
    /// The lease is over by the client's own clock.
    Over,
}

/// A time in which a client believed that it held a lock.
#[derive(Clone, Debug)]
pub(super) struct Belief {
    pub(super) client: usize,
    pub(super) lock: Bytes,
    pub(super) key: Bytes,
    pub(super) limit: usize,
    pub(super) token: Token,
    pub(super) from: Time,
    /// When the client gave up the lock or noticed the loss. `None` if it held the lock until the
    /// end.
    pub(super) given_up: Option<Time>,
    pub(super) lease: LeaseId,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::Clock;

    #[test]
    fn a_fast_node_outruns_a_lease_only_until_the_deadline_of_its_client() {
        let held = HeldLease::new(1, Duration::from_secs(1), 1000, Time::ZERO, Time::ZERO);
        let at = |ms, clocks: &Clocks| held.validity(Time::from_millis(ms), clocks);

        let mut clocks = Clocks::new(1);
        assert_eq!(at(900, &clocks), Validity::Valid);
        assert_eq!(at(990, &clocks), Validity::Over);

        let mut twice_as_fast = Clock::new(Duration::ZERO);
        twice_as_fast.set_rate(Time::ZERO, 2000);
        clocks.note(Time::ZERO, 0, twice_as_fast);
        assert_eq!(at(400, &clocks), Validity::Valid);
        assert_eq!(at(900, &clocks), Validity::OutrunByNode);
        assert_eq!(at(990, &clocks), Validity::Over);
    }
}
