//! Lists the permissions that each request requires. The matches are exhaustive, and name every
//! field of a command. So a new kind of request, or a new field, does not compile until its
//! permissions are decided.
//!
//! A transaction requires the permissions of its conditions and of both branches. Otherwise its
//! result would reveal which branch ran.

use bytes::Bytes;
use raft_kv_api::access::Denied;
use raft_kv_api::{
    Command, Condition, Delete, KeyRange, KvRequest, LeaseId, LeaseRequest, Operation, Put, Query,
    Request, Revoke, Step, Transaction, Watch,
};

pub use crate::leases::LeaseKeys;

/// A permission or an identity that a request requires of its user.
#[derive(Clone, Copy, Debug)]
pub enum Requirement<'a> {
    /// The user must be defined in the access document.
    KnownUser,
    /// The user must have read permission for all of these keys.
    Read(RequestedKeys<'a>),
    /// The user must have write permission for all of these keys.
    Write(RequestedKeys<'a>),
    /// The user must own the lease.
    OwnLease(LeaseId),
    /// The user must have write permission for all keys that are bound to the lease. The
    /// permissions may have changed since the keys were bound.
    WriteKeysOfLease(LeaseId, LeaseKeys<'a>),
    /// The user must be an admin, or the user `backup` with the grant for backups or with read
    /// permission for all keys.
    Backup,
    /// The user must be an admin.
    Admin,
    /// The user must be an admin, even while authentication is disabled.
    ChangeAccess,
    /// The leader must have proposed the command by itself, without a user.
    Leader,
}

/// The keys that a request reads or writes.
#[derive(Clone, Copy, Debug)]
pub enum RequestedKeys<'a> {
    /// A single key.
    One(&'a Bytes),
    /// All keys of a range.
    Range(&'a KeyRange),
}

impl RequestedKeys<'_> {
    pub(crate) fn to_range(self) -> KeyRange {
        match self {
            Self::One(key) => KeyRange::Key(key.clone()),
            Self::Range(keys) => keys.clone(),
        }
    }
}

/// A callback that checks whether the user meets one requirement.
pub type RequirementCheck<'c, 'a> = &'c mut dyn FnMut(Requirement<'a>) -> Result<(), Denied>;

/// Calls `check` for each requirement of a request, until a check fails.
pub fn of_request<'a>(request: &'a Request, check: RequirementCheck<'_, 'a>) -> Result<(), Denied> {
    match request {
        Request::Write(command) => of_command(command, check),
        Request::Confirm {
            stale: _,
            min_applied: _,
        }
        | Request::Status => check(Requirement::KnownUser),
        Request::Admin(_) => check(Requirement::Admin),
        Request::Backup { .. } => check(Requirement::Backup),
        Request::App(request) => of_store_request(request, check),
    }
}

fn of_store_request<'a>(
    request: &'a KvRequest,
    check: RequirementCheck<'_, 'a>,
) -> Result<(), Denied> {
    match request {
        KvRequest::Read {
            query,
            freshness: _,
            min_applied: _,
        } => of_query(query, check),
        KvRequest::ReadTransaction {
            transaction,
            freshness: _,
            min_applied: _,
        } => of_transaction(transaction, check),
        KvRequest::Access => check(Requirement::Admin),
        KvRequest::Lease(lease_request) => of_lease_request(lease_request, check),
        KvRequest::Watch(watch)
        | KvRequest::FilteredWatch(watch, _)
        | KvRequest::ResumedWatch(watch, _) => of_watch(watch, check),
        // These requests need no permission, because they only affect watches of the same
        // connection.
        KvRequest::Unwatch { request: _ }
        | KvRequest::WatchProgress {
            request: _,
            revision: _,
        } => Ok(()),
    }
}

fn of_command<'a>(command: &'a Command, check: RequirementCheck<'_, 'a>) -> Result<(), Denied> {
    match &command.operation {
        Some(operation) => of_operation(operation, check),
        // The sessions themselves check who owns them.
        None => check(match (command.session, command.sequence) {
            // A divergence check needs an admin, because it makes every node hash its whole state.
            (0, 1..) => Requirement::Admin,
            _ => Requirement::KnownUser,
        }),
    }
}

/// Calls `check` for each requirement of an operation, until a check fails.
pub(crate) fn of_operation<'a>(
    operation: &'a Operation,
    check: RequirementCheck<'_, 'a>,
) -> Result<(), Denied> {
    match operation {
        Operation::Put(put, conditions) => {
            of_conditions(conditions, check)?;
            of_put(put, check)
        }
        Operation::Delete(delete, conditions) => {
            of_conditions(conditions, check)?;
            of_delete(delete, check)
        }
        Operation::Transaction(transaction) => of_transaction(transaction, check),
        Operation::Grant(_) => check(Requirement::KnownUser),
        // `Store::authorize_operation` also checks the keys of the lease.
        Operation::Revoke(Revoke { lease }) => check(Requirement::OwnLease(*lease)),
        Operation::Compact(_) | Operation::SetAlarm(_) => check(Requirement::Admin),
        Operation::SetAccess(_) => check(Requirement::ChangeAccess),
        Operation::Expire(_)
        | Operation::LeaseCheckpoint(_)
        | Operation::SetClusterVersion(_)
        | Operation::SetFull(_) => check(Requirement::Leader),
    }
}

/// Requires read permission for the keys of each condition. A false condition returns the
/// key-value, and a true condition reveals something about it too.
fn of_conditions<'a>(
    conditions: &'a [Condition],
    check: RequirementCheck<'_, 'a>,
) -> Result<(), Denied> {
    conditions.iter().try_for_each(|condition| {
        let Condition {
            keys,
            relation: _,
            field: _,
        } = condition;
        check(Requirement::Read(RequestedKeys::Range(keys)))
    })
}

fn of_put<'a>(put: &'a Put, check: RequirementCheck<'_, 'a>) -> Result<(), Denied> {
    let Put {
        key,
        value: _,
        lease,
        keep_value,
        keep_lease,
        want_previous,
    } = put;

    check(Requirement::Write(RequestedKeys::One(key)))?;
    // Keeping the value or the lease reveals whether the key exists, so it needs read permission
    // too.
    if *want_previous || *keep_value || *keep_lease {
        check(Requirement::Read(RequestedKeys::One(key)))?;
    }

    match lease {
        0 => Ok(()),
        // A put that keeps the key's lease ignores the given lease.
        _ if *keep_lease => Ok(()),
        lease => check(Requirement::OwnLease(*lease)),
    }
}

fn of_delete<'a>(delete: &'a Delete, check: RequirementCheck<'_, 'a>) -> Result<(), Denied> {
    let Delete {
        keys,
        want_previous,
    } = delete;

    check(Requirement::Write(RequestedKeys::Range(keys)))?;
    // The reply contains the deleted values, so the user needs read permission.
    if *want_previous {
        check(Requirement::Read(RequestedKeys::Range(keys)))
    } else {
        Ok(())
    }
}

/// Calls `check` for each requirement of a transaction, whether it is a command or a read.
pub fn of_transaction<'a>(
    transaction: &'a Transaction,
    check: RequirementCheck<'_, 'a>,
) -> Result<(), Denied> {
    let Transaction {
        conditions,
        then,
        otherwise,
    } = transaction;

    of_conditions(conditions, check)?;
    // Both branches count, so the permissions that a transaction requires do not depend on the
    // data.
    then.iter()
        .chain(otherwise)
        .try_for_each(|step| match step {
            Step::Put(put) => of_put(put, check),
            Step::Delete(delete) => of_delete(delete, check),
            Step::Get(query) => of_query(query, check),
            Step::Transaction(nested) => of_transaction(nested, check),
        })
}

/// Requires read permission for the keys of a query. Counting keys reveals whether they exist, so a
/// count needs that permission too.
pub fn of_query<'a>(query: &'a Query, check: RequirementCheck<'_, 'a>) -> Result<(), Denied> {
    check(Requirement::Read(RequestedKeys::Range(&query.keys)))
}

/// Calls `check` for the requirement of a lease request. Any known user may list leases, because
/// the list contains only that user's leases.
pub fn of_lease_request<'a>(
    request: &'a LeaseRequest,
    check: RequirementCheck<'_, 'a>,
) -> Result<(), Denied> {
    match request {
        LeaseRequest::Info { lease, after: _ } | LeaseRequest::KeepAlive { lease } => {
            check(Requirement::OwnLease(*lease))
        }
        LeaseRequest::List { after: _, limit: _ } => check(Requirement::KnownUser),
    }
}

/// Requires read permission for the keys of a watch. It is checked when the watch begins, and after
/// each change of permissions.
pub fn of_watch<'a>(watch: &'a Watch, check: RequirementCheck<'_, 'a>) -> Result<(), Denied> {
    let Watch {
        keys,
        from: _,
        want_previous: _,
    } = watch;
    check(Requirement::Read(RequestedKeys::Range(keys)))
}
