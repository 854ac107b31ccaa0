//! The rules of the access document, in a form that is fast to check.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::UNIX_EPOCH;

use bytes::Bytes;
use raft_kv_api::access::has_limited_share;
use raft_kv_api::access::{
    ADMIN, Access, AccessToken, BACKUP, Caller, Denied, DeniedAction, KeyGrant, MONITOR, NODE,
    ROOT, Rights, Role, User, WouldRefuse,
};
use raft_kv_api::range_ends::{RangeEnds, key_ends, range_ends};
use raft_kv_api::{KeyRange, LeaseId, RequestError};
use raft_node_machine::hash::ItemHash;

use super::key_set::{KeySet, have_all, have_each};
use super::need::{Check, Keys, Need};
use crate::hash;
use crate::leases::LeaseKeys;

/// The maximum number of users whose unauthorized requests are counted while authentication is
/// disabled.
const REFUSED_USERS_MAX: usize = 1000;

/// The keys that the grants of a user or of a role allow to read and to write.
#[derive(Debug)]
struct Granted {
    read: KeySet,
    write: KeySet,
}

impl Granted {
    fn by(grants: &[KeyGrant]) -> Self {
        let keys = |may: fn(Rights) -> bool| {
            let grants = grants.iter().filter(|grant| may(grant.rights));
            KeySet::of(grants.map(|grant| &grant.keys))
        };
        Self {
            read: keys(Rights::read),
            write: keys(Rights::write),
        }
    }
}

/// The access document with users, roles and tokens, indexed for fast permission checks.
#[derive(Debug)]
pub struct Rules {
    /// The version of the access document: how many times it was changed.
    version: u64,
    access: Access,
    encoded: Bytes,
    hash: u64,
    /// The keys that each user may read and write: one element for the user's own grants, and one
    /// for each role.
    users: HashMap<Bytes, Vec<Arc<Granted>>>,
    /// The users with the role [`ROOT`].
    roots: HashSet<Bytes>,
    /// Whether an admin has set a storage quota for any user or role.
    limits_data: bool,
    /// The user who can write, if there is only one besides [`ADMIN`].
    only_writer: Option<String>,
    // The remaining fields are not part of the replicated state.
    /// When this node began to count unauthorized requests, in milliseconds on the store's clock.
    since_ms: u64,
    now_ms: AtomicU64,
    /// The requests that enabled authentication would have rejected, by user. In this map, `ago_ms`
    /// holds the time of the last such request, not its age.
    refused: Mutex<BTreeMap<String, WouldRefuse>>,
}

impl Default for Rules {
    /// The rules of a new cluster: authentication is disabled, and there are no users.
    fn default() -> Self {
        Self::new(0, Access::default(), 0)
    }
}

impl Rules {
    /// Indexes an access document. `now_ms` is as in [`set_now_ms`](Self::set_now_ms).
    pub(crate) fn new(version: u64, access: Access, now_ms: u64) -> Self {
        // Merge the grants once for each document, because requests are far more frequent than
        // changes.
        let users = granted(&access);

        let roots = access
            .users
            .iter()
            .filter(|(_, user)| user.roles.contains(ROOT))
            .map(|(name, _)| name.clone().into())
            .collect();

        let of_users = access.users.values().map(|user| user.data_percent);
        let of_roles = access.roles.values().map(|role| role.data_percent);
        let limits_data = of_users.chain(of_roles).any(|percent| percent.is_some());

        let only_writer = only_writer(&access);
        let encoded = access.encode();
        Self {
            version,
            hash: ItemHash::new(hash::ACCESS)
                .word(version)
                .bytes(&encoded)
                .finish(),
            access,
            encoded,
            users,
            roots,
            limits_data,
            only_writer,
            since_ms: now_ms,
            now_ms: AtomicU64::new(now_ms),
            refused: Mutex::default(),
        }
    }

    /// Rules with authentication enabled and no users: nodes and `admin` may do everything, and
    /// others nothing.
    pub(crate) fn only_admin() -> Self {
        let access = Access {
            closed: true,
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
    pub fn is_closed(&self) -> bool {
        self.access.closed
    }

    /// Whether there are no permissions to check: authentication is disabled, and the document has
    /// no users, roles or removed users.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        // No `..` here, so that the compiler reports a new field of the document.
        let Access {
            closed,
            users,
            roles,
            removed,
        } = &self.access;
        !closed && users.is_empty() && roles.is_empty() && removed.is_empty()
    }

    /// Whether a user has full access: `admin`, or a user with the role `root`.
    #[must_use]
    pub fn is_admin(&self, user: &[u8]) -> bool {
        user == ADMIN.as_bytes() || self.roots.contains(user)
    }

    /// Whether a user was removed, and not added again. Such a user may do nothing, even while
    /// authentication is disabled.
    pub(crate) fn is_removed(&self, user: &[u8]) -> bool {
        self.was_removed(user) && !self.users.contains_key(user)
    }

    fn was_removed(&self, user: &[u8]) -> bool {
        let removed = &self.access.removed;
        !removed.is_empty() && str::from_utf8(user).is_ok_and(|user| removed.contains(user))
    }

    /// The salt of a user's password. None if there is no such user, or it has no password.
    pub fn password_salt(&self, user: &str) -> Option<u128> {
        let mut tokens = self.access.users.get(user)?.tokens.iter();
        tokens.find_map(|token| token.password_salt)
    }

    /// Whether an admin has set a storage quota for any user or role.
    pub(crate) fn limits_data(&self) -> bool {
        self.limits_data
    }

    /// Whether a user must leave storage space for other users. Admins and the only writer need
    /// not.
    pub(crate) fn shares_data(&self, user: &[u8]) -> bool {
        let is_only_writer = self.only_writer.as_deref().map(str::as_bytes) == Some(user);
        has_limited_share(user) && !self.is_admin(user) && !is_only_writer
    }

    /// The storage quota that an admin has set for a user, in percent of `--state-max`.
    pub(crate) fn data_percent(&self, user: &[u8]) -> Option<u8> {
        self.access.data_percent(str::from_utf8(user).ok()?)
    }

    /// Whether the caller's connection may stay open. If not, all of its requests would be
    /// rejected.
    pub fn knows(&self, caller: &Caller) -> bool {
        // While authentication is disabled, unknown users have full access too.
        let is_known = !self.is_closed()
            || *caller.user == *ADMIN.as_bytes()
            || self.users.contains_key(&caller.user);
        is_known && self.admit(caller).is_ok()
    }

    /// Checks that the caller's credentials are still valid. Its user may have been removed, or its
    /// token revoked, since the connection was opened.
    ///
    /// # Errors
    /// [`RequestError::Unauthenticated`] or
    /// [`KvError::Forbidden`](raft_kv_api::KvError::Forbidden).
    pub fn admit(&self, caller: &Caller) -> Result<(), RequestError> {
        if self.is_removed(&caller.user) {
            return Err(self.denied(&caller.user, Need::KnownUser).into());
        }

        let is_valid = |hash| {
            let user = std::str::from_utf8(&caller.user)
                .ok()
                .and_then(|user| self.access.users.get(user));
            // Reading the system clock is safe here, because this check concerns a connection. No
            // command depends on it.
            let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
            let lasts = |token: &AccessToken| token.expires_seconds.is_none_or(|end| now < end);
            user.is_some_and(|user| {
                let mut tokens = user.tokens.iter();
                tokens.any(|token| token.hash == hash && lasts(token))
            })
        };

        let is_proven = match caller.token {
            Some(hash) => is_valid(hash),
            // The certificate may be that of the removed user with this name.
            None if self.was_removed(&caller.user) => false,
            None if caller.by_common_name => !self.is_admin(&caller.user),
            // A client without TLS has no user. It is accepted only while authentication is
            // disabled.
            None => !(caller.user.is_empty() && self.is_closed()),
        };
        if is_proven {
            Ok(())
        } else {
            Err(RequestError::Unauthenticated)
        }
    }

    /// Checks that a user meets all requirements that `visit` lists for a request. While
    /// authentication is disabled, a violation is only counted, unless the user was removed or
    /// changes the access document.
    ///
    /// # Errors
    /// The first action for which the user lacks the permission.
    pub fn authorize<'a>(
        &self,
        user: &[u8],
        owns: &dyn Fn(LeaseId) -> bool,
        visit: impl FnOnce(Check<'_, 'a>) -> Result<(), Denied>,
    ) -> Result<(), Denied> {
        if self.is_removed(user) {
            return Err(self.denied(user, Need::KnownUser));
        }

        let checked = visit(&mut |need| {
            if self.allows(user, owns, need) {
                Ok(())
            } else {
                Err(self.denied(user, need))
            }
        });

        match checked {
            Err(denied) if !self.is_closed() && denied.action != DeniedAction::ChangeAccess => {
                // Without users, every request would be rejected, so the counts would be
                // meaningless.
                if !self.is_idle() {
                    self.count(denied);
                }
                Ok(())
            }
            checked => checked,
        }
    }

    /// Whether a user may read a key. Always true while authentication is disabled.
    pub(crate) fn may_read(&self, user: &[u8], key: &Bytes) -> bool {
        !self.is_closed() || self.allows(user, &|_| false, Need::Read(Keys::One(key)))
    }

    /// Whether a user could read and write all keys of a lease if authentication were enabled.
    pub(crate) fn may_use(&self, user: &[u8], keys: LeaseKeys<'_>) -> bool {
        let may = |granted: &Vec<Arc<Granted>>| {
            have_each(granted.iter().map(|one| &one.read), keys)
                && have_each(granted.iter().map(|one| &one.write), keys)
        };
        self.is_admin(user) || self.users.get(user).is_some_and(may)
    }

    fn allows(&self, user: &[u8], owns: &dyn Fn(LeaseId) -> bool, need: Need<'_>) -> bool {
        let is_admin = self.is_admin(user);
        let granted = self.users.get(user);
        match need {
            // The commands that a leader proposes by itself have no user.
            Need::Leader => user.is_empty(),
            _ if is_admin => true,
            // The lease may have outlived the permissions of its owner.
            Need::Lease(lease) => granted.is_some() && owns(lease),
            Need::KnownUser => granted.is_some(),
            Need::Read(keys) => granted.is_some_and(|granted| {
                let sets = granted.iter().map(|one| &one.read);
                have_all(sets, ends(keys))
            }),
            Need::Write(keys) => granted.is_some_and(|granted| {
                let sets = granted.iter().map(|one| &one.write);
                have_all(sets, ends(keys))
            }),
            Need::KeysOfLease(_, keys) => granted.is_some_and(|granted| {
                let sets = granted.iter().map(|one| &one.write);
                have_each(sets, keys)
            }),
            Need::Backup => {
                let all = Need::Read(Keys::Range(&KeyRange::Prefix(Bytes::new())));
                user == BACKUP.as_bytes() && self.allows(user, owns, all)
            }
            Need::Admin | Need::ChangeAccess => false,
        }
    }

    /// Builds the "permission denied" error for a user who does not meet a requirement.
    #[must_use]
    pub fn denied(&self, user: &[u8], need: Need<'_>) -> Denied {
        let is_known = user == ADMIN.as_bytes() || self.users.contains_key(user);
        let action = match need {
            // This arm precedes the one for unknown users, because `authorize` must reject a change
            // of the document even while authentication is disabled.
            Need::ChangeAccess => DeniedAction::ChangeAccess,
            _ if !is_known => DeniedAction::Anything,
            Need::KnownUser => DeniedAction::Anything,
            Need::Read(keys) => DeniedAction::Read(keys.to_range().into()),
            Need::Write(keys) => DeniedAction::Write(keys.to_range().into()),
            Need::Lease(lease) => DeniedAction::UseLease(lease),
            Need::KeysOfLease(lease, _) => DeniedAction::RevokeLease(lease),
            Need::Backup if user == BACKUP.as_bytes() => {
                DeniedAction::Read(KeyRange::Prefix(Bytes::new()).into())
            }
            Need::Backup | Need::Admin | Need::Leader => DeniedAction::Administer,
        };

        let user = String::from_utf8_lossy(user).into_owned();
        Denied { user, action }
    }

    /// Counts a request that would have been rejected if authentication were enabled.
    fn count(&self, mut last: Denied) {
        last.action = copied(last.action);
        let now_ms = self.now_ms.load(Ordering::Relaxed);

        let mut refused = self.refused();
        let is_full = refused.len() >= REFUSED_USERS_MAX;
        match refused.get_mut(&last.user) {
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
                let first = WouldRefuse {
                    last,
                    ago_ms: now_ms,
                    count: 1,
                };
                refused.insert(user, first);
            }
        }
    }

    /// The requests that would have been rejected if authentication were enabled, by user.
    pub(crate) fn would_refuse(&self) -> Vec<WouldRefuse> {
        let now_ms = self.now_ms.load(Ordering::Relaxed);
        let ago = |refused: &WouldRefuse| WouldRefuse {
            ago_ms: now_ms.saturating_sub(refused.ago_ms),
            ..refused.clone()
        };
        self.refused().values().map(ago).collect()
    }

    /// Copies the counts of unauthorized requests from the previous rules, for the users whose last
    /// such request is still unauthorized.
    pub(crate) fn keep_refused(&self, earlier: &Self) {
        let still_refused = |(user, refused): &(&String, &WouldRefuse)| {
            let need = match &refused.last.action {
                DeniedAction::Read(keys) => Need::Read(Keys::Range(keys)),
                DeniedAction::Write(keys) => Need::Write(Keys::Range(keys)),
                DeniedAction::Anything => Need::KnownUser,
                // No grant can allow the other actions, so their counts would stay forever.
                _ => return false,
            };
            !self.allows(user.as_bytes(), &|_| false, need)
        };

        // With authentication enabled, such requests are rejected and not counted.
        if !self.is_closed() {
            let earlier = earlier.refused();
            let kept = earlier.iter().filter(still_refused);
            *self.refused() = kept
                .map(|(user, one)| (user.clone(), one.clone()))
                .collect();
        }
    }

    /// For how long unauthorized requests have been counted, in milliseconds.
    pub(crate) fn counted_ms(&self) -> u64 {
        let now_ms = self.now_ms.load(Ordering::Relaxed);
        now_ms.saturating_sub(self.since_ms)
    }

    /// Sets the time of the store's clock, in milliseconds.
    pub(crate) fn pass_time(&self, now_ms: u64) {
        self.now_ms.store(now_ms, Ordering::Relaxed);
    }

    /// Locks the counts of unauthorized requests. The lock is never poisoned, because no code
    /// panics while it holds the lock.
    fn refused(&self) -> MutexGuard<'_, BTreeMap<String, WouldRefuse>> {
        self.refused.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Computes the keys that each user may read and write. Users share the key sets of a role, so the
/// result is about as large as the document.
fn granted(access: &Access) -> HashMap<Bytes, Vec<Arc<Granted>>> {
    let of_role = |(name, role): (_, &Role)| (name, Arc::new(Granted::by(&role.grants)));
    let roles: BTreeMap<&String, Arc<Granted>> = access.roles.iter().map(of_role).collect();

    let of_user = |(name, user): (&String, &User)| {
        let own = Arc::new(Granted::by(&user.grants));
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
        let needs_no_grant = user.roles.contains(ROOT) || (!access.closed && name != MONITOR);
        let roles = user.roles.iter().filter_map(|role| access.roles.get(role));
        let mut grants = roles.flat_map(|role| &role.grants).chain(&user.grants);
        needs_no_grant || grants.any(|grant| grant.rights.write())
    };

    let mut writers = access
        .users
        .iter()
        .filter(|(name, user)| *name != ADMIN && can_write(name, user));
    let (first, _) = writers.next()?;
    writers.next().is_none().then(|| first.clone())
}

/// Copies the keys of a denied action, so that they do not keep the whole request in memory.
fn copied(action: DeniedAction) -> DeniedAction {
    match action {
        DeniedAction::Read(keys) => DeniedAction::Read(keys.copied().into()),
        DeniedAction::Write(keys) => DeniedAction::Write(keys.copied().into()),
        other => other,
    }
}

fn ends(keys: Keys<'_>) -> Option<RangeEnds<'_>> {
    match keys {
        Keys::One(key) => Some(key_ends(key)),
        Keys::Range(keys) => range_ends(keys),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Copying a role's grants for each user would let a small document with many users and a large
    /// role stall every replica for seconds.
    #[test]
    fn users_share_the_rights_of_a_role() {
        let mut access = Access::default();
        access.roles.insert("all".into(), Role::default());
        for name in ["web", "worker"] {
            let user = User {
                roles: ["all".to_owned()].into(),
                ..User::default()
            };
            access.users.insert(name.into(), user);
        }
        let users = granted(&access);
        let of_role = |user: &str| users[user.as_bytes()].last().unwrap();
        assert!(Arc::ptr_eq(of_role("web"), of_role("worker")));
    }
}
