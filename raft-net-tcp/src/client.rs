//! [`Client`]: sends concurrent requests on one connection, and matches the responses to them.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;
use tracing::{debug, trace};

use crate::connection_task::FrameDestination;
use crate::dial::Dial;
use crate::error::{CloseReason, ConnectError, NotSent, RequestError, SendError};
use crate::frame::{Body, Frame};
use crate::handshake::Hello;
use crate::link::EstablishedConnection;
use crate::lock_and_waker::lock;
use crate::send_queue::{Overflow, SendQueue};

/// A connection for requests (RPC). Each request gets one response, in any order. Clones are cheap
/// and share the connection, which closes with the last of them.
///
/// A client does not reconnect, because only the caller knows whether a request may be retried. For
/// responses of several frames, use [`Dial::connect`].
#[derive(Clone, Debug)]
#[doc(alias = "RPC")]
#[must_use = "the connection closes as soon as its last client is dropped"]
pub struct Client {
    connection: Arc<ClientConnection>,
}

/// The state that all clones of a [`Client`] share.
#[derive(Debug)]
struct ClientConnection {
    hello: Hello,
    version: u16,
    remote: SocketAddr,
    send_queue: Arc<SendQueue>,
    requests: Arc<PendingRequests>,
    next_request_id: AtomicU64,
    in_flight_permits: Semaphore,
    request_timeout: Duration,
}

impl Drop for ClientConnection {
    fn drop(&mut self) {
        self.send_queue.close();
    }
}

/// Fails the pending requests when the connection's task ends, also if its runtime drops the task.
struct FailRequestsOnDrop {
    send_queue: Arc<SendQueue>,
    requests: Arc<PendingRequests>,
}

impl FailRequestsOnDrop {
    fn fail_requests(&self, reason: &CloseReason) {
        // The queue is closed first, so that the list of unsent requests is final.
        self.send_queue.close();
        self.requests
            .fail_all(reason, &self.send_queue.unsent_request_ids());
    }
}

impl Drop for FailRequestsOnDrop {
    fn drop(&mut self) {
        if self.requests.close_reason().is_none() {
            self.fail_requests(&CloseReason::Local);
        }
    }
}

impl Client {
    /// Connects to `address`, in the form `host:port`.
    ///
    /// # Errors
    /// See [`ConnectError`].
    pub async fn connect(address: &str, dial: &Dial) -> Result<Client, ConnectError> {
        dial.config.validate()?;
        let limit = dial.config.connect_timeout;
        let EstablishedConnection {
            mut task,
            hello,
            remote,
            ..
        } = dial.connect_within(address, limit, limit).await?;

        // A caller waits for each response, so a full queue must not drop a request.
        let send_queue = Arc::new(SendQueue::new(
            dial.config.role(dial.role),
            Overflow::Reject,
        ));
        // The other side's frame size limit is known now. A larger request fails when it is queued.
        let negotiated = task.connection().negotiated();
        send_queue.set_body_bytes_max(negotiated.send_bytes_max);

        let requests = Arc::new(PendingRequests::default());
        let connection = ClientConnection {
            version: negotiated.version,
            hello,
            remote,
            send_queue: send_queue.clone(),
            requests: requests.clone(),
            next_request_id: AtomicU64::new(1),
            // `Semaphore::new` panics above `MAX_PERMITS`.
            in_flight_permits: Semaphore::new(
                dial.config.in_flight_max.min(Semaphore::MAX_PERMITS),
            ),
            request_timeout: dial.config.request_timeout,
        };

        debug!(%remote, who = %connection.hello.identity, "connected");
        let guard = FailRequestsOnDrop {
            send_queue,
            requests,
        };
        tokio::spawn(async move {
            let delivery = FrameDestination::Requests(guard.requests.clone());
            let reason = task.run(&guard.send_queue, &delivery).await;
            debug!(%remote, %reason, "disconnected");

            guard.fail_requests(&reason);
            // Each request has had its own error.
            let _ = task.linger().await;
        });

        Ok(Client {
            connection: Arc::new(connection),
        })
    }

    /// Sends a request, and waits for the response. First waits while
    /// [`NetworkConfig::in_flight_max`](crate::NetworkConfig::in_flight_max) other requests are in
    /// flight, and while the send queue is full.
    ///
    /// The call ends after
    /// [`NetworkConfig::request_timeout`](crate::NetworkConfig::request_timeout) at the latest. If
    /// the future is dropped, the request may still be carried out.
    ///
    /// # Errors
    /// See [`RequestError`].
    pub async fn request(&self, kind: u8, body: impl Into<Body>) -> Result<Frame, RequestError> {
        let limit = self.connection.request_timeout;
        let response = timeout(limit, self.send_and_await_response(kind, body.into())).await;
        response.unwrap_or(Err(RequestError::TimedOut(limit)))
    }

    async fn send_and_await_response(&self, kind: u8, body: Body) -> Result<Frame, RequestError> {
        let ClientConnection {
            send_queue,
            requests,
            in_flight_permits,
            next_request_id,
            ..
        } = &*self.connection;

        // The permit is released when this future completes or is dropped.
        let _permit = in_flight_permits
            .acquire()
            .await
            .expect("the semaphore is never closed");

        // No request id is used twice, so a late response cannot reach another request.
        let id = next_request_id.fetch_add(1, Ordering::Relaxed);
        // The request is registered before it is sent, because the response can arrive at once.
        let response = requests.register(id)?;
        // Unregisters the request when this future completes or is dropped.
        let _unregister = UnregisterOnDrop { requests, id };

        if let Err(error) = send_queue.push_when_ready(kind, id, body).await {
            // The connection's close reason is more informative than `SendError::Closed`.
            let cause = match (error, requests.close_reason()) {
                (SendError::Closed, Some(reason)) => NotSent::Closed(reason),
                (error, _) => NotSent::Send(error),
            };
            return Err(RequestError::NotSent(cause));
        }

        response
            .await
            .unwrap_or(Err(RequestError::MaybeSent(CloseReason::Local)))
    }

    /// The handshake message of the other side.
    pub fn hello(&self) -> &Hello {
        &self.connection.hello
    }

    /// The newest version of the caller's protocol that both sides support.
    pub fn version(&self) -> u16 {
        self.connection.version
    }

    /// The address of the other side.
    pub fn remote(&self) -> SocketAddr {
        self.connection.remote
    }

    /// Why the connection was closed, or `None` while it is open. After a close, every request
    /// fails.
    pub fn close_reason(&self) -> Option<CloseReason> {
        self.connection.requests.close_reason()
    }

    /// Closes the connection after all queued requests are sent. Requests without a response fail.
    pub fn close(&self) {
        self.connection.send_queue.close();
    }
}

/// The requests of a connection that wait for a response.
#[derive(Debug, Default)]
pub(crate) struct PendingRequests {
    inner: Mutex<PendingState>,
}

#[derive(Debug, Default)]
struct PendingState {
    response_senders: HashMap<u64, oneshot::Sender<Result<Frame, RequestError>>>,
    close_reason: Option<CloseReason>,
}

impl PendingRequests {
    fn register(
        &self,
        id: u64,
    ) -> Result<oneshot::Receiver<Result<Frame, RequestError>>, RequestError> {
        let mut inner = lock(&self.inner);
        // The close reason is checked under the lock, so no request is added after `fail_all`.
        if let Some(reason) = &inner.close_reason {
            return Err(RequestError::NotSent(NotSent::Closed(reason.clone())));
        }

        let (sender, receiver) = oneshot::channel();
        inner.response_senders.insert(id, sender);
        Ok(receiver)
    }

    fn close_reason(&self) -> Option<CloseReason> {
        lock(&self.inner).close_reason.clone()
    }

    /// Passes each response frame to the pending request with the same id.
    pub(crate) fn deliver(&self, frames: &mut Vec<Frame>) {
        let mut inner = lock(&self.inner);
        for frame in frames.drain(..) {
            match inner.response_senders.remove(&frame.request_id) {
                // If the caller has dropped the request, the response is discarded.
                Some(sender) => {
                    let _ = sender.send(Ok(frame));
                }
                None => trace!(
                    id = frame.request_id,
                    kind = frame.kind,
                    "an answer that nobody waits for"
                ),
            }
        }
    }

    /// Fails all pending requests: with `NotSent` if the id is in `unsent`, otherwise with
    /// `MaybeSent`.
    fn fail_all(&self, reason: &CloseReason, unsent: &[u64]) {
        // A set keeps the lookups fast, because thousands of requests may be pending.
        let unsent: HashSet<u64> = unsent.iter().copied().collect();

        let mut inner = lock(&self.inner);
        inner.close_reason = Some(reason.clone());
        for (id, sender) in inner.response_senders.drain() {
            let error = if unsent.contains(&id) {
                RequestError::NotSent(NotSent::Closed(reason.clone()))
            } else {
                RequestError::MaybeSent(reason.clone())
            };
            let _ = sender.send(Err(error));
        }
    }
}

/// Removes a request from the pending requests when its future completes or is dropped.
struct UnregisterOnDrop<'a> {
    requests: &'a PendingRequests,
    id: u64,
}

impl Drop for UnregisterOnDrop<'_> {
    fn drop(&mut self) {
        lock(&self.requests.inner).response_senders.remove(&self.id);
    }
}
