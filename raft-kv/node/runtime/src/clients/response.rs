//! Responses to clients: converts the results of the node into replies of the store.

use bytes::Bytes;
use raft_core::LogId;

use crate::api::{CommandReply, Header, LeaderHint, Reply, RequestError, Response, SessionReply};
use crate::node::EntryReply;
use crate::node::replica::{NotDone, WriteFailure};
use crate::wire::{self, Encoded};

/// Limit on the bytes of key-values in one reply, which contains at least one key-value in any
/// case. The limit on frames to clients
/// ([`CLIENT_FRAME_BYTES_MAX`](crate::wire::CLIENT_FRAME_BYTES_MAX)) leaves room for keys and
/// headers.
pub(crate) const REPLY_BYTES_MAX: usize = 1 << 20;

/// Limit on the reply of a state machine other than the store, in bytes.
const CUSTOM_REPLY_BYTES_MAX: usize = 2 << 20;

/// A response that waits to be encoded.
#[derive(Debug)]
pub enum PreparedResponse {
    /// The reply to a command, which was encoded when the command was applied.
    Applied(Header, Encoded),
    /// Any other response.
    Response(Response),
}

impl PreparedResponse {
    /// The error, if the request failed.
    pub(super) fn error(&self) -> Option<&RequestError> {
        match self {
            Self::Applied(..) => None,
            Self::Response(response) => response.body.as_ref().err(),
        }
    }

    /// Whether the store refused the command, or its condition did not hold.
    pub(super) fn is_refusal(&self) -> bool {
        match self {
            Self::Applied(_, reply) => CommandReply::is_refusal(reply),
            Self::Response(response) => {
                let refused = CommandReply::Session(SessionReply::TooManyOutstanding);
                response.body == Ok(Reply::Command(refused))
            }
        }
    }

    /// The response as a value, for a client in this process.
    pub(super) fn decoded(self) -> Response {
        match self {
            Self::Applied(header, reply) => {
                let reply = CommandReply::of(&EntryReply::Machine(reply));
                // This cannot fail, because this node has encoded the reply.
                let body = reply.map(Reply::Command).map_err(|_| RequestError::Unknown);
                Response { header, body }
            }
            Self::Response(response) => response,
        }
    }

    /// Encodes the response as the body of a frame.
    pub fn encode(&self) -> Vec<Bytes> {
        match self {
            Self::Applied(header, reply) => wire::encode_applied(header, reply),
            Self::Response(response) => wire::encode_response(response),
        }
    }
}

/// The response to a command.
pub fn for_command(
    header: Header,
    result: Result<(LogId, EntryReply), WriteFailure>,
) -> PreparedResponse {
    let body = match result {
        Ok((_, outcome)) => return for_applied(header, outcome),
        Err(WriteFailure::Unknown) => Err(RequestError::Unknown),
        Err(WriteFailure::NotApplied(why)) => Err(not_done(why)),
    };
    PreparedResponse::Response(Response { header, body })
}

/// The response to a command that was applied.
pub(super) fn for_applied(header: Header, outcome: EntryReply) -> PreparedResponse {
    match outcome {
        EntryReply::Machine(reply) => PreparedResponse::Applied(header, reply),
        EntryReply::Session(reply) => {
            let body = Ok(Reply::Command(CommandReply::Session(reply)));
            PreparedResponse::Response(Response { header, body })
        }
    }
}

/// The response to a command of another state machine than the store.
pub(super) fn for_custom(
    header: Header,
    result: Result<(LogId, EntryReply), WriteFailure>,
) -> PreparedResponse {
    let reply = match result {
        Ok((_, EntryReply::Machine(reply))) => reply,
        other => return for_command(header, other),
    };
    // A larger reply fits into no frame, and no retry would change that.
    if reply.byte_count() > CUSTOM_REPLY_BYTES_MAX {
        return for_applied(header, EntryReply::Session(SessionReply::Forgotten));
    }
    let body = Ok(Reply::Command(CommandReply::Custom(reply.whole())));
    PreparedResponse::Response(Response { header, body })
}

pub(super) fn not_done(why: NotDone) -> RequestError {
    match why {
        NotDone::NotFormed(why) => RequestError::NotFormed(why),
        NotDone::NotLeader { leader } => RequestError::NotLeader {
            leader: leader.map(|(node, address)| LeaderHint {
                node: node.0,
                address,
            }),
        },
        NotDone::Busy => RequestError::Busy,
        NotDone::Full => RequestError::DiskFull,
        NotDone::TooLarge => RequestError::Invalid("the command is too large for the log".into()),
        NotDone::Refused(why) => RequestError::Invalid(why),
        NotDone::NotNow(why) => RequestError::NotNow(why),
        NotDone::Failed => RequestError::ReadFailed,
        // The request was not processed, and the node will be gone soon. Without a hint, the client
        // tries another node.
        NotDone::Stopping => RequestError::NotLeader { leader: None },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::{KeyValue, PutReply, Refusal, TransactionReply};

    /// Both parts of the code contain the numbers of the enum variants as literals.
    #[test]
    fn encoded_and_decoded_replies_give_the_same_response() {
        let value = Bytes::from(vec![7; 5000]);
        let kv = KeyValue {
            key: "k".into(),
            value: value.clone(),
            create_revision: 2,
            mod_revision: 3,
            version: 2,
            lease: 0,
        };
        let replies = [
            (CommandReply::Refused(Refusal::NoSuchLease), true),
            (
                CommandReply::ConditionFailed {
                    current: Some(kv.clone()),
                    revision: 3,
                },
                true,
            ),
            (
                CommandReply::Put(PutReply {
                    revision: 4,
                    previous: Some(kv),
                }),
                false,
            ),
            (
                CommandReply::Transaction(TransactionReply {
                    succeeded: true,
                    revision: 4,
                    steps: vec![],
                }),
                false,
            ),
            (CommandReply::ClusterVersion(1), false),
        ];
        let header = Header::default();
        for (reply, refusal) in replies {
            let encoded = reply.encode();
            // Large values are shared, not copied.
            if encoded.byte_count() > value.len() {
                let shared = |chunk: &Bytes| chunk.as_ptr() == value.as_ptr();
                assert!(encoded.chunks().any(shared), "{reply:?}");
            }
            let applied = for_applied(header, EntryReply::Machine(encoded));
            assert_eq!(applied.is_refusal(), refusal, "{reply:?}");
            let body = Ok(Reply::Command(reply));
            let plain = PreparedResponse::Response(Response { header, body });
            assert_eq!(applied.encode().concat(), plain.encode().concat());
        }
    }
}
