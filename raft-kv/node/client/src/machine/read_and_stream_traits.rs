//! Traits for the protocol-specific requests of a client: reads and streams.
//!
//! The machine decides where and when to send them. These traits say what to send.

use std::fmt::Debug;

use raft_node_protocol::{Freshness, Never, Protocol, RequestError};

use crate::failure::Failure;

/// The reads and streams of a protocol. `()` has none.
pub trait Extension<P: Protocol>: 'static {
    /// The protocol's reads: requests with one reply.
    type Read: Read<P>;
    /// The protocol's streams: requests with many replies, such as watches.
    type Stream: Stream<P>;
}

/// The type of the messages that the streams of the extension `X` deliver.
pub type Message<P, X> = <<X as Extension<P>>::Stream as Stream<P>>::Message;

/// A read: a request with one reply, which is safe to retry.
pub trait Read<P: Protocol>: Clone + Send + Sync + 'static {
    /// Builds the protocol's request. A node serves it only after applying the index `min_applied`.
    fn to_request(&self, freshness: Freshness, min_applied: u64) -> P::Request;

    /// Whether only the leader can serve the read, because the reply depends on more than the
    /// replicated state, such as the leader's clock.
    fn needs_leader(&self) -> bool;

    /// Whether `reply` has the type that this read expects.
    fn expects_reply(&self, reply: &P::Reply) -> bool;

    /// Whether the read is time-critical, and so is sent ahead of all other queued requests.
    fn is_urgent(&self) -> bool;
}

/// A stream: a request with many replies, and the position from which it resumes on another node.
pub trait Stream<P: Protocol>: Debug + Send + 'static {
    /// The type of the messages that the caller receives.
    type Message: Send + 'static;

    /// Checks the request before it is sent for the first time.
    ///
    /// # Errors
    /// The error with which every node would reject the request.
    fn validate(&self) -> Result<(), RequestError<P::Error>>;

    /// Builds the request that starts the stream on a node, at the current position.
    fn start_request(&mut self) -> P::Request;

    /// Builds the request that ends the stream with this id on its node.
    fn stop_request(request_id: u64) -> P::Request;

    /// Classifies a reply to a stream. None if the reply belongs to another kind of request.
    fn reply_kind(reply: &P::Reply) -> Option<StreamReplyKind>;

    /// Splits a reply that is for several streams of one connection into their request ids, and the
    /// reply that each of them receives. None for any other reply.
    fn split_shared_reply(reply: &P::Reply) -> Option<(&[u64], P::Reply)>;

    /// Records that a node has accepted the stream. Returns a message for the caller the first
    /// time.
    fn on_accepted(&mut self) -> Option<Self::Message>;

    /// Advances the stream's position past `reply`. Returns a message if the reply has anything new
    /// for the caller.
    fn receive(&mut self, reply: P::Reply) -> Option<Self::Message>;

    /// Whether the stream has received only part of a batch of changes. After a pause, a node would
    /// have to send that part again.
    fn is_within_batch(&self) -> bool;

    /// The number of consecutive rejections after which the stream ends with `error`. None if the
    /// error is a problem of the node, and not of the stream.
    fn rejections_max(&self, error: &RequestError<P::Error>) -> Option<u32>;

    /// The approximate size of a message in memory, in bytes.
    fn message_bytes(message: &Self::Message) -> usize;

    /// Builds the last message of a stream, which reports why the stream has ended.
    fn end_message(failure: Failure<P::Error>) -> Self::Message;

    /// Whether `message` is a stream's last one, from [`end_message`](Stream::end_message).
    fn is_end_message(message: &Self::Message) -> bool;
}

/// The kind of a reply to a stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StreamReplyKind {
    /// The node has accepted the stream.
    Started,
    /// The node has applied something new, so it is connected to the rest of the cluster.
    Changes,
    /// The node still serves the stream.
    Progress,
    /// The node has ended the stream.
    Ended,
}

impl<P: Protocol> Extension<P> for () {
    type Read = Never;
    type Stream = Never;
}

impl<P: Protocol> Read<P> for Never {
    fn to_request(&self, _: Freshness, _: u64) -> P::Request {
        match *self {}
    }

    fn needs_leader(&self) -> bool {
        match *self {}
    }

    fn expects_reply(&self, _: &P::Reply) -> bool {
        match *self {}
    }

    fn is_urgent(&self) -> bool {
        match *self {}
    }
}

impl<P: Protocol> Stream<P> for Never {
    type Message = ();

    fn validate(&self) -> Result<(), RequestError<P::Error>> {
        match *self {}
    }

    fn start_request(&mut self) -> P::Request {
        match *self {}
    }

    fn stop_request(_: u64) -> P::Request {
        unreachable!("a stream that cannot exist was started")
    }

    fn reply_kind(_: &P::Reply) -> Option<StreamReplyKind> {
        None
    }

    fn split_shared_reply(_: &P::Reply) -> Option<(&[u64], P::Reply)> {
        None
    }

    fn on_accepted(&mut self) -> Option<()> {
        match *self {}
    }

    fn receive(&mut self, _: P::Reply) -> Option<()> {
        match *self {}
    }

    fn is_within_batch(&self) -> bool {
        match *self {}
    }

    fn rejections_max(&self, _: &RequestError<P::Error>) -> Option<u32> {
        None
    }

    fn message_bytes((): &()) -> usize {
        0
    }

    fn end_message(_: Failure<P::Error>) {}

    fn is_end_message((): &()) -> bool {
        true
    }
}
