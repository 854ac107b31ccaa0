//! The thread for handshakes and health checks.
//!
//! A handshake with certificates takes half a millisecond of processor time. If a thousand clients
//! connect at the same moment, that must not delay heartbeats.
//!
//! All nodes of a process share the thread. It ends with the last of them.

use std::convert::Infallible;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::{io, thread};

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

static SHARED: Mutex<Weak<HandshakeThread>> = Mutex::new(Weak::new());

/// A tokio runtime with one thread. It may outlive a node, so each node has to end its own tasks.
#[derive(Debug)]
pub(crate) struct HandshakeThread {
    pub(crate) runtime: Handle,
    /// Dropped to end the thread.
    _keep: oneshot::Sender<Infallible>,
}

impl HandshakeThread {
    /// The thread of this process. Starts it if no other node has.
    pub(crate) fn shared() -> io::Result<Arc<Self>> {
        // Never poisoned, because no code panics while it holds the lock.
        let mut shared = SHARED.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(running) = shared.upgrade() {
            return Ok(running);
        }

        let started = Arc::new(Self::start()?);
        *shared = Arc::downgrade(&started);
        Ok(started)
    }

    fn start() -> io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let (keep, dropped) = oneshot::channel();

        let thread = thread::Builder::new().name("handshakes".into());
        thread.spawn(move || {
            let _ = runtime.block_on(dropped);
            // Do not wait for a blocking thread that resolves a name, or hangs in a disk.
            runtime.shutdown_background();
        })?;

        Ok(Self {
            runtime: handle,
            _keep: keep,
        })
    }
}
