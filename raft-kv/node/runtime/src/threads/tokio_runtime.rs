//! A tokio runtime on a thread of its own, for tasks that must not delay the node loop.

use std::convert::Infallible;
use std::sync::mpsc;
use std::{io, thread};

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;

/// A single-threaded tokio runtime on its own thread. Dropping it stops the thread and all its
/// tasks.
#[derive(Debug)]
pub struct RuntimeThread {
    pub runtime: Handle,
    /// Dropping this sender stops the thread.
    _stop_on_drop: oneshot::Sender<Infallible>,
}

impl RuntimeThread {
    pub fn start(name: &str) -> io::Result<Self> {
        let (stop_on_drop, dropped) = oneshot::channel();
        let (runtime_sender, runtime_receiver) = mpsc::channel::<Runtime>();

        // Spawn the thread before building the runtime. Otherwise a failed spawn would make the
        // caller drop a runtime, which an async task must not do.
        thread::Builder::new().name(name.into()).spawn(move || {
            if let Ok(runtime) = runtime_receiver.recv() {
                let _ = runtime.block_on(dropped);
                // Do not wait for a blocking thread that resolves a name, or hangs in a disk.
                runtime.shutdown_background();
            }
        })?;

        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        runtime_sender
            .send(runtime)
            .expect("the thread waits for its runtime");
        Ok(Self {
            runtime: handle,
            _stop_on_drop: stop_on_drop,
        })
    }
}
