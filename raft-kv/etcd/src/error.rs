//! The gRPC errors of the etcd API, and conversions from the errors of the client library. etcd's
//! clients compare codes and texts, so both match etcd's. For a limit that etcd lacks, the error
//! begins with etcd's text for a similar limit, and then names ours.

use std::borrow::Cow;

use hyper::StatusCode;
use raft_kv_api::{
    Advisor, AlarmKind, KvError, ProblemKind, Rejection, RequestError, RevisionError,
    VALUE_BYTES_MAX,
};
use raft_kv_client::{
    AdminError, BackupFailure, Cause, EndpointState, Failure, LeaseError, ReadError, WatchError,
    WriteError, WriteRejection,
};
use raft_node_protocol::{Exclusion, shorten_quotation};

/// The longest text of an error that may quote its request. No memory budget counts errors.
const ERROR_TEXT_CHARS_MAX: usize = 500;

/// The gRPC status codes that this API uses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Code {
    Unknown = 2,
    InvalidArgument = 3,
    DeadlineExceeded = 4,
    NotFound = 5,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    OutOfRange = 11,
    Unimplemented = 12,
    Internal = 13,
    Unavailable = 14,
    DataLoss = 15,
    Unauthenticated = 16,
}

impl Code {
    /// Returns the HTTP status of a JSON response with this code.
    pub(crate) fn http_status(self) -> StatusCode {
        match self {
            Self::Unknown | Self::Internal | Self::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
            Self::InvalidArgument | Self::FailedPrecondition | Self::OutOfRange => {
                StatusCode::BAD_REQUEST
            }
            Self::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
            Self::NotFound => StatusCode::NOT_FOUND,
            Self::PermissionDenied => StatusCode::FORBIDDEN,
            Self::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
            Self::Unimplemented => StatusCode::NOT_IMPLEMENTED,
            Self::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            Self::Unauthenticated => StatusCode::UNAUTHORIZED,
        }
    }
}

/// A gRPC error status: the code and the message of a failed request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Status {
    pub(crate) code: Code,
    pub(crate) text: Cow<'static, str>,
    /// The kind of problem, if the binary may have advice for it.
    pub(crate) problem_kind: Option<&'static ProblemKind>,
}

impl Status {
    pub(crate) const fn new(code: Code, text: &'static str) -> Self {
        let text = Cow::Borrowed(text);
        Self {
            code,
            text,
            problem_kind: None,
        }
    }

    const fn with_kind(mut self, kind: &'static ProblemKind) -> Self {
        self.problem_kind = Some(kind);
        self
    }

    /// Appends the binary's advice for this kind of problem to the error text.
    pub(crate) fn with_advice(mut self, advisor: Advisor) -> Self {
        if let Some(advice) = self.problem_kind.and_then(|kind| advisor.advice(kind)) {
            self.text = format!("{}; {advice}", self.text).into();
        }
        self
    }

    /// Creates an `InvalidArgument` error for which etcd has no text of its own.
    pub(crate) fn invalid_argument(reason: impl std::fmt::Display) -> Self {
        Self {
            code: Code::InvalidArgument,
            text: shorten_quotation(&reason.to_string(), ERROR_TEXT_CHARS_MAX).into(),
            problem_kind: None,
        }
    }

    /// Converts this error to the form in which the lock and election services report it.
    pub(crate) fn into_lock_service_error(self) -> Self {
        let code = match self.code {
            // In etcd, gRPC itself reports these, and not the service.
            Code::DeadlineExceeded | Code::Internal | Code::Unimplemented => self.code,
            _ => Code::Unknown,
        };
        Self { code, ..self }
    }
}

macro_rules! statuses {
    ($($name:ident = $code:ident $text:literal $(, $kind:ident)?;)*) => {
        $(pub(crate) const $name: Status = Status::new(Code::$code, $text)$(.with_kind(&ProblemKind::$kind))?;)*
    };
}

statuses! {
    KEY_NOT_PROVIDED = InvalidArgument "etcdserver: key is not provided";
    KEY_NOT_FOUND = InvalidArgument "etcdserver: key not found";
    VALUE_PROVIDED = InvalidArgument "etcdserver: value is provided";
    LEASE_PROVIDED = InvalidArgument "etcdserver: lease is provided";
    TOO_MANY_OPERATIONS = InvalidArgument "etcdserver: too many operations in txn request";
    TOO_MANY_NESTED_OPERATIONS = InvalidArgument "etcdserver: too many operations in txn request: at most 4,096 are allowed, with the nested ones";
    NESTED_TOO_DEEPLY = InvalidArgument "etcdserver: too many operations in txn request: at most 8 levels of nesting are allowed";
    DUPLICATE_KEY = InvalidArgument "etcdserver: duplicate key given in txn request";
    INVALID_SORT = InvalidArgument "etcdserver: invalid sort option";
    REQUEST_TOO_LARGE = InvalidArgument "etcdserver: request is too large";
    STREAM_MESSAGE_TOO_LARGE = InvalidArgument "etcdserver: request is too large: a message of a stream has at most 64 KiB";
    NO_SUCH_LEASE = NotFound "etcdserver: requested lease not found";
    NO_SPACE = ResourceExhausted "etcdserver: mvcc: database space exceeded";
    TOO_MANY_REQUESTS = ResourceExhausted "etcdserver: too many requests";
    STREAM_OVERLOADED = Unavailable "etcdserver: too many streams, or too many requests in this one";
    NO_MAJORITY_FOR_BACKUP = FailedPrecondition "etcdserver: no quorum confirms who may save a snapshot, or that this node has caught up; if the quorum is lost permanently, stop this node and recover a backup from its data directory", BackupNeedsMajority;
    TOO_MANY_WATCHES = ResourceExhausted "etcdserver: too many watches; a node serves 50,000, of which 2,000 may be of ranges other than short prefixes, and one user gets at most half";
    TOO_MANY_LEASES = ResourceExhausted "etcdserver: too many leases";
    RESPONSE_TOO_LARGE = ResourceExhausted "etcdserver: nothing was changed, because the answer would have more than 1 MiB of previous values; read the keys first, and leave out prev_kv";
    APPLIED_WITHOUT_READS = Unknown "etcdserver: the transaction was applied, but the answers to its reads are too large or no longer available";
    APPLIED_WITHOUT_RESPONSE = Unknown "etcdserver: the request was applied, but this node has no memory for its answer";
    READ_TOO_LARGE = ResourceExhausted "etcdserver: a sorted answer, or that of a transaction, has at most 64 MiB and 700,000 keys; read a smaller range, or in the order of the keys";
    MESSAGE_TOO_LARGE = ResourceExhausted "etcdserver: the answer exceeds the 4 GiB of a gRPC message; use a limit, or RangeStream";
    AUTH_NOT_ENABLED = FailedPrecondition "etcdserver: authentication is not enabled";
    LEASE_EXISTS = FailedPrecondition "etcdserver: lease already exists";
    INVALID_PEER_URLS = InvalidArgument "etcdserver: given member URLs are invalid";
    PEER_URL_EXISTS = FailedPrecondition "etcdserver: Peer URLs already exists";
    MEMBER_NOT_FOUND = NotFound "etcdserver: member not found";
    NOT_ENOUGH_MEMBERS = FailedPrecondition "etcdserver: re-configuration failed due to not enough started members";
    UNHEALTHY = Unavailable "etcdserver: unhealthy cluster";
    NOT_A_LEARNER = FailedPrecondition "etcdserver: can only promote a learner member";
    LEARNER_NOT_READY = FailedPrecondition "etcdserver: can only promote a learner member which is in sync with leader";
    INVALID_DOWNGRADE = InvalidArgument "etcdserver: invalid downgrade target version";
    NO_DOWNGRADE_IN_PROGRESS = FailedPrecondition "etcdserver: no inflight downgrade job";
    NOT_DEFRAGMENTED = Unavailable "etcdserver: the node cannot write a snapshot, so it has not freed its space; its log says why";
    CORRUPT = DataLoss "etcdserver: corrupt cluster";
    NOT_LEADER = FailedPrecondition "etcdserver: not leader";
    BAD_TRANSFEREE = FailedPrecondition "etcdserver: bad leader transferee";
    COMPACTED = OutOfRange "etcdserver: mvcc: required revision has been compacted";
    FUTURE_REVISION = OutOfRange "etcdserver: mvcc: required revision is a future revision";
    TTL_TOO_LARGE = OutOfRange "etcdserver: too large lease TTL";
    RANGE_STREAM_SORT_UNSUPPORTED = Unimplemented "RangeStream does not support custom sort orders";
    RANGE_STREAM_FILTER_UNSUPPORTED = Unimplemented "RangeStream does not support revision filters";
    COMPRESSION_UNSUPPORTED = Unimplemented "compressed requests are not supported";
    MESSAGE_TRUNCATED = Internal "the request ends before its message is complete";
    MESSAGE_NOT_ALONE = Internal "the request has more than one message";
    DEADLINE_EXCEEDED = DeadlineExceeded "context deadline exceeded";
    NOT_SUPPORTED = Unimplemented "etcdserver: not supported";
    NO_LEADER = Unavailable "etcdserver: no leader";
    TIMED_OUT = Unavailable "etcdserver: request timed out";
    STOPPING = Unavailable "etcdserver: server stopped";
    SHARED_LOCK_KEY_DELETED = Unavailable "etcdserver: another call with this lease has left the queue; call again";
    TOO_MANY_CONNECTIONS = Unavailable "etcdserver: this node has too many client connections, in total or of this user; try again later";
    CATCHING_UP = Unavailable "etcdserver: this node has not caught up yet; try again soon";
    LOGIN_UNCONFIRMED = Unavailable "etcdserver: no leader has confirmed the login; try again soon";
    NO_CONNECTION = Unavailable "there is no connection available";
    COMPACTED_DURING_READ = Unavailable "etcdserver: the history was compacted during the read; try again";
    USER_NAME_EMPTY = InvalidArgument "etcdserver: user name is empty";
    AUTH_FAILED = InvalidArgument "etcdserver: authentication failed, invalid user ID or password";
    USER_EXISTS = FailedPrecondition "etcdserver: user name already exists";
    USER_NOT_FOUND = FailedPrecondition "etcdserver: user name not found";
    ROLE_NAME_EMPTY = InvalidArgument "etcdserver: role name is empty";
    ROLE_EXISTS = FailedPrecondition "etcdserver: role name already exists";
    ROLE_NOT_FOUND = FailedPrecondition "etcdserver: role name not found";
    ROLE_NOT_GRANTED = FailedPrecondition "etcdserver: role is not granted to the user";
    PERMISSION_NOT_GIVEN = InvalidArgument "etcdserver: permission not given";
    PERMISSION_NOT_GRANTED = FailedPrecondition "etcdserver: permission is not granted to the role";
    NO_ROOT_USER = FailedPrecondition "etcdserver: root user does not exist";
    NO_ROOT_ROLE = FailedPrecondition "etcdserver: root user does not have root role";
    ADMIN_IS_RESERVED = InvalidArgument "etcdserver: the user admin is built in, has full access, and cannot have a password; choose another name, and grant it the role root if it needs full access";
    INVALID_AUTH_MANAGEMENT = InvalidArgument "etcdserver: invalid auth management";
    NEEDS_TLS = FailedPrecondition "etcdserver: users and roles need TLS, and the certificate of admin", NeedsTlsEverywhere;
    NODE_WITHOUT_TLS = FailedPrecondition "etcdserver: a node does not answer, or accepts connections without TLS", NeedsTlsEverywhere;
    PERMISSION_DENIED = PermissionDenied "etcdserver: permission denied";
    INVALID_TOKEN = Unauthenticated "etcdserver: invalid auth token";
    TRANSFER_TIMED_OUT = Unknown "etcdserver: request timed out, leader transfer took too long";
    ELECTION_NO_LEADER = Unknown "election: no leader";
    ELECTION_NOT_LEADER = Unknown "election: not leader";
    LEADER_NOT_PROVIDED = Unknown "\"leader\" field must be provided";
}

/// The error for a reply of the store whose type does not match the request.
pub(crate) const UNEXPECTED_REPLY: Status = TIMED_OUT;

/// Converts the failure of a request that was not applied to a gRPC status.
fn not_applied_status(failure: Failure) -> Status {
    let any_endpoint_returned = |error| {
        let state = EndpointState::Error(error);
        failure.endpoints.iter().any(|report| report.state == state)
    };
    match failure.cause {
        Cause::Rejected(error) => error.into(),
        Cause::Busy => TOO_MANY_REQUESTS,
        // Prefer an endpoint's "disk full" or "busy" to causes that follow from it, like the
        // deadline.
        _ if any_endpoint_returned(RequestError::DiskFull) => NO_SPACE,
        _ if any_endpoint_returned(RequestError::Busy) => TOO_MANY_REQUESTS,
        _ => NO_LEADER,
    }
}

impl From<RequestError> for Status {
    fn from(error: RequestError) -> Self {
        match error {
            RequestError::TooLarge { max, .. } if max < VALUE_BYTES_MAX as u64 => {
                Self::invalid_argument(format_args!("{}: {error}", REQUEST_TOO_LARGE.text))
            }
            RequestError::TooLarge { .. } => REQUEST_TOO_LARGE,
            RequestError::StateFull | RequestError::DiskFull => NO_SPACE,
            // Use our own text for a used-up share: etcd's would suggest compacting, which does not
            // help.
            RequestError::App(KvError::ShareUsed { .. }) => Self {
                code: Code::ResourceExhausted,
                text: format!("etcdserver: {error}").into(),
                problem_kind: Some(&ProblemKind::ShareUsed),
            },
            RequestError::Busy => TOO_MANY_REQUESTS,
            RequestError::App(KvError::TooManyWatches) => TOO_MANY_WATCHES,
            RequestError::App(KvError::NoSuchLease) => NO_SUCH_LEASE,
            RequestError::App(KvError::Revision(error)) => error.into(),
            RequestError::Invalid(reason) => Self::invalid_argument(reason),
            RequestError::Conflict(problem) if problem.kind == ProblemKind::ReplicaDivergence => {
                CORRUPT
            }
            RequestError::Conflict(reason) => Self::invalid_argument(reason),
            RequestError::Unauthenticated => INVALID_TOKEN,
            RequestError::App(KvError::Forbidden(_)) => PERMISSION_DENIED,
            // Report an unknown outcome as a timeout, as etcd does.
            RequestError::Unknown => TIMED_OUT,
            // Report all other errors, which are temporary, as "no leader", so that etcd's clients
            // retry.
            _ => NO_LEADER,
        }
    }
}

impl From<Exclusion> for Status {
    fn from(exclusion: Exclusion) -> Self {
        Self {
            code: Code::Unavailable,
            text: format!("etcdserver: {exclusion}; use another endpoint").into(),
            problem_kind: None,
        }
    }
}

impl From<RevisionError> for Status {
    fn from(error: RevisionError) -> Self {
        match error {
            RevisionError::Compacted { .. } => COMPACTED,
            RevisionError::Future { .. } => FUTURE_REVISION,
        }
    }
}

impl From<Rejection> for Status {
    fn from(rejection: Rejection) -> Self {
        match rejection {
            Rejection::NoSuchLease => NO_SUCH_LEASE,
            Rejection::NoSuchKey => KEY_NOT_FOUND,
            Rejection::TooManyLeases => TOO_MANY_LEASES,
            Rejection::FutureRevision => FUTURE_REVISION,
            Rejection::Forbidden(_) => PERMISSION_DENIED,
            Rejection::ReplyTooLarge => RESPONSE_TOO_LARGE,
            Rejection::LeaseExists => LEASE_EXISTS,
            Rejection::Alarm(AlarmKind::NoSpace) => NO_SPACE,
            Rejection::Alarm(AlarmKind::Corrupt) => CORRUPT,
            other => Self::invalid_argument(other),
        }
    }
}

impl From<ReadError> for Status {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Rejected(error) => error.into(),
            ReadError::Revision(error) => error.into(),
            ReadError::Unavailable(failure) => not_applied_status(failure),
            _ => UNEXPECTED_REPLY,
        }
    }
}

impl From<WriteError> for Status {
    fn from(error: WriteError) -> Self {
        match error {
            WriteError::Rejected(WriteRejection::Request(error)) => error.into(),
            WriteError::Rejected(WriteRejection::Store(rejection)) => rejection.into(),
            WriteError::NotApplied(failure) => not_applied_status(failure),
            WriteError::Unknown(_) => TIMED_OUT,
            // `ConditionFailed` is unexpected: only transactions have conditions, and they report a
            // false one in their reply.
            WriteError::ConditionFailed { .. } | WriteError::Rejected(_) => UNEXPECTED_REPLY,
        }
    }
}

impl From<LeaseError> for Status {
    fn from(error: LeaseError) -> Self {
        match error {
            LeaseError::Ended => NO_SUCH_LEASE,
            LeaseError::Rejected(error) => error.into(),
            LeaseError::Unavailable(failure) => not_applied_status(failure),
            _ => UNEXPECTED_REPLY,
        }
    }
}

impl From<WatchError> for Status {
    fn from(error: WatchError) -> Self {
        match error {
            WatchError::Compacted { .. } => COMPACTED,
            WatchError::Rejected(error) => error.into(),
            WatchError::Unavailable(failure) => not_applied_status(failure),
            _ => UNEXPECTED_REPLY,
        }
    }
}

impl From<AdminError> for Status {
    fn from(error: AdminError) -> Self {
        match error {
            AdminError::Rejected(error) => error.into(),
            AdminError::NotApplied(failure) => not_applied_status(failure),
            AdminError::Unknown(_) => TIMED_OUT,
        }
    }
}

impl From<BackupFailure> for Status {
    fn from(error: BackupFailure) -> Self {
        match error {
            BackupFailure::NotBegun(error) => error.into(),
            interrupted => Self {
                code: Code::Unavailable,
                text: interrupted.to_string().into(),
                problem_kind: None,
            },
        }
    }
}
