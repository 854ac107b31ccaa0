//! Converts each error of the client library to an exit status and a hint.

use raft_kv_client::api::{
    Denied, DeniedAction, KeyRange, KvError, ProblemKind, Rejection, RequestError, RevisionError,
};
use raft_kv_client::{AdminError, ConnectError, ReadError, WatchError, WriteError, WriteRejection};
use raft_kv_command_line::advice;
use raft_kv_command_line::quoting::quote;
use serde_json::{Value, json};

use super::{Exit, Failure};
use crate::output::{DisplayKey, kv_json_without_value};

/// Where the package keeps the certificates of the node and of its backup job.
const SERVICE_FILES: &str = "/etc/raft-kv/";

/// The hint for a client that a node cannot authenticate.
pub(super) const AUTHENTICATION_HINT: &str = "use --tls-dir with the certificate of a user, or add --token-file with a token that is not expired or revoked; an admin can create both. A certificate with only a common name needs nodes with --common-name-users";

impl Failure {
    /// Creates the failure for a request that a node has rejected.
    pub(crate) fn rejected(error: &RequestError) -> Failure {
        let failure = Failure::new(Exit::Rejected, error.to_string());
        match error {
            RequestError::App(KvError::Forbidden(denied)) => with_denied_hint(failure, denied),
            RequestError::UnknownUser(user) => with_denied_hint(
                failure,
                &Denied {
                    user: user.clone(),
                    action: DeniedAction::Anything,
                },
            ),
            RequestError::Unauthenticated => failure.hint(AUTHENTICATION_HINT),
            RequestError::App(KvError::ShareUsed { user, .. }) => failure.hint_for_admin(format!(
                "an admin can set a limit in percent of --state-max: raft-cli user limit {user} 60"
            )),
            RequestError::StateFull => {
                failure.hint("raise --state-max of every node; see `raft-cli status`")
            }
            RequestError::DiskFull => failure.hint("see `raft-cli status`"),
            RequestError::NotNow(problem) | RequestError::Conflict(problem) => Failure {
                hint: advice::ANY_APPLICATION
                    .advice(&problem.kind)
                    .map(Into::into),
                ..failure
            },
            RequestError::NotFormed(problem) => Failure {
                hint: advice::STORE.advice(&problem.kind).map(Into::into),
                ..failure
            },
            _ => failure,
        }
    }

    /// If access to a key was denied, makes the hint ask for read and write permission on all of
    /// `keys`. A node names only the first key that it has denied.
    pub(crate) fn with_read_write_grant_hint(self, keys: &KeyRange) -> Failure {
        match self.denied_user.clone() {
            Some(user) => with_grant_hint(self, &user, &format!("rw:{keys}")),
            None => self,
        }
    }

    /// Creates the failure for a compacted revision. `oldest` is the oldest available revision.
    fn compacted(message: String, oldest: u64) -> Failure {
        Failure {
            extra_json_field: Some(("oldest", json!(oldest))),
            ..Failure::new(Exit::Compacted, message)
        }
    }
}

impl From<ConnectError> for Failure {
    fn from(error: ConnectError) -> Failure {
        let failure = Failure::usage(error.to_string());
        match error {
            // A service could no longer read files that another user has taken.
            ConnectError::TlsPermission(text) if text.contains(SERVICE_FILES) => {
                failure.hint("the files belong to the service; use sudo")
            }
            ConnectError::TlsPermission(_) => failure.hint(
                "the files belong to another user; use sudo, or give them to this user with `chown -R`",
            ),
            _ => failure,
        }
    }
}

impl From<ReadError> for Failure {
    fn from(error: ReadError) -> Failure {
        match error {
            ReadError::Rejected(error) => Failure::rejected(&error),
            ReadError::Revision(error @ RevisionError::Compacted { oldest }) => {
                Failure::compacted(error.to_string(), oldest)
            }
            ReadError::Revision(error) => Failure::new(Exit::Rejected, error.to_string()),
            ReadError::Unavailable(failure) => Failure::unavailable(&failure),
            other => Failure::new(Exit::Other, other.to_string()),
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
                let current = current.as_ref().map_or(Value::Null, kv_json_without_value);
                Failure {
                    extra_json_field: Some(("current", current)),
                    ..Failure::new(Exit::ConditionFailed, message)
                }
            }
            WriteError::Rejected(WriteRejection::Store(Rejection::NoSuchLease)) => {
                Failure::new(Exit::NotFound, message)
            }
            WriteError::Rejected(WriteRejection::Store(Rejection::ReplyTooLarge)) => {
                Failure::new(Exit::Rejected, message)
                    .hint("use fewer keys at a time, or leave out --prev")
            }
            WriteError::Rejected(rejection) => rejected_write_failure(&rejection),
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
            WatchError::Rejected(error) => Failure::rejected(&error),
            WatchError::Unavailable(failure) => Failure::unavailable(&failure),
            other => Failure::new(Exit::Other, other.to_string()),
        }
    }
}

impl From<AdminError> for Failure {
    fn from(error: AdminError) -> Failure {
        let message = error.to_string();
        match error {
            AdminError::Rejected(error) => Failure::rejected(&error),
            AdminError::NotApplied(failure) => Failure::unavailable(&failure),
            AdminError::Unknown(_) => Failure::new(Exit::Unknown, message)
                .hint("see `raft-cli member list`; it is safe to run the command again"),
        }
    }
}

/// Creates the failure for a write that a node or the store has rejected.
pub(crate) fn rejected_write_failure(rejection: &WriteRejection) -> Failure {
    match rejection {
        WriteRejection::Request(error) => Failure::rejected(error),
        WriteRejection::Store(error @ Rejection::AccessChanged { .. }) => {
            Failure::new(Exit::Rejected, error.to_string()).hint(
                "compare the file with `access show`, or remove `version` from it to replace everything",
            )
        }
        WriteRejection::Store(Rejection::Forbidden(denied)) => {
            Failure::rejected(&RequestError::App(KvError::Forbidden(denied.clone())))
        }
        WriteRejection::Store(error @ Rejection::TooManyDeleted) => {
            Failure::new(Exit::Rejected, error.to_string())
                .hint("`delete --prefix PREFIX --yes` deletes any number of keys in several steps, without --prev and --if-lock")
        }
        WriteRejection::Store(Rejection::Alarm(_)) => Failure {
            hint: advice::STORE.advice(&ProblemKind::AlarmRaised).map(Into::into),
            ..Failure::new(Exit::Rejected, rejection.to_string())
        },
        rejection => Failure::new(Exit::Rejected, rejection.to_string()),
    }
}

/// Adds a hint with the command by which an admin can permit the denied request.
fn with_denied_hint(failure: Failure, denied: &Denied) -> Failure {
    let user = &denied.user;
    let grant = match &denied.action {
        DeniedAction::Read(keys) => format!("r:{keys}"),
        DeniedAction::Write(keys) => format!("w:{keys}"),
        &DeniedAction::CREATE_LEASE => "w:KEY".to_owned(),
        DeniedAction::Anything if !user.is_empty() => {
            return failure.hint_for_admin(format!(
                "an admin can add the user, unless it was removed: raft-cli user add {user}"
            ));
        }
        _ => return failure.hint("use --tls-dir with the certificate of the user admin"),
    };

    with_grant_hint(failure, user, &grant)
}

fn with_grant_hint(mut failure: Failure, user: &str, grant: &str) -> Failure {
    failure.denied_user = Some(user.to_owned());

    // A key can contain characters that the shell would interpret.
    let grant = quote(grant);
    failure.hint_for_admin(format!(
        "an admin can allow it: raft-cli user allow {user} {grant}"
    ))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use raft_kv_client::{Cause, Failure as ClientFailure};

    use super::*;

    #[test]
    fn json_error_says_whether_the_write_may_have_been_applied() {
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
    fn hint_for_a_denied_read_names_the_grant_command() {
        let hint = |keys| {
            let denied = Denied {
                user: "web".into(),
                action: DeniedAction::Read(Box::new(keys)),
            };
            with_denied_hint(Failure::usage(""), &denied).hint.unwrap()
        };
        let allow = "an admin can allow it: raft-cli user allow web";
        let app = KeyRange::Prefix(Bytes::from_static(b"/app/"));
        assert_eq!(hint(app), format!("{allow} 'r:/app/*'"));
        // The key `*` is escaped, so that the grant does not cover all keys.
        let star = KeyRange::Key(Bytes::from_static(b"*"));
        assert_eq!(hint(star), format!(r"{allow} 'r:\x2a'"));
    }

    #[test]
    fn hint_for_an_unreadable_tls_key_suggests_chown_unless_a_service_needs_it() {
        for (dir, suggests_chown) in [("web", true), ("/etc/raft-kv/tls", false)] {
            let denied = format!("{dir}/tls.key: Permission denied (os error 13)");
            let hint = Failure::from(ConnectError::TlsPermission(denied)).hint;
            assert_eq!(hint.unwrap().contains("chown"), suggests_chown, "{dir}");
        }
    }
}
