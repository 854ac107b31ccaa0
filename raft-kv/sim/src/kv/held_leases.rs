//! A client's view of its leases and locks: how long it may rely on them by its own clock, as in
//! [`raft_kv_client`].

use std::time::Duration;

use bytes::Bytes;
use raft_kv_api::{LeaseId, Token};

use crate::clock::ClockHistory;
use crate::event_queue::Time;

/// The allowed drift between the clocks of the client and the leader, as one part in this many.
const CLOCK_DRIFT_DIVISOR: u32 = 50;

/// A successful grant or renewal of a lease. The time to live starts with the request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Renewal {
    pub(super) requested_at: Time,
    pub(super) replied_at: Time,
    /// Until when the client relies on the lease.
    pub(super) valid_until: Time,
}

/// A lease as its client knows it.
#[derive(Clone, Debug)]
pub(super) struct HeldLease {
    pub(super) lease: LeaseId,
    pub(super) ttl: Duration,
    /// The grant, followed by all renewals.
    pub(super) renewals: Vec<Renewal>,
}

impl HeldLease {
    /// A lease that was just granted.
    pub(super) fn new(
        lease: LeaseId,
        ttl: Duration,
        clock_rate: u32,
        asked: Time,
        now: Time,
    ) -> Self {
        let mut held = Self {
            lease,
            ttl,
            renewals: Vec::new(),
        };
        held.record_renewal(clock_rate, asked, now);
        held
    }

    /// Records a grant or renewal. `clock_rate` is the speed of the client's clock, in thousandths.
    pub(super) fn record_renewal(&mut self, clock_rate: u32, requested_at: Time, now: Time) {
        let own = self.ttl - self.ttl / CLOCK_DRIFT_DIVISOR;
        self.renewals.push(Renewal {
            requested_at,
            replied_at: now,
            valid_until: requested_at + own * 1000 / clock_rate,
        });
    }

    /// Until when the client relies on the lease if it is not renewed again.
    pub(super) fn valid_until(&self) -> Time {
        let untils = self.renewals.iter().map(|renewal| renewal.valid_until);
        untils.max().unwrap_or_default()
    }

    /// Whether the client could rely on the lease at this time.
    pub(super) fn validity(&self, at: Time, clocks: &ClockHistory) -> Validity {
        let is_current = |renewal: &&Renewal| renewal.replied_at <= at && at < renewal.valid_until;
        let current = self.renewals.iter().filter(is_current);

        match current.map(|renewal| renewal.requested_at).max() {
            None => Validity::Expired,
            Some(asked) if clocks.max_elapsed(asked, at) < self.ttl => Validity::Valid,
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
    Expired,
}

/// A time in which a client believed that it held a lock.
#[derive(Clone, Debug)]
pub(super) struct HoldPeriod {
    pub(super) client: usize,
    pub(super) lock: Bytes,
    pub(super) key: Bytes,
    pub(super) limit: usize,
    pub(super) token: Token,
    pub(super) from: Time,
    /// When the client gave up the lock or noticed the loss. `None` if it held the lock until the
    /// end.
    pub(super) given_up_at: Option<Time>,
    pub(super) lease: LeaseId,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::Clock;

    #[test]
    fn lease_validity_follows_the_client_deadline_and_the_fastest_node_clock() {
        let held = HeldLease::new(1, Duration::from_secs(1), 1000, Time::ZERO, Time::ZERO);
        let at = |ms, clocks: &ClockHistory| held.validity(Time::from_millis(ms), clocks);

        let mut clocks = ClockHistory::new(1);
        assert_eq!(at(900, &clocks), Validity::Valid);
        assert_eq!(at(990, &clocks), Validity::Expired);

        let mut twice_as_fast = Clock::new(Duration::ZERO);
        twice_as_fast.set_rate(Time::ZERO, 2000);
        clocks.record_change(Time::ZERO, 0, twice_as_fast);
        assert_eq!(at(400, &clocks), Validity::Valid);
        assert_eq!(at(900, &clocks), Validity::OutrunByNode);
        assert_eq!(at(990, &clocks), Validity::Expired);
    }
}
