//! What each request needs. The matches are exhaustive, and name every field of a command. So a new
//! kind of request, or a new field, does not compile until somebody has decided what it needs.
//!
//! A transaction needs everything that its conditions and both of its branches need. Otherwise its
//! result would tell which branch ran.

use bytes::Bytes;
use raft_kv_api::access::Denied;
use raft_kv_api::{
    Command, Condition, Delete, KeyRange, KvRequest, LeaseId, LeaseRequest, Operation, Put, Query,
    Request, Revoke, Step, Transaction, Watch,
};

pub use crate::leases::LeaseKeys;

/// Something that a user needs for a request.
#[derive(Clone, Copy, Debug)]
pub enum Need<'a> {
    /// To be a known user.
    KnownUser,
    /// The right to read all of these keys.
    Read(Keys<'a>),
    /// The right to write all of these keys.
    Write(Keys<'a>),
    /// To own the lease.
    Lease(LeaseId),
    /// The right to write all keys that are bound to the lease. The rights may have changed since
    /// they were bound.
    KeysOfLease(LeaseId, LeaseKeys<'a>),
    /// To be an admin, or the user `backup` with the right to read all keys.
    Backup,
    /// To be an admin.
    Admin,
    /// To be an admin, even while access is open.
    ChangeAccess,
    /// To be the leader, which proposes the command by itself.
    Leader,
}

/// The keys that a request is about.
#[derive(Clone, Copy, Debug)]
pub enum Keys<'a> {
    /// One key.
    One(&'a Bytes),
    /// All keys of a range.
    Range(&'a KeyRange),
}

impl Keys<'_> {
    pub(crate) fn to_range(self) -> KeyRange {
        match self {
            Self::One(key) => KeyRange::Key(key.clone()),
            Self::Range(keys) => keys.clone(),
        }
    }
}

/// Checks one need.
pub type Check<'c, 'a> = &'c mut dyn FnMut(Need<'a>) -> Result<(), Denied>;

/// Checks everything that a request needs, until a check fails.
pub fn of_request<'a>(request: &'a Request, check: Check<'_, 'a>) -> Result<(), Denied> {
    match request {
        Request::Write(command) => of_command(command, check),
        Request::Confirm {
            stale: _,
            min_applied: _,
        }
        | Request::Status => check(Need::KnownUser),
        Request::Admin(_) => check(Need::Admin),
        Request::Backup { .. } => check(Need::Backup),
        Request::App(request) => of_store_request(request, check),
    }
}

fn of_store_request<'a>(request: &'a KvRequest, check: Check<'_, 'a>) -> Result<(), Denied> {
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
        KvRequest::Access => check(Need::Admin),
        KvRequest::Lease(question) => of_lease_request(question, check),
        KvRequest::Watch(watch) => of_watch(watch, check),
        // These are only about watches of the same connection.
        KvRequest::Unwatch { request: _ }
        | KvRequest::WatchProgress {
            request: _,
            revision: _,
        } => Ok(()),
    }
}

fn of_command<'a>(command: &'a Command, check: Check<'_, 'a>) -> Result<(), Denied> {
    match &command.operation {
        Some(operation) => of_operation(operation, check),
        // The sessions themselves check who owns them.
        None => check(match (command.session, command.sequence) {
            // It lets every node hash its whole state, which may take long.
            (0, 1..) => Need::Admin,
            _ => Need::KnownUser,
        }),
    }
}

/// Checks everything that an operation needs.
pub(crate) fn of_operation<'a>(
    operation: &'a Operation,
    check: Check<'_, 'a>,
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
        Operation::Grant(_) => check(Need::KnownUser),
        // `Store::authorize_operation` also checks the keys of the lease.
        Operation::Revoke(Revoke { lease }) => check(Need::Lease(*lease)),
        Operation::Compact(_) | Operation::SetAlarm(_) => check(Need::Admin),
        Operation::SetAccess(_) => check(Need::ChangeAccess),
        Operation::Expire(_)
        | Operation::LeaseCheckpoint(_)
        | Operation::SetClusterVersion(_)
        | Operation::SetFull(_) => check(Need::Leader),
    }
}

/// A false condition returns the key-value, and a true one tells something about it too.
fn of_conditions<'a>(conditions: &'a [Condition], check: Check<'_, 'a>) -> Result<(), Denied> {
    conditions.iter().try_for_each(|condition| {
        let Condition {
            keys,
            relation: _,
            field: _,
        } = condition;
        check(Need::Read(Keys::Range(keys)))
    })
}

fn of_put<'a>(put: &'a Put, check: Check<'_, 'a>) -> Result<(), Denied> {
    let Put {
        key,
        value: _,
        lease,
        keep_value,
        keep_lease,
        want_previous,
    } = put;

    check(Need::Write(Keys::One(key)))?;
    // To keep something is also a condition: the key must exist.
    if *want_previous || *keep_value || *keep_lease {
        check(Need::Read(Keys::One(key)))?;
    }

    match lease {
        0 => Ok(()),
        // The given lease is ignored then.
        _ if *keep_lease => Ok(()),
        lease => check(Need::Lease(*lease)),
    }
}

fn of_delete<'a>(delete: &'a Delete, check: Check<'_, 'a>) -> Result<(), Denied> {
    let Delete {
        keys,
        want_previous,
    } = delete;

    check(Need::Write(Keys::Range(keys)))?;
    // The reply would show the deleted values, which needs the right to read them.
    if *want_previous {
        check(Need::Read(Keys::Range(keys)))
    } else {
        Ok(())
    }
}

/// Checks what a transaction needs, whether it is a command or a read.
pub fn of_transaction<'a>(
    transaction: &'a Transaction,
    check: Check<'_, 'a>,
) -> Result<(), Denied> {
    let Transaction {
        conditions,
        then,
        otherwise,
    } = transaction;

    of_conditions(conditions, check)?;
    // Both branches count, so the rights that a transaction needs do not depend on the data.
    then.iter()
        .chain(otherwise)
        .try_for_each(|step| match step {
            Step::Put(put) => of_put(put, check),
            Step::Delete(delete) => of_delete(delete, check),
            Step::Get(query) => of_query(query, check),
            Step::Transaction(nested) => of_transaction(nested, check),
        })
}

/// Checks what a read needs. Counting keys tells whether they exist, so it needs the same.
pub fn of_query<'a>(query: &'a Query, check: Check<'_, 'a>) -> Result<(), Denied> {
    check(Need::Read(Keys::Range(&query.keys)))
}

/// Checks what a question about leases needs. A list contains only the leases of its user.
pub fn of_lease_request<'a>(
    question: &'a LeaseRequest,
    check: Check<'_, 'a>,
) -> Result<(), Denied> {
    match question {
        LeaseRequest::Info { lease, after: _ } | LeaseRequest::KeepAlive { lease } => {
            check(Need::Lease(*lease))
        }
        LeaseRequest::List { after: _, limit: _ } => check(Need::KnownUser),
    }
}

/// Checks what a watch needs, when it begins and after each change of the rights.
pub fn of_watch<'a>(watch: &'a Watch, check: Check<'_, 'a>) -> Result<(), Denied> {
    let Watch {
        keys,
        from: _,
        want_previous: _,
    } = watch;
    check(Need::Read(Keys::Range(keys)))
}
