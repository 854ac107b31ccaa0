//! Admission of client requests: checks their permissions and validates them, before they reach the
//! node loop.

use std::sync::Arc;

use bytes::Bytes;
use raft_core::Index;
use raft_kv_api::{
    Command, CreateRevisions, Denied, DeniedAction, Freshness, Kv, KvError, KvRequest, Operation,
    Request, RequestError, Revision, Step, Watch, validate_command, validate_key, validate_query,
    validate_range,
};
use raft_kv_state::access::AccessRules;
use raft_kv_state::access::required_permissions::{self, Requirement};
use raft_node_protocol::access::Caller;
use raft_node_runtime::{Admit, Admitted, Authentication, NOT_CAUGHT_UP_MESSAGE, ObservedState};

use crate::reads::StoreRead;

/// A validated request to start or end a watch, or to report its progress. `request` is the id of
/// the request that started the watch.
#[derive(Debug)]
pub enum WatchRequest {
    Begin(Watch, Option<Omission>),
    End { request: u64 },
    Progress { request: u64, revision: Revision },
}

/// The events that a watch may leave out.
#[derive(Debug)]
pub enum Omission {
    /// The revisions that concern none of these keys.
    OtherKeys(CreateRevisions),
    /// The events of the first revision before the event of this key.
    BeforeKey(Bytes),
}

/// The permissions of all users, as the node loop published them at the end of a round.
#[derive(Clone, Debug)]
pub struct KvRules(pub Arc<AccessRules>);

impl PartialEq for KvRules {
    /// Compares by pointer, because the store always replaces its rules as a whole.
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
        if self.0.allows_connection(caller) {
            Authentication::Known
        } else if self.0.check_credentials(caller).is_ok() {
            Authentication::Unknown
        } else {
            Authentication::Rejected
        }
    }

    /// Checks a request early, on its connection. Later, the node loop checks reads and watches
    /// against the state that serves them, and every replica checks commands when it applies them.
    fn authorize(
        &self,
        caller: &Caller,
        observed: &ObservedState,
        request: &Request,
    ) -> Result<(), RequestError> {
        let rules = &*self.0;
        rules.check_credentials(caller)?;
        if caller.by_common_name {
            restrict_common_name_user(rules, caller, observed, request)?;
        }

        // Assume that the user owns every lease. Ownership is checked later, against the state.
        let owns_lease = |_| true;

        // Validating an access document is slow, so first check that the user may change access.
        if let Request::Write(command) = request
            && let Some(Operation::SetAccess(_)) = command.operation
        {
            rules.authorize(&caller.user, &owns_lease, |check| {
                check(Requirement::ChangeAccess)
            })?;
        }

        if !knows_current_permissions(rules, observed) && needs_current_permissions(request) {
            let reason = "this node may not know the latest permissions yet";
            return Err(RequestError::NotNow(reason.into()));
        }

        // Leave linearizable reads to the leader while permissions are defined but not enforced.
        // The leader counts the requests that would be rejected, and operators check these counts
        // before they enable authentication.
        if !observed.is_established_leader
            && !rules.is_auth_enabled()
            && !rules.has_no_access_control()
            && is_follower_read(request)
        {
            let reason =
                "only the leader serves reads while permissions are defined but not enforced";
            return Err(RequestError::NotNow(reason.into()));
        }

        // Reject reads of unknown users early, so that a removed user cannot keep the leader busy.
        if observed.is_established_leader
            && rules.is_auth_enabled()
            && !matches!(request, Request::Write(_))
        {
            rules.authorize(&caller.user, &owns_lease, |check| {
                check(Requirement::KnownUser)
            })?;
        }

        // Any known user may grant leases, but `monitor` and `backup` could only use them up. This
        // is no rule of `apply`, because old log entries must keep their effect.
        if let Request::Write(command) = request
            && let Some(Operation::Grant(_)) = command.operation
            && rules.is_auth_enabled()
            && rules.is_read_only_built_in(&caller.user)
        {
            return Err(RequestError::App(KvError::Forbidden(Denied {
                user: String::from_utf8_lossy(&caller.user).into_owned(),
                action: DeniedAction::CREATE_LEASE,
            })));
        }

        // Check a write as the user in its command, because the node's own client has no user on
        // its connection. Its test write has no operation and no user, and counts as the node's.
        let user = match request {
            Request::Write(command) if command.operation.is_some() => &command.principal,
            _ => &caller.user,
        };
        if is_authorized_at_admission(rules, observed, request) && !rules.has_no_access_control() {
            rules.authorize(user, &owns_lease, |check| {
                required_permissions::of_request(request, check)
            })?;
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
                    // Count the memory of the decoded conditions and steps, which is far more than
                    // their encoding.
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
                Admitted::OpenStream(WatchRequest::Begin(watch, None))
            }
            KvRequest::FilteredWatch(watch, filter) => {
                validate_range(&watch.keys)?;
                Admitted::OpenStream(WatchRequest::Begin(
                    watch,
                    Some(Omission::OtherKeys(filter)),
                ))
            }
            KvRequest::ResumedWatch(watch, key) => {
                validate_range(&watch.keys)?;
                validate_key(&key)?;
                Admitted::OpenStream(WatchRequest::Begin(watch, Some(Omission::BeforeKey(key))))
            }
            KvRequest::Unwatch { request } => Admitted::Stream(WatchRequest::End { request }),
            KvRequest::WatchProgress { request, revision } => {
                Admitted::Stream(WatchRequest::Progress { request, revision })
            }
        })
    }
}

/// Denies administrative requests to a user who is identified only by a certificate's common name,
/// even while authentication is disabled.
fn restrict_common_name_user(
    rules: &AccessRules,
    caller: &Caller,
    observed: &ObservedState,
    request: &Request,
) -> Result<(), RequestError> {
    // Kubernetes' API server compacts the history, so compaction is exempt. While authentication is
    // enabled, the ordinary rules reject it.
    let is_compaction = matches!(
        request,
        Request::Write(Command {
            operation: Some(Operation::Compact(_)),
            ..
        })
    );
    required_permissions::of_request(request, &mut |need| match need {
        Requirement::Admin | Requirement::Backup if !is_compaction => {
            Err(rules.denial(&caller.user, Requirement::Admin))
        }
        _ => Ok(()),
    })?;

    // Reject requests until this node has caught up, because the user may have become an
    // administrator meanwhile. Ending a watch is exempt: it needs no permission.
    let ends_watch = matches!(request, Request::App(KvRequest::Unwatch { .. }));
    if !observed.has_caught_up && !ends_watch {
        return Err(RequestError::NotNow(NOT_CAUGHT_UP_MESSAGE.into()));
    }
    Ok(())
}

/// Whether this node knows the current permissions, or knows that authentication is disabled.
fn knows_current_permissions(rules: &AccessRules, observed: &ObservedState) -> bool {
    observed.has_caught_up && (observed.hears_leader || !rules.is_auth_enabled())
}

/// Whether a request is served without confirming that this node is up to date. Then only the local
/// rules keep out a user whose permissions were revoked.
fn needs_current_permissions(request: &Request) -> bool {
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
                | KvRequest::FilteredWatch(..)
                | KvRequest::ResumedWatch(..)
        ) | Request::Confirm { stale: true, .. }
            | Request::Admin(_)
            | Request::Backup { id: 0, .. }
    )
}

/// Whether admission checks the permissions for a request. Otherwise, they are checked only against
/// the state that serves it.
fn is_authorized_at_admission(
    rules: &AccessRules,
    observed: &ObservedState,
    request: &Request,
) -> bool {
    match request {
        // Reject a forbidden write early, so that a removed user cannot fill the log.
        Request::Write(_) => observed.is_established_leader && rules.is_auth_enabled(),
        Request::Status | Request::Admin(_) | Request::Backup { .. } => true,
        Request::Confirm { .. }
        | Request::App(
            KvRequest::Read { .. }
            | KvRequest::ReadTransaction { .. }
            | KvRequest::Lease(_)
            | KvRequest::Watch(_)
            | KvRequest::FilteredWatch(..)
            | KvRequest::ResumedWatch(..)
            | KvRequest::Unwatch { .. }
            | KvRequest::WatchProgress { .. }
            | KvRequest::Access,
        ) => false,
    }
}

/// Whether a request is a linearizable read that a follower may serve instead of the leader.
fn is_follower_read(request: &Request) -> bool {
    let Request::App(
        KvRequest::Read { freshness, .. } | KvRequest::ReadTransaction { freshness, .. },
    ) = request
    else {
        return false;
    };
    *freshness == Freshness::LinearizableUnlessLagging
}
