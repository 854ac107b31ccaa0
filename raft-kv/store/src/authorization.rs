//! Checks what users may do, against the state.

use std::sync::Arc;

use bytes::Bytes;
use raft_core::Index;
use raft_kv_api::access::{Denied, check_name};
use raft_kv_api::{AccessReply, CommandReply, LeaseId, LeaseInfo, Operation, Refusal, Revoke};

use super::Store;
use crate::access::Rules;
use crate::access::need::{self, Check, Need};
use crate::command::{self, Origin};

/// Whether this is the name of a user, or empty, as for clients without TLS.
pub(crate) fn is_owner_name(name: &[u8]) -> bool {
    name.is_empty() || str::from_utf8(name).is_ok_and(|name| check_name(name).is_ok())
}

impl Store {
    /// The rules in force.
    #[must_use]
    pub fn rules(&self) -> &Arc<Rules> {
        &self.rules
    }

    /// The access document, with what this node has counted about its users.
    #[must_use]
    pub fn access_reply(&self) -> AccessReply {
        let bytes = |(user, bytes): (&[u8], usize)| {
            let user = String::from_utf8_lossy(user).into_owned();
            (user, bytes as u64)
        };
        AccessReply {
            version: self.rules.version(),
            document: self.rules.encoded().clone(),
            would_refuse: self.rules.would_refuse(),
            counted_ms: self.rules.counted_ms(),
            data_bytes: self.keys.bytes().users().map(bytes).collect(),
        }
    }

    /// Whether this node leads and has applied an entry of its term. Then it knows all rights in
    /// force.
    pub fn leads(&self) -> bool {
        self.lessor.leading().is_some()
    }

    /// Opens access, for an operator who has the data anyway.
    pub fn open_access(&mut self) {
        if self.rules.is_closed() {
            let mut access = self.rules.access().clone();
            access.closed = false;
            self.set_access(access);
        }
    }

    /// Executes the operation of a user, as the log entry at this index, if the user may do it. The
    /// user is empty for clients without TLS, and for what a leader proposes by itself.
    pub fn execute_for(
        &mut self,
        index: Index,
        user: &[u8],
        operation: &Operation,
    ) -> CommandReply {
        if let Err(denied) = self.authorize_operation(user, operation) {
            return CommandReply::Refused(denied.into());
        }
        if let Some(kind) = self.alarm_against(operation) {
            return CommandReply::Refused(Refusal::Alarm(kind));
        }

        let revision = self.revision;
        // No other operation changes the rules.
        let rules = matches!(operation, Operation::SetAccess(_)).then(|| self.rules.clone());
        let reply = command::execute(operation, self, Origin { index, user });
        self.audit(index, user, operation, revision, rules.as_deref());

        // They are from clients without TLS.
        if self.leases.has_unowned() && !user.is_empty() {
            self.adopt_leases(user, operation);
        }
        reply
    }

    fn authorize_operation(&self, user: &[u8], operation: &Operation) -> Result<(), Denied> {
        // Only a forged entry has such a name. No node could read a snapshot that contains it.
        if !is_owner_name(user) {
            return Err(self.rules.denied(user, Need::KnownUser));
        }
        // Without users there is nothing to check, except who may add the first one.
        if self.rules.is_idle() && !matches!(operation, Operation::SetAccess(_)) {
            return Ok(());
        }

        self.authorize(user, |check| {
            need::of_operation(operation, check)?;
            match operation {
                // Ending a lease deletes its keys.
                Operation::Revoke(Revoke { lease }) if self.leases.get(*lease).is_some() => {
                    check(Need::KeysOfLease(*lease, self.leases.keys(*lease)))
                }
                _ => Ok(()),
            }
        })
    }

    /// Checks the needs that `visit` lists for a request of a user. While access is open, only
    /// counts what would be refused.
    ///
    /// # Errors
    /// The first need that the user does not fulfil.
    pub fn authorize<'a>(
        &self,
        user: &[u8],
        visit: impl FnOnce(Check<'_, 'a>) -> Result<(), Denied>,
    ) -> Result<(), Denied> {
        let owns = |lease| self.owns_lease(user, lease);
        self.rules.authorize(user, &owns, visit)
    }

    /// A lease without an owner goes to the first user who uses it. That user must be allowed to
    /// read and write all of its keys. Otherwise anyone could revoke it and so delete them.
    fn owns_lease(&self, user: &[u8], id: LeaseId) -> bool {
        let Some(lease) = self.leases.get(id) else {
            // The answer is the same as for the lease of another user. While access is open, do not
            // count it among the requests that closing would refuse.
            return !self.rules.is_closed();
        };

        match &lease.owner[..] {
            [] => self.rules.may_use(user, self.leases.keys(id)),
            owner => owner == user,
        }
    }

    /// Gives the leases without an owner that an operation has used to its user.
    fn adopt_leases(&mut self, user: &[u8], operation: &Operation) {
        let mut used = Vec::new();
        // The check never fails.
        let _ = need::of_operation(operation, &mut |need| {
            if let Need::Lease(lease) = need {
                used.push(lease);
            }
            Ok(())
        });

        // While access is open, everyone may use every lease. Once access is closed, the owner of a
        // lease can delete its keys. So only a user with rights to these keys may become the owner,
        // and a lease without keys gets none yet.
        used.retain(|&id| {
            let has_keys = self.leases.keys(id).len() > 0;
            self.rules.is_closed() || has_keys && self.owns_lease(user, id)
        });

        for lease in used {
            self.leases.adopt(lease, user);
        }
    }

    /// The leases with a higher id that a user may see, in ascending order, each with its time to
    /// live in milliseconds.
    pub fn leases_for<'a>(
        &'a self,
        user: &'a [u8],
        after: LeaseId,
    ) -> impl Iterator<Item = (LeaseId, u64)> + use<'a> {
        // While access is open, every user may do everything.
        let sees_all = !self.rules.is_closed() || self.rules.is_admin(user);
        let leases = self.leases.after(after);
        leases
            .filter(move |(_, lease)| sees_all || lease.owner == user)
            .map(|(id, lease)| (id, lease.ttl_ms))
    }

    /// Whether a lease exists.
    pub fn has_lease(&self, lease: LeaseId) -> bool {
        self.leases.get(lease).is_some()
    }

    /// Describes a lease. Lists its keys after `after` that the user may read, up to about this
    /// many bytes.
    pub fn lease_for(
        &self,
        user: &[u8],
        lease: LeaseId,
        after: &Bytes,
        bytes_max: usize,
    ) -> Option<LeaseInfo> {
        let found = self.leases.get(lease)?;
        let keys = self.leases.keys(lease).from(after);
        let keys = keys.map(Bytes::copy_from_slice);
        // The user may have lost the rights to some of these keys.
        let left = keys.filter(|key| key != after && self.rules.may_read(user, key));

        let mut bytes = 0;
        let fits = |key: &Bytes| {
            // The approximate size of an encoded length.
            bytes += key.len() + 16;
            bytes <= bytes_max
        };
        let keys = left.take_while(fits).collect();

        let mut info = LeaseInfo::default();
        info.lease = lease;
        info.ttl_ms = found.ttl_ms;
        info.remaining_ms = self.lessor.remaining_ms(lease);
        info.more = bytes > bytes_max;
        info.keys = keys;
        Some(info)
    }
}
