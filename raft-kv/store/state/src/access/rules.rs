//! The rules of the access document, in a form that is fast to check.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::UNIX_EPOCH;

use bytes::Bytes;
use raft_kv_api::access::has_limited_share;
use raft_kv_api::access::{
    ADMIN, Access, AccessToken, BACKUP, Caller, Denied, DeniedAction, KeyGrant, MONITOR, NODE,
    Permissions, ROOT, Role, User, WouldReject,
};
use raft_kv_api::range_ends::{RangeEnds, key_ends, range_ends};
use raft_kv_api::{KeyRange, LeaseId, RequestError};
use raft_node_machine::hash::ItemHash;

use super::key_set::{KeySet, sets_cover_lease_keys, sets_cover_range};
use super::required_permissions::{RequestedKeys, Requirement, RequirementCheck};
use crate::leases::LeaseKeys;
use crate::state_hash_tags;

/// The maximum number of users whose unauthorized requests are counted while authentication is
/// disabled.
const UNAUTHORIZED_USERS_MAX: usize = 1000;

/// The keys that the grants of a user or of a role allow to read and to write.
#[derive(Debug)]
struct GrantedKeys {
    read: KeySet,
    write: KeySet,
}

impl GrantedKeys {
    fn from_grants(grants: &[KeyGrant]) -> Self {
        let keys = |permits: fn(Permissions) -> bool| {
            let grants = grants.iter().filter(|grant| permits(grant.permissions));
            KeySet::from_ranges(grants.map(|grant| &grant.keys))
        };
        Self {
            read: keys(Permissions::allows_read),
            write: keys(Permissions::allows_write),
        }
    }
}

/// The access document with users, roles and tokens, indexed for fast permission checks.
#[derive(Debug)]
pub struct AccessRules {
    /// The version of the access document: how many times it was changed.
    version: u64,
    access: Access,
    encoded: Bytes,
    hash: u64,
    /// The keys that each user may read and write: one element for the user's own grants, and one
    /// for each role.
    users: HashMap<Bytes, Vec<Arc<GrantedKeys>>>,
    /// The users with the role [`ROOT`].
    root_users: HashSet<Bytes>,
    /// Whether an admin has set a storage quota for any user or role.
    has_storage_quotas: bool,
    /// The user who can write, if there is only one besides [`ADMIN`].
    only_writer: Option<String>,
    // The remaining fields are not part of the replicated state.
    /// When this node began to count unauthorized requests, in milliseconds on the store's clock.
    counting_since_ms: u64,
    now_ms: AtomicU64,
    /// The requests that enabled authentication would have rejected, by user. In this map, `ago_ms`
    /// holds the time of the last such request, not its age.
    unauthorized: Mutex<BTreeMap<String, WouldReject>>,
}

impl Default for AccessRules {
    /// The rules of an empty store: authentication is disabled, and there are no users.
    fn default() -> Self {
        Self::new(0, Access::default(), 0)
    }
}

impl AccessRules {
    /// Indexes an access document. `now_ms` is as in [`set_now_ms`](Self::set_now_ms).
    pub(crate) fn new(version: u64, access: Access, now_ms: u64) -> Self {
        // Merge the grants once for each document, because requests are far more frequent than
        // changes.
        let users = granted_keys_by_user(&access);

        let root_users = access
            .users
            .iter()
            .filter(|(_, user)| user.roles.contains(ROOT))
            .map(|(name, _)| name.clone().into())
            .collect();

        let of_users = access.users.values().map(|user| user.data_percent);
        let of_roles = access.roles.values().map(|role| role.data_percent);
        let has_storage_quotas = of_users.chain(of_roles).any(|percent| percent.is_some());

        let only_writer = only_writer(&access);
        let encoded = access.encode();
        Self {
            version,
            hash: ItemHash::new(state_hash_tags::ACCESS)
                .word(version)
                .bytes(&encoded)
                .finish(),
            access,
            encoded,
            users,
            root_users,
            has_storage_quotas,
            only_writer,
            counting_since_ms: now_ms,
            now_ms: AtomicU64::new(now_ms),
            unauthorized: Mutex::default(),
        }
    }

    /// The rules of [`Access::for_new_cluster`], before the store has applied that document.
    #[must_use]
    pub fn for_new_cluster() -> Self {
        Self::new(0, Access::for_new_cluster(), 0)
    }

    /// Rules with authentication enabled and no users: nodes and `admin` may do everything, and
    /// others nothing.
    pub(crate) fn allowing_only_admin() -> Self {
        let access = Access {
            auth_enabled: true,
            ..Access::default()
        };
        Self::new(0, access, 0)
    }

    /// The version of the access document: how many times it was changed.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.version
    }

    /// The access document: users, roles and tokens.
    #[must_use]
    pub fn access(&self) -> &Access {
        &self.access
    }

    /// The encoded access document. Equal documents have equal bytes.
    pub(crate) fn encoded(&self) -> &Bytes {
        &self.encoded
    }

    pub(crate) fn hash(&self) -> u64 {
        self.hash
    }

    /// Whether authentication is enabled, so that clients have only the permissions in the
    /// document.
    #[must_use]
    pub fn is_auth_enabled(&self) -> bool {
        self.access.auth_enabled
    }

    /// Whether there are no permissions to check: authentication is disabled, and the document has
    /// no users, roles or removed users.
    #[must_use]
    pub fn has_no_access_control(&self) -> bool {
        // No `..` here, so that the compiler reports a new field of the document.
        let Access {
            auth_enabled,
            users,
            roles,
            removed,
        } = &self.access;
        !auth_enabled && users.is_empty() && roles.is_empty() && removed.is_empty()
    }

    /// Whether a user has full access: `admin`, or a user with the role `root`.
    #[must_use]
    pub fn is_admin(&self, user: &[u8]) -> bool {
        user == ADMIN.as_bytes() || self.root_users.contains(user)
    }

    /// Whether a user is `monitor` or `backup`, and was given no permission to write.
    #[must_use]
    pub fn is_read_only_built_in(&self, user: &[u8]) -> bool {
        let cannot_write = |granted: &Vec<Arc<GrantedKeys>>| {
            granted.iter().all(|key_sets| key_sets.write.is_empty())
        };
        (user == MONITOR.as_bytes() || user == BACKUP.as_bytes())
            && !self.is_admin(user)
            && self.users.get(user).is_some_and(cannot_write)
    }

    /// Whether a user was removed, and not added again. Such a user may do nothing, even while
    /// authentication is disabled.
    pub(crate) fn is_removed(&self, user: &[u8]) -> bool {
        self.is_listed_as_removed(user) && !self.users.contains_key(user)
    }

    fn is_listed_as_removed(&self, user: &[u8]) -> bool {
        let removed = &self.access.removed;
        !removed.is_empty() && str::from_utf8(user).is_ok_and(|user| removed.contains(user))
    }

    /// The salt of a user's password. None if there is no such user, or it has no password.
    pub fn password_salt(&self, user: &str) -> Option<u128> {
        let mut tokens = self.access.users.get(user)?.tokens.iter();
        tokens.find_map(|token| token.password_salt)
    }

    /// Whether an admin has set a storage quota for any user or role.
    pub(crate) fn has_storage_quotas(&self) -> bool {
        self.has_storage_quotas
    }

    /// Whether a user must leave storage space for other users. Admins and the only writer need
    /// not.
    pub(crate) fn has_fair_share_limit(&self, user: &[u8]) -> bool {
        let is_only_writer = self.only_writer.as_deref().map(str::as_bytes) == Some(user);
        has_limited_share(user) && !self.is_admin(user) && !is_only_writer
    }

    /// The storage quota that an admin has set for a user, in percent of `--state-max`.
    pub(crate) fn storage_quota_percent(&self, user: &[u8]) -> Option<u8> {
        self.access.data_percent(str::from_utf8(user).ok()?)
    }

    /// Whether the caller's connection may stay open. If not, all of its requests would be
    /// rejected.
    pub fn allows_connection(&self, caller: &Caller) -> bool {
        // While authentication is disabled, unknown users have full access too.
        let is_known = !self.is_auth_enabled()
            || *caller.user == *ADMIN.as_bytes()
            || self.users.contains_key(&caller.user);
        is_known && self.check_credentials(caller).is_ok()
    }

    /// Checks that the caller's credentials are still valid. Its user may have been removed, or its
    /// token revoked, since the connection was opened.
    ///
    /// # Errors
    /// [`RequestError::Unauthenticated`] or
    /// [`KvError::Forbidden`](raft_kv_api::KvError::Forbidden).
    pub fn check_credentials(&self, caller: &Caller) -> Result<(), RequestError> {
        if self.is_removed(&caller.user) {
            return Err(self.denial(&caller.user, Requirement::KnownUser).into());
        }

        let is_valid = |hash| {
            let user = std::str::from_utf8(&caller.user)
                .ok()
                .and_then(|user| self.access.users.get(user));
            // Reading the system clock is safe here, because this check concerns a connection. No
            // command depends on it.
            let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
            let is_unexpired =
                |token: &AccessToken| token.expires_seconds.is_none_or(|end| now < end);
            user.is_some_and(|user| {
                let mut tokens = user.tokens.iter();
                tokens.any(|token| token.hash == hash && is_unexpired(token))
            })
        };

        let is_authenticated = match caller.token {
            Some(hash) => is_valid(hash),
            // Reject a certificate with the name of a removed user, even if the name is in use
            // again.
            None if self.is_listed_as_removed(&caller.user) => false,
            None if caller.by_common_name => self.allows_common_name(&caller.user),
            // A client without TLS has no user. It is accepted only while authentication is
            // disabled.
            None => !(caller.user.is_empty() && self.is_auth_enabled()),
        };
        if is_authenticated {
            Ok(())
        } else {
            Err(RequestError::Unauthenticated)
        }
    }

    /// Whether a common name may identify a user. A company's CA may issue any such name, so it gets
    /// neither full access, nor the grant with which `backup` starts.
    fn allows_common_name(&self, user: &[u8]) -> bool {
        let is_built_in_backup = user == BACKUP.as_bytes()
            && self.is_auth_enabled()
            && !self.access.is_user_name_taken(BACKUP);
        !self.is_admin(user) && !is_built_in_backup
    }

    /// Checks that a user meets all requirements that `visit_requirements` lists for a request.
    /// While authentication is disabled, a violation is only counted, unless the user was removed
    /// or changes the access document.
    ///
    /// # Errors
    /// The first action for which the user lacks the permission.
    pub fn authorize<'a>(
        &self,
        user: &[u8],
        owns_lease: &dyn Fn(LeaseId) -> bool,
        visit_requirements: impl FnOnce(RequirementCheck<'_, 'a>) -> Result<(), Denied>,
    ) -> Result<(), Denied> {
        if self.is_removed(user) {
            return Err(self.denial(user, Requirement::KnownUser));
        }

        let checked = visit_requirements(&mut |requirement| {
            if self.allows(user, owns_lease, requirement) {
                Ok(())
            } else {
                Err(self.denial(user, requirement))
            }
        });

        match checked {
            Err(denied)
                if !self.is_auth_enabled() && denied.action != DeniedAction::ChangeAccess =>
            {
                // Count the denial only if users are defined. Otherwise every request would count,
                // which says nothing.
                if !self.has_no_access_control() {
                    self.count_unauthorized(denied);
                }
                Ok(())
            }
            checked => checked,
        }
    }

    /// Whether a user may read a key. Always true while authentication is disabled.
    pub(crate) fn may_read(&self, user: &[u8], key: &Bytes) -> bool {
        !self.is_auth_enabled()
            || self.allows(user, &|_| false, Requirement::Read(RequestedKeys::One(key)))
    }

    /// Whether a user could read and write all keys of a lease if authentication were enabled.
    pub(crate) fn may_read_and_write(&self, user: &[u8], keys: LeaseKeys<'_>) -> bool {
        let covers_keys = |granted: &Vec<Arc<GrantedKeys>>| {
            sets_cover_lease_keys(granted.iter().map(|key_sets| &key_sets.read), keys)
                && sets_cover_lease_keys(granted.iter().map(|key_sets| &key_sets.write), keys)
        };
        self.is_admin(user) || self.users.get(user).is_some_and(covers_keys)
    }

    fn allows(
        &self,
        user: &[u8],
        owns_lease: &dyn Fn(LeaseId) -> bool,
        requirement: Requirement<'_>,
    ) -> bool {
        let is_admin = self.is_admin(user);
        let granted = self.users.get(user);
        match requirement {
            // The commands that a leader proposes by itself have no user.
            Requirement::Leader => user.is_empty(),
            _ if is_admin => true,
            // Require a known user too, because a lease may outlive the permissions of its owner.
            Requirement::OwnLease(lease) => granted.is_some() && owns_lease(lease),
            Requirement::KnownUser => granted.is_some(),
            Requirement::Read(keys) => granted.is_some_and(|granted| {
                let sets = granted.iter().map(|key_sets| &key_sets.read);
                sets_cover_range(sets, requested_range_ends(keys))
            }),
            Requirement::Write(keys) => granted.is_some_and(|granted| {
                let sets = granted.iter().map(|key_sets| &key_sets.write);
                sets_cover_range(sets, requested_range_ends(keys))
            }),
            Requirement::WriteKeysOfLease(_, keys) => granted.is_some_and(|granted| {
                let sets = granted.iter().map(|key_sets| &key_sets.write);
                sets_cover_lease_keys(sets, keys)
            }),
            Requirement::Backup => {
                let all = Requirement::Read(RequestedKeys::Range(&KeyRange::Prefix(Bytes::new())));
                user == BACKUP.as_bytes()
                    && (self.has_grant_for_backups() || self.allows(user, owns_lease, all))
            }
            Requirement::Admin | Requirement::ChangeAccess => false,
        }
    }

    /// Whether the user `backup` or one of its roles has [`KeyGrant::for_backups`]. A range that
    /// merely contains its key does not count.
    fn has_grant_for_backups(&self) -> bool {
        let Some(user) = self.access.users.get(BACKUP) else {
            return false;
        };
        let roles = user
            .roles
            .iter()
            .filter_map(|role| self.access.roles.get(role));
        let mut grants = roles.flat_map(|role| &role.grants).chain(&user.grants);
        let keys = KeyGrant::for_backups().keys;
        grants.any(|grant| grant.keys == keys && grant.permissions.allows_read())
    }

    /// Builds the "permission denied" error for a user who does not meet a requirement.
    #[must_use]
    pub fn denial(&self, user: &[u8], requirement: Requirement<'_>) -> Denied {
        let is_known = user == ADMIN.as_bytes() || self.users.contains_key(user);
        let action = match requirement {
            // This arm precedes the one for unknown users, because `authorize` must reject a change
            // of the document even while authentication is disabled.
            Requirement::ChangeAccess => DeniedAction::ChangeAccess,
            _ if !is_known => DeniedAction::Anything,
            Requirement::KnownUser => DeniedAction::Anything,
            Requirement::Read(keys) => DeniedAction::Read(keys.to_range().into()),
            Requirement::Write(keys) => DeniedAction::Write(keys.to_range().into()),
            Requirement::OwnLease(lease) => DeniedAction::UseLease(lease),
            Requirement::WriteKeysOfLease(lease, _) => DeniedAction::RevokeLease(lease),
            Requirement::Backup if user == BACKUP.as_bytes() => {
                DeniedAction::Read(KeyGrant::for_backups().keys.into())
            }
            Requirement::Backup | Requirement::Admin | Requirement::Leader => {
                DeniedAction::Administer
            }
        };

        let user = String::from_utf8_lossy(user).into_owned();
        Denied { user, action }
    }

    /// Counts a request that would have been rejected if authentication were enabled.
    fn count_unauthorized(&self, mut last: Denied) {
        last.action = with_copied_keys(last.action);
        let now_ms = self.now_ms.load(Ordering::Relaxed);

        let mut unauthorized = self.unauthorized();
        let is_full = unauthorized.len() >= UNAUTHORIZED_USERS_MAX;
        match unauthorized.get_mut(&last.user) {
            Some(before) => {
                before.count += 1;
                before.ago_ms = now_ms;
                before.last = last;
            }
            // The map needs a limit, because it also counts unknown users, of which there may be
            // any number.
            None if is_full => {}
            None => {
                let user = last.user.clone();
                let first = WouldReject {
                    last,
                    ago_ms: now_ms,
                    count: 1,
                };
                unauthorized.insert(user, first);
            }
        }
    }

    /// The requests that would have been rejected if authentication were enabled, by user.
    pub(crate) fn unauthorized_requests(&self) -> Vec<WouldReject> {
        let now_ms = self.now_ms.load(Ordering::Relaxed);
        let ago = |unauthorized: &WouldReject| WouldReject {
            ago_ms: now_ms.saturating_sub(unauthorized.ago_ms),
            ..unauthorized.clone()
        };
        self.unauthorized().values().map(ago).collect()
    }

    /// Copies the counts of unauthorized requests from the previous rules, for the users whose last
    /// such request is still unauthorized.
    pub(crate) fn inherit_unauthorized_counts(&self, earlier: &Self) {
        let is_still_unauthorized = |(user, unauthorized): &(&String, &WouldReject)| {
            let requirement = match &unauthorized.last.action {
                DeniedAction::Read(keys) => Requirement::Read(RequestedKeys::Range(keys)),
                DeniedAction::Write(keys) => Requirement::Write(RequestedKeys::Range(keys)),
                DeniedAction::Anything => Requirement::KnownUser,
                // Drop the counts of other actions. No grant can allow them, so they would stay
                // forever.
                _ => return false,
            };
            !self.allows(user.as_bytes(), &|_| false, requirement)
        };

        // Keep the counts only while authentication is disabled. Afterwards, such requests are
        // rejected instead.
        if !self.is_auth_enabled() {
            let earlier = earlier.unauthorized();
            let kept = earlier.iter().filter(is_still_unauthorized);
            *self.unauthorized() = kept
                .map(|(user, record)| (user.clone(), record.clone()))
                .collect();
        }
    }

    /// For how long unauthorized requests have been counted, in milliseconds.
    pub(crate) fn unauthorized_count_period_ms(&self) -> u64 {
        let now_ms = self.now_ms.load(Ordering::Relaxed);
        now_ms.saturating_sub(self.counting_since_ms)
    }

    /// Sets the time of the store's clock, in milliseconds.
    pub(crate) fn set_now_ms(&self, now_ms: u64) {
        self.now_ms.store(now_ms, Ordering::Relaxed);
    }

    /// Locks the counts of unauthorized requests. The lock is never poisoned, because no code
    /// panics while it holds the lock.
    fn unauthorized(&self) -> MutexGuard<'_, BTreeMap<String, WouldReject>> {
        self.unauthorized
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

/// Computes the keys that each user may read and write. Users share the key sets of a role, so the
/// result is about as large as the document.
fn granted_keys_by_user(access: &Access) -> HashMap<Bytes, Vec<Arc<GrantedKeys>>> {
    let of_role =
        |(name, role): (_, &Role)| (name, Arc::new(GrantedKeys::from_grants(&role.grants)));
    let roles: BTreeMap<&String, Arc<GrantedKeys>> = access.roles.iter().map(of_role).collect();

    let of_user = |(name, user): (&String, &User)| {
        let own = Arc::new(GrantedKeys::from_grants(&user.grants));
        let of_roles = user
            .roles
            .iter()
            .filter_map(|role| roles.get(role).cloned());
        let name = Bytes::copy_from_slice(name.as_bytes());
        (name, std::iter::once(own).chain(of_roles).collect())
    };

    // The user of the nodes is known, but has no grants.
    let node = (Bytes::from_static(NODE.as_bytes()), Vec::new());
    let users = access.users.iter().map(of_user);
    users.chain([node]).collect()
}

/// The defined user who can write, if there is only one besides [`ADMIN`].
fn only_writer(access: &Access) -> Option<String> {
    let can_write = |name: &str, user: &User| {
        // While authentication is disabled, users write without a grant. `monitor` is not meant to
        // write.
        let needs_no_grant = user.roles.contains(ROOT) || (!access.auth_enabled && name != MONITOR);
        let roles = user.roles.iter().filter_map(|role| access.roles.get(role));
        let mut grants = roles.flat_map(|role| &role.grants).chain(&user.grants);
        needs_no_grant || grants.any(|grant| grant.permissions.allows_write())
    };

    let mut writers = access
        .users
        .iter()
        .filter(|(name, user)| *name != ADMIN && can_write(name, user));
    let (first, _) = writers.next()?;
    writers.next().is_none().then(|| first.clone())
}

/// Copies the keys of a denied action, so that they do not keep the whole request in memory.
fn with_copied_keys(action: DeniedAction) -> DeniedAction {
    match action {
        DeniedAction::Read(keys) => DeniedAction::Read(keys.copied().into()),
        DeniedAction::Write(keys) => DeniedAction::Write(keys.copied().into()),
        other => other,
    }
}

fn requested_range_ends(keys: RequestedKeys<'_>) -> Option<RangeEnds<'_>> {
    match keys {
        RequestedKeys::One(key) => Some(key_ends(key)),
        RequestedKeys::Range(keys) => range_ends(keys),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Copying a role's grants for each user would let a small document with many users and a large
    /// role stall every replica for seconds.
    #[test]
    fn users_with_the_same_role_share_its_key_sets() {
        let mut access = Access::default();
        access.roles.insert("all".into(), Role::default());
        for name in ["web", "worker"] {
            let user = User {
                roles: ["all".to_owned()].into(),
                ..User::default()
            };
            access.users.insert(name.into(), user);
        }
        let users = granted_keys_by_user(&access);
        let of_role = |user: &str| users[user.as_bytes()].last().unwrap();
        assert!(Arc::ptr_eq(of_role("web"), of_role("worker")));
    }
}
