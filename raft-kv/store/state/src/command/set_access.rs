//! Replaces the access document: users, roles, grants and tokens.

use std::sync::Arc;

use raft_kv_api::access::Access;
use raft_kv_api::{CommandReply, Rejection, SetAccess};

use super::{DeclaredWrites, Execute, Origin};
use crate::Store;
use crate::access::AccessRules;

impl Execute for SetAccess {
    fn writes(&self, _: &Store) -> DeclaredWrites<'_> {
        DeclaredWrites::Maintenance
    }

    fn execute(&self, store: &mut Store, _: Origin<'_>) -> CommandReply {
        let version = store.rules.version();
        if self.expected_version != version {
            return CommandReply::Rejected(Rejection::AccessChanged { version });
        }

        // Decode the document without validating it, which the leader did before proposing it.
        let Ok(access) = self.access() else {
            return CommandReply::Rejected(Rejection::AccessUnreadable);
        };
        if let Some(name) = store.rules.access().user_omitted_by(&access) {
            return CommandReply::Rejected(Rejection::UserForgotten(name.to_owned()));
        }

        // An unchanged document keeps its version. A new version would outdate the documents that
        // other clients have read, and all connections and watches would be checked again.
        if access == *store.rules.access() {
            return CommandReply::AccessSet(version);
        }

        // Reject a document that removes a user and defines the same name. Reusing a name takes two
        // separate changes.
        let mut removed = access.removed.difference(&store.rules.access().removed);
        if let Some(name) = removed.find(|name| access.users.contains_key(*name)) {
            return CommandReply::Rejected(Rejection::UserNotRemoved(name.clone()));
        }

        store.set_access(access);
        CommandReply::AccessSet(version + 1)
    }
}

impl Store {
    /// Replaces the access document, and increments its version.
    pub(crate) fn set_access(&mut self, access: Access) {
        let version = self.rules.version() + 1;
        let rules = AccessRules::new(version, access, self.lessor.now_ms());
        // Operators watch the counts of unauthorized requests while they add grants, so a new
        // document must not clear them.
        rules.inherit_unauthorized_counts(&self.rules);
        self.rules = Arc::new(rules);
    }
}
