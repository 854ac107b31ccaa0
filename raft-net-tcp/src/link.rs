//! [`Link`]: an open connection, with a [`Sender`] and a [`Receiver`] for its frames.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_core::Stream;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tracing::debug;

use crate::config::RoleConfig;
use crate::connection_task::{ConnectionTask, FrameDestination};
use crate::error::{CloseError, CloseReason, SendError};
use crate::frame::{Body, Frame};
use crate::handshake::Hello;
use crate::receive_queue::ReceiveQueue;
use crate::refusal::Refusal;
use crate::send_queue::{Overflow, SendQueue};
use crate::transport::Security;

/// An open connection: the result of its handshake, and its sending and receiving halves.
#[derive(Debug)]
#[non_exhaustive]
#[must_use = "the connection closes as soon as the link is dropped"]
pub struct Link {
    /// The handshake message of the other side.
    pub hello: Hello,
    /// The newest version of the caller's protocol that both sides support.
    pub version: u16,
    /// The address of the other side.
    pub remote: SocketAddr,
    /// Whether the connection uses TLS, and the certificate of the other side.
    pub security: Security,
    /// The sending half of the connection.
    pub sender: Sender,
    /// The receiving half of the connection. Dropping it closes the connection.
    pub receiver: Receiver,
}

/// Sends frames on a connection. Clones are cheap, and do not keep the connection open.
#[derive(Clone, Debug)]
pub struct Sender {
    pub(crate) send_queue: Arc<SendQueue>,
}

impl Sender {
    pub(crate) fn new(send_queue: Arc<SendQueue>) -> Sender {
        Sender { send_queue }
    }

    /// Queues a frame without waiting. All queued frames are sent with one write.
    ///
    /// # Errors
    /// See [`SendError`].
    pub fn try_send(
        &self,
        kind: u8,
        request_id: u64,
        body: impl Into<Body>,
    ) -> Result<(), SendError> {
        self.send_queue.push(kind, request_id, body.into())
    }

    /// Queues a frame, and waits while the queue is full. If the future is dropped while it waits,
    /// nothing is queued.
    ///
    /// # Errors
    /// See [`SendError`], except [`SendError::Full`].
    pub async fn send(
        &self,
        kind: u8,
        request_id: u64,
        body: impl Into<Body>,
    ) -> Result<(), SendError> {
        self.send_queue
            .push_when_ready(kind, request_id, body.into())
            .await
    }

    /// Closes the connection after all queued frames are sent.
    pub fn close(&self) {
        self.send_queue.close();
    }

    /// Like [`close`](Self::close), but tells the other side why. The other side has only one
    /// second to make progress with the last frames.
    pub fn close_with(&self, refusal: Refusal) {
        self.send_queue.close_with(refusal);
    }

    /// Whether either side has closed the connection.
    pub fn is_closed(&self) -> bool {
        self.send_queue.is_closed()
    }

    /// The request ids of the frames that were never sent, oldest first. The list is final once the
    /// connection is closed. All other frames may have been sent.
    pub fn unsent(&self) -> Vec<u64> {
        self.send_queue.unsent_request_ids()
    }
}

/// Receives frames from a connection. Dropping it closes the connection after all queued frames are
/// sent.
#[derive(Debug)]
#[must_use = "the connection closes as soon as its receiver is dropped"]
pub struct Receiver {
    receive_queue: Arc<ReceiveQueue>,
    send_queue: Arc<SendQueue>,
    /// Received frames that are buffered for the next calls of [`Receiver::recv`].
    buffered_frames: VecDeque<Frame>,
    /// The task of the connection. It ends when the socket is closed.
    task: JoinHandle<Result<(), CloseError>>,
}

impl Receiver {
    pub(crate) fn new(
        receive_queue: Arc<ReceiveQueue>,
        send_queue: Arc<SendQueue>,
        task: JoinHandle<Result<(), CloseError>>,
    ) -> Receiver {
        Receiver {
            receive_queue,
            send_queue,
            buffered_frames: VecDeque::new(),
            task,
        }
    }

    pub(crate) fn last_received(&self) -> Arc<LastReceived> {
        self.receive_queue.last_received.clone()
    }

    /// Waits for frames, and returns all that have arrived, in order. The call is cancel safe:
    /// dropping the future loses no frame.
    ///
    /// # Errors
    /// The close reason, after the last frame and on each later call.
    pub async fn recv_many(&mut self) -> Result<Vec<Frame>, CloseReason> {
        // First return the frames that `recv` has left over from an earlier batch.
        if !self.buffered_frames.is_empty() {
            return Ok(std::mem::take(&mut self.buffered_frames).into());
        }
        poll_fn(|cx| self.receive_queue.poll_take(cx)).await
    }

    /// Waits for the next frame. For many frames, [`recv_many`](Receiver::recv_many) is faster.
    ///
    /// # Errors
    /// See [`recv_many`](Receiver::recv_many).
    pub async fn recv(&mut self) -> Result<Frame, CloseReason> {
        poll_fn(|context| self.poll_recv(context)).await
    }

    fn poll_recv(&mut self, context: &Context<'_>) -> Poll<Result<Frame, CloseReason>> {
        loop {
            if let Some(frame) = self.buffered_frames.pop_front() {
                return Poll::Ready(Ok(frame));
            }
            self.buffered_frames = ready!(self.receive_queue.poll_take(context))?.into();
        }
    }

    /// Why the connection was closed, or `None` while it is open. After a close, there may still be
    /// frames to receive.
    pub fn close_reason(&self) -> Option<CloseReason> {
        self.receive_queue.close_reason()
    }

    /// Closes the connection, as dropping does, and waits until the other side has read the queued
    /// frames, or has closed the connection itself. Call this before the process exits, or they may
    /// be lost. The link of a channel only waits until its carrier has them.
    ///
    /// The wait ends if the other side makes no progress for [`RoleConfig::stall_timeout`]. Reading
    /// the last bytes from the sockets' buffers counts as one step.
    ///
    /// # Errors
    /// The other side may lack the last frames.
    pub async fn close(mut self) -> Result<(), CloseError> {
        self.send_queue.close();
        let result = (&mut self.task).await;
        if self.send_queue.is_unused() {
            return Ok(());
        }

        // If the connection had already ended, its task has left frames in the queue.
        let queued = self.send_queue.unsent_request_ids();
        let mut error = match result {
            Ok(Ok(())) if queued.is_empty() => return Ok(()),
            Ok(Err(error)) => error,
            Ok(Ok(())) | Err(_) => CloseError {
                reason: self.close_reason().unwrap_or(CloseReason::Local),
                unsent: Vec::new(),
            },
        };
        error.unsent.extend(queued);
        Err(error)
    }
}

/// Yields the frames, and ends with the connection. [`Receiver::close_reason`] then says why.
impl Stream for Receiver {
    type Item = Frame;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll_recv(context).map(Result::ok)
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        self.send_queue.close();
    }
}

/// A connection after the handshake, before it has a task.
pub(crate) struct EstablishedConnection {
    pub(crate) task: ConnectionTask,
    pub(crate) hello: Hello,
    pub(crate) remote: SocketAddr,
    pub(crate) security: Security,
}

/// Closes both queues of a link when its task ends, also if its runtime drops the task.
struct CloseQueuesOnDrop {
    send_queue: Arc<SendQueue>,
    receive_queue: Arc<ReceiveQueue>,
}

impl CloseQueuesOnDrop {
    /// Closes both queues. If they are already closed, the first reason is kept.
    fn close(&self, reason: CloseReason) {
        // The send queue is closed first, so that the list of unsent frames is final once the
        // reason is visible.
        self.send_queue.close();
        self.receive_queue.close(reason);
    }
}

impl Drop for CloseQueuesOnDrop {
    fn drop(&mut self) {
        self.close(CloseReason::Local);
    }
}

/// Spawns the task of a connection, and returns its [`Link`]. The task ends at once when the future
/// `replaced` completes. That future is dropped only after the socket is closed.
pub(crate) fn spawn(
    established: EstablishedConnection,
    limits: &RoleConfig,
    replaced: impl Future<Output = ()> + Send + 'static,
) -> Link {
    let EstablishedConnection {
        mut task,
        hello,
        remote,
        security,
    } = established;

    // A full send queue rejects frames, because the caller can wait or give up.
    let send_queue = Arc::new(SendQueue::new(limits, Overflow::Reject));
    let last_received = Arc::new(LastReceived {
        time_origin: task.time_origin,
        micros: AtomicU64::new(0),
    });
    let receive_queue = Arc::new(ReceiveQueue::new(limits.receive_queue_bytes, last_received));

    // The other side's frame size limit is known now. A larger frame fails when it is queued.
    let negotiated = task.connection().negotiated();
    send_queue.set_body_bytes_max(negotiated.send_bytes_max);
    if task.connection().is_other_side_send_only {
        send_queue.set_one_way();
    }

    let version = negotiated.version;
    let identity = hello.identity;
    let role = hello.role;
    debug!(%remote, %role, who = %identity, version, "connected");

    let guard = CloseQueuesOnDrop {
        send_queue: send_queue.clone(),
        receive_queue: receive_queue.clone(),
    };
    let task = tokio::spawn(async move {
        let mut replaced = pin!(replaced);
        let delivery = FrameDestination::Queue(guard.receive_queue.clone());
        let reason = tokio::select! {
            biased;
            reason = task.run(&guard.send_queue, &delivery) => reason,
            () = &mut replaced => CloseReason::Replaced,
        };

        debug!(%remote, %role, who = %identity, %reason, "disconnected");
        let is_replaced = reason == CloseReason::Replaced;
        guard.close(reason);

        // A replaced connection is closed at once. Any other socket stays open for a while, and
        // counts towards the limits until `replaced` is dropped.
        if !is_replaced {
            tokio::select! {
                result = task.linger() => return result,
                () = replaced => {}
            }
        }
        Err(CloseError {
            reason: CloseReason::Replaced,
            unsent: Vec::new(),
        })
    });

    Link {
        hello,
        version,
        remote,
        security,
        sender: Sender::new(send_queue.clone()),
        receiver: Receiver::new(receive_queue, send_queue, task),
    }
}

/// Tells when a connection last received bytes, even of a ping or of an incomplete frame.
#[derive(Debug)]
pub struct LastReceived {
    time_origin: Instant,
    micros: AtomicU64,
}

impl LastReceived {
    /// The time of the last bytes.
    pub fn at(&self) -> Instant {
        self.time_origin + Duration::from_micros(self.micros.load(Ordering::Relaxed))
    }

    pub(crate) fn set(&self, since_origin: Duration) {
        let micros = since_origin.as_micros().try_into().unwrap_or(u64::MAX);
        self.micros.store(micros, Ordering::Relaxed);
    }
}

/// Follows when a link last received bytes. A listener sends a ping each second while a client waits
/// for its response, so a few seconds of silence after a request mean that something has failed.
pub fn last_received(link: &Link) -> Arc<LastReceived> {
    link.receiver.last_received()
}
