//! The code that all writes share: sending the command, and `WriteError`.

use std::pin::Pin;

use raft_kv_api::{
    CommandReply, Header, KeyValue, Operation, Rejection, Reply, RequestError, Revision,
};

use super::Client;
use super::request_machine::{RequestOutcome, Submission};
use super::{Cause, Failure};

/// The boxed future that a request builder returns when it is awaited.
pub type RequestFuture<'a, T, E> = Pin<Box<dyn Future<Output = Result<T, E>> + Send + 'a>>;

/// Implements `IntoFuture` for a request builder, so that `.await` calls the given method.
macro_rules! into_future {
    ($request:ident::$method:ident -> $output:ty, $error:ty) => {
        impl IntoFuture for $request {
            type Output = Result<$output, $error>;
            type IntoFuture = $crate::RequestFuture<'static, $output, $error>;

            fn into_future(self) -> Self::IntoFuture {
                Box::pin(self.$method())
            }
        }
    };
}
pub(super) use into_future;

/// Why a write failed. The write may have been applied only if the error is
/// [`WriteError::Unknown`].
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
pub enum WriteError {
    /// A condition is false. Nothing has changed.
    #[error("the condition does not hold")]
    ConditionFailed {
        /// The current key-value of the first false condition, if its key exists.
        current: Option<KeyValue>,
        /// The revision of the store.
        revision: Revision,
    },
    /// The request is not valid, or the state does not allow it. Nothing has changed, and a retry
    /// does not help.
    #[error("{0}")]
    Rejected(WriteRejection),
    /// The write was not applied and never will be. It is safe to retry.
    #[error("not applied: {0}")]
    NotApplied(Failure),
    /// The write may have been applied, or may still be, but only once.
    #[error("outcome unknown, it may have been applied: {0}")]
    Unknown(Failure),
}

impl WriteError {
    /// Whether the write may have been applied, or may still be.
    pub fn maybe_applied(&self) -> bool {
        matches!(self, WriteError::Unknown(_))
    }
}

/// Why a write was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum WriteRejection {
    /// The node rejected the write before proposing it.
    #[error("{0}")]
    Request(RequestError),
    /// The store rejected the write when applying it.
    #[error(transparent)]
    Store(Rejection),
}

/// Sends an operation to the leader.
///
/// # Errors
/// See [`WriteError`].
pub async fn write(
    client: &Client,
    operation: Operation,
) -> Result<(Header, CommandReply), WriteError> {
    // The nodes validate the operation too, but validating it here saves a round trip.
    operation
        .validate()
        .map_err(|error| WriteError::Rejected(WriteRejection::Request(error)))?;
    send_operation(client, operation).await
}

async fn send_operation(
    client: &Client,
    operation: Operation,
) -> Result<(Header, CommandReply), WriteError> {
    command_reply(client.submit(Submission::Write(operation)).await)
}

/// Converts the outcome of a write request to its reply or a [`WriteError`].
fn command_reply(outcome: RequestOutcome) -> Result<(Header, CommandReply), WriteError> {
    match outcome {
        RequestOutcome::Replied {
            header,
            reply: Reply::Command(reply),
        } => match reply {
            CommandReply::ConditionFailed { current, revision } => {
                Err(WriteError::ConditionFailed { current, revision })
            }
            CommandReply::Rejected(rejection) => {
                Err(WriteError::Rejected(WriteRejection::Store(rejection)))
            }
            reply => Ok((header, reply)),
        },
        RequestOutcome::Replied { .. } => Err(unexpected_reply()),
        RequestOutcome::NotApplied(Failure {
            cause: Cause::Rejected(error),
            ..
        }) => Err(WriteError::Rejected(WriteRejection::Request(error))),
        RequestOutcome::NotApplied(failure) => Err(WriteError::NotApplied(failure)),
        RequestOutcome::Unknown(failure) => Err(WriteError::Unknown(failure)),
    }
}

/// The error for a reply whose type does not match the command.
pub(super) fn unexpected_reply() -> WriteError {
    WriteError::Unknown(Cause::Protocol.into())
}
