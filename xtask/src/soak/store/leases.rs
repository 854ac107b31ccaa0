//! A client whose keys must last as long as their leases, and must end with them.
//!
//! It counts the time to live from before its request, and looks at the clock after a reply. So a
//! slow machine cannot make a lease seem short.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use fastrand::Rng;

use super::clients::{Clients, Workload};
use super::protocol::Protocol;
use crate::abort;

pub(super) const PREFIX: &str = "app/leased/";

const TTL: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_millis(200);

/// The time until which a client may rely on a lease.
pub(super) struct LeaseDeadline(Instant);

impl LeaseDeadline {
    /// Computes the deadline. Call this before the request. Like our client, it leaves a margin of
    /// 2 %.
    pub(super) fn new(ttl: Duration) -> LeaseDeadline {
        LeaseDeadline(Instant::now() + ttl.mul_f64(0.98))
    }

    /// Fails if the deadline has not passed yet. Call this when the lease of `key` has ended.
    pub(super) fn ensure_passed(&self, key: &str) -> Result<()> {
        let left = self.0.saturating_duration_since(Instant::now());
        ensure!(
            left.is_zero(),
            "the lease of {key} has ended {left:.1?} too early"
        );
        Ok(())
    }
}

pub(super) struct LeaseClient {
    store: Box<dyn Protocol>,
    random: Rng,
}

#[derive(Clone, Copy)]
enum End {
    Revoke,
    Expire,
}

impl LeaseClient {
    pub(super) fn new(store: Box<dyn Protocol>, random: Rng) -> LeaseClient {
        LeaseClient { store, random }
    }

    /// Follows a new key from the grant of its lease to the end.
    fn check_lease(&mut self, ttl: Duration, renewals: u8, end: End) -> Result<()> {
        let mut deadline = LeaseDeadline::new(ttl);
        let lease = self.store.grant(ttl)?;
        let key = format!("{PREFIX}{lease}");
        if !self.store.attach(&key, &lease)? {
            return deadline.ensure_passed(&key);
        }

        for _ in 0..renewals {
            abort::sleep(PAUSE)?;
            let next = LeaseDeadline::new(ttl);
            if !self.store.renew(&lease)? {
                return deadline.ensure_passed(&key);
            }
            deadline = next;
        }

        match end {
            End::Revoke => {
                self.store.revoke(&lease)?;
                ensure!(
                    self.store.get(&key)?.is_none(),
                    "{key} has outlived its revoked lease"
                );
                Ok(())
            }
            End::Expire => {
                let begun = Instant::now();
                while self.store.get(&key)?.is_some() {
                    ensure!(
                        begun.elapsed() < abort::WAIT_TIMEOUT,
                        "the lease of {key} does not expire"
                    );
                    abort::sleep(PAUSE)?;
                }
                deadline.ensure_passed(&key)
            }
        }
    }
}

impl Workload for LeaseClient {
    fn step(&mut self, clients: &Clients) -> Result<Duration> {
        let renewals = self.random.u8(..5);
        if self.random.u8(..4) == 0 {
            self.check_lease(TTL, renewals, End::Expire)?;
            clients.cases.add("leases expired", 1);
        } else {
            self.check_lease(TTL, renewals, End::Revoke)?;
            clients.cases.add("leases revoked", 1);
        }
        Ok(Duration::ZERO)
    }
}

#[cfg(test)]
mod tests {
    use super::super::faulty_store::{FaultyStore, assert_violation};
    use super::*;

    const DAY: Duration = Duration::from_secs(86_400);

    #[test]
    fn leased_key_may_vanish_only_after_its_ttl() {
        let mut client = LeaseClient::new(Box::<FaultyStore>::default(), Rng::with_seed(1));

        client.check_lease(Duration::ZERO, 0, End::Expire).unwrap();
        assert_violation(client.check_lease(DAY, 0, End::Expire), "too early");
        assert_violation(client.check_lease(DAY, 1, End::Revoke), "too early");
    }

    #[test]
    fn a_key_that_survives_a_revocation_is_found() {
        let store = FaultyStore::default();
        store.state().keeps_leases = true;
        let mut client = LeaseClient::new(Box::new(store), Rng::with_seed(1));

        assert_violation(client.check_lease(DAY, 0, End::Revoke), "outlived");
    }
}
