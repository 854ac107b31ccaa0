//! Replaces the access document: users, roles, grants and tokens.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{CommandReply, Execute, Origin, Refusal};
use crate::Store;
use crate::access::{Access, Rules};
use crate::api::RequestError;
use crate::wire::{DecodeError, packed};

/// Replaces the access document. Only admins may do that, also while access is open. If the new one
/// is the same, its version stays.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SetAccess {
    /// The version of the document that this one replaces.
    pub expected_version: u64,
    /// The encoded document. It is decoded only after the user was checked, because it may have
    /// many more parts than other requests.
    #[serde(with = "packed::shared")]
    document: Bytes,
}

impl SetAccess {
    /// Replaces the document of this version.
    #[must_use]
    pub fn new(expected_version: u64, access: &Access) -> Self {
        Self {
            expected_version,
            document: access.encode(),
        }
    }

    /// The new document.
    ///
    /// # Errors
    /// What is wrong with its bytes.
    pub fn access(&self) -> Result<Access, DecodeError> {
        Access::decode(&self.document)
    }
}

impl Execute for SetAccess {
    fn name(&self) -> &'static str {
        "set_access"
    }

    fn validate(&self) -> Result<(), RequestError> {
        match self.access() {
            Ok(access) => access.validate(),
            Err(error) => Err(RequestError::Invalid(error.to_string())),
        }
    }

    fn execute(&self, store: &mut Store, _: Origin<'_>) -> CommandReply {
        let version = store.rules.version();
        if self.expected_version != version {
            return CommandReply::Refused(Refusal::AccessChanged { version });
        }
        // The leader has checked the document.
        let Ok(access) = self.access() else {
            return CommandReply::Refused(Refusal::AccessUnreadable);
        };
        if let Some(name) = store.rules.access().forgotten_by(&access) {
            return CommandReply::Refused(Refusal::UserForgotten(name.to_owned()));
        }
        // A new version would outdate the documents that others have read, and all connections and
        // watches would be checked again.
        if access == *store.rules.access() {
            return CommandReply::AccessSet(version);
        }
        // A user in both lists is a new one with an old name. That takes two changes.
        let mut removed = access.removed.difference(&store.rules.access().removed);
        if let Some(name) = removed.find(|name| access.users.contains_key(*name)) {
            return CommandReply::Refused(Refusal::UserNotRemoved(name.clone()));
        }
        store.set_access(access);
        CommandReply::AccessSet(version + 1)
    }
}

impl Store {
    /// Puts a new document into force.
    pub(crate) fn set_access(&mut self, access: Access) {
        let version = self.rules.version() + 1;
        let rules = Rules::new(version, access, self.lessor.now_ms());
        // Operators watch these counts while they add grants, so a new document must not clear
        // them.
        rules.keep_refused(&self.rules);
        self.rules = Arc::new(rules);
    }
}
