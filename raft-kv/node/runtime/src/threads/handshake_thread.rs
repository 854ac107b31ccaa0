//! The thread for handshakes and health checks.
//!
//! A TLS handshake takes half a millisecond of CPU time. A thousand clients that connect at the
//! same moment must not delay heartbeats. And a leader whose node loop is busy must still answer
//! handshakes, because its followers then know that it is alive.
//!
//! All nodes of a process share the thread. It ends with the last of them, so each node has to end
//! its own tasks.

use std::io;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use raft_node_client::RuntimeThread;

static SHARED_THREAD: Mutex<Weak<RuntimeThread>> = Mutex::new(Weak::new());

/// Returns the process-wide handshake thread, and starts it if no other node has.
pub(crate) fn shared_thread() -> io::Result<Arc<RuntimeThread>> {
    // The mutex is never poisoned, because no code panics while holding it.
    let mut shared = SHARED_THREAD.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(running) = shared.upgrade() {
        return Ok(running);
    }

    let started = Arc::new(RuntimeThread::start("handshakes")?);
    *shared = Arc::downgrade(&started);
    Ok(started)
}
