//! Runs the methods whose requests have one message, and finds the memory for their responses.
//!
//! Nothing is reserved while a request waits for the cluster. If there is no memory for a large
//! response, a read drops it, waits, and is then carried out again.

use bytes::Bytes;
use prost::Message;
use tokio::time::timeout_at;

use crate::body::{Messages, SMALL_BYTES, frame_of_length};
use crate::error::{Status, TIMED_OUT, TOO_MANY_REQUESTS};
use crate::memory::Reservation;
use crate::requests::Requests;
use crate::{Answer, Call};

/// Answers a request that only reads.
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

/// Answers a request that must be carried out only once.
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

/// Answers a request that may be of either kind.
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

            // A write was applied. This error tells its client that it may have been.
            request = again.ok_or(TIMED_OUT)?;
            reserved = Some(Box::pin(wait_for_memory(&call, bytes)).await?);
        }
    })
}

/// Waits for as long as the caller does.
async fn wait_for_memory(call: &Call, bytes: usize) -> Result<Reservation, Status> {
    let replies = call.replies();
    // The response may be a little longer the next time.
    let reserving = replies.reserve(bytes + bytes / 8);
    match call.deadline {
        Some(deadline) => (timeout_at(deadline, reserving).await).map_err(|_| TOO_MANY_REQUESTS),
        None => Ok(reserving.await),
    }
}

/// What a method returns.
pub(crate) trait Response: Send {
    /// The memory for its encoding.
    fn bytes(&self) -> usize;

    /// Encodes it, after [`bytes`](Self::bytes) has returned this number. The result holds `memory`
    /// until it is sent.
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

/// Lets a message keep its memory, if it needs any.
pub(crate) fn hold(memory: Option<Reservation>, message: Bytes) -> Bytes {
    match memory {
        Some(memory) => memory.hold(message),
        None => message,
    }
}

/// These messages take their memory one after the other, while they are sent.
impl Response for Messages {
    fn bytes(&self) -> usize {
        0
    }

    fn encode(self, _: usize, _: Option<Reservation>) -> Messages {
        self
    }
}
