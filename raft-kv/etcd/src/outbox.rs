//! Coalesces the small messages of a stream into one chunk of the HTTP body, because the cost of an
//! HTTP/2 chunk hardly depends on its size.
//!
//! A coalesced chunk is never larger than a message that needs no memory reservation. So a client
//! that does not read holds no more memory than with single messages.

use bytes::{Bytes, BytesMut};
use prost::Message;

use crate::Replies;
use crate::body::{HEAD_BYTES, SMALL_BYTES, put_frame};
use crate::requests::Requests;
use crate::watch_events::EventsResponse;

/// Buffers and sends the messages of a stream, in order. Call [`flush`](Self::flush) before waiting
/// for more messages.
pub(crate) struct Outbox {
    replies: Replies,
    /// Whether messages may share a chunk. False for JSON, whose clients expect one per chunk.
    shares_chunks: bool,
    chunk: BytesMut,
}

impl Outbox {
    pub(crate) fn new(replies: Replies, requests: &Requests) -> Self {
        Self {
            replies,
            shares_chunks: requests.is_grpc(),
            chunk: BytesMut::new(),
        }
    }

    /// Queues a message for sending. Waits while the client reads too slowly.
    pub(crate) async fn push(&mut self, message: &impl Message) {
        let length = message.encoded_len();
        if self.chunk.len() + HEAD_BYTES + length > SMALL_BYTES {
            self.flush().await;
        }
        if !self.shares_chunks || HEAD_BYTES + length > SMALL_BYTES {
            return self.replies.send(message).await;
        }

        put_frame(&mut self.chunk, message, length);
    }

    /// Like [`push`](Self::push), but with gRPC, large events are not copied in advance. So a
    /// client that reads slowly takes no memory from other clients.
    pub(crate) async fn push_events(&mut self, message: &EventsResponse) {
        if !self.shares_chunks || message.is_small() {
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
    use crate::body::frame;

    /// Sends messages of about these lengths. Returns the chunks sent, and each encoded message.
    async fn send(lengths: &[usize], shares_chunks: bool) -> (Vec<Bytes>, Vec<Bytes>) {
        let (messages, mut sent) = mpsc::channel(lengths.len());
        let memory = crate::memory::tests::memory();
        let mut outbox = Outbox {
            replies: Replies { messages, memory },
            shares_chunks,
            chunk: BytesMut::new(),
        };

        let mut single = Vec::new();
        for &length in lengths {
            let message = "x".repeat(length);
            outbox.push(&message).await;
            single.push(frame(&message));
        }
        outbox.flush().await;

        let chunks = std::iter::from_fn(|| sent.try_recv().ok());
        (
            chunks.map(|chunk| chunk.unwrap().joined()).collect(),
            single,
        )
    }

    #[tokio::test]
    async fn small_messages_share_a_chunk_and_keep_their_order() {
        let (chunks, single) = send(&[1, 2, 3000, 2000, 3, 5000, 4], true).await;
        let shared = [&single[..3], &single[3..5], &single[5..6], &single[6..]];
        assert_eq!(chunks, shared.map(<[Bytes]>::concat));
    }

    #[tokio::test]
    async fn each_json_message_has_its_own_chunk() {
        let (chunks, single) = send(&[1, 2, 5000, 3], false).await;
        assert_eq!(chunks, single);
    }
}
