//! Shares of what all users have together, such as connections, leases, watches and data.

use std::collections::BTreeMap;

use bytes::Bytes;
use raft_kv_api::access::is_fair;

/// How many things each user has.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Counts {
    users: BTreeMap<Bytes, usize>,
    /// How many all users have.
    total: usize,
}

impl Counts {
    /// How many all users have.
    pub(crate) fn total(&self) -> usize {
        self.total
    }

    /// Each user who has any, with their number.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&[u8], usize)> {
        self.users.iter().map(|(user, count)| (&user[..], *count))
    }

    /// How many a user has.
    #[must_use]
    pub fn of(&self, user: &[u8]) -> usize {
        self.users.get(user).copied().unwrap_or_default()
    }

    /// Whether a user may have another one, if there may be `max` of them.
    pub fn has_capacity_for(&self, user: &[u8], max: usize) -> bool {
        let left = max.saturating_sub(self.total);
        left > 0 && is_fair(user, self.of(user), left)
    }

    /// Counts another one for a user.
    pub fn add(&mut self, user: &[u8]) {
        self.add_many(user, 1);
    }

    /// Counts one less for a user.
    pub fn remove(&mut self, user: &[u8]) {
        self.remove_many(user, 1);
    }

    pub(crate) fn add_many(&mut self, user: &[u8], more: usize) {
        self.total += more;
        match self.users.get_mut(user) {
            Some(count) => *count += more,
            // The name may be a slice of a received frame, and would keep all of it in memory.
            None => drop(self.users.insert(Bytes::copy_from_slice(user), more)),
        }
    }

    pub(crate) fn remove_many(&mut self, user: &[u8], less: usize) {
        if let Some(count) = self.users.get_mut(user) {
            self.total -= less;
            *count -= less;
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
    fn one_user_gets_at_most_half() {
        let mut counts = Counts::default();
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
        assert_eq!(counts.of(b"eve"), 50);
        (0..50).for_each(|_| counts.remove(b"eve"));
        assert_eq!(counts.of(b"eve"), 0);
    }
}
