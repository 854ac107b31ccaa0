//! Limits the data of each user, and of all together.
//!
//! Each node has its own `--state-max`, so only the leader checks it, before it proposes a command.
//! The size of the data is part of the replicated state. So a new leader knows it at once.

use super::Store;
use crate::access::{ADMIN, Counts, has_limited_share, is_fair};
use crate::api::{Operation, Put, RequestError};
use crate::item::Item;

/// The keys of leases, and the data of `admin`, may exceed the limit by this part of it. This keeps
/// locks working and lets an admin make room when the store is full.
const RESERVE: usize = 10;

/// The approximate memory of keys and values, in bytes. Each key counts for the user who wrote it
/// last.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct DataBytes {
    all: Counts,
    /// Only of keys that are bound to a lease, such as those of locks.
    leased: Counts,
}

impl DataBytes {
    pub(super) fn add(&mut self, item: &Item) {
        self.all.add_many(item.owner(), size(item));
        if is_leased(item) {
            self.leased.add_many(item.owner(), size(item));
        }
    }

    pub(super) fn remove(&mut self, item: &Item) {
        self.all.remove_many(item.owner(), size(item));
        if is_leased(item) {
            self.leased.remove_many(item.owner(), size(item));
        }
    }

    pub(super) fn total(&self) -> usize {
        self.all.total()
    }

    /// Each user who has data, with its size.
    pub(super) fn users(&self) -> impl Iterator<Item = (&[u8], usize)> {
        self.all.iter()
    }
}

fn size(item: &Item) -> usize {
    usize::try_from(item.bytes()).unwrap_or(usize::MAX)
}

fn is_leased(item: &Item) -> bool {
    item.metadata().lease != 0
}

impl Store {
    /// Whether a command could be refused. `data_max` is the limit in bytes; 0 for none.
    pub fn limits_data(&self, data_max: u64) -> bool {
        // Below half of the limit, every user may have more.
        data_max > 0 && (self.state_bytes() >= data_max / 2 || self.rules.limits_data())
    }

    /// Checks whether there is room for the data that an operation adds, and whether its user may
    /// have more. An operation that replaces values by others of at most the same size adds none.
    ///
    /// # Errors
    /// [`RequestError::StateFull`] or [`RequestError::ShareUsed`].
    pub fn check_capacity(
        &self,
        user: &[u8],
        operation: &Operation,
        data_max: u64,
    ) -> Result<(), RequestError> {
        let max = usize::try_from(data_max).unwrap_or(usize::MAX);
        let mut puts = operation.puts().into_iter();
        puts.try_for_each(|put| self.check_put(user, put, max))
    }

    fn check_put(&self, user: &[u8], put: &Put, max: usize) -> Result<(), RequestError> {
        let before = self.keys.item(&put.key);
        let kept_lease = before.filter(|_| put.keep_lease);
        let leased = kept_lease.map_or(put.lease != 0, is_leased);
        let replaces = |item: &Item| {
            let fits = put.keep_value || put.value.len() <= item.value_len();
            // With another owner or kind of key, the bytes count towards another limit, which may
            // be reached.
            fits && item.owner() == user && is_leased(item) == leased
        };
        if before.is_some_and(replaces) {
            return Ok(());
        }
        let data = self.keys.bytes();
        let percent = self.rules.data_percent(user);
        let may_have_more = |counts: &Counts, max: usize, left: usize| {
            let own = counts.of(user);
            left > 0
                && match percent {
                    Some(percent) => own < part(max, percent),
                    None => is_fair(user, own, left),
                }
        };
        // The new value does not count yet, so the last one may exceed the limit.
        let left = max.saturating_sub(data.total());
        if may_have_more(&data.all, max, left) {
            return Ok(());
        }
        // Leased keys and `admin` have a reserve, so that locks and cleanups still work when the
        // store is full.
        let reserve = max / RESERVE;
        let reserve_left = max.saturating_add(reserve).saturating_sub(data.total());
        let has_reserve = leased || user == ADMIN.as_bytes();
        if has_reserve && may_have_more(&data.leased, reserve, reserve_left.min(reserve)) {
            return Ok(());
        }
        if left == 0 {
            return Err(RequestError::StateFull);
        }
        Err(RequestError::ShareUsed {
            user: String::from_utf8_lossy(user).into_owned(),
            bytes: data.all.of(user) as u64,
        })
    }

    /// The highest percentage of its share of the data that any user has used.
    pub fn share_percent_max(&self, data_max: u64) -> u64 {
        if data_max == 0 {
            return 0;
        }
        let max = usize::try_from(data_max).unwrap_or(usize::MAX);
        let left = max.saturating_sub(self.keys.bytes().total());
        let users = self.keys.bytes().users();
        let users = users.filter(|(user, _)| has_limited_share(user));
        let percent = users.map(|(user, own)| {
            let share = self.rules.data_percent(user);
            // A user without a limit of its own is measured against the space that is still free.
            let share = share.map_or(left, |percent| part(max, percent));
            (own as u64).saturating_mul(100) / (share as u64).max(1)
        });
        percent.max().unwrap_or(0).min(100)
    }
}

fn part(max: usize, percent: u8) -> usize {
    max / 100 * usize::from(percent)
}

#[cfg(test)]
mod tests {
    use raft_core::Index;

    use super::*;
    use crate::Settings;
    use crate::api::{
        Access, Delete, Grant, KeyRange, LeaseId, Role, SetAccess, Step, Transaction, User,
    };

    const DATA_MAX: u64 = 100_000;

    struct Cluster {
        store: Store,
        applied: u64,
    }

    impl Cluster {
        fn new() -> Self {
            Self {
                store: Store::new(Settings::default()),
                applied: 0,
            }
        }

        fn execute(&mut self, user: &str, operation: &Operation) {
            self.applied += 1;
            let index = Index(self.applied);
            self.store.execute_for(index, user.as_bytes(), operation);
        }

        fn grant(&mut self, user: &str) -> LeaseId {
            self.execute(user, &Operation::Grant(Grant::new(1000)));
            self.applied
        }

        fn check(&self, user: &str, put: Put) -> Result<(), RequestError> {
            let put = Operation::Put(put, vec![]);
            self.store.check_capacity(user.as_bytes(), &put, DATA_MAX)
        }

        /// Lets a user write until it is refused. Returns how many keys of 1000 bytes fit.
        fn fill(&mut self, user: &str, lease: LeaseId) -> u64 {
            let mut count = 0;
            loop {
                let put = Put {
                    lease,
                    ..key(&format!("{user}/{lease}/{count:03}"))
                };
                if self.check(user, put.clone()).is_err() {
                    return count;
                }
                count += 1;
                self.execute(user, &Operation::Put(put, vec![]));
            }
        }

        fn is_full_for(&self, user: &str) -> bool {
            match self.check(user, key("new")) {
                Ok(()) => false,
                Err(RequestError::ShareUsed { user: named, .. }) => named == user,
                Err(error) => panic!("{error}"),
            }
        }
    }

    /// A key that counts 1000 bytes.
    fn key(name: &str) -> Put {
        Put::new(name.to_owned(), vec![0; 840 - name.len()])
    }

    #[test]
    fn one_user_gets_at_most_half_of_the_data() {
        let mut cluster = Cluster::new();
        assert_eq!(cluster.fill("eve", 0), 50);
        assert!(cluster.is_full_for("eve"));
        assert_eq!(cluster.store.share_percent_max(DATA_MAX), 100);
        // A node that has just installed a snapshot may become the leader.
        let mut snapshot = Vec::new();
        cluster.store.write_to(&mut snapshot).unwrap();
        cluster.store = Store::read_from(&mut &snapshot[..]).unwrap();
        assert!(cluster.is_full_for("eve"));
        assert_eq!(cluster.fill("web", 0), 25);
        let keys = KeyRange::Prefix("eve/".into());
        let delete = Delete {
            keys,
            want_previous: false,
        };
        cluster.execute("eve", &Operation::Delete(delete, vec![]));
        assert!(!cluster.is_full_for("eve"));
    }

    #[test]
    fn a_user_cannot_stop_the_updates_and_locks_of_another() {
        let mut cluster = Cluster::new();
        for number in 0..40 {
            let put = key(&format!("web/{number}"));
            cluster.execute("web", &Operation::Put(put, vec![]));
        }
        let lease = cluster.grant("eve");
        assert_eq!(
            (cluster.fill("eve", 0), cluster.fill("eve", lease)),
            (30, 10)
        );
        assert!(cluster.is_full_for("web"));
        assert_eq!(cluster.check("web", key("web/1")), Ok(()));
        let lease = cluster.grant("web");
        assert!(cluster.fill("web", lease) > 0);
    }

    #[test]
    fn a_key_counts_for_the_last_writer() {
        let mut cluster = Cluster::new();
        let lease = cluster.grant("eve");
        assert_eq!(cluster.fill("eve", 0), 50);
        assert!(cluster.fill("eve", lease) > 0);
        // Without its lease, a key does not fit into the reserve any more.
        let unbound = Put {
            keep_value: true,
            ..Put::new(format!("eve/{lease}/000"), "")
        };
        assert!(cluster.check("eve", unbound).is_err());
        for number in 0..20 {
            let taken = Put::new(format!("eve/0/{number:03}"), "");
            cluster.execute("web", &Operation::Put(taken, vec![]));
        }
        assert!(!cluster.is_full_for("eve"));
    }

    #[test]
    fn locks_and_admins_have_a_reserve() {
        let mut cluster = Cluster::new();
        let lease = cluster.grant("");
        // Clients without TLS are no users.
        assert_eq!(cluster.fill("", 0), 100);
        let full = Err(RequestError::StateFull);
        assert_eq!(cluster.check("web", key("new")), full);
        let lock = Put {
            lease,
            ..key("new")
        };
        assert_eq!(cluster.check("web", lock.clone()), Ok(()));
        let mixed = [lock.clone(), key("other")].map(Step::Put);
        for (steps, accepted) in [(&mixed[..1], true), (&mixed[..], false)] {
            let transaction = Operation::Transaction(Transaction {
                then: steps.to_vec(),
                ..Transaction::default()
            });
            let checked = cluster.store.check_capacity(b"web", &transaction, DATA_MAX);
            assert_eq!(checked.is_ok(), accepted);
        }
        assert_eq!(cluster.fill(ADMIN, 0), 10);
        assert_eq!(cluster.check("web", lock), full);
    }

    #[test]
    fn an_admin_sets_other_limits_for_users_and_roles() {
        let mut cluster = Cluster::new();
        let mut access = Access::default();
        for (role, percent) in [("small", 10), ("large", 20)] {
            let role_of = Role {
                data_percent: Some(percent),
                ..Role::default()
            };
            access.roles.insert(role.into(), role_of);
        }
        for (name, roles, data_percent) in [
            ("batch", &["small", "large"][..], None),
            ("cron", &["large"], Some(5)),
            ("main", &[], Some(70)),
        ] {
            let user = User {
                roles: roles.iter().map(|&role| role.to_owned()).collect(),
                data_percent,
                ..User::default()
            };
            access.users.insert(name.into(), user);
        }
        let set = SetAccess::new(cluster.store.rules().version(), &access);
        cluster.execute(ADMIN, &Operation::SetAccess(set));
        assert!(cluster.store.limits_data(DATA_MAX));
        let counts = ["batch", "cron", "main"].map(|user| cluster.fill(user, 0));
        assert_eq!(counts, [20, 5, 70]);
        let lease = cluster.grant("batch");
        assert_eq!(cluster.fill("batch", lease), 2);
    }
}
