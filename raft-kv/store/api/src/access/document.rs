//! The access document: users, roles, grants and tokens.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{ADMIN, BACKUP, MONITOR, ROOT, TokenHash, check_name};
use crate::wire::{DecodeError, packed};
use crate::{KeyRange, RequestError, validate_range};

/// The maximum size of the encoded [`Access`] document, in bytes. Each change writes the whole
/// document to the log.
pub const ACCESS_BYTES_MAX: usize = 1 << 20;

/// The maximum number of users and roles together, not counting removed users.
pub const NAMES_MAX: usize = 10_000;

/// The access document: the users, roles and permissions for role-based access control (RBAC). The
/// whole document is replaced at once, so changes are atomic.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[doc(alias = "RBAC", alias = "auth")]
pub struct Access {
    /// Whether authentication is enabled, so that users may do only what their grants allow.
    /// Otherwise every client has full access, except that only admins may change this document.
    #[serde(rename = "closed")]
    pub auth_enabled: bool,
    /// The users by name. `admin` needs no entry, but may have tokens.
    pub users: BTreeMap<String, User>,
    /// The roles by name. Several users can share the grants of a role.
    pub roles: BTreeMap<String, Role>,
    /// The names of removed users. Their certificates would still be valid, so a new user with such
    /// a name can only use tokens.
    pub removed: BTreeSet<String>,
}

/// A user in the access document, with its permissions, roles, tokens and storage quota.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct User {
    /// The user's own permissions.
    #[serde(deserialize_with = "packed::list")]
    pub grants: Vec<KeyGrant>,
    /// The names of the user's roles. The user also has the grants of these roles.
    pub roles: BTreeSet<String>,
    /// Tokens, which authenticate the user without a client certificate.
    #[serde(deserialize_with = "packed::list")]
    pub tokens: Vec<AccessToken>,
    /// The user's storage quota, in percent of `--state-max`. If unset, the highest quota of the
    /// user's roles applies. If they have none, the user gets at most half, unless it is an admin
    /// or the only user who can write.
    pub data_percent: Option<u8>,
}

/// A set of permissions that several users share.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Role {
    /// The permissions of each user with this role.
    #[serde(deserialize_with = "packed::list")]
    pub grants: Vec<KeyGrant>,
    /// The storage quota of each user with this role. See [`User::data_percent`].
    pub data_percent: Option<u8>,
}

/// A permission to read or write a range of keys.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[doc(alias = "permission")]
pub struct KeyGrant {
    /// Whether the grant allows reading, writing or both.
    #[serde(rename = "rights")]
    pub permissions: Permissions,
    /// The keys that the grant covers.
    pub keys: KeyRange,
}

/// The operations that a grant allows: read, write or both.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Permissions {
    /// Reading, counting, comparing and watching keys.
    Read,
    /// Setting and deleting keys.
    Write,
    /// Reading and writing keys.
    ReadWrite,
}

impl KeyGrant {
    /// The grant `r:(backup)`, with which the user [`BACKUP`] may save backups without being able
    /// to read data. The name alone is not enough, because an application may use it. The grant
    /// names a key, so that it needs no format of its own.
    #[must_use]
    pub fn for_backups() -> Self {
        Self {
            permissions: Permissions::Read,
            keys: KeyRange::Key(Bytes::from_static(b"(backup)")),
        }
    }

    /// Parses a grant such as `rw:/app/*`: `r:`, `w:` or `rw:`, followed by a [key
    /// range](KeyRange::parse). None also for a text that looks like a pattern or a list, or has a
    /// space at either end. Write such bytes as `\xNN` if you mean them.
    #[must_use]
    pub fn parse(text: &[u8]) -> Option<Self> {
        let (permissions, keys) = match text {
            [b'r', b'w', b':', keys @ ..] => (Permissions::ReadWrite, keys),
            [b'r', b':', keys @ ..] => (Permissions::Read, keys),
            [b'w', b':', keys @ ..] => (Permissions::Write, keys),
            _ => return None,
        };
        if keys.is_empty() || is_mistyped(keys) {
            return None;
        }
        let keys = KeyRange::parse(keys);
        Some(Self { permissions, keys })
    }
}

/// Whether the keys of a grant are probably not meant literally.
fn is_mistyped(keys: &[u8]) -> bool {
    let keys = keys.strip_suffix(b"*").unwrap_or(keys);
    let is_grant = |item: &[u8]| matches!(item, [b'r' | b'w', b':', ..] | [b'r', b'w', b':', ..]);
    let mut later_items = keys.split(|byte| b", ".contains(byte)).skip(1);

    keys.contains(&b'*') || keys.trim_ascii() != keys || later_items.any(is_grant)
}

impl fmt::Display for KeyGrant {
    /// Formats as text for [`parse`](KeyGrant::parse), such as `rw:/app/*`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let keys = self.keys.to_string();
        if !is_mistyped(keys.as_bytes()) {
            return write!(f, "{}:{keys}", self.permissions);
        }

        let literal = keys.strip_suffix('*').unwrap_or(&keys);
        let wildcard = if literal == keys { "" } else { "*" };
        let literal = literal
            .replace('*', r"\x2a")
            .replace(' ', r"\x20")
            .replace(':', r"\x3a");
        write!(f, "{}:{literal}{wildcard}", self.permissions)
    }
}

impl fmt::Display for Permissions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Read => "r",
            Self::Write => "w",
            Self::ReadWrite => "rw",
        })
    }
}

/// An authentication token, as the cluster stores it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AccessToken {
    /// The hash of the token.
    pub hash: TokenHash,
    /// The Unix time when the token was created.
    pub created_seconds: u64,
    /// The Unix time when the token expires, or `None` if it never does.
    pub expires_seconds: Option<u64>,
    /// The salt with which the etcd API derives the token from a password. `None` for a random
    /// token.
    pub password_salt: Option<u128>,
}

impl Permissions {
    /// Whether reading is allowed.
    #[must_use]
    pub fn allows_read(self) -> bool {
        matches!(self, Self::Read | Self::ReadWrite)
    }

    /// Whether writing is allowed.
    #[must_use]
    pub fn allows_write(self) -> bool {
        matches!(self, Self::Write | Self::ReadWrite)
    }
}

impl Access {
    /// The document with which a new cluster with TLS starts. Authentication is enabled, and there
    /// are two users besides `admin`: `monitor` has no grants, and `backup` has only
    /// [the grant for backups](KeyGrant::for_backups).
    #[must_use]
    pub fn for_new_cluster() -> Self {
        let backup = User {
            grants: vec![KeyGrant::for_backups()],
            ..User::default()
        };
        Self {
            auth_enabled: true,
            users: [(MONITOR.into(), User::default()), (BACKUP.into(), backup)].into(),
            ..Self::default()
        }
    }

    /// Whether a name is taken, so that adding a user with it must fail. A script that sets up a
    /// cluster may add the users of [a new cluster](Self::for_new_cluster), while they are
    /// unchanged. They then keep their grants, or the daily backups would end.
    #[must_use]
    pub fn is_user_name_taken(&self, name: &str) -> bool {
        let existing = self.users.get(name);
        existing.is_some() && existing != Self::for_new_cluster().users.get(name)
    }

    /// Encodes the document. Equal documents have equal bytes.
    pub fn encode(&self) -> Bytes {
        packed::pack_contiguous(self)
    }

    /// Decodes a document.
    ///
    /// # Errors
    /// If the bytes are malformed, or larger than [`ACCESS_BYTES_MAX`].
    pub fn decode(bytes: &Bytes) -> Result<Self, DecodeError> {
        let what = "access document";
        if bytes.len() > ACCESS_BYTES_MAX {
            let detail = "it is larger than 1 MiB";
            return Err(DecodeError::Malformed { what, detail });
        }
        packed::unpack(what, bytes, ACCESS_BYTES_MAX)
    }

    /// Validates the names, roles, quotas and key ranges of the document. The store checks the
    /// rules that depend on the previous document.
    pub fn validate(&self) -> Result<(), RequestError> {
        let invalid = |reason: String| Err(RequestError::Invalid(reason));
        let count = self.users.len() + self.roles.len();
        if count > NAMES_MAX {
            return invalid(format!(
                "{count} users and roles; at most {NAMES_MAX} are allowed"
            ));
        }

        // Check the names of removed users too, because a name must stay valid forever.
        let users = self.users.keys().chain(&self.removed);
        users
            .chain(self.roles.keys())
            .try_for_each(|name| check_name(name))
            .map_err(RequestError::Invalid)?;
        if self.removed.contains(ADMIN) {
            return invalid(format!("the user {ADMIN} cannot be removed"));
        }

        for (name, user) in &self.users {
            let has_no_grants_or_roles = user.grants.is_empty() && user.roles.is_empty();
            if name == ADMIN && !(has_no_grants_or_roles && user.data_percent.is_none()) {
                return invalid(format!(
                    "the user {ADMIN} has full access; it cannot have grants, roles or limits"
                ));
            }

            // As in etcd, the role `root` need not be defined.
            let is_missing = |role: &&String| *role != ROOT && !self.roles.contains_key(*role);
            if let Some(role) = user.roles.iter().find(is_missing) {
                // The next error quotes the name, so it must not be long.
                check_name(role).map_err(RequestError::Invalid)?;
                return invalid(format!(
                    "user {name} has the role {role}, which does not exist"
                ));
            }
        }

        let users = self
            .users
            .values()
            .map(|user| (&user.grants, user.data_percent));
        let roles = self
            .roles
            .values()
            .map(|role| (&role.grants, role.data_percent));
        users.chain(roles).try_for_each(|(grants, data_percent)| {
            if let Some(percent @ 101..) = data_percent {
                return invalid(format!(
                    "{percent} % of the data; at most 100 % are possible"
                ));
            }
            grants
                .iter()
                .try_for_each(|grant| validate_range(&grant.keys))
        })
    }

    /// Removes the tokens that expired over an hour before this Unix time, which allows for clock
    /// skew. Otherwise, they would fill the document.
    pub fn remove_expired_tokens(&mut self, now_seconds: u64) {
        let cutoff = now_seconds.saturating_sub(3600);
        for user in self.users.values_mut() {
            let is_kept = |token: &AccessToken| token.expires_seconds.is_none_or(|at| at > cutoff);
            user.tokens.retain(is_kept);
        }
    }

    /// The storage quota of a user, in percent of `--state-max`: its own quota, or else the highest
    /// quota of its roles.
    #[must_use]
    pub fn data_percent(&self, user: &str) -> Option<u8> {
        let user = self.users.get(user)?;
        let role_quotas = user
            .roles
            .iter()
            .filter_map(|role| self.roles.get(role)?.data_percent);
        user.data_percent.or_else(|| role_quotas.max())
    }

    /// Finds a user of this document that the `next` document omits. Every name must stay, either
    /// as a user or as a removed user.
    pub fn user_omitted_by<'a>(&'a self, next: &Self) -> Option<&'a str> {
        let is_omitted = |name: &&String| {
            !next.users.contains_key(*name) && !next.removed.contains(*name) && *name != ADMIN
        };
        self.users
            .keys()
            .find(is_omitted)
            .or_else(|| {
                self.removed
                    .iter()
                    .find(|&name| !next.removed.contains(name))
            })
            .map(String::as_str)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn grants_that_look_like_patterns_or_lists_are_rejected() {
        for text in [
            "rw:app/*,r:shared/*",
            "rw:a,r:b",
            "rw:a r:b",
            "rw: app/*",
            "rw:app/* ",
            "rw:app/*/config",
            "rw:app/**",
        ] {
            assert_eq!(KeyGrant::parse(text.as_bytes()), None, "{text}");
        }
        for text in ["rw:my app/*", "r:a,b", "r:[a,c)", r"w:app/\x2a/config"] {
            let grant = KeyGrant::parse(text.as_bytes());
            assert_eq!(grant.unwrap().to_string(), text);
        }
    }

    proptest! {
        #[test]
        fn every_stored_grant_has_a_text(key in r"[*, rw:\\x2\[)]{1,8}", is_prefix: bool) {
            let keys = if is_prefix {
                KeyRange::Prefix(key.into())
            } else {
                KeyRange::Key(key.into())
            };
            let grant = KeyGrant { permissions: Permissions::Read, keys };
            prop_assert_eq!(KeyGrant::parse(grant.to_string().as_bytes()), Some(grant));
        }
    }

    #[test]
    fn only_tokens_that_have_expired_for_sure_are_removed() {
        let token = |expires_seconds| AccessToken {
            hash: TokenHash::from_hex(&"5a".repeat(32)).unwrap(),
            created_seconds: 0,
            expires_seconds,
            password_salt: None,
        };
        let kept = [None, Some(9_000), Some(20_000)].map(token);
        let mut access = Access::default();
        let user = access.users.entry("ci".into()).or_default();
        user.tokens = [&kept[..], &[token(Some(1))]].concat();

        access.remove_expired_tokens(10_000);

        assert_eq!(access.users["ci"].tokens, kept);
    }
}
