//! [`Inbox`]: collects the frames of all connections of a listener, for an application with a
//! single event loop.
//!
//! The frames of one connection stay in order. If the inbox is full, the connections are served in
//! FIFO order, and the transport slows down their senders. No frame is dropped.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_core::Stream;
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, JoinSet};

use crate::error::{CloseError, InboxCloseError, SendError};
use crate::frame::{Body, Frame};
use crate::handshake::Hello;
use crate::link::{Link, Sender};
use crate::listener::Listener;
use crate::transport::Security;

/// The capacity of an inbox, in frames.
const INBOX_FRAMES_MAX: usize = 256;

/// Receives the frames of all connections of a [`Listener`]. Dropping it closes the listener and
/// these connections. Before the process exits, [`close`](Self::close) it instead.
///
/// All connections have the same priority, so a frame of a node may wait for one frame of each
/// client. To prefer some connections, or to learn when one ends, use [`Listener::accept`] instead.
///
/// The inbox applies backpressure: while the replies to a client fill its send queue, the inbox
/// takes no further frames from that client. Other connections are not affected.
///
/// ```
/// use raft_net_tcp::{Inbox, Listener};
///
/// async fn echo(listener: Listener) {
///     let mut inbox = Inbox::new(listener);
///     loop {
///         for incoming in inbox.recv_many().await {
///             let frame = &incoming.frame;
///             if let Err(error) = incoming.reply(frame.kind, frame.body.clone()) {
///                 eprintln!("cannot reply: {error}"); // For example, the client has left.
///             }
///         }
///     }
/// }
/// ```
#[derive(Debug)]
#[must_use = "the inbox closes its connections as soon as it is dropped"]
pub struct Inbox {
    frames: mpsc::Receiver<Incoming>,
    /// The task that accepts connections. It returns the errors of closing them.
    accept_task: JoinHandle<Vec<(SocketAddr, CloseError)>>,
}

/// A frame, and the connection on which it has arrived.
#[derive(Debug)]
pub struct Incoming {
    /// The received frame.
    pub frame: Frame,
    origin: Arc<Origin>,
}

/// The connection on which a frame arrived. All frames of that connection share it.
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
        let (sender, frames) = mpsc::channel(INBOX_FRAMES_MAX);
        let accept_task = tokio::spawn(accept_loop(listener, sender));
        Inbox {
            frames,
            accept_task,
        }
    }

    /// Waits for frames, and returns those that have arrived: at least 1 and at most 256. The call
    /// is cancel safe: dropping the future loses no frame.
    pub async fn recv_many(&mut self) -> Vec<Incoming> {
        let mut frames = Vec::new();
        if self.frames.recv_many(&mut frames, INBOX_FRAMES_MAX).await == 0 {
            // The accept loop ends only with its runtime, when this process exits.
            return std::future::pending().await;
        }
        frames
    }

    /// Closes the listener and its connections, and waits until the replies are sent. Reply first:
    /// later replies fail.
    ///
    /// It waits for each connection as [`Receiver::close`](crate::Receiver::close) does.
    ///
    /// # Errors
    /// Lists the connections whose other side may lack the last replies.
    pub async fn close(mut self) -> Result<(), InboxCloseError> {
        self.frames.close();
        // The task is gone only if its runtime is, and then no connection is left to wait for.
        let connections = (&mut self.accept_task).await.unwrap_or_default();
        if connections.is_empty() {
            Ok(())
        } else {
            Err(InboxCloseError { connections })
        }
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
        self.accept_task.abort();
    }
}

impl Incoming {
    /// Queues a frame with the same request id on the same connection. Replies are sent in the
    /// order of the calls.
    ///
    /// The call never blocks the caller's loop. If the send queue is full, the reply waits in
    /// memory, and the inbox takes no further frames from this connection until there is capacity.
    ///
    /// So beyond its send queue, a connection holds at most the replies to the frames that the
    /// inbox has already taken: the 256 in the inbox, and those that the caller holds. If that may
    /// be too much memory, or for a stream of replies, wait in [`sender`](Self::sender) instead.
    ///
    /// # Errors
    /// See [`SendError`], except [`SendError::Full`]. A [`Peer`](crate::Peer) cannot receive replies.
    pub fn reply(&self, kind: u8, body: impl Into<Body>) -> Result<(), SendError> {
        let queue = &self.sender().send_queue;
        queue.push_beyond_limits(kind, self.frame.request_id, body.into())
    }

    /// The sending half of the connection. [`Sender::send`] waits for capacity, so call it in a
    /// task of its own. Otherwise one client that does not read stops the caller's loop.
    pub fn sender(&self) -> &Sender {
        &self.origin.sender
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

async fn accept_loop(
    mut listener: Listener,
    inbox: mpsc::Sender<Incoming>,
) -> Vec<(SocketAddr, CloseError)> {
    // Dropping the set ends its tasks, which closes their connections.
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            biased;
            () = inbox.closed() => break,
            // The set keeps an ended task until it is joined.
            Some(_) = connections.join_next() => {}
            link = listener.accept() => {
                connections.spawn(forward_frames(link, inbox.clone()));
            }
        }
    }

    listener.close().await;
    let mut errors = Vec::new();
    while let Some(joined) = connections.join_next().await {
        if let Ok(Err(error)) = joined {
            errors.push(error);
        }
    }
    errors
}

async fn forward_frames(
    mut link: Link,
    inbox: mpsc::Sender<Incoming>,
) -> Result<(), (SocketAddr, CloseError)> {
    let origin = Arc::new(Origin {
        hello: link.hello,
        security: link.security,
        sender: link.sender,
    });

    let forward = async {
        while let Ok(frame) = link.receiver.recv().await {
            // A client that does not read its replies must not fill the memory with more of them.
            origin.sender.send_queue.wait_until_below_limits().await;

            let origin = origin.clone();
            if inbox.send(Incoming { frame, origin }).await.is_err() {
                return;
            }
        }
    };
    tokio::select! {
        () = forward => {}
        () = inbox.closed() => {}
    }
    let result = link.receiver.close().await;
    result.map_err(|error| (link.remote, error))
}
