//! Commands, and the sessions that make their retries safe.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{LogOperation, RequestError};

/// The id of a client session: the log index of the entry that registered it. 0 means no session.
pub type SessionId = u64;

/// A session id that no log reaches. See [`Command::without_effect`].
pub const IMPOSSIBLE_SESSION: SessionId = SessionId::MAX;

/// The sequence number that marks an application's command without a session. The node's own
/// commands have the number 0, and a request to hash the state has 1.
const SESSIONLESS_APP_SEQUENCE: u64 = 2;

/// A command as the log holds it: an operation, with the numbers that make a retry safe.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Command<O> {
    /// The command's session. It is 0 for a command that opens a session, and for commands that the
    /// leader itself proposes.
    pub session: SessionId,
    /// The command's sequence number within its session, from 1. A retry has the same number, and
    /// the command is applied once. Without a session, the number tells the kinds of commands
    /// apart.
    pub sequence: u64,
    /// The client has the replies to all commands below this number, so they can be discarded.
    pub first_outstanding: u64,
    /// The user who sends the command. Empty for clients without TLS, and for commands that the
    /// leader itself proposes.
    pub principal: Bytes,
    /// The operation for the state machine. A command without one ends its session. With session 0,
    /// it opens a session, or requests a state hash if `sequence` is not 0.
    pub operation: Option<O>,
}

impl<O: LogOperation> Command<O> {
    /// Creates the command that opens a session. The reply is [`SessionReply::Registered`].
    #[must_use]
    pub fn register_session() -> Self {
        Self::end_session(0)
    }

    /// The name of the command in logs and traces.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match (&self.operation, self.session) {
            (Some(operation), _) => operation.name(),
            (None, 0) if self.sequence > 0 => "hash_state",
            (None, 0) => "register_session",
            (None, IMPOSSIBLE_SESSION) => "test_write",
            (None, _) => "end_session",
        }
    }

    /// Creates the command that makes every replica hash its whole state. The reply is
    /// [`SessionReply::Hashed`].
    #[must_use]
    pub fn hash_state() -> Self {
        Self {
            sequence: 1,
            ..Self::register_session()
        }
    }

    /// Creates the command with which an operator accepts a replica divergence. To the state machine
    /// it is a [`hash_state`](Self::hash_state), so it needs no new version.
    #[must_use]
    pub fn accept_divergence() -> Self {
        Self {
            first_outstanding: 1,
            ..Self::hash_state()
        }
    }

    /// Creates a command that an application proposes directly on the leader. It needs no session,
    /// because the leader appends it only once.
    #[must_use]
    pub fn without_session(operation: O) -> Self {
        Self {
            session: 0,
            sequence: SESSIONLESS_APP_SEQUENCE,
            first_outstanding: 0,
            principal: Bytes::new(),
            operation: Some(operation),
        }
    }

    /// Creates a command that changes nothing, to test whether the cluster commits. It ends a
    /// session that cannot exist, so the reply is [`SessionReply::Expired`], in all releases.
    #[must_use]
    pub fn without_effect() -> Self {
        Self::end_session(IMPOSSIBLE_SESSION)
    }

    /// Creates the command that ends a session.
    #[must_use]
    pub fn end_session(session: SessionId) -> Self {
        Self {
            session,
            sequence: 0,
            first_outstanding: 0,
            principal: Bytes::new(),
            operation: None,
        }
    }
}

/// A reply from the session layer, for a command that did not reach the state machine.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SessionReply {
    /// The session is open.
    Registered {
        /// The id of the new session.
        session: SessionId,
    },
    /// The session is closed.
    Ended,
    /// The session does not exist, has ended, or belongs to another user. The command was not
    /// applied *now*, but an earlier attempt may have been.
    Expired,
    /// The command was applied earlier, and its reply is no longer kept: the client has
    /// acknowledged it, or it was too large.
    Forgotten,
    /// The command's number is too far ahead of the oldest command without an acknowledged reply.
    /// No retry under this number will ever be applied.
    TooManyOutstanding,
    /// Every replica has hashed its state after this command.
    Hashed,
}

/// Validates the session id and the sequence numbers of a client's command.
///
/// # Errors
/// [`RequestError::Invalid`].
pub fn validate_sequence_numbers<O, E>(command: &Command<O>) -> Result<(), RequestError<E>> {
    let invalid = |reason: &str| Err(RequestError::Invalid(reason.to_owned()));
    if command.operation.is_none() {
        return match command.sequence {
            0 => Ok(()),
            // Reject a client's command to hash the state. Only the leader proposes that, because
            // hashing can take long.
            _ => invalid("a command with a number, but without content"),
        };
    }

    let valid_range = 1..=command.sequence;
    if command.session == 0 {
        return invalid("a command needs a session");
    }
    if command.sequence == 0 {
        return invalid("a session's commands are numbered from 1");
    }
    if !valid_range.contains(&command.first_outstanding) {
        return invalid(
            "first_outstanding must be at least 1 and at most the command's own sequence",
        );
    }
    Ok(())
}
