//! Runs the gRPC methods that respond with a stream of messages. Each call has its own task.

use std::convert::Infallible;

use bytes::Bytes;
use prost::Message;
use tokio::sync::{mpsc, oneshot};

use crate::body::{Chunks, Encoded, Messages, SMALL_BYTES, frame_of_length};
use crate::error::{INVALID_TOKEN, NO_LEADER, REMOVED, STOPPING, Status};
use crate::memory::Memory;
use crate::requests::Requests;
use crate::{Answer, Call};

/// The most response messages of a stream that are queued for the client.
const WAITING_MAX: usize = 16;

/// Sends the response messages of a stream.
#[derive(Clone)]
pub(crate) struct Replies {
    pub(crate) messages: mpsc::Sender<Result<Chunks, Status>>,
    pub(crate) memory: Memory,
}

impl Replies {
    /// Encodes and queues a message. Waits for capacity in the queue, and for memory if it is
    /// large.
    pub(crate) async fn send(&self, message: &impl Message) {
        let length = message.encoded_len();
        if length <= SMALL_BYTES {
            return self.send_encoded(frame_of_length(message, length)).await;
        }

        let memory = Box::pin(self.memory.reserve(length)).await;
        let message = memory.hold(frame_of_length(message, length));
        self.send_encoded(message).await;
    }

    pub(crate) async fn send_encoded(&self, message: Bytes) {
        // If the client has gone, the stream is about to end.
        let _ = self.messages.send(Ok(Chunks::One(message))).await;
    }

    /// Sends a large message as fast as the client reads. Returns when its last chunk is encoded,
    /// so that a stream keeps the values of only one such message alive.
    pub(crate) async fn send_lazily(
        &self,
        mut chunks: impl Iterator<Item = Bytes> + Send + 'static,
    ) {
        let (sending, sent) = oneshot::channel::<Infallible>();
        let held = (sending, self.memory.count_unread());
        let chunks = std::iter::from_fn(move || {
            let _held = &held;
            chunks.next()
        });

        let _ = self.messages.send(Ok(Chunks::Lazy(Box::new(chunks)))).await;
        let _ = sent.await;
    }
}

/// Serves a call whose request and response are both streams.
pub(crate) fn stream<F>(
    call: Call,
    requests: Requests,
    method: impl FnOnce(Call, Requests, Replies) -> F,
) -> Answer
where
    F: Future<Output = Result<(), Status>> + Send + 'static,
{
    let method = |call, replies| method(call, requests, replies);
    let messages = call.for_stream().map(|call| {
        let memory = call.streams();
        Messages::Stream(spawn_stream(call, memory, WAITING_MAX, method))
    });
    Box::pin(std::future::ready(messages))
}

/// Spawns the task of a response stream, which ends when `method` returns or the client
/// disconnects. Up to `queue_capacity` messages wait for the client, and large ones reserve from
/// `memory`.
pub(crate) fn spawn_stream<F>(
    call: Call,
    memory: Memory,
    waiting_max: usize,
    method: impl FnOnce(Call, Replies) -> F,
) -> Encoded
where
    F: Future<Output = Result<(), Status>> + Send + 'static,
{
    let call = call.lasting();
    let (replies, messages) = mpsc::channel(waiting_max);
    let sender = Replies {
        messages: replies.clone(),
        memory,
    };
    // Box the future, or the task would be large enough for two copies of it.
    let serving = Box::pin(method(call.clone(), sender));

    tokio::spawn(async move {
        let mut closing = call.connection.closing.clone();
        let ended = tokio::select! {
            ended = serving => ended,
            // The client has disconnected or canceled the call.
            () = replies.closed() => return,
            _ = closing.changed() => Err(STOPPING),
            true = call.is_removed_later() => Err(REMOVED),
            () = call.leader_lost() => Err(NO_LEADER),
            () = call.token_ended() => Err(INVALID_TOKEN),
        };
        if let Err(error) = ended {
            // Queue the error behind the pending messages, so that the client gets those first.
            let _ = replies.send(Err(error)).await;
        }
    });
    messages
}
