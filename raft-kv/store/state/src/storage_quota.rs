//! Storage quotas: limits the size of each user's data, and of all data together.
//!
//! Each node has its own `--state-max`, so only the leader checks it, before it proposes a command.
//! The size of the data is part of the replicated state. So a new leader knows it at once.
//!
//! The store is *full* if its data has reached the limit, or if a write would have crossed it
//! ([`SetFull`]). [`Store::used_bytes`] decides that, for the leader and for all reports.

use raft_kv_api::access::ADMIN;
use raft_kv_api::{KvError, Operation, RequestError, SetFull};

use super::Store;
use crate::access::UserCounts;
use crate::command::{self, DeclaredWrites, KeyWrite, ValueWrite};
use crate::item::{Item, counted_bytes};
use crate::large_value::read_skipping_evicted;

/// Leased keys and the data of `admin` may exceed the limit by the limit divided by this number.
/// This keeps locks working, and lets an admin free space when the store is full.
const QUOTA_TO_RESERVE_RATIO: usize = 10;

/// The most bytes of data that one command can add.
pub(crate) const GROWTH_BYTES_MAX: u64 = 4 << 20;

/// The approximate memory of keys and values, in bytes. Each key counts for the user who wrote it
/// last.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct DataBytes {
    all: UserCounts,
    /// The bytes of only the keys that are bound to a lease, such as lock keys.
    leased: UserCounts,
}

impl DataBytes {
    pub(super) fn add(&mut self, item: &Item) {
        self.all.add_many(item.owner(), item_bytes(item));
        if is_leased(item) {
            self.leased.add_many(item.owner(), item_bytes(item));
        }
    }

    pub(super) fn remove(&mut self, item: &Item) {
        self.all.remove_many(item.owner(), item_bytes(item));
        if is_leased(item) {
            self.leased.remove_many(item.owner(), item_bytes(item));
        }
    }

    pub(super) fn total(&self) -> usize {
        self.all.total()
    }

    /// Each user who has data, with its size.
    pub(super) fn by_user(&self) -> impl Iterator<Item = (&[u8], usize)> {
        self.all.iter()
    }
}

fn item_bytes(item: &Item) -> usize {
    usize::try_from(item.counted_bytes()).unwrap_or(usize::MAX)
}

fn is_leased(item: &Item) -> bool {
    item.metadata().lease != 0
}

impl Store {
    /// The size of the data as it counts towards the limit `data_max`, in bytes; 0 means no limit.
    /// While a rejected write still does not fit, the remaining space counts as used too.
    pub fn used_bytes(&self, data_max: u64) -> u64 {
        match self.full_mark {
            Some(full) if data_max <= full.limit => self.state_bytes().max(data_max),
            _ => self.state_bytes(),
        }
    }

    /// Whether a storage quota could reject the next command. `data_max` is the limit in bytes; 0
    /// for none.
    pub fn may_reach_quota(&self, data_max: u64) -> bool {
        // Below half of the limit, no user can have used up a fair share.
        let may_reach_half = self.used_bytes(data_max) + GROWTH_BYTES_MAX >= data_max / 2;
        data_max > 0 && (may_reach_half || self.rules.has_storage_quotas())
    }

    /// Checks that the data that an operation adds fits into the store, and into its user's quota.
    /// An operation that replaces values by values of at most the same size adds no data.
    ///
    /// # Errors
    /// [`RequestError::StateFull`] or [`KvError::ShareUsed`].
    pub fn check_capacity(
        &self,
        user: &[u8],
        operation: &Operation,
        data_max: u64,
    ) -> Result<(), RequestError> {
        let max = usize::try_from(data_max).unwrap_or(usize::MAX);
        let writes = command::writes(operation, self);
        let check = |free_bytes: u64| {
            let free_bytes = usize::try_from(free_bytes).unwrap_or(usize::MAX);
            let mut keys = writes.keys();
            keys.try_for_each(|write| self.check_key_quota(user, write, max, free_bytes))
        };

        // Check the user's share first, so that a user who has used it up cannot make the store
        // full.
        let free_bytes = data_max.saturating_sub(self.used_bytes(data_max));
        check(free_bytes)?;

        // A write that exceeds the free space succeeds only if it may use the reserve.
        if free_bytes >= GROWTH_BYTES_MAX {
            return Ok(());
        }
        let growth = self.growth_bytes(&writes);
        if growth <= free_bytes || check(0).is_ok() {
            return Ok(());
        }

        // A single write that exceeds the user's share must not make the store full either.
        let user_bytes = self.keys.bytes().all.of_user(user) as u64;
        let largest = self.largest_share_bytes(user, max);
        if largest < max && user_bytes + growth > largest as u64 {
            return Err(self.user_quota_exceeded_error(user));
        }
        Err(RequestError::StateFull)
    }

    /// The share of a user if no other user has data, in bytes.
    fn largest_share_bytes(&self, user: &[u8], max: usize) -> usize {
        match self.rules.storage_quota_percent(user) {
            Some(percent) => percent_of(max, percent),
            None if self.rules.has_fair_share_limit(user) => max / 2,
            None => max,
        }
    }

    fn user_quota_exceeded_error(&self, user: &[u8]) -> RequestError {
        RequestError::App(KvError::ShareUsed {
            user: String::from_utf8_lossy(user).into_owned(),
            bytes: self.keys.bytes().all.of_user(user) as u64,
        })
    }

    /// The command that marks the store as full, after an operation was rejected with
    /// [`RequestError::StateFull`]. `None` if the store is full already, if the operation may need
    /// no more than the free space, or if it would not even fit into an empty store.
    pub fn set_full_command_for(&self, rejected: &Operation, data_max: u64) -> Option<Operation> {
        let used = self.used_bytes(data_max);
        if used >= data_max {
            return None;
        }

        // The leader does not wait for the disk to find out whether a condition is true.
        let (keys, evicted) =
            read_skipping_evicted(|fetch| command::keys_that_need_space(rejected, self, fetch));
        if !evicted.is_empty() {
            return None;
        }

        let needed = keys
            .iter()
            .map(|write| self.growth_bytes_of_key(write))
            .sum();
        let fits_at_bytes = data_max.checked_sub(needed)?;
        (used > fits_at_bytes).then_some(Operation::SetFull(SetFull {
            limit: data_max,
            fits_at_bytes,
        }))
    }

    /// The most bytes that an operation adds.
    fn growth_bytes(&self, writes: &DeclaredWrites<'_>) -> u64 {
        let of_branch =
            |branch: &[DeclaredWrites<'_>]| branch.iter().map(|step| self.growth_bytes(step)).sum();
        match writes {
            DeclaredWrites::Key(write) => self.growth_bytes_of_key(write),
            DeclaredWrites::Branches {
                then, otherwise, ..
            } => u64::max(of_branch(then), of_branch(otherwise)),
            DeclaredWrites::Lease | DeclaredWrites::Deletion | DeclaredWrites::Maintenance => 0,
        }
    }

    fn growth_bytes_of_key(&self, write: &KeyWrite<'_>) -> u64 {
        match write.value {
            ValueWrite::Unchanged => 0,
            ValueWrite::New { len_max, .. } => {
                let before = self.keys.item(&write.key).map_or(0, Item::counted_bytes);
                counted_bytes(&write.key, len_max).saturating_sub(before)
            }
        }
    }

    /// Checks the write of one key against the user's quota. `free_bytes` is the free part of the
    /// limit `max`, in bytes.
    fn check_key_quota(
        &self,
        user: &[u8],
        write: &KeyWrite<'_>,
        max: usize,
        free_bytes: usize,
    ) -> Result<(), RequestError> {
        let before = self.keys.item(&write.key);
        let is_bound_to_lease = write.lease_after_write(before) != 0;
        let is_in_place_update = |item: &Item| {
            let fits = write.value_len_max(before) <= item.value_len();
            // Also require the same owner, and that the key stays leased or unleased. Otherwise its
            // bytes move to another limit, which may be reached.
            fits && item.owner() == user && is_leased(item) == is_bound_to_lease
        };
        if before.is_some_and(is_in_place_update) {
            return Ok(());
        }

        let data = self.keys.bytes();
        let percent = self.rules.storage_quota_percent(user);
        let may_have_more = |counts: &UserCounts, max: usize, free_bytes: usize| {
            let user_bytes = counts.of_user(user);
            free_bytes > 0
                && match percent {
                    Some(percent) => user_bytes < percent_of(max, percent),
                    // By default, a user gets at most half of the space, and cannot keep other
                    // users out.
                    None => user_bytes < free_bytes || !self.rules.has_fair_share_limit(user),
                }
        };

        // The new value does not count yet, so a user's last write may exceed the share.
        if may_have_more(&data.all, max, free_bytes) {
            return Ok(());
        }

        // Leased keys and `admin` have a reserve, so that locks and cleanups still work when the
        // store is full.
        let reserve = max / QUOTA_TO_RESERVE_RATIO;
        let reserve_left = max.saturating_add(reserve).saturating_sub(data.total());
        let has_reserve = is_bound_to_lease || user == ADMIN.as_bytes();
        if has_reserve && may_have_more(&data.leased, reserve, reserve_left.min(reserve)) {
            return Ok(());
        }

        if free_bytes == 0 {
            return Err(RequestError::StateFull);
        }
        Err(self.user_quota_exceeded_error(user))
    }

    /// The highest percentage of its share of the data that any user has used.
    pub fn share_percent_max(&self, data_max: u64) -> u64 {
        if data_max == 0 {
            return 0;
        }

        let max = usize::try_from(data_max).unwrap_or(usize::MAX);
        let free_bytes = max.saturating_sub(self.keys.bytes().total());
        let users = self.keys.bytes().by_user();
        let percent = users.filter_map(|(user, user_bytes)| {
            let share = match self.rules.storage_quota_percent(user) {
                Some(percent) => percent_of(max, percent),
                // A user without an explicit quota is measured against the free space.
                None => self
                    .rules
                    .has_fair_share_limit(user)
                    .then_some(free_bytes)?,
            };
            Some((user_bytes as u64).saturating_mul(100) / (share as u64).max(1))
        });
        percent.max().unwrap_or(0).min(100)
    }
}

fn percent_of(max: usize, percent: u8) -> usize {
    let percent = usize::from(percent);
    max / 100 * percent + max % 100 * percent / 100
}

#[cfg(test)]
mod tests {
    use raft_core::Index;

    use super::*;
    use crate::Settings;
    use raft_kv_api::access::{MONITOR, ROOT};
    use raft_kv_api::{
        Access, Condition, Delete, Grant, KeyGrant, KeyRange, LeaseId, Put, Role, SetAccess, Step,
        Transaction, User,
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
            self.store
                .execute_as_user(index, user.as_bytes(), operation);
        }

        fn grant(&mut self, user: &str) -> LeaseId {
            let grant = Grant::new(1000);
            self.execute(user, &Operation::Grant(grant));
            grant.lease
        }

        fn check_put(&self, user: &str, put: Put) -> Result<(), RequestError> {
            let put = Operation::Put(put, vec![]);
            self.store.check_capacity(user.as_bytes(), &put, DATA_MAX)
        }

        /// Lets a user write until a put is rejected. Returns how many keys of 1000 bytes fit.
        fn put_until_rejected(&mut self, user: &str, lease: LeaseId) -> u64 {
            let mut count = 0;
            loop {
                let put = Put {
                    lease,
                    ..put_of_1000_bytes(&format!("{user}/{lease}/{count:03}"))
                };
                if self.check_put(user, put.clone()).is_err() {
                    return count;
                }
                count += 1;
                self.execute(user, &Operation::Put(put, vec![]));
            }
        }

        fn has_used_up_share(&self, user: &str) -> bool {
            match self.check_put(user, put_of_1000_bytes("new")) {
                Ok(()) => false,
                Err(RequestError::App(KvError::ShareUsed { user: named, .. })) => named == user,
                Err(error) => panic!("{error}"),
            }
        }
    }

    /// A put whose key-value counts as 1000 bytes.
    fn put_of_1000_bytes(name: &str) -> Put {
        Put::new(name, vec![0; 840 - name.len()])
    }

    #[test]
    fn one_user_gets_at_most_half_of_the_storage_quota() {
        let mut cluster = Cluster::new();
        assert_eq!(cluster.put_until_rejected("eve", 0), 50);
        assert!(cluster.has_used_up_share("eve"));
        assert_eq!(cluster.store.share_percent_max(DATA_MAX), 100);
        // A node that has just installed a snapshot may become the leader.
        let mut snapshot = Vec::new();
        cluster.store.write_to(&mut snapshot).unwrap();
        cluster.store = Store::read_from(&mut &snapshot[..]).unwrap();
        assert!(cluster.has_used_up_share("eve"));
        assert_eq!(cluster.put_until_rejected("web", 0), 25);
        let keys = KeyRange::Prefix("eve/".into());
        let delete = Delete {
            keys,
            want_previous: false,
        };
        cluster.execute("eve", &Operation::Delete(delete, vec![]));
        assert!(!cluster.has_used_up_share("eve"));
    }

    #[test]
    fn user_who_fills_the_store_cannot_block_updates_and_locks_of_others() {
        let mut cluster = Cluster::new();
        for number in 0..40 {
            let put = put_of_1000_bytes(&format!("web/{number}"));
            cluster.execute("web", &Operation::Put(put, vec![]));
        }
        let lease = cluster.grant("eve");
        assert_eq!(
            (
                cluster.put_until_rejected("eve", 0),
                cluster.put_until_rejected("eve", lease)
            ),
            (30, 10)
        );
        assert!(cluster.has_used_up_share("web"));
        assert_eq!(cluster.check_put("web", put_of_1000_bytes("web/1")), Ok(()));
        let lease = cluster.grant("web");
        assert!(cluster.put_until_rejected("web", lease) > 0);
    }

    #[test]
    fn key_counts_towards_the_quota_of_its_last_writer() {
        let mut cluster = Cluster::new();
        let lease = cluster.grant("eve");
        assert_eq!(cluster.put_until_rejected("eve", 0), 50);
        assert!(cluster.put_until_rejected("eve", lease) > 0);
        // Without its lease, a key does not fit into the reserve any more.
        let unbound = Put {
            keep_value: true,
            ..Put::new(format!("eve/{lease}/000"), "")
        };
        assert!(cluster.check_put("eve", unbound).is_err());
        for number in 0..20 {
            let taken = Put::new(format!("eve/0/{number:03}"), "");
            cluster.execute("web", &Operation::Put(taken, vec![]));
        }
        assert!(!cluster.has_used_up_share("eve"));
    }

    #[test]
    fn leased_keys_and_admin_can_use_the_reserve_of_a_full_store() {
        let mut cluster = Cluster::new();
        let lease = cluster.grant("");
        // Clients without TLS have no user, so no share limits them.
        assert_eq!(cluster.put_until_rejected("", 0), 100);
        let full = Err(RequestError::StateFull);
        assert_eq!(cluster.check_put("web", put_of_1000_bytes("new")), full);
        let lock = Put {
            lease,
            ..put_of_1000_bytes("new")
        };
        assert_eq!(cluster.check_put("web", lock.clone()), Ok(()));
        let mixed = [lock.clone(), put_of_1000_bytes("other")].map(Step::Put);
        for (steps, accepted) in [(&mixed[..1], true), (&mixed[..], false)] {
            let transaction = Operation::Transaction(Transaction {
                then: steps.to_vec(),
                ..Transaction::default()
            });
            let checked = cluster.store.check_capacity(b"web", &transaction, DATA_MAX);
            assert_eq!(checked.is_ok(), accepted);
        }
        assert_eq!(cluster.put_until_rejected(ADMIN, 0), 10);
        assert_eq!(cluster.check_put("web", lock), full);
    }

    #[test]
    fn user_and_role_quotas_override_the_default_share() {
        let mut cluster = Cluster::new();
        let mut access = Access::default();
        for (name, percent) in [("small", 10), ("large", 20)] {
            let role = Role {
                data_percent: Some(percent),
                ..Role::default()
            };
            access.roles.insert(name.into(), role);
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
        assert!(cluster.store.may_reach_quota(DATA_MAX));
        let counts = ["batch", "cron", "main"].map(|user| cluster.put_until_rejected(user, 0));
        assert_eq!(counts, [20, 5, 70]);
        let lease = cluster.grant("batch");
        assert_eq!(cluster.put_until_rejected("batch", lease), 2);
    }

    #[test]
    fn admins_and_the_only_user_get_all_of_the_space() {
        for (users, writer, count) in [
            (&["app"][..], "app", 100),
            (&["app", ADMIN], "app", 100),
            (&["app", MONITOR], "app", 100),
            (&["app", "web"], "app", 50),
            (&["app"], "stranger", 50),
            (&["app", ROOT], "app", 50),
            (&["app", ROOT], ROOT, 100),
        ] {
            let mut access = Access::default();
            access.roles.insert(ROOT.into(), Role::default());
            for &name in users {
                let user = User {
                    roles: (name == ROOT).then(|| ROOT.into()).into_iter().collect(),
                    ..User::default()
                };
                access.users.insert(name.into(), user);
            }
            let mut cluster = Cluster::new();
            cluster.execute(ADMIN, &Operation::SetAccess(SetAccess::new(0, &access)));

            assert_eq!(
                cluster.put_until_rejected(writer, 0),
                count,
                "{writer} of {users:?}"
            );
            let share_percent = if count == 100 { 0 } else { 100 };
            assert_eq!(cluster.store.share_percent_max(DATA_MAX), share_percent);
        }
    }

    #[test]
    fn only_users_who_can_write_reduce_the_share_of_another() {
        let grants = |text: &str| vec![KeyGrant::parse(text.as_bytes()).unwrap()];
        for (of_user, of_role, count) in
            [("r:a", "r:b", 100), ("w:a", "r:b", 50), ("r:a", "w:b", 50)]
        {
            let app = User {
                grants: grants("rw:app/*"),
                ..User::default()
            };
            let other = User {
                grants: grants(of_user),
                roles: ["role".into()].into(),
                ..User::default()
            };
            let role = Role {
                grants: grants(of_role),
                ..Role::default()
            };
            let access = Access {
                auth_enabled: true,
                users: [("app".into(), app), ("other".into(), other)].into(),
                roles: [("role".into(), role)].into(),
                ..Access::default()
            };
            let mut cluster = Cluster::new();
            cluster.execute(ADMIN, &Operation::SetAccess(SetAccess::new(0, &access)));

            assert_eq!(
                cluster.put_until_rejected("app", 0),
                count,
                "{of_user} and {of_role}"
            );
        }
    }

    /// A put of a new key that counts as this many bytes.
    fn put_of_size(bytes: usize) -> Put {
        Put::new("large", vec![0; bytes - 165])
    }

    /// A cluster with 10,000 free bytes.
    fn nearly_full_cluster() -> Cluster {
        let mut cluster = Cluster::new();
        for number in 0..90 {
            cluster.execute(
                "",
                &Operation::Put(put_of_1000_bytes(&format!("k{number}")), vec![]),
            );
        }
        cluster
    }

    #[test]
    fn rejected_write_marks_the_store_full_only_if_freeing_space_would_help() {
        let store = nearly_full_cluster().store;
        let fits_at = |operation: Operation| {
            let checked = store.check_capacity(b"", &operation, DATA_MAX);
            assert_eq!(checked, Err(RequestError::StateFull));
            store
                .set_full_command_for(&operation, DATA_MAX)
                .map(|proposed| match proposed {
                    Operation::SetFull(full) => full.fits_at_bytes,
                    other => panic!("{other:?}"),
                })
        };
        let if_absent = |key: &'static str| vec![Condition::absent(key)];

        let put = |bytes, key| Operation::Put(put_of_size(bytes), if_absent(key));
        assert_eq!(fits_at(put(20_000, "new")), Some(80_000));
        assert_eq!(fits_at(put(20_000, "k1")), None);
        assert_eq!(fits_at(put(100_001, "new")), None);

        let step = |bytes| Step::Put(put_of_size(bytes));
        let delete = Step::Delete(Delete {
            keys: KeyRange::Prefix("k".into()),
            want_previous: false,
        });
        for (then, otherwise, expected) in [
            (vec![step(20_000)], vec![], Some(80_000)),
            (vec![step(20_000)], vec![step(30_000)], Some(80_000)),
            (vec![step(20_000)], vec![delete.clone()], Some(80_000)),
            (vec![step(1000)], vec![step(20_000)], None),
            (vec![delete, step(20_000)], vec![], None),
        ] {
            let plain = Transaction {
                conditions: if_absent("new"),
                then,
                otherwise,
            };
            let nested = Transaction {
                conditions: if_absent("k1"),
                then: vec![step(40_000)],
                otherwise: vec![Step::Transaction(plain.clone())],
            };
            assert_eq!(fits_at(Operation::Transaction(plain)), expected);
            assert_eq!(fits_at(Operation::Transaction(nested)), expected);
        }
    }

    #[test]
    fn a_write_beyond_the_share_of_its_user_does_not_make_the_store_full() {
        for (data_percent, bytes, is_beyond) in [
            (Some(1), 20_000, true),
            (Some(21), 20_000, false),
            (Some(20), 20_000, true),
            (None, 20_000, false),
            (None, 50_000, true),
            // A quota of 100 % is the limit of the store itself.
            (Some(100), 100_000, false),
        ] {
            let eve = User {
                data_percent,
                ..User::default()
            };
            let access = Access {
                users: [("eve".into(), eve), ("web".into(), User::default())].into(),
                ..Access::default()
            };
            let mut cluster = nearly_full_cluster();
            cluster.execute(ADMIN, &Operation::SetAccess(SetAccess::new(0, &access)));
            cluster.execute("eve", &Operation::Put(Put::new("e", ""), vec![]));

            let expected = if is_beyond {
                RequestError::App(KvError::ShareUsed {
                    user: "eve".into(),
                    bytes: 161,
                })
            } else {
                RequestError::StateFull
            };
            let checked = cluster.check_put("eve", put_of_size(bytes));
            assert_eq!(checked, Err(expected), "{data_percent:?}, {bytes}");
        }
    }

    #[test]
    fn store_stays_full_until_the_rejected_write_would_fit() {
        let mut cluster = nearly_full_cluster();
        let puts =
            |count| (0..count).map(|number| Step::Put(put_of_1000_bytes(&format!("new{number}"))));
        let transaction = |count| {
            Operation::Transaction(Transaction {
                then: puts(count).collect(),
                otherwise: puts(count).collect(),
                ..Transaction::default()
            })
        };
        let check = |count| {
            cluster
                .store
                .check_capacity(b"", &transaction(count), DATA_MAX)
        };
        assert_eq!(check(10), Ok(()));
        assert_eq!(check(12), Err(RequestError::StateFull));

        let set_full = cluster
            .store
            .set_full_command_for(&transaction(12), DATA_MAX);
        cluster.execute("", &set_full.unwrap());
        let mut snapshot = Vec::new();
        cluster.store.write_to(&mut snapshot).unwrap();
        cluster.store = Store::read_from(&mut &snapshot[..]).unwrap();
        assert_eq!(
            cluster.check_put("", put_of_1000_bytes("new")),
            Err(RequestError::StateFull)
        );
        assert_eq!(cluster.store.used_bytes(DATA_MAX + 1), 90_000);

        // Updates and locks still work.
        assert_eq!(cluster.check_put("", put_of_1000_bytes("k1")), Ok(()));
        let lock = Put {
            lease: cluster.grant(""),
            ..put_of_1000_bytes("lock")
        };
        assert_eq!(cluster.check_put("", lock), Ok(()));

        for (deleted, used_bytes) in [("k1", DATA_MAX), ("k2", 88_000)] {
            let delete = Delete {
                keys: KeyRange::Key(deleted.into()),
                want_previous: false,
            };
            cluster.execute("", &Operation::Delete(delete, vec![]));
            assert_eq!(cluster.store.used_bytes(DATA_MAX), used_bytes);
        }
    }
}
