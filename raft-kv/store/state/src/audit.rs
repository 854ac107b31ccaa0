//! Writes the audit log of changes to users, permissions and keys. The node adds changes of
//! membership and of leadership.
//!
//! Its records are `tracing` events with the target [`AUDIT_TARGET`]. Only the leader records a
//! change, when it applies the command, so each change is recorded once. No record contains a value
//! or a secret.

use std::collections::BTreeSet;

use raft_core::Index;
use raft_kv_api::access::{AUDIT_TARGET, Access, User};
use raft_kv_api::{KeyRange, Operation, Revision, SetAlarm};
use tracing::{Level, debug, enabled, info};

use super::Store;
use crate::access::AccessRules;

/// The maximum number of keys of one command that get an audit record each. More would delay the
/// node loop.
const AUDITED_KEYS_MAX: usize = 1000;

/// A change of the access document: the action, the name of the user or role, and its new
/// permissions.
type AccessChange<'a> = (&'static str, &'a str, String);

impl Store {
    /// Sets whether this node has proposed the next commands, and still leads. It writes audit
    /// records only for such commands.
    pub fn set_proposer(&mut self, is_proposer: bool) {
        self.is_proposer = is_proposer;
    }

    /// Writes the audit records for an applied operation. `revision` is the revision before the
    /// operation. `rules` are the previous rules, if the operation may have changed them.
    pub(super) fn audit(
        &self,
        index: Index,
        user: &[u8],
        operation: &Operation,
        revision: Revision,
        rules: Option<&AccessRules>,
    ) {
        if !self.is_proposer {
            return;
        }

        if let Some(earlier) = rules {
            let user = String::from_utf8_lossy(user);
            let changes = access_changes(earlier.access(), self.rules.access());
            for (action, name, permissions) in changes {
                info!(
                    target: AUDIT_TARGET,
                    %user, action, name, rights = permissions, index = index.0
                );
            }
        }

        if let Operation::SetAlarm(SetAlarm { alarm, is_raised }) = operation {
            let user = String::from_utf8_lossy(user);
            let action = if *is_raised {
                "raise alarm"
            } else {
                "disarm alarm"
            };
            info!(target: AUDIT_TARGET, %user, action, kind = ?alarm.kind, index = index.0);
        }

        // Listing the changed keys takes time, so skip it unless these events are logged.
        if self.revision > revision && enabled!(target: AUDIT_TARGET, Level::DEBUG) {
            self.audit_keys(index, user, operation);
        }
    }

    /// Writes audit records for the keys that the newest revision has changed.
    fn audit_keys(&self, index: Index, user: &[u8], operation: &Operation) {
        let user = String::from_utf8_lossy(user);
        let command = operation.name();
        let revision = self.revision;
        let index = index.0;
        let Some((_, changes)) = self.history.replicated_changes_at(revision) else {
            return;
        };

        // One line for all keys, because a single command could otherwise flood the audit log.
        if changes.len() > AUDITED_KEYS_MAX {
            let keys = operation.keys().map(|keys| keys.to_string());
            let count = changes.len();
            debug!(
                target: AUDIT_TARGET,
                %user, action = "change keys", keys, count, command, revision, index
            );
            return;
        }

        for change in changes {
            let action = match change.after {
                Some(_) => "put",
                None => "delete",
            };
            if let Some(item) = change.item() {
                let key = KeyRange::Key(item.key().to_vec().into());
                debug!(target: AUDIT_TARGET, %user, action, %key, command, revision, index);
            }
        }
    }
}

/// Lists the differences between two access documents, for the audit log.
fn access_changes<'a>(before: &'a Access, after: &'a Access) -> Vec<AccessChange<'a>> {
    let mut changes = Vec::new();
    if before.auth_enabled != after.auth_enabled {
        let action = if after.auth_enabled {
            "close access"
        } else {
            "open access"
        };
        changes.push((action, "", String::new()));
    }

    for (name, user) in &after.users {
        if before.users.get(name) != Some(user) {
            changes.push(("set user", name, describe_permissions(user)));
        }
    }

    // Report a user who is no longer defined as removed too. `admin` can disappear without being
    // listed as removed, which revokes its tokens.
    let removed: BTreeSet<_> = before
        .users
        .keys()
        .filter(|name| !after.users.contains_key(*name))
        .chain(after.removed.difference(&before.removed))
        .collect();
    changes.extend(
        removed
            .into_iter()
            .map(|name| ("remove user", &**name, String::new())),
    );

    for (name, role) in &after.roles {
        if before.roles.get(name) != Some(role) {
            let words = role.grants.iter().map(ToString::to_string);
            let words: Vec<_> = words
                .chain(describe_storage_quota(role.data_percent))
                .collect();
            changes.push(("set role", name, words.join(" ")));
        }
    }

    let roles = before.roles.keys();
    let removed = roles.filter(|name| !after.roles.contains_key(*name));
    changes.extend(removed.map(|name| ("remove role", &**name, String::new())));
    changes
}

/// Formats the grants, roles, token ids and storage quota of a user, separated by spaces.
fn describe_permissions(user: &User) -> String {
    let grants = user.grants.iter().map(ToString::to_string);
    let roles = user.roles.iter().map(|role| format!("role:{role}"));
    let tokens = user
        .tokens
        .iter()
        .map(|token| format!("token:{}", token.hash.id()));
    let words = grants.chain(roles).chain(tokens);
    let words: Vec<_> = words
        .chain(describe_storage_quota(user.data_percent))
        .collect();
    words.join(" ")
}

fn describe_storage_quota(percent: Option<u8>) -> Option<String> {
    percent.map(|percent| format!("data:{percent}%"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use raft_kv_api::access::{KeyGrant, Permissions, Role, Token};

    #[test]
    fn audit_lists_each_changed_user_and_role() {
        let grant = |prefix: &'static str| KeyGrant {
            permissions: Permissions::ReadWrite,
            keys: KeyRange::Prefix(prefix.into()),
        };
        let user = |grants: Vec<KeyGrant>| User {
            grants,
            ..User::default()
        };
        let mut before = Access::default();
        for name in ["admin", "gone", "same", "web"] {
            before.users.insert(name.into(), user(vec![]));
        }
        before.roles.insert("old".into(), Role::default());

        let mut after = before.clone();
        after.auth_enabled = true;
        after.users.remove("admin");
        after.users.remove("gone");
        after.removed.insert("gone".into());
        let token = Token::generate("web").unwrap();
        let mut web = user(vec![grant("app/"), grant("log/")]);
        web.roles.insert("new".into());
        web.tokens.push(raft_kv_api::access::AccessToken {
            hash: token.hash(),
            created_seconds: 1,
            expires_seconds: None,
            password_salt: None,
        });
        after.users.insert("web".into(), web);
        after.roles.remove("old");
        let role = Role {
            grants: vec![grant("x")],
            data_percent: Some(20),
        };
        after.roles.insert("new".into(), role);

        let id = token.hash().id();
        let all = access_changes(&before, &after);
        let all: Vec<_> = all.iter().map(|(a, b, c)| (*a, *b, c.as_str())).collect();
        let permissions = format!("rw:app/* rw:log/* role:new token:{id}");
        assert_eq!(
            all,
            [
                ("close access", "", ""),
                ("set user", "web", &*permissions),
                ("remove user", "admin", ""),
                ("remove user", "gone", ""),
                ("set role", "new", "rw:x* data:20%"),
                ("remove role", "old", ""),
            ]
        );
        assert_eq!(access_changes(&after, &after), []);
    }
}
