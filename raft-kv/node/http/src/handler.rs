//! Lets a program answer further HTTP and gRPC requests on the port of its node.

use std::error::Error;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;
use hyper::body::Incoming;
use hyper::{Request, Response};
use tokio::sync::watch;

use crate::{Connection, Site};

/// A future that a [`Handler`] returns.
pub type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// The body of a response of a [`Handler`].
pub type BoxBody = UnsyncBoxBody<Bytes, Box<dyn Error + Send + Sync>>;

/// Answers the requests of one connection.
pub type Respond = Box<dyn Fn(Request<Incoming>) -> BoxFuture<Response<BoxBody>> + Send + Sync>;

/// Answers requests besides those of the [`Site`]. It checks the rights of its clients itself.
///
/// The first request of a connection decides who serves the connection. Later requests may be of
/// the other kind. So the handler sees all requests, and passes those that are not its own to
/// [`Site::answer`].
///
/// In both methods, `closing` ends when the node stops.
pub trait Handler: Send + Sync {
    /// Whether the handler serves a connection that starts with these bytes.
    fn takes(&self, start: &[u8]) -> bool;

    /// Serves a connection that it [takes](Self::takes), until either side ends it.
    ///
    /// While `is_proven` is false, the client is a stranger, and the site may end the connection
    /// for a newer one. The handler sets it when the client has proven who it is.
    fn serve(
        self: Arc<Self>,
        site: Arc<Site>,
        connection: Connection,
        closing: watch::Receiver<()>,
        is_proven: Arc<AtomicBool>,
    ) -> BoxFuture<()>;

    /// Returns the function that answers all requests of a connection that the site serves. It
    /// passes `has_slot` on to [`Site::answer`].
    fn responder(
        self: Arc<Self>,
        site: Arc<Site>,
        connection: &mut Connection,
        closing: watch::Receiver<()>,
        has_slot: bool,
    ) -> Respond;
}
