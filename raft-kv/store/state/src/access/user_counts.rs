//! Per-user counts of a shared resource, such as connections, leases, watches or bytes of data.
//! They limit each user to a fair share.

use std::collections::BTreeMap;

use bytes::Bytes;
use raft_kv_api::access::is_within_fair_share;

/// How many units of a shared resource each user holds.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct UserCounts {
    users: BTreeMap<Bytes, usize>,
    /// The number of units that all users hold together.
    total: usize,
}

impl UserCounts {
    /// The number of units that all users hold together.
    pub(crate) fn total(&self) -> usize {
        self.total
    }

    /// Each user who holds any units, with their number.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&[u8], usize)> {
        self.users.iter().map(|(user, count)| (&user[..], *count))
    }

    /// The number of units that a user holds.
    #[must_use]
    pub fn of_user(&self, user: &[u8]) -> usize {
        self.users.get(user).copied().unwrap_or_default()
    }

    /// Whether a user may take another unit without exceeding a fair share of `max` units.
    pub fn has_capacity_for(&self, user: &[u8], max: usize) -> bool {
        let left = max.saturating_sub(self.total);
        left > 0 && is_within_fair_share(user, self.of_user(user), left)
    }

    /// Increments the count of a user.
    pub fn add(&mut self, user: &[u8]) {
        self.add_many(user, 1);
    }

    /// Decrements the count of a user.
    pub fn remove(&mut self, user: &[u8]) {
        self.remove_many(user, 1);
    }

    pub(crate) fn add_many(&mut self, user: &[u8], amount: usize) {
        self.total += amount;
        match self.users.get_mut(user) {
            Some(count) => *count += amount,
            // The name may be a slice of a received frame, and would keep all of it in memory.
            None => {
                self.users.insert(Bytes::copy_from_slice(user), amount);
            }
        }
    }

    pub(crate) fn remove_many(&mut self, user: &[u8], amount: usize) {
        if let Some(count) = self.users.get_mut(user) {
            self.total -= amount;
            *count -= amount;
            if *count == 0 {
                self.users.remove(user);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use raft_kv_api::access::ADMIN;

    use super::*;

    #[test]
    fn one_user_gets_at_most_half_of_a_shared_limit() {
        let mut counts = UserCounts::default();
        let max = 100;
        let mut take = |user: &[u8]| {
            while counts.has_capacity_for(user, max) {
                counts.add(user);
            }
            counts.total
        };
        let first = take(b"eve");
        let second = take(b"web");
        assert_eq!((first, second), (50, 75));
        assert_eq!(take(ADMIN.as_bytes()), max);
        assert_eq!(counts.of_user(b"eve"), 50);
        (0..50).for_each(|_| counts.remove(b"eve"));
        assert_eq!(counts.of_user(b"eve"), 0);
    }
}
