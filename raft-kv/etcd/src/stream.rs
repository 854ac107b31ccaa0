//! Runs the methods that answer with a stream of messages. Each has a task of its own.

use bytes::Bytes;
use prost::Message;
use tokio::sync::mpsc;

use crate::body::{Encoded, Messages, Requests, ResponseCapacity, encode_later};
use crate::error::{INVALID_TOKEN, NO_LEADER, REMOVED, STOPPING, Status};
use crate::{Answer, Call};

/// The messages of a stream that wait for the client.
const WAITING_MAX: usize = 16;

/// Sends the messages of a stream.
#[derive(Clone)]
pub(crate) struct Replies {
    pub(crate) messages: mpsc::Sender<Result<Bytes, Status>>,
    pub(crate) capacity: ResponseCapacity,
}

impl Replies {
    /// Waits until there is space for the message.
    pub(crate) async fn send(&self, message: &impl Message) {
        let message = encode_later(message, &self.capacity).await;
        self.send_encoded(message).await;
    }

    pub(crate) async fn send_encoded(&self, message: Bytes) {
        // If the client has gone, the stream is about to end.
        let _ = self.messages.send(Ok(message)).await;
    }
}

/// Answers a request whose messages are a stream too.
pub(crate) fn stream<F>(
    call: Call,
    requests: Requests,
    method: impl FnOnce(Call, Requests, Replies) -> F,
) -> Answer
where
    F: Future<Output = Result<(), Status>> + Send + 'static,
{
    let method = |call, replies| method(call, requests, replies);
    let messages = spawn_stream(call, WAITING_MAX, method);
    Box::pin(std::future::ready(Ok(Messages::Stream(messages))))
}

/// Starts a stream, which ends with the method or when the client leaves. `waiting_max` messages
/// can wait for the client.
pub(crate) fn spawn_stream<F>(
    call: Call,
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
        capacity: call.response_capacity.clone(),
    };
    let serving = method(call.clone(), sender);

    tokio::spawn(async move {
        let mut closing = call.closing.clone();
        let ended = tokio::select! {
            ended = serving => ended,
            // The client has left.
            () = replies.closed() => return,
            _ = closing.changed() => Err(STOPPING),
            true = call.is_removed_later() => Err(REMOVED),
            () = call.leader_lost() => Err(NO_LEADER),
            () = call.token_ended() => Err(INVALID_TOKEN),
        };
        if let Err(error) = ended {
            // After the messages that are still in the queue, so the client gets those first.
            let _ = replies.send(Err(error)).await;
        }
    });
    messages
}
