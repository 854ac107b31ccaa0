//! `Responder`: carries a response from the node loop to the client's connection.

use std::fmt;
use std::sync::Arc;

use raft_node_protocol::{Header, Protocol, Reply, RequestError, Response};
use tokio::sync::mpsc;

use super::metrics::RequestStart;
use super::quota::Permit;
use super::response::PreparedResponse;

/// The sending end of a connection's response queue. Responses are boxed, because even an empty
/// queue has room for 32 of them.
pub type ResponseSender<P> = mpsc::UnboundedSender<Box<OutgoingResponse<P>>>;

/// A queued response, which the connection's sending task will encode and send.
#[derive(Debug)]
pub struct OutgoingResponse<P: Protocol> {
    pub request_id: u64,
    pub response: PreparedResponse<P>,
    pub held: HeldResources,
}

/// The resources that a response holds until it is sent.
#[derive(Debug)]
pub enum HeldResources {
    /// The request's share of the quotas, and its data for the metrics.
    Request(Permit, Option<RequestStart>),
    /// The size of a stream message, which the service counts for flow control.
    Stream(InFlight),
    /// No resources, because the response is small and sent only once.
    Nothing,
}

/// A callback that receives the size of each stream message that is no longer in flight.
pub type OnSentCallback = Arc<dyn Fn(u64) + Send + Sync>;

/// A guard for a stream message that is not sent yet. Dropping it reports the message as sent.
pub struct InFlight {
    pub bytes: u64,
    pub on_sent: OnSentCallback,
}

impl InFlight {
    /// Drops the guard without reporting the message as sent.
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
    outgoing: ResponseSender<P>,
    permit: Permit,
    /// The request's kind and arrival time, for the metrics. `None` if the request could not be
    /// decoded, or was already counted.
    pub(super) start: Option<RequestStart>,
}

impl<P: Protocol> Responder<P> {
    pub(super) fn new(
        request_id: u64,
        outgoing: ResponseSender<P>,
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
    pub fn without_metrics(self) -> Self {
        Self {
            start: None,
            ..self
        }
    }

    /// Returns the connection's response queue, for the messages of a stream.
    pub fn response_sender(&self) -> ResponseSender<P> {
        self.outgoing.clone()
    }

    /// Whether the connection has ended, so that nobody gets the response.
    pub fn is_closed(&self) -> bool {
        self.outgoing.is_closed()
    }

    /// Reserves memory for a reply that has to wait before it is complete. Returns false if the
    /// budget is exhausted.
    #[must_use]
    pub fn reserve(&mut self, content_bytes: usize) -> bool {
        self.permit.try_reserve_reply(content_bytes)
    }

    /// Sends a reply or an error to the client.
    pub fn send(self, header: Header, body: Result<Reply<P>, RequestError<P::Error>>) {
        self.respond(PreparedResponse::Response(Response { header, body }));
    }

    /// Sends the response, or an error if the reply budget has no capacity for it. Sends nothing if
    /// the connection has ended.
    pub fn respond(self, response: PreparedResponse<P>) {
        let Self {
            request_id,
            outgoing,
            mut permit,
            start,
        } = self;

        let response = if permit.try_reserve_reply(content_bytes(&response)) {
            response
        } else {
            over_budget_error(response)
        };

        let _ = outgoing.send(Box::new(OutgoingResponse {
            request_id,
            response,
            held: HeldResources::Request(permit, start),
        }));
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

/// Replaces a response by an error, for a client that has too many unread replies. A command was
/// already applied, so the client has to retry it with the same sequence number.
fn over_budget_error<P: Protocol>(response: PreparedResponse<P>) -> PreparedResponse<P> {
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
