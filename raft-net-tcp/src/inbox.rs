//! Collects the frames of all connections of a listener, for a program with one loop.
//!
//! The frames of one connection stay in order. If the inbox is full, the connections take turns,
//! and the transport slows down their senders. No frame is dropped.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_core::Stream;
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, JoinSet};

use crate::error::SendError;
use crate::frame::{Body, Frame};
use crate::handshake::Hello;
use crate::link::{Link, Sender};
use crate::listener::Listener;
use crate::transport::Security;

/// The capacity of an inbox.
const FRAMES_MAX: usize = 256;

/// Receives the frames of all connections of a [`Listener`]. Dropping it closes the listener and
/// these connections.
///
/// All connections have the same priority, so a frame of a node may wait for one frame of each
/// client. To prefer some connections, or to learn when one ends, use [`Listener::accept`] instead.
///
/// ```
/// use raft_net_tcp::{Inbox, Listener};
///
/// async fn echo(listener: Listener) {
///     let mut inbox = Inbox::new(listener);
///     loop {
///         for incoming in inbox.recv_many().await {
///             let frame = &incoming.frame;
///             // This fails if the client has left, or does not read.
///             let _ = incoming.reply(frame.kind, frame.body.clone());
///         }
///     }
/// }
/// ```
#[derive(Debug)]
pub struct Inbox {
    frames: mpsc::Receiver<Incoming>,
    task: JoinHandle<()>,
}

/// A frame, and the connection on which it has arrived.
#[derive(Debug)]
pub struct Incoming {
    /// The frame.
    pub frame: Frame,
    origin: Arc<Origin>,
}

/// What the frames of one connection share.
#[derive(Debug)]
struct Origin {
    hello: Hello,
    security: Security,
    sender: Sender,
}

impl Inbox {
    /// Accepts all connections of the listener from now on.
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    pub fn new(listener: Listener) -> Inbox {
        let (sender, frames) = mpsc::channel(FRAMES_MAX);
        let task = tokio::spawn(accept_all(listener, sender));
        Inbox { frames, task }
    }

    /// Waits for frames, and returns those that have arrived: at least 1 and at most 256. Dropping
    /// the future loses none.
    pub async fn recv_many(&mut self) -> Vec<Incoming> {
        let mut frames = Vec::new();
        if self.frames.recv_many(&mut frames, FRAMES_MAX).await == 0 {
            // The task ends only with its runtime, because this process ends.
            return std::future::pending().await;
        }
        frames
    }
}

/// Yields the frames one by one.
impl Stream for Inbox {
    type Item = Incoming;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.frames.poll_recv(context)
    }
}

impl Drop for Inbox {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Incoming {
    /// Queues a frame with the same request id on the same connection, without waiting.
    ///
    /// # Errors
    /// See [`SendError`].
    pub fn reply(&self, kind: u8, body: impl Into<Body>) -> Result<(), SendError> {
        let request_id = self.frame.request_id;
        self.origin.sender.try_send(kind, request_id, body)
    }

    /// The handshake message of the other side.
    pub fn hello(&self) -> &Hello {
        &self.origin.hello
    }

    /// Whether the connection uses TLS, and the certificate of the other side.
    pub fn security(&self) -> &Security {
        &self.origin.security
    }
}

async fn accept_all(mut listener: Listener, inbox: mpsc::Sender<Incoming>) {
    // Dropping the set ends its tasks, which closes their connections.
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            link = listener.accept() => {
                connections.spawn(forward(link, inbox.clone()));
            }
            // The set keeps an ended task until it is joined.
            Some(_) = connections.join_next() => {}
        }
    }
}

async fn forward(mut link: Link, inbox: mpsc::Sender<Incoming>) {
    let origin = Arc::new(Origin {
        hello: link.hello,
        security: link.security,
        sender: link.sender,
    });

    while let Ok(frame) = link.receiver.recv().await {
        let origin = origin.clone();
        if inbox.send(Incoming { frame, origin }).await.is_err() {
            return;
        }
    }
}
