//! Checks the rights and the content of requests, before they reach the node loop.

use std::sync::Arc;

use raft_core::Index;
use raft_kv_api::{
    Command, Freshness, Kv, KvRequest, Operation, Request, RequestError, Revision, Step, Watch,
    validate_command, validate_query, validate_range,
};
use raft_kv_store::access::Rules;
use raft_kv_store::access::need::{self, Need};
use raft_node_protocol::access::Caller;
use raft_node_runtime::{Admit, Admitted, Authentication, MAY_LACK_USERS, Observed};

use crate::reads::StoreRead;

/// A valid request about a watch. `request` is the id of the request that has begun the watch.
#[derive(Debug)]
pub enum WatchRequest {
    Begin(Watch),
    End { request: u64 },
    Progress { request: u64, revision: Revision },
}

/// The rights of users at the end of a round.
#[derive(Clone, Debug)]
pub struct KvRules(pub Arc<Rules>);

impl PartialEq for KvRules {
    /// The store replaces its rules as a whole, so the same pointer means no change.
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Admit for KvRules {
    type Protocol = Kv;
    type Read = StoreRead;
    type Stream = WatchRequest;

    const HAS_USERS: bool = true;

    fn authenticate(&self, caller: &Caller) -> Authentication {
        if self.0.knows(caller) {
            Authentication::Known
        } else if self.0.admit(caller).is_ok() {
            Authentication::Unknown
        } else {
            Authentication::Rejected
        }
    }

    /// The node loop checks reads and watches against the state that answers them, and every
    /// replica checks commands when it applies them.
    fn authorize(
        &self,
        caller: &Caller,
        observed: &Observed,
        request: &Request,
    ) -> Result<(), RequestError> {
        let rules = &*self.0;
        rules.admit(caller)?;
        if caller.by_common_name {
            check_common_name(rules, caller, observed, request)?;
        }

        // Whether the user owns a lease is checked later, against the state.
        let owns = |_| true;

        // Validating an access document is slow, so first check that the user may change access.
        if let Request::Write(command) = request
            && let Some(Operation::SetAccess(_)) = command.operation
        {
            rules.authorize(&caller.user, &owns, |check| check(Need::ChangeAccess))?;
        }

        if !knows_rights(rules, observed) && needs_current_rights(request) {
            let why = "this node may not know the latest permissions yet";
            return Err(RequestError::NotNow(why.into()));
        }

        // Before access is closed, operators ask the leader what would have been refused.
        if !observed.leads && !rules.is_closed() && !rules.is_idle() && is_follower_read(request) {
            let why = "only the leader serves reads while permissions are defined but not enforced";
            return Err(RequestError::NotNow(why.into()));
        }

        // Reads of a removed user must not keep the leader busy.
        if observed.leads && rules.is_closed() && !matches!(request, Request::Write(_)) {
            rules.authorize(&caller.user, &owns, |check| check(Need::KnownUser))?;
        }

        // Commands of a node's own client have no user, and need one while access is closed.
        let user = match request {
            Request::Write(command) => &command.principal,
            _ => &caller.user,
        };
        if decides(rules, observed, request) && !rules.is_idle() {
            rules.authorize(user, &owns, |check| need::of_request(request, check))?;
        }
        Ok(())
    }

    fn validate(&self, command: &Command) -> Result<(), RequestError> {
        validate_command(command)
    }

    fn admit(request: KvRequest) -> Result<Admitted<Self>, RequestError> {
        let linearizable = |request| Admitted::read(request, Freshness::Linearizable, 0);
        Ok(match request {
            KvRequest::Read {
                query,
                freshness,
                min_applied,
            } => {
                validate_query(&query)?;
                Admitted::read(StoreRead::Query(query), freshness, min_applied)
            }
            KvRequest::ReadTransaction {
                transaction,
                freshness,
                min_applied,
            } => {
                transaction.validate_read()?;
                Admitted::Read {
                    // Conditions and steps take much more memory than their encoding.
                    bytes: transaction.part_count() * size_of::<Step>(),
                    request: StoreRead::Transaction(transaction),
                    freshness,
                    min_applied: Index(min_applied),
                }
            }
            KvRequest::Lease(request) => linearizable(StoreRead::Lease(request)),
            KvRequest::Access => linearizable(StoreRead::Access),
            KvRequest::Watch(watch) => {
                validate_range(&watch.keys)?;
                Admitted::OpenStream(WatchRequest::Begin(watch))
            }
            KvRequest::Unwatch { request } => Admitted::Stream(WatchRequest::End { request }),
            KvRequest::WatchProgress { request, revision } => {
                Admitted::Stream(WatchRequest::Progress { request, revision })
            }
        })
    }
}

/// Keeps a user whom only a common name proves from administering, also while access is open.
fn check_common_name(
    rules: &Rules,
    caller: &Caller,
    observed: &Observed,
    request: &Request,
) -> Result<(), RequestError> {
    // Kubernetes' API server compacts the history. While access is closed, the ordinary rules
    // refuse that.
    let is_compaction = matches!(
        request,
        Request::Write(Command {
            operation: Some(Operation::Compact(_)),
            ..
        })
    );
    need::of_request(request, &mut |need| match need {
        Need::Admin | Need::Backup if !is_compaction => {
            Err(rules.denied(&caller.user, Need::Admin))
        }
        _ => Ok(()),
    })?;

    // The rules of this node may be from before the user became an administrator. Ending a watch
    // needs no permission.
    let ends_watch = matches!(request, Request::App(KvRequest::Unwatch { .. }));
    if !observed.has_caught_up && !ends_watch {
        return Err(RequestError::NotNow(MAY_LACK_USERS.into()));
    }
    Ok(())
}

/// Whether this node knows the rights in force, or that everyone may do everything.
fn knows_rights(rules: &Rules, observed: &Observed) -> bool {
    observed.has_caught_up && (observed.hears_leader || !rules.is_closed())
}

/// Whether only this node's rules protect the data from a user whose rights were taken away.
fn needs_current_rights(request: &Request) -> bool {
    matches!(
        request,
        Request::App(
            KvRequest::Read {
                freshness: Freshness::Stale,
                ..
            } | KvRequest::ReadTransaction {
                freshness: Freshness::Stale,
                ..
            } | KvRequest::Watch(_)
        ) | Request::Confirm { stale: true, .. }
            | Request::Admin(_)
            | Request::Backup { id: 0, .. }
    )
}

/// Whether the rights for this request are checked here. Otherwise, the state that answers it is
/// checked.
fn decides(rules: &Rules, observed: &Observed, request: &Request) -> bool {
    match request {
        // Refuse it early, so that a removed user cannot fill the log.
        Request::Write(_) => observed.leads && rules.is_closed(),
        Request::Status | Request::Admin(_) | Request::Backup { .. } => true,
        Request::Confirm { .. }
        | Request::App(
            KvRequest::Read { .. }
            | KvRequest::ReadTransaction { .. }
            | KvRequest::Lease(_)
            | KvRequest::Watch(_)
            | KvRequest::Unwatch { .. }
            | KvRequest::WatchProgress { .. }
            | KvRequest::Access,
        ) => false,
    }
}

/// Whether it is a linearizable read that the client would otherwise send to the leader.
fn is_follower_read(request: &Request) -> bool {
    let Request::App(
        KvRequest::Read { freshness, .. } | KvRequest::ReadTransaction { freshness, .. },
    ) = request
    else {
        return false;
    };
    *freshness == Freshness::LinearizableUnlessLagging
}
