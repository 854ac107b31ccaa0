//! `Handler`: lets an application serve its own HTTP and gRPC requests on the port of its node.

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

/// A function that responds to the requests of one connection.
pub type RespondFn = Box<dyn Fn(Request<Incoming>) -> BoxFuture<Response<BoxBody>> + Send + Sync>;

/// Serves the HTTP requests that the [`Site`] does not, such as the etcd API. A handler checks the
/// permissions of its clients itself.
///
/// The first request of a connection decides whether the handler or the site serves the connection.
/// Later requests may be of the other kind. So the handler sees all requests, and passes those that
/// are not its own to [`Site::respond`].
///
/// In `serve` and `responder`, the channel `closing` is closed when the node stops.
pub trait Handler: Send + Sync {
    /// Whether the handler serves a connection that starts with these bytes.
    fn accepts_connection(&self, first_bytes: &[u8]) -> bool;

    /// Serves a connection that the handler has [accepted](Self::accepts_connection), until either
    /// side closes it.
    ///
    /// While `is_authenticated` is false, the site may evict the connection in favour of a newer
    /// one. The handler sets the flag when the client has authenticated.
    fn serve(
        self: Arc<Self>,
        site: Arc<Site>,
        connection: Connection,
        closing: watch::Receiver<()>,
        is_authenticated: Arc<AtomicBool>,
    ) -> BoxFuture<()>;

    /// Returns the function that responds to all requests of a connection that the site serves. The
    /// function passes `has_slot` on to [`Site::respond`].
    fn responder(
        self: Arc<Self>,
        site: Arc<Site>,
        connection: &mut Connection,
        closing: watch::Receiver<()>,
        has_slot: bool,
    ) -> RespondFn;
}
