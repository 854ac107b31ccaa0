//! Runs the gRPC methods that respond with a stream of messages. Each call has its own task.

use std::convert::Infallible;

use bytes::Bytes;
use prost::Message;
use tokio::sync::{mpsc, oneshot};

use crate::error::{DEADLINE_EXCEEDED, INVALID_TOKEN, NO_LEADER, STOPPING, Status};
use crate::memory_budgets::MessageMemory;
use crate::request_body::RequestReader;
use crate::response_body::{
    EncodedReceiver, MessageChunks, ResponseMessages, SMALL_MESSAGE_BYTES_MAX,
    encode_grpc_message_with_length,
};
use crate::{Call, ResponseFuture};

/// The most response messages of a stream that are queued for the client.
const QUEUED_MESSAGES_MAX: usize = 16;

/// Sends the response messages of a stream.
#[derive(Clone)]
pub(crate) struct ResponseSender {
    pub(crate) messages: mpsc::Sender<Result<MessageChunks, Status>>,
    pub(crate) memory: MessageMemory,
}

impl ResponseSender {
    /// Encodes and queues a message. Waits for capacity in the queue, and for memory if it is
    /// large.
    pub(crate) async fn send(&self, message: &impl Message) {
        let length = message.encoded_len();
        if length <= SMALL_MESSAGE_BYTES_MAX {
            return self
                .send_encoded(encode_grpc_message_with_length(message, length))
                .await;
        }

        let memory = Box::pin(self.memory.reserve(length)).await;
        let message = memory.attach_to(encode_grpc_message_with_length(message, length));
        self.send_encoded(message).await;
    }

    pub(crate) async fn send_encoded(&self, message: Bytes) {
        // If the client has gone, the stream is about to end.
        let _ = self.messages.send(Ok(MessageChunks::One(message))).await;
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

        let _ = self
            .messages
            .send(Ok(MessageChunks::Lazy(Box::new(chunks))))
            .await;
        let _ = sent.await;
    }
}

/// Serves a call whose request and response are both streams.
pub(crate) fn serve_stream<F>(
    call: Call,
    requests: RequestReader,
    method: impl FnOnce(Call, RequestReader, ResponseSender) -> F,
) -> ResponseFuture
where
    F: Future<Output = Result<(), Status>> + Send + 'static,
{
    let method = |call, replies| method(call, requests, replies);
    let call = call.with_stream_client();
    let memory = call.stream_memory();
    let messages = spawn_stream(call, memory, QUEUED_MESSAGES_MAX, method);
    Box::pin(std::future::ready(Ok(ResponseMessages::Stream(messages))))
}

/// Spawns the task of a response stream, which ends when `method` returns, the client
/// disconnects, or its deadline passes. Up to `queue_capacity` messages wait for the client, and
/// large ones reserve from `memory`.
pub(crate) fn spawn_stream<F>(
    call: Call,
    memory: MessageMemory,
    queue_capacity: usize,
    method: impl FnOnce(Call, ResponseSender) -> F,
) -> EncodedReceiver
where
    F: Future<Output = Result<(), Status>> + Send + 'static,
{
    let call = call.without_deadline();
    let (replies, messages) = mpsc::channel(queue_capacity);
    let sender = ResponseSender {
        messages: replies.clone(),
        memory,
    };
    // Box the future, or the task would be large enough for two copies of it.
    let serving = Box::pin(method(call.clone(), sender));

    tokio::spawn(async move {
        let mut shutdown = call.connection.shutdown.clone();
        let result = tokio::select! {
            result = serving => result,
            // The client has disconnected or canceled the call.
            () = replies.closed() => return,
            () = call.wait_until_caller_deadline() => Err(DEADLINE_EXCEEDED),
            _ = shutdown.changed() => Err(STOPPING),
            Some(exclusion) = call.wait_until_excluded() => Err(exclusion.into()),
            () = call.wait_until_leader_lost() => Err(NO_LEADER),
            () = call.wait_until_token_invalid() => Err(INVALID_TOKEN),
        };
        if let Err(error) = result {
            // Queue the error behind the pending messages, so that the client gets those first.
            let _ = replies.send(Err(error)).await;
        }
    });
    messages
}
