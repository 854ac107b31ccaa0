//! The way of a response from the node loop to its connection.

use std::fmt;
use std::sync::Arc;

use raft_node_protocol::{Header, Protocol, Reply, RequestError, Response};
use tokio::sync::mpsc;

use super::metrics::RequestStart;
use super::quota::Permit;
use super::response::PreparedResponse;

/// The channel for the responses of a connection.
pub type Outlet<P> = mpsc::UnboundedSender<Outgoing<P>>;

/// A response for the task that encodes and sends it.
#[derive(Debug)]
pub struct Outgoing<P: Protocol> {
    pub request_id: u64,
    pub response: PreparedResponse<P>,
    pub held: Held,
}

/// What a response keeps until it is sent.
#[derive(Debug)]
pub enum Held {
    /// The request's share of the quotas, and its data for the metrics.
    Request(Permit, Option<RequestStart>),
    /// What the service counts for a message of a stream.
    Stream(InFlight),
    /// Nothing, because the response is small and sent only once.
    Nothing,
}

/// Gets the size of each message of a stream that is no longer in flight.
pub type OnSent = Arc<dyn Fn(u64) + Send + Sync>;

/// The size of a message of a stream. Dropping it reports the message as sent.
pub struct InFlight {
    pub bytes: u64,
    pub on_sent: OnSent,
}

impl InFlight {
    /// Drops it without a report.
    pub fn cancel(mut self) {
        self.bytes = 0;
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        if self.bytes > 0 {
            (self.on_sent)(self.bytes);
        }
    }
}

impl fmt::Debug for InFlight {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("InFlight").field(&self.bytes).finish()
    }
}

/// Sends the response to one request. Holds the request's share of the quotas.
#[derive(Debug)]
pub struct Responder<P: Protocol> {
    pub request_id: u64,
    outgoing: Outlet<P>,
    permit: Permit,
    /// Data for the metrics. None if the request could not be decoded, or was counted before.
    pub(super) start: Option<RequestStart>,
}

impl<P: Protocol> Responder<P> {
    pub(super) fn new(
        request_id: u64,
        outgoing: Outlet<P>,
        permit: Permit,
        start: Option<RequestStart>,
    ) -> Self {
        Self {
            request_id,
            outgoing,
            permit,
            start,
        }
    }

    /// Leaves the request out of the metrics.
    #[must_use]
    pub fn uncounted(self) -> Self {
        Self {
            start: None,
            ..self
        }
    }

    /// The channel of the connection, for the messages of a stream.
    pub fn outlet(&self) -> Outlet<P> {
        self.outgoing.clone()
    }

    /// Whether the connection has ended, so that nobody gets the response.
    pub fn is_closed(&self) -> bool {
        self.outgoing.is_closed()
    }

    /// Takes the memory for a reply that has to wait before it is complete. Returns false if there
    /// is none.
    #[must_use]
    pub fn reserve(&mut self, content_bytes: usize) -> bool {
        self.permit.grow_to(content_bytes)
    }

    /// Sends the response.
    pub fn send(self, header: Header, body: Result<Reply<P>, RequestError<P::Error>>) {
        self.respond(PreparedResponse::Response(Response { header, body }));
    }

    /// Sends the response, or an error if there is no room for it. It is dropped if the connection
    /// has ended.
    pub fn respond(self, response: PreparedResponse<P>) {
        let Self {
            request_id,
            outgoing,
            mut permit,
            start,
        } = self;

        let response = if permit.grow_to(content_bytes(&response)) {
            response
        } else {
            without_capacity(response)
        };

        let _ = outgoing.send(Outgoing {
            request_id,
            response,
            held: Held::Request(permit, start),
        });
    }
}

/// About how much memory the content of a response takes.
fn content_bytes<P: Protocol>(response: &PreparedResponse<P>) -> usize {
    match response {
        PreparedResponse::Applied(_, output) => output.byte_count(),
        PreparedResponse::Response(Response {
            body: Ok(Reply::App(reply)),
            ..
        }) => P::content_bytes(reply),
        PreparedResponse::Response(Response {
            body: Ok(Reply::Backup(chunk)),
            ..
        }) => chunk.bytes.len(),
        PreparedResponse::Response(_) => 0,
    }
}

/// The error for a client that has too many unread replies. A command was applied, so the client
/// has to repeat it with the same number.
fn without_capacity<P: Protocol>(response: PreparedResponse<P>) -> PreparedResponse<P> {
    let (header, error) = match response {
        PreparedResponse::Applied(header, _) => (header, RequestError::Unknown),
        PreparedResponse::Response(Response { header, body }) => match body {
            Ok(Reply::Command(_) | Reply::Session(_)) => (header, RequestError::Unknown),
            _ => (header, RequestError::Busy),
        },
    };
    let body = Err(error);
    PreparedResponse::Response(Response { header, body })
}
