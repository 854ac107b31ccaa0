//! Lets the small messages of a stream share a chunk of the HTTP body, because HTTP/2 costs about
//! as much for each chunk, whatever it contains.
//!
//! A shared chunk is never larger than a message that needs no reservation. So a client that does
//! not read holds no more memory than with single messages.

use bytes::{Bytes, BytesMut};
use prost::Message;

use crate::Replies;
use crate::body::{HEAD_BYTES, SMALL_BYTES, put_frame};
use crate::requests::Requests;
use crate::watch_events::EventsResponse;

/// Sends the messages of a stream in order. Call [`flush`](Self::flush) before waiting for more.
pub(crate) struct Outbox {
    replies: Replies,
    /// False for JSON, whose clients expect one message in each chunk.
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

    /// Adds a message. Waits while the client is behind.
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

    /// Like [`push`](Self::push). But with gRPC, large events are not copied in advance, so a client
    /// that reads slowly takes no memory from others.
    pub(crate) async fn push_events(&mut self, message: &EventsResponse) {
        if !self.shares_chunks || message.is_small() {
            return self.push(message).await;
        }

        self.flush().await;
        Box::pin(self.replies.send_lazily(message.chunks())).await;
    }

    /// Sends the messages that were added.
    pub(crate) async fn flush(&mut self) {
        if !self.chunk.is_empty() {
            // A copy, because HTTP/2 limits the length of what waits, and not its capacity.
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

    /// The chunks in which messages of about these lengths are sent, and the single messages.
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
