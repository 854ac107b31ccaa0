//! Checks the permissions of users against the store's state, including the ownership of leases.

use std::sync::Arc;

use bytes::Bytes;
use raft_core::Index;
use raft_kv_api::access::{Denied, check_name};
use raft_kv_api::{AccessReply, CommandReply, LeaseId, LeaseInfo, Operation, Rejection, Revoke};

use super::{FIRST_REVISION, Store};
use crate::access::AccessRules;
use crate::access::required_permissions::{self, Requirement, RequirementCheck};
use crate::command::{self, Origin};

/// Whether `name` is a valid user name, or is empty, as for clients without TLS.
pub(crate) fn is_owner_name(name: &[u8]) -> bool {
    name.is_empty() || str::from_utf8(name).is_ok_and(|name| check_name(name).is_ok())
}

impl Store {
    /// The current access rules.
    #[must_use]
    pub fn rules(&self) -> &Arc<AccessRules> {
        &self.rules
    }

    /// The access document, with each user's data size and the unauthorized requests that this node
    /// has counted.
    #[must_use]
    pub fn access_reply(&self) -> AccessReply {
        let bytes = |(user, bytes): (&[u8], usize)| {
            let user = String::from_utf8_lossy(user).into_owned();
            (user, bytes as u64)
        };
        AccessReply {
            version: self.rules.version(),
            document: self.rules.encoded().clone(),
            would_reject: self.rules.unauthorized_requests(),
            counted_ms: self.rules.unauthorized_count_period_ms(),
            data_bytes: self.keys.bytes().by_user().map(bytes).collect(),
        }
    }

    /// Whether this node leads and has applied an entry of its term. Its permissions are then up to
    /// date.
    pub fn is_established_leader(&self) -> bool {
        self.lessor.leader_term().is_some()
    }

    /// Whether no key and no access document was ever written, and no lease exists.
    pub fn is_unused(&self) -> bool {
        self.revision == FIRST_REVISION && self.rules.version() == 0 && self.lease_count() == 0
    }

    /// Disables authentication, for an operator who restores a backup and so has the data anyway.
    pub fn disable_auth(&mut self) {
        if self.rules.is_auth_enabled() {
            let mut access = self.rules.access().clone();
            access.auth_enabled = false;
            self.set_access(access);
        }
    }

    /// Executes a user's operation as the log entry at `index`, unless permissions or an alarm
    /// forbid it. The user is empty for clients without TLS, and for commands that a leader
    /// proposes by itself.
    pub fn execute_as_user(
        &mut self,
        index: Index,
        user: &[u8],
        operation: &Operation,
    ) -> CommandReply {
        if let Err(denied) = self.authorize_operation(user, operation) {
            return CommandReply::Rejected(denied.into());
        }
        if let Some(kind) = self.alarm_rejecting(operation) {
            return CommandReply::Rejected(Rejection::Alarm(kind));
        }

        let revision = self.revision;
        // Keep the previous rules for the audit log, only for the one operation that changes them.
        let rules = matches!(operation, Operation::SetAccess(_)).then(|| self.rules.clone());
        let reply = command::execute(operation, self, Origin { index, user });
        self.audit(index, user, operation, revision, rules.as_deref());

        // Let the user adopt the ownerless leases that it has used. They were granted to clients
        // without TLS, or imported.
        if self.leases.has_lease_without_owner() && !user.is_empty() {
            self.adopt_leases(user, operation);
        }
        reply
    }

    fn authorize_operation(&self, user: &[u8], operation: &Operation) -> Result<(), Denied> {
        // Reject an invalid user name, which only a forged entry has. No node could read a snapshot
        // that contains it.
        if !is_owner_name(user) {
            return Err(self.rules.denial(user, Requirement::KnownUser));
        }
        // Without users, only a change of the access document needs a permission.
        if self.rules.has_no_access_control() && !matches!(operation, Operation::SetAccess(_)) {
            return Ok(());
        }

        self.authorize(user, |check| {
            required_permissions::of_operation(operation, check)?;
            match operation {
                // Revoking a lease deletes its keys, so it also needs write permission for them.
                Operation::Revoke(Revoke { lease }) if self.leases.get(*lease).is_some() => check(
                    Requirement::WriteKeysOfLease(*lease, self.leases.keys(*lease)),
                ),
                _ => Ok(()),
            }
        })
    }

    /// Checks that a user meets all requirements that `visit_requirements` lists for a request.
    /// While authentication is disabled, most violations are only counted; see
    /// [`AccessRules::authorize`].
    ///
    /// # Errors
    /// The first requirement that the user does not meet.
    pub fn authorize<'a>(
        &self,
        user: &[u8],
        visit_requirements: impl FnOnce(RequirementCheck<'_, 'a>) -> Result<(), Denied>,
    ) -> Result<(), Denied> {
        let owns = |lease| self.owns_lease(user, lease);
        self.rules.authorize(user, &owns, visit_requirements)
    }

    /// Whether a user owns a lease, or may adopt it. A lease without an owner goes to the first
    /// user who uses it. That user must be allowed to read and write all of its keys. Otherwise any
    /// user could revoke the lease and so delete them.
    fn owns_lease(&self, user: &[u8], id: LeaseId) -> bool {
        let Some(lease) = self.leases.get(id) else {
            // A missing lease gets the same error as another user's lease. While authentication is
            // disabled, do not count it among the requests that would be rejected.
            return !self.rules.is_auth_enabled();
        };

        match &lease.owner[..] {
            [] => self.rules.may_read_and_write(user, self.leases.keys(id)),
            owner => owner == user,
        }
    }

    /// Makes the user the owner of the ownerless leases that an operation has used.
    fn adopt_leases(&mut self, user: &[u8], operation: &Operation) {
        let mut used = Vec::new();
        // The callback only collects the leases, so it never fails.
        let _ = required_permissions::of_operation(operation, &mut |requirement| {
            if let Requirement::OwnLease(lease) = requirement {
                used.push(lease);
            }
            Ok(())
        });

        // While authentication is disabled, every user may use every lease. Once it is enabled, the
        // owner of a lease can delete its keys. So only a user with permissions for these keys may
        // become the owner, and a lease without keys gets no owner yet.
        used.retain(|&id| {
            let has_keys = self.leases.keys(id).len() > 0;
            self.rules.is_auth_enabled() || has_keys && self.owns_lease(user, id)
        });

        for lease in used {
            self.leases.adopt(lease, user);
        }
    }

    /// The leases with an id above `after` that a user may see, in ascending order, each with its
    /// time to live in milliseconds.
    pub fn leases_visible_to<'a>(
        &'a self,
        user: &'a [u8],
        after: LeaseId,
    ) -> impl Iterator<Item = (LeaseId, u64)> + use<'a> {
        // While authentication is disabled, every user sees all leases.
        let sees_all = !self.rules.is_auth_enabled() || self.rules.is_admin(user);
        let leases = self.leases.iter_after(after);
        leases
            .filter(move |(_, lease)| sees_all || lease.owner == user)
            .map(|(id, lease)| (id, lease.ttl_ms))
    }

    /// Whether a lease exists.
    pub fn has_lease(&self, lease: LeaseId) -> bool {
        self.leases.get(lease).is_some()
    }

    /// Describes a lease, and lists its keys after `after` that the user may read, up to about
    /// `bytes_max` bytes.
    pub fn lease_info_for_user(
        &self,
        user: &[u8],
        lease: LeaseId,
        after: &Bytes,
        bytes_max: usize,
    ) -> Option<LeaseInfo> {
        let lease_state = self.leases.get(lease)?;
        let keys = self
            .leases
            .keys(lease)
            .iter_from(after)
            .map(Bytes::copy_from_slice);
        // The user may have lost the read permission for some of the lease's keys.
        let readable = keys.filter(|key| key != after && self.rules.may_read(user, key));

        let mut bytes = 0;
        let fits = |key: &Bytes| {
            // Count 16 bytes for the encoded length of each key.
            bytes += key.len() + 16;
            bytes <= bytes_max
        };
        let keys = readable.take_while(fits).collect();

        let mut info = LeaseInfo::default();
        info.lease = lease;
        info.ttl_ms = lease_state.ttl_ms;
        info.remaining_ms = self.lessor.remaining_ms(lease);
        info.more = bytes > bytes_max;
        info.keys = keys;
        Some(info)
    }
}
