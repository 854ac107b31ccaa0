//! Runs the gRPC methods with a single request message, and reserves memory for their responses.
//!
//! Nothing is reserved while a request waits for the cluster. If there is no memory for a large
//! response, a read drops the response, waits for memory, and is then executed again.

use bytes::Bytes;
use prost::Message;
use tokio::time::timeout_at;

use crate::error::{APPLIED_WITHOUT_RESPONSE, DEADLINE_EXCEEDED, Status};
use crate::memory_budgets::Reservation;
use crate::request_body::RequestReader;
use crate::response_body::{
    ResponseMessages, SMALL_MESSAGE_BYTES_MAX, encode_grpc_message_with_length,
};
use crate::{Call, ResponseFuture};

/// Serves a read-only request, which may be executed again if its response gets no memory.
pub(crate) fn serve_retryable_read<R, A, F>(
    call: Call,
    requests: RequestReader,
    method: impl Fn(Call, R) -> F + Send + 'static,
) -> ResponseFuture
where
    R: Message + Clone + Default + 'static,
    A: UnaryResponse,
    F: Future<Output = Result<A, Status>> + Send,
{
    serve_unary(|_| true, call, requests, method)
}

/// Serves a request that must be executed only once.
pub(crate) fn serve_without_retry<R, A, F>(
    call: Call,
    requests: RequestReader,
    method: impl Fn(Call, R) -> F + Send + 'static,
) -> ResponseFuture
where
    R: Message + Clone + Default + 'static,
    A: UnaryResponse,
    F: Future<Output = Result<A, Status>> + Send,
{
    serve_unary(|_| false, call, requests, method)
}

/// Serves a unary request. `is_read` decides whether it may be executed again if its response gets
/// no memory.
pub(crate) fn serve_unary<R, A, F>(
    is_read: fn(&R) -> bool,
    call: Call,
    mut requests: RequestReader,
    method: impl Fn(Call, R) -> F + Send + 'static,
) -> ResponseFuture
where
    R: Message + Clone + Default + 'static,
    A: UnaryResponse,
    F: Future<Output = Result<A, Status>> + Send,
{
    Box::pin(async move {
        let mut request: R = requests.read_unary(call.caller_deadline).await?;
        let _large_request_permit = match requests.large_request_bytes() {
            Some(bytes) => Some(Box::pin(call.acquire_large_request_permit(bytes)).await?),
            None => None,
        };

        let mut reserved: Option<Reservation> = None;
        loop {
            let retry_request = is_read(&request).then(|| request.clone());
            let bytes = {
                let response = method(call.clone(), request).await?;
                let bytes = response.encoded_bytes();
                if bytes <= SMALL_MESSAGE_BYTES_MAX {
                    return Ok(response.encode(bytes, None));
                }

                let sufficient_reservation =
                    reserved.take().filter(|reserved| reserved.covers(bytes));
                if let Some(memory) =
                    sufficient_reservation.or_else(|| call.reply_memory().try_reserve(bytes))
                {
                    return Ok(response.encode(bytes, Some(memory)));
                }
                bytes
            };

            // A write was applied and cannot be repeated. Its error must not have a code that
            // clients take for a rejection, or retry by themselves.
            request = retry_request.ok_or(APPLIED_WITHOUT_RESPONSE)?;
            reserved = Some(Box::pin(wait_for_memory(&call, bytes)).await?);
        }
    })
}

/// Waits for the memory of a large response, until the caller's deadline if there is one.
async fn wait_for_memory(call: &Call, bytes: usize) -> Result<Reservation, Status> {
    let replies = call.reply_memory();
    // Reserve extra, because the response may be a little longer when the read is repeated.
    let reserving = replies.reserve(bytes + bytes / 8);
    match call.caller_deadline {
        Some(deadline) => (timeout_at(deadline, reserving).await).map_err(|_| DEADLINE_EXCEEDED),
        None => Ok(reserving.await),
    }
}

/// The result of a unary handler, which can be measured and then encoded.
pub(crate) trait UnaryResponse: Send {
    /// Returns the bytes of memory that the encoded response needs.
    fn encoded_bytes(&self) -> usize;

    /// Encodes the response. `bytes` is the result of [`encoded_bytes`](Self::encoded_bytes). The
    /// encoded messages hold `memory` until they are sent.
    fn encode(self, bytes: usize, memory: Option<Reservation>) -> ResponseMessages;
}

impl<M: Message> UnaryResponse for M {
    fn encoded_bytes(&self) -> usize {
        self.encoded_len()
    }

    fn encode(self, bytes: usize, memory: Option<Reservation>) -> ResponseMessages {
        ResponseMessages::One(attach_reservation(
            memory,
            encode_grpc_message_with_length(&self, bytes),
        ))
    }
}

/// Attaches a memory reservation to a message, if there is one.
pub(crate) fn attach_reservation(memory: Option<Reservation>, message: Bytes) -> Bytes {
    match memory {
        Some(memory) => memory.attach_to(message),
        None => message,
    }
}

/// Streamed messages reserve their memory one after the other, while they are sent.
impl UnaryResponse for ResponseMessages {
    fn encoded_bytes(&self) -> usize {
        0
    }

    fn encode(self, _: usize, _: Option<Reservation>) -> ResponseMessages {
        self
    }
}
