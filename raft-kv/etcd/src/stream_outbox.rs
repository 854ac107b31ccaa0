//! Coalesces the small messages of a stream into one chunk of the HTTP body, because the cost of an
//! HTTP/2 chunk hardly depends on its size.
//!
//! A coalesced chunk is never larger than a message that needs no memory reservation. So a client
//! that does not read holds no more memory than with single messages.

use bytes::{Bytes, BytesMut};
use prost::Message;

use crate::ResponseSender;
use crate::request_body::RequestReader;
use crate::response_body::{GRPC_PREFIX_BYTES, SMALL_MESSAGE_BYTES_MAX, put_grpc_message};
use crate::watch_events::EventsResponse;

/// Buffers and sends the messages of a stream, in order. Call [`flush`](Self::flush) before waiting
/// for more messages.
pub(crate) struct Outbox {
    replies: ResponseSender,
    /// Whether messages may share a chunk. False for JSON, whose clients expect one per chunk.
    coalesces_messages: bool,
    chunk: BytesMut,
}

impl Outbox {
    pub(crate) fn new(replies: ResponseSender, requests: &RequestReader) -> Self {
        Self {
            replies,
            coalesces_messages: requests.is_grpc(),
            chunk: BytesMut::new(),
        }
    }

    /// Queues a message for sending. Waits while the client reads too slowly.
    pub(crate) async fn push(&mut self, message: &impl Message) {
        let length = message.encoded_len();
        if self.chunk.len() + GRPC_PREFIX_BYTES + length > SMALL_MESSAGE_BYTES_MAX {
            self.flush().await;
        }
        if !self.coalesces_messages || GRPC_PREFIX_BYTES + length > SMALL_MESSAGE_BYTES_MAX {
            return self.replies.send(message).await;
        }

        put_grpc_message(&mut self.chunk, message, length);
    }

    /// Like [`push`](Self::push), but with gRPC, large events are not copied in advance. So a
    /// client that reads slowly takes no memory from other clients.
    pub(crate) async fn push_events(&mut self, message: &EventsResponse) {
        if !self.coalesces_messages || message.is_small() {
            return self.push(message).await;
        }

        self.flush().await;
        Box::pin(self.replies.send_lazily(message.chunks())).await;
    }

    /// Sends the buffered messages.
    pub(crate) async fn flush(&mut self) {
        if !self.chunk.is_empty() {
            // Send a copy, because HTTP/2 limits the length of queued data, and not its capacity.
            let chunk = Bytes::copy_from_slice(&self.chunk);
            self.chunk.clear();
            self.replies.send_encoded(chunk).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;
    use crate::response_body::encode_grpc_message;

    /// Sends messages of about these lengths. Returns the chunks sent, and each encoded message.
    async fn send_messages(
        lengths: &[usize],
        coalesces_messages: bool,
    ) -> (Vec<Bytes>, Vec<Bytes>) {
        let (messages, mut sent) = mpsc::channel(lengths.len());
        let memory = crate::memory_budgets::tests::reply_memory();
        let mut outbox = Outbox {
            replies: ResponseSender { messages, memory },
            coalesces_messages,
            chunk: BytesMut::new(),
        };

        let mut encoded_messages = Vec::new();
        for &length in lengths {
            let message = "x".repeat(length);
            outbox.push(&message).await;
            encoded_messages.push(encode_grpc_message(&message));
        }
        outbox.flush().await;

        let chunks = std::iter::from_fn(|| sent.try_recv().ok());
        (
            chunks.map(|chunk| chunk.unwrap().into_bytes()).collect(),
            encoded_messages,
        )
    }

    #[tokio::test]
    async fn small_stream_messages_share_a_chunk_and_keep_their_order() {
        let (chunks, encoded_messages) = send_messages(&[1, 2, 3000, 2000, 3, 5000, 4], true).await;
        let shared = [
            &encoded_messages[..3],
            &encoded_messages[3..5],
            &encoded_messages[5..6],
            &encoded_messages[6..],
        ];
        assert_eq!(chunks, shared.map(<[Bytes]>::concat));
    }

    #[tokio::test]
    async fn each_json_message_is_sent_in_its_own_http_chunk() {
        let (chunks, encoded_messages) = send_messages(&[1, 2, 5000, 3], false).await;
        assert_eq!(chunks, encoded_messages);
    }
}
