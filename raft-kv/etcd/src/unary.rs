//! Runs the gRPC methods with a single request message, and reserves memory for their responses.
//!
//! Nothing is reserved while a request waits for the cluster. If there is no memory for a large
//! response, a read drops the response, waits for memory, and is then executed again.

use bytes::Bytes;
use prost::Message;
use tokio::time::timeout_at;

use crate::body::{Messages, SMALL_BYTES, frame_of_length};
use crate::error::{Status, TIMED_OUT, TOO_MANY_REQUESTS};
use crate::memory::Reservation;
use crate::requests::Requests;
use crate::{Answer, Call};

/// Serves a read-only request, which may be executed again if its response gets no memory.
pub(crate) fn read<R, A, F>(
    call: Call,
    requests: Requests,
    method: impl Fn(Call, R) -> F + Send + 'static,
) -> Answer
where
    R: Message + Clone + Default + 'static,
    A: Response,
    F: Future<Output = Result<A, Status>> + Send,
{
    read_if(|_| true, call, requests, method)
}

/// Serves a request that must be executed only once.
pub(crate) fn once<R, A, F>(
    call: Call,
    requests: Requests,
    method: impl Fn(Call, R) -> F + Send + 'static,
) -> Answer
where
    R: Message + Clone + Default + 'static,
    A: Response,
    F: Future<Output = Result<A, Status>> + Send,
{
    read_if(|_| false, call, requests, method)
}

/// Serves a unary request. `is_read` decides whether it may be executed again if its response gets
/// no memory.
pub(crate) fn read_if<R, A, F>(
    is_read: fn(&R) -> bool,
    call: Call,
    mut requests: Requests,
    method: impl Fn(Call, R) -> F + Send + 'static,
) -> Answer
where
    R: Message + Clone + Default + 'static,
    A: Response,
    F: Future<Output = Result<A, Status>> + Send,
{
    Box::pin(async move {
        let mut request: R = requests.only().await?;
        let _window = match requests.large_bytes() {
            Some(bytes) => Some(Box::pin(call.large_request(bytes)).await?),
            None => None,
        };

        let mut reserved: Option<Reservation> = None;
        loop {
            let again = is_read(&request).then(|| request.clone());
            let bytes = {
                let response = method(call.clone(), request).await?;
                let bytes = response.bytes();
                if bytes <= SMALL_BYTES {
                    return Ok(response.encode(bytes, None));
                }

                let enough = reserved.take().filter(|reserved| reserved.covers(bytes));
                if let Some(memory) = enough.or_else(|| call.replies().try_reserve(bytes)) {
                    return Ok(response.encode(bytes, Some(memory)));
                }
                bytes
            };

            // A write was applied and cannot be repeated. A timeout tells its client that the
            // outcome is unknown.
            request = again.ok_or(TIMED_OUT)?;
            reserved = Some(Box::pin(wait_for_memory(&call, bytes)).await?);
        }
    })
}

/// Waits for the memory of a large response, until the caller's deadline if there is one.
async fn wait_for_memory(call: &Call, bytes: usize) -> Result<Reservation, Status> {
    let replies = call.replies();
    // Reserve extra, because the response may be a little longer when the read is repeated.
    let reserving = replies.reserve(bytes + bytes / 8);
    match call.deadline {
        Some(deadline) => (timeout_at(deadline, reserving).await).map_err(|_| TOO_MANY_REQUESTS),
        None => Ok(reserving.await),
    }
}

/// The result of a unary handler, which can be measured and then encoded.
pub(crate) trait Response: Send {
    /// Returns the bytes of memory that the encoded response needs.
    fn bytes(&self) -> usize;

    /// Encodes the response. `bytes` is the result of [`encoded_bytes`](Self::encoded_bytes). The
    /// encoded messages hold `memory` until they are sent.
    fn encode(self, bytes: usize, memory: Option<Reservation>) -> Messages;
}

impl<M: Message> Response for M {
    fn bytes(&self) -> usize {
        self.encoded_len()
    }

    fn encode(self, bytes: usize, memory: Option<Reservation>) -> Messages {
        Messages::One(hold(memory, frame_of_length(&self, bytes)))
    }
}

/// Attaches a memory reservation to a message, if there is one.
pub(crate) fn hold(memory: Option<Reservation>, message: Bytes) -> Bytes {
    match memory {
        Some(memory) => memory.hold(message),
        None => message,
    }
}

/// Streamed messages reserve their memory one after the other, while they are sent.
impl Response for Messages {
    fn bytes(&self) -> usize {
        0
    }

    fn encode(self, _: usize, _: Option<Reservation>) -> Messages {
        self
    }
}
