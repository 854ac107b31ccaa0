//! The thread for handshakes and health checks.
//!
//! A handshake with certificates takes half a millisecond of processor time. If a thousand clients
//! connect at the same moment, that must not delay heartbeats.
//!
//! All nodes of a process share the thread. It ends with the last of them, so each node has to end
//! its own tasks.

use std::io;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use super::runtime::RuntimeThread;

static SHARED: Mutex<Weak<RuntimeThread>> = Mutex::new(Weak::new());

/// The thread of this process. Starts it if no other node has.
pub(crate) fn thread() -> io::Result<Arc<RuntimeThread>> {
    // Never poisoned, because no code panics while it holds the lock.
    let mut shared = SHARED.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(running) = shared.upgrade() {
        return Ok(running);
    }

    let started = Arc::new(RuntimeThread::start("handshakes")?);
    *shared = Arc::downgrade(&started);
    Ok(started)
}
