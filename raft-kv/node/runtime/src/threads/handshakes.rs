//! The thread for handshakes and health checks.
//!
//! A handshake with certificates takes half a millisecond of processor time. If a thousand clients
//! connect at the same moment, that must not delay heartbeats.

use std::convert::Infallible;
use std::{io, thread};

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

/// A tokio runtime with one thread. Dropping this ends it.
#[derive(Debug)]
pub(crate) struct HandshakeThread {
    pub(crate) runtime: Handle,
    /// Dropped to end the thread.
    keep: oneshot::Sender<Infallible>,
    ended: oneshot::Receiver<Infallible>,
}

impl HandshakeThread {
    pub(crate) fn start() -> io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let (keep, dropped) = oneshot::channel();
        let (alive, ended) = oneshot::channel();

        let thread = thread::Builder::new().name("handshakes".into());
        thread.spawn(move || {
            let _ = runtime.block_on(dropped);
            // Do not wait for a blocking thread that resolves a name, or hangs in a disk.
            runtime.shutdown_background();
            drop(alive);
        })?;

        Ok(Self {
            runtime: handle,
            keep,
            ended,
        })
    }

    /// Ends the thread, and with it all pending handshakes.
    pub(crate) async fn stop(self) {
        drop(self.keep);
        let _ = self.ended.await;
    }
}
