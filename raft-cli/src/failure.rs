//! How a command fails: its exit status, its message, and whether it may have changed something.

use std::borrow::Cow;
use std::io::{self, Write};

use bytes::Bytes;
use raft_kv_client::api::{
    Condition, Denied, DeniedAction, KeyValue, KvError, Refusal, RequestError, RevisionError, Token,
};
use raft_kv_client::{
    AdminError, Cause, ConnectError, EndpointState, Failure as ClientFailure, ReadError,
    WatchError, WriteError, WriteRefusal,
};
use serde_json::{Value, json};

use crate::output::{DisplayKey, Output, add, kv_json, printable, quote};

/// What to do while a cluster is not formed yet.
pub(crate) const FORMING_HINT: &str = "start all nodes in the --cluster list, with the same list on each; if the cluster already runs, name one of its members with --endpoints";

/// What to do if a node does not know who asks.
const PROOF_HINT: &str =
    "use --tls-dir with the certificate of a user, or add --token-file; an admin can create both";

/// What to do if another cluster runs at the endpoints now.
const OTHER_CLUSTER_HINT: &str =
    "if the cluster was restored from a backup, start raft-cli again to use the new one";

/// The exit statuses that `raft-cli --help` lists.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Exit {
    Done = 0,
    Other = 1,
    Usage = 2,
    NotFound = 3,
    ConditionFailed = 4,
    TimedOut = 5,
    Unavailable = 6,
    Unknown = 7,
    Compacted = 8,
    Refused = 9,
    Unhealthy = 10,
}

impl Exit {
    /// The status in JSON.
    fn code(self) -> &'static str {
        match self {
            Exit::Done => "done",
            Exit::Other => "other",
            Exit::Usage => "usage",
            Exit::NotFound => "not_found",
            Exit::ConditionFailed => "condition_failed",
            Exit::TimedOut => "timed_out",
            Exit::Unavailable => "unavailable",
            Exit::Unknown => "unknown",
            Exit::Compacted => "compacted",
            Exit::Refused => "refused",
            Exit::Unhealthy => "unhealthy",
        }
    }
}

/// Why a command failed.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) exit: Exit,
    pub(crate) message: String,
    /// One thing to do or to type.
    pub(crate) hint: Option<Cow<'static, str>>,
    /// Another field of the error in JSON.
    detail: Option<(&'static str, Value)>,
    /// Whether standard output already has the result in JSON, so that it needs no error object.
    is_answered: bool,
    /// The number of keys that the command has written before it failed.
    written: u64,
}

/// The result of a command.
pub(crate) type Outcome = Result<(), Failure>;

impl Failure {
    pub(crate) fn new(exit: Exit, message: impl Into<String>) -> Failure {
        Failure {
            exit,
            message: message.into(),
            hint: None,
            detail: None,
            is_answered: false,
            written: 0,
        }
    }

    pub(crate) fn usage(message: impl Into<String>) -> Failure {
        Failure::new(Exit::Usage, message)
    }

    pub(crate) fn hint(mut self, hint: impl Into<Cow<'static, str>>) -> Failure {
        self.hint = Some(hint.into());
        self
    }

    /// A node has refused the request.
    pub(crate) fn refused(error: &RequestError) -> Failure {
        let failure = Failure::new(Exit::Refused, error.to_string());
        match error {
            RequestError::App(KvError::Forbidden(denied)) => failure.hint(denied_hint(denied)),
            RequestError::UnknownUser(user) => failure.hint(denied_hint(&Denied {
                user: user.clone(),
                action: DeniedAction::Anything,
            })),
            RequestError::Unauthenticated => failure.hint(PROOF_HINT),
            RequestError::App(KvError::ShareUsed { user, .. }) => failure.hint(format!(
                "an admin can set a limit in percent of --state-max: raft-cli user limit {user} 60"
            )),
            _ => failure,
        }
    }

    /// Names the line of the piped input that failed.
    pub(crate) fn in_line(mut self, number: u64) -> Failure {
        self.message = format!("line {number}: {}", self.message);
        self
    }

    /// Records how many keys the earlier transactions of a command have written.
    pub(crate) fn after_writing(mut self, keys: u64) -> Failure {
        self.written = keys;
        // A script takes "unavailable" to mean that nothing was changed.
        if keys > 0 && self.exit == Exit::Unavailable {
            self.exit = Exit::Unknown;
        }
        self
    }

    /// Leaves out the error object in JSON, because the command has printed its result.
    pub(crate) fn answered(mut self) -> Failure {
        self.is_answered = true;
        self
    }

    /// The cluster did not answer in time, and nothing was changed. The hint depends on what the
    /// endpoints answered.
    pub(crate) fn unavailable(failure: &ClientFailure) -> Failure {
        let any = |is: fn(&EndpointState) -> bool| {
            let mut states = failure.endpoints.iter().map(|report| &report.state);
            states.any(is)
        };

        let hint = if failure.cause == Cause::OtherCluster {
            Some(OTHER_CLUSTER_HINT)
        } else if !matches!(failure.cause, Cause::Deadline | Cause::Refusing) {
            // For other causes, the answers of the endpoints are not the reason.
            None
        } else if any(is_disk_full) {
            // Waiting does not help against a full disk, whatever the other nodes answer.
            Some(
                "free space on the disks that `raft-cli status` names, but delete nothing in a data directory; the cluster then continues by itself",
            )
        } else if any(is_forming) && !any(knows_leader) {
            // If another node knew a leader, the cluster would exist, and only this node would be
            // missing.
            Some(FORMING_HINT)
        } else if any(knows_leader) && any(is_about_tls) {
            // The message already explains the TLS problem.
            None
        } else if any(knows_leader) {
            Some(
                "there is a leader, but it did not answer in time; use a longer --timeout, or check with `raft-cli status` that a majority is running, and that no data file is damaged",
            )
        } else if any(refuses_for_now) && any(|state| *state == EndpointState::NotAsked) {
            // A stale read asks only one node, so nothing is known about a majority.
            Some("name another member first in --endpoints; `raft-cli status` lists them")
        } else if any(has_answered) {
            Some(
                "start enough members for a majority and check their network, see `raft-cli status`, which also reports damaged files; if a majority is lost permanently, see `raft-kv recover --help`",
            )
        } else {
            let states = failure.endpoints.iter().map(|report| &report.state);
            Some(no_answer_hint(states))
        };

        Failure {
            hint: hint.map(Cow::Borrowed),
            ..Failure::new(Exit::Unavailable, failure.to_string())
        }
    }

    /// The revision is no longer available. `oldest` is the oldest one that is.
    fn compacted(message: String, oldest: u64) -> Failure {
        Failure {
            detail: Some(("oldest", json!(oldest))),
            ..Failure::new(Exit::Compacted, message)
        }
    }

    /// Whether the reader of standard output has closed it. That is how `| head` ends a command, so
    /// it is no error.
    pub(crate) fn is_broken_pipe(&self) -> bool {
        self.exit == Exit::Done
    }

    /// Prints the failure on standard error and, with `-o json`, on standard output too.
    pub(crate) fn print(&self, output: &mut Output) -> io::Result<()> {
        let printed = if output.is_json() && !self.is_answered {
            output.json(&self.json())
        } else {
            Ok(())
        };
        // Print the results of the command before the error. If that fails, the error still
        // matters.
        let printed = printed.and_then(|()| output.flush());

        // If standard error cannot be written, there is no other place to report that.
        let mut stderr = io::stderr().lock();
        let _ = writeln!(stderr, "error: {}", printable(&self.message));
        if let Some(hint) = &self.hint {
            let _ = writeln!(stderr, "hint: {}", printable(hint));
        }
        printed
    }

    /// The error object of `-o json`.
    pub(crate) fn json(&self) -> Value {
        let mut error = json!({
            "code": self.exit.code(),
            "message": self.message,
            "maybe_applied": self.exit == Exit::Unknown || self.written > 0,
        });
        if self.written > 0 {
            add(&mut error, "written", json!(self.written));
        }
        if let Some((field, value)) = &self.detail {
            add(&mut error, field, value.clone());
        }
        json!({ "error": error })
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        if error.kind() == io::ErrorKind::BrokenPipe {
            // `is_broken_pipe` recognizes this status.
            return Failure::new(Exit::Done, "");
        }
        Failure::new(Exit::Other, format!("cannot write the output: {error}"))
    }
}

impl From<ConnectError> for Failure {
    fn from(error: ConnectError) -> Failure {
        let failure = Failure::usage(error.to_string());
        if failure.message.to_lowercase().contains("permission denied") {
            failure.hint(
                "the files belong to another user, such as root; for the daily backup: chown -R raft-kv: /etc/raft-kv/admin",
            )
        } else {
            failure
        }
    }
}

/// The conditions of a write, to report which one does not hold.
#[derive(Debug, Default)]
pub(crate) struct Conditions {
    pub(crate) absent: bool,
    pub(crate) revision: Option<u64>,
    pub(crate) value: Option<Bytes>,
    /// The key that holds a lock, and the fencing token.
    pub(crate) lock: Option<(Bytes, Token)>,
}

impl Conditions {
    /// Requires that the lock is still held.
    pub(crate) fn lock(&self) -> Option<Condition> {
        let (key, token) = self.lock.clone()?;
        Some(Condition::create_revision(key, token))
    }

    /// The failure of a write of `key` that was sent with these conditions.
    pub(crate) fn failure(&self, key: &[u8], error: WriteError) -> Failure {
        let reason = match &error {
            WriteError::ConditionFailed { current, .. } => self.reason(key, current.as_ref()),
            _ => None,
        };

        let mut failure = Failure::from(error);
        if let Some(reason) = reason {
            failure.message = format!("the condition does not hold: {reason}");
        }
        failure
    }

    /// Says which condition does not hold. `current` is the key-value that the failed condition is
    /// about.
    fn reason(&self, key: &[u8], current: Option<&KeyValue>) -> Option<String> {
        // It may be the lock's key, if that was deleted and created again. Then the lock is lost.
        let current = current.filter(|current| current.key == key);
        let key = DisplayKey(key);
        let Some(current) = current else {
            // Revision 0 asks for a missing key, so that condition holds.
            let needs_key =
                self.revision.is_some_and(|revision| revision != 0) || self.value.is_some();
            let no_key = needs_key.then(|| format!("there is no key {key}"));
            let no_lock = self.lock.as_ref().map(|(key, token)| {
                let key = DisplayKey(key);
                format!("key {key} does not hold a lock with token {token}")
            });
            return match (no_key, no_lock) {
                (Some(no_key), Some(no_lock)) => Some(format!("{no_key}, or {no_lock}")),
                (no_key, no_lock) => no_key.or(no_lock),
            };
        };

        let at = current.mod_revision;
        if self.absent || self.revision == Some(0) {
            return Some(format!("key {key} already exists (revision {at})"));
        }
        if let Some(revision) = self.revision
            && revision != at
        {
            return Some(format!("key {key} is at revision {at}, not {revision}"));
        }
        if self
            .value
            .as_ref()
            .is_some_and(|value| *value != current.value)
        {
            return Some(format!("key {key} has another value (revision {at})"));
        }
        None
    }
}

impl From<ReadError> for Failure {
    fn from(error: ReadError) -> Failure {
        match error {
            ReadError::Refused(error) => Failure::refused(&error),
            ReadError::Revision(error @ RevisionError::Compacted { oldest }) => {
                Failure::compacted(error.to_string(), oldest)
            }
            ReadError::Revision(error) => Failure::new(Exit::Refused, error.to_string()),
            ReadError::Unavailable(failure) => Failure::unavailable(&failure),
        }
    }
}

impl From<WriteError> for Failure {
    fn from(error: WriteError) -> Failure {
        let message = error.to_string();
        match error {
            WriteError::ConditionFailed { current, .. } => {
                let message = match &current {
                    Some(kv) => format!(
                        "the condition does not hold: key {} is at revision {}",
                        DisplayKey(&kv.key),
                        kv.mod_revision
                    ),
                    None => "the condition does not hold: there is no such key".to_owned(),
                };
                let current = current.as_ref().map_or(Value::Null, kv_json);
                Failure {
                    detail: Some(("current", current)),
                    ..Failure::new(Exit::ConditionFailed, message)
                }
            }
            WriteError::Refused(WriteRefusal::Store(Refusal::NoSuchLease)) => {
                Failure::new(Exit::NotFound, message)
            }
            WriteError::Refused(WriteRefusal::Store(Refusal::ReplyTooLarge)) => {
                Failure::new(Exit::Refused, message)
                    .hint("use fewer keys at a time, or leave out --prev")
            }
            WriteError::Refused(refusal) => refused_write(&refusal),
            WriteError::NotApplied(failure) => Failure {
                // Keep the message of the write error, because only it says that nothing was
                // applied.
                message,
                ..Failure::unavailable(&failure)
            },
            WriteError::Unknown(_) => Failure::new(Exit::Unknown, message)
                .hint("read the key before you try again: the write may have been applied, or may be applied later"),
        }
    }
}

impl From<WatchError> for Failure {
    fn from(error: WatchError) -> Failure {
        let message = error.to_string();
        match error {
            WatchError::Compacted { oldest } => Failure::compacted(message, oldest)
                .hint("read the current data, then watch again with --rev and the next revision"),
            WatchError::Refused(error) => Failure::refused(&error),
            WatchError::Unavailable(failure) => Failure::unavailable(&failure),
        }
    }
}

impl From<AdminError> for Failure {
    fn from(error: AdminError) -> Failure {
        let message = error.to_string();
        match error {
            AdminError::Refused(error) => Failure::refused(&error),
            AdminError::NotApplied(failure) => Failure::unavailable(&failure),
            AdminError::Unknown(_) => Failure::new(Exit::Unknown, message)
                .hint("see `raft-cli member list`; it is safe to run the command again"),
        }
    }
}

/// A write that a node or the store has refused.
pub(crate) fn refused_write(refusal: &WriteRefusal) -> Failure {
    match refusal {
        WriteRefusal::Request(error) => Failure::refused(error),
        WriteRefusal::Store(error @ Refusal::AccessChanged { .. }) => {
            Failure::new(Exit::Refused, error.to_string()).hint(
                "compare the file with `access show`, or remove `version` from it to replace everything",
            )
        }
        WriteRefusal::Store(Refusal::Forbidden(denied)) => {
            Failure::refused(&RequestError::App(KvError::Forbidden(denied.clone())))
        }
        refusal => Failure::new(Exit::Refused, refusal.to_string()),
    }
}

/// The command with which an admin can allow a request.
fn denied_hint(denied: &Denied) -> String {
    let user = &denied.user;
    let grant = match &denied.action {
        DeniedAction::Read(keys) => format!("r:{keys}"),
        DeniedAction::Write(keys) => format!("w:{keys}"),
        DeniedAction::Anything if !user.is_empty() => {
            return format!(
                "an admin can add the user, unless it was removed: raft-cli user add {user}"
            );
        }
        _ => return "use --tls-dir with the certificate of the user admin".to_owned(),
    };

    // A key can contain characters that the shell would interpret.
    let grant = quote(grant);
    format!("an admin can allow it: raft-cli user allow {user} {grant}")
}

/// Whether this endpoint knows a leader.
fn knows_leader(state: &EndpointState) -> bool {
    matches!(
        state,
        EndpointState::Leads | EndpointState::Follows(Some(_))
    )
}

fn is_forming(state: &EndpointState) -> bool {
    matches!(state, EndpointState::Error(RequestError::NotFormed(_)))
}

fn is_disk_full(state: &EndpointState) -> bool {
    matches!(state, EndpointState::Error(RequestError::DiskFull))
}

fn refuses_for_now(state: &EndpointState) -> bool {
    matches!(state, EndpointState::Error(RequestError::NotNow(_)))
}

fn is_about_tls(state: &EndpointState) -> bool {
    matches!(state, EndpointState::TlsMismatch(_))
}

/// Whether this endpoint knows anything about the cluster.
fn has_answered(state: &EndpointState) -> bool {
    !matches!(
        state,
        EndpointState::Unreachable(_)
            | EndpointState::TlsMismatch(_)
            | EndpointState::Unidentified(_)
            | EndpointState::Connecting
            | EndpointState::NotAsked
            | EndpointState::Silent
            | EndpointState::OtherCluster
    )
}

/// What to do if no endpoint has answered. It depends on how the attempts to reach them ended.
pub(crate) fn no_answer_hint<'a>(states: impl Iterator<Item = &'a EndpointState>) -> &'static str {
    let mut is_silent = false;
    let mut is_connecting = false;
    let mut is_unknown = false;
    let mut has_tls_problem = false;
    let mut is_other_cluster = false;

    for state in states {
        match state {
            EndpointState::Unidentified(_)
            | EndpointState::Error(RequestError::Unauthenticated) => is_unknown = true,
            EndpointState::TlsMismatch(_) => has_tls_problem = true,
            EndpointState::OtherCluster => is_other_cluster = true,
            EndpointState::Silent => is_silent = true,
            EndpointState::Connecting => is_connecting = true,
            _ => {}
        }
    }

    // From the most specific reason to the most general one.
    if is_other_cluster {
        OTHER_CLUSTER_HINT
    } else if is_unknown {
        PROOF_HINT
    } else if has_tls_problem {
        "if the cluster uses TLS, give --tls-dir or RAFT_TLS_DIR with the certificate of one of its users; if not, leave them out"
    } else if is_silent {
        "the process there may be paused, overloaded or another program; see its log; if it is far away, use a longer --timeout"
    } else if is_connecting {
        "no node answered in time; check --endpoints (or RAFT_ENDPOINTS), or use a longer --timeout"
    } else {
        "check that the cluster is running there, or choose other addresses with --endpoints or RAFT_ENDPOINTS"
    }
}

#[cfg(test)]
mod tests {
    use raft_kv_client::EndpointReport;
    use raft_kv_client::api::KeyRange;

    use super::*;

    #[test]
    fn an_error_in_json_says_whether_the_write_may_have_been_applied() {
        let failure = ClientFailure {
            cause: Cause::Deadline,
            endpoints: Vec::new(),
        };
        let unknown = Failure::from(WriteError::Unknown(failure.clone()));
        assert_eq!(unknown.exit as u8, 7);
        assert_eq!(
            unknown.json(),
            json!({"error": {
                "code": "unknown",
                "message": "outcome unknown, it may have been applied: no answer in time",
                "maybe_applied": true
            }})
        );
        let not_applied = Failure::from(WriteError::NotApplied(failure));
        assert_eq!(not_applied.exit as u8, 6);
        assert_eq!(not_applied.json()["error"]["maybe_applied"], json!(false));
    }

    #[test]
    fn a_refused_read_names_the_command_that_allows_it() {
        let hint = |keys| {
            denied_hint(&Denied {
                user: "web".into(),
                action: DeniedAction::Read(Box::new(keys)),
            })
        };
        let allow = "an admin can allow it: raft-cli user allow web";
        let app = KeyRange::Prefix(Bytes::from_static(b"/app/"));
        assert_eq!(hint(app), format!("{allow} 'r:/app/*'"));
        // This is one key, and not all of them.
        let star = KeyRange::Key(Bytes::from_static(b"*"));
        assert_eq!(hint(star), format!(r"{allow} 'r:\x2a'"));
    }

    #[test]
    fn the_failed_condition_is_named() {
        let current = KeyValue {
            key: Bytes::from_static(b"a"),
            value: Bytes::from_static(b"v"),
            create_revision: 2,
            mod_revision: 6,
            version: 3,
            lease: 0,
        };
        let cases = [
            (true, None, None, "key \"a\" already exists (revision 6)"),
            (
                false,
                Some(0),
                None,
                "key \"a\" already exists (revision 6)",
            ),
            (false, Some(4), None, "key \"a\" is at revision 6, not 4"),
            (
                false,
                Some(4),
                Some("x"),
                "key \"a\" is at revision 6, not 4",
            ),
            (
                false,
                Some(6),
                Some("x"),
                "key \"a\" has another value (revision 6)",
            ),
            (
                false,
                None,
                Some("x"),
                "key \"a\" has another value (revision 6)",
            ),
        ];
        for (absent, revision, value, reason) in cases {
            let conditions = Conditions {
                absent,
                revision,
                value: value.map(Bytes::from),
                lock: None,
            };
            assert_eq!(
                conditions.reason(b"a", Some(&current)).as_deref(),
                Some(reason)
            );
        }
        let conditions = Conditions {
            revision: Some(6),
            ..Conditions::default()
        };
        assert_eq!(
            conditions.reason(b"a", None).as_deref(),
            Some("there is no key \"a\"")
        );
        let lock = Some((Bytes::from_static(b"l/1f"), 7));
        let conditions = Conditions { lock, ..conditions };
        assert_eq!(
            conditions.reason(b"a", None).as_deref(),
            Some("there is no key \"a\", or key \"l/1f\" does not hold a lock with token 7")
        );
        let conditions = Conditions {
            revision: None,
            ..conditions
        };
        assert_eq!(
            conditions.reason(b"a", None).as_deref(),
            Some("key \"l/1f\" does not hold a lock with token 7")
        );
    }

    #[test]
    fn the_hint_depends_on_the_answers_of_the_endpoints() {
        let cases = [
            (EndpointState::Leads, "use a longer --timeout"),
            (
                EndpointState::Error(RequestError::DiskFull),
                "free space on the disks",
            ),
            (
                EndpointState::Error(RequestError::NotFormed(String::new())),
                "start all nodes in the --cluster list",
            ),
            (EndpointState::Follows(None), "start enough members"),
            (
                EndpointState::Unreachable(String::new()),
                "check that the cluster is running there",
            ),
            // A name in the reason does not matter.
            (
                EndpointState::TlsMismatch("not the certificate of token-1".into()),
                "if the cluster uses TLS",
            ),
            (
                EndpointState::Unidentified(String::new()),
                "add --token-file",
            ),
            (EndpointState::OtherCluster, "restored from a backup"),
            (EndpointState::Silent, "may be paused"),
            (EndpointState::Connecting, "no node answered in time"),
        ];
        for (state, hint) in cases {
            let endpoints = [EndpointState::Unreachable(String::new()), state]
                .into_iter()
                .map(|state| EndpointReport {
                    address: "a:1".to_owned(),
                    state,
                })
                .collect();
            let failure = ClientFailure {
                cause: Cause::Deadline,
                endpoints,
            };
            let failure = Failure::from(WriteError::NotApplied(failure));
            assert!(failure.hint.as_ref().unwrap().contains(hint), "{failure:?}");
        }
    }

    #[test]
    fn a_stale_read_at_a_removed_node_gets_no_advice_to_recover() {
        let removed = EndpointState::Error(RequestError::NotNow("removed".into()));
        let endpoints = [removed, EndpointState::NotAsked].map(|state| EndpointReport {
            address: "a:1".to_owned(),
            state,
        });

        let failure = Failure::unavailable(&ClientFailure {
            cause: Cause::Deadline,
            endpoints: endpoints.into(),
        });
        assert!(failure.hint.unwrap().contains("name another member"));
    }

    #[test]
    fn a_certificate_of_another_user_has_a_hint() {
        let denied = "tls.key: Permission denied (os error 13)";
        let failure = Failure::from(ConnectError::Tls(denied.into()));
        assert!(failure.hint.unwrap().contains("chown"));
    }

    #[test]
    fn a_closed_pipe_is_no_error() {
        assert!(Failure::from(io::Error::from(io::ErrorKind::BrokenPipe)).is_broken_pipe());
        assert!(!Failure::from(io::Error::from(io::ErrorKind::StorageFull)).is_broken_pipe());
    }
}
