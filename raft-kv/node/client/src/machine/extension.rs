//! What a client adds to the requests that every node understands: reads and streams.
//!
//! The machine decides where and when to send them. These traits say what to send.

use std::fmt::Debug;

use raft_node_protocol::{Freshness, Never, Protocol, RequestError};

use crate::failure::Failure;

/// The reads and streams of a protocol. `()` has none.
pub trait Extension<P: Protocol>: 'static {
    /// A request with one reply.
    type Read: Read<P>;
    /// A request with many replies.
    type Stream: Stream<P>;
}

/// A message of the streams of an extension.
pub type Message<P, X> = <<X as Extension<P>>::Stream as Stream<P>>::Message;

/// A request with one reply, which is safe to repeat.
pub trait Read<P: Protocol>: Clone + Send + Sync + 'static {
    /// The request. A node answers only when it has applied the index `min_applied`.
    fn request(&self, freshness: Freshness, min_applied: u64) -> P::Request;

    /// Whether the answer depends on more than the replicated state, such as the leader's clock.
    fn needs_leader(&self) -> bool;

    /// Whether this is the kind of reply that the request must get.
    fn accepts(&self, reply: &P::Reply) -> bool;

    /// Whether it is sent before all other requests that wait, because it must not be late.
    fn is_urgent(&self) -> bool;
}

/// A request with many replies, and the position from which it continues on another node.
pub trait Stream<P: Protocol>: Debug + Send + 'static {
    /// What the caller receives.
    type Message: Send + 'static;

    /// Checks the request before it is sent for the first time.
    ///
    /// # Errors
    /// Why every node would refuse it.
    fn validate(&self) -> Result<(), RequestError<P::Error>>;

    /// The request that starts the stream on a node, at the present position.
    fn start(&mut self) -> P::Request;

    /// The request that ends the stream with this id on its node.
    fn stop(request_id: u64) -> P::Request;

    /// What a reply means. None if it belongs to another kind of request.
    fn kind(reply: &P::Reply) -> Option<StreamReply>;

    /// If a reply is for several streams of its connection: their request ids, and the reply for
    /// each of them.
    fn shared(reply: &P::Reply) -> Option<(&[u64], P::Reply)>;

    /// Records that a node has accepted the stream. Returns a message for the caller the first time.
    fn accepted(&mut self) -> Option<Self::Message>;

    /// Like [`accepted`](Self::accepted), for a node of 0.1.0, which confirms no stream and may
    /// still refuse it.
    fn presumed_accepted(&mut self) -> Option<Self::Message>;

    /// Moves the position. Returns what is new for the caller, if anything is.
    fn receive(&mut self, reply: P::Reply) -> Option<Self::Message>;

    /// Whether a node would have to send a part of the received changes again after a pause.
    fn is_within_batch(&self) -> bool;

    /// After this number of refusals in a row, the stream ends with the error. None if the error
    /// is a problem of the node, and not of the stream.
    fn refusals_max(&self, error: &RequestError<P::Error>) -> Option<u32>;

    /// The approximate size of a message in memory, in bytes.
    fn bytes(message: &Self::Message) -> usize;

    /// The last message of a stream.
    fn end(failure: Failure<P::Error>) -> Self::Message;

    /// Whether [`end`](Stream::end) has made this message.
    fn is_end(message: &Self::Message) -> bool;
}

/// What a reply of a stream means.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StreamReply {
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
    fn request(&self, _: Freshness, _: u64) -> P::Request {
        match *self {}
    }

    fn needs_leader(&self) -> bool {
        match *self {}
    }

    fn accepts(&self, _: &P::Reply) -> bool {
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

    fn start(&mut self) -> P::Request {
        match *self {}
    }

    fn stop(_: u64) -> P::Request {
        unreachable!("a stream that cannot exist was started")
    }

    fn kind(_: &P::Reply) -> Option<StreamReply> {
        None
    }

    fn shared(_: &P::Reply) -> Option<(&[u64], P::Reply)> {
        None
    }

    fn accepted(&mut self) -> Option<()> {
        match *self {}
    }

    fn presumed_accepted(&mut self) -> Option<()> {
        match *self {}
    }

    fn receive(&mut self, _: P::Reply) -> Option<()> {
        match *self {}
    }

    fn is_within_batch(&self) -> bool {
        match *self {}
    }

    fn refusals_max(&self, _: &RequestError<P::Error>) -> Option<u32> {
        None
    }

    fn bytes((): &()) -> usize {
        0
    }

    fn end(_: Failure<P::Error>) {}

    fn is_end((): &()) -> bool {
        true
    }
}
