//! A tokio runtime on a thread of its own, for tasks that must not delay the node loop.

use std::convert::Infallible;
use std::sync::mpsc;
use std::{io, thread};

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;

/// A tokio runtime with one thread. Dropping this ends it, with all its tasks.
#[derive(Debug)]
pub struct RuntimeThread {
    pub runtime: Handle,
    /// Dropped to end the thread.
    _keep: oneshot::Sender<Infallible>,
}

impl RuntimeThread {
    pub fn start(name: &str) -> io::Result<Self> {
        let (keep, dropped) = oneshot::channel();
        let (give, take) = mpsc::channel::<Runtime>();

        // The thread comes first. If it fails, the caller would have to drop a runtime, which a
        // task must not do.
        thread::Builder::new().name(name.into()).spawn(move || {
            if let Ok(runtime) = take.recv() {
                let _ = runtime.block_on(dropped);
                // Do not wait for a blocking thread that resolves a name, or hangs in a disk.
                runtime.shutdown_background();
            }
        })?;

        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        give.send(runtime).expect("the thread waits for it");
        Ok(Self {
            runtime: handle,
            _keep: keep,
        })
    }
}
