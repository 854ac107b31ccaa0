//! Tokio runtimes on threads of their own.
//!
//! One blocking call in an application can stall all tasks of its runtime, even with many workers.
//! So renewals, heartbeats and connections never run there.

use std::convert::Infallible;
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::thread::JoinHandle;
use std::{io, thread};

use async_trait::async_trait;
use raft_net_tcp::advanced::{Secured, Socket};
use raft_net_tcp::{ConnectError, Transport, Tunnels};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tracing::subscriber::NoSubscriber;
use tracing::{Dispatch, dispatcher};

/// The stack of a main thread on Linux. A node runs the application's code, which may need as much.
const STACK_BYTES: usize = 8 << 20;

/// A single-threaded tokio runtime on its own thread. Dropping it stops the thread and all its
/// tasks.
#[derive(Debug)]
pub struct RuntimeThread {
    /// The handle with which tasks are spawned on the thread.
    pub runtime: Handle,
    /// Dropping this sender stops the thread.
    stop_on_drop: oneshot::Sender<Infallible>,
    thread: JoinHandle<()>,
}

impl RuntimeThread {
    /// Starts a thread that logs to the global subscriber.
    pub fn start(name: &str) -> io::Result<Self> {
        Self::start_with_subscriber(name, Dispatch::none())
    }

    /// Starts a thread that logs like the current one, which may have a subscriber of its own.
    pub fn start_with_current_subscriber(name: &str) -> io::Result<Self> {
        Self::start_with_subscriber(name, dispatcher::get_default(Dispatch::clone))
    }

    fn start_with_subscriber(name: &str, subscriber: Dispatch) -> io::Result<Self> {
        let (stop_on_drop, dropped) = oneshot::channel();
        let (runtime_sender, runtime_receiver) = mpsc::channel::<Runtime>();

        // Spawn the thread before building the runtime. Otherwise a failed spawn would make the
        // caller drop a runtime, which an async task must not do.
        let builder = thread::Builder::new().name(name.into());
        let thread = builder.stack_size(STACK_BYTES).spawn(move || {
            let has_subscriber = !subscriber.is::<NoSubscriber>();
            let _default = has_subscriber.then(|| dispatcher::set_default(&subscriber));
            if let Ok(runtime) = runtime_receiver.recv() {
                let _ = runtime.block_on(dropped);
                // Do not wait for a blocking thread that resolves a name, or hangs in a disk.
                runtime.shutdown_background();
            }
        })?;

        // The application wakes tasks from other threads. By default, a busy runtime takes only one
        // of those for every 30 of its own, so requests would wait for seconds behind handshakes.
        let runtime = Builder::new_current_thread()
            .global_queue_interval(2)
            .enable_all()
            .build()?;
        let handle = runtime.handle().clone();
        runtime_sender
            .send(runtime)
            .expect("the thread waits for its runtime");
        Ok(Self {
            runtime: handle,
            stop_on_drop,
            thread,
        })
    }

    /// Stops the thread, and blocks until it has dropped all its tasks.
    pub fn stop_and_wait(self) {
        drop(self.stop_on_drop);
        // The thread has reported a panic itself.
        let _ = self.thread.join();
    }
}

/// Returns the runtime that all clients of this process share. Its thread starts with the first call.
pub fn client_runtime() -> io::Result<Handle> {
    static THREAD: Mutex<Option<RuntimeThread>> = Mutex::new(None);

    if let Some(paused) = paused_runtime() {
        return Ok(paused);
    }

    // The mutex is never poisoned, because no code panics while holding it.
    let mut shared = THREAD.lock().unwrap_or_else(PoisonError::into_inner);
    let thread = match &mut *shared {
        Some(thread) => thread,
        None => shared.insert(RuntimeThread::start("raft-connection")?),
    };
    Ok(thread.runtime.clone())
}

/// Returns the current runtime if a test has paused its clock. Such a clock jumps ahead whenever the
/// runtime is idle, so it cannot wait for tasks on another thread.
#[must_use]
pub fn paused_runtime() -> Option<Handle> {
    let runtime = Handle::try_current().ok()?;

    // Tokio does not tell, so see whether its clock agrees with the system's.
    let before = std::time::Instant::now();
    let now = tokio::time::Instant::now().into_std();
    let agrees = (before..=std::time::Instant::now()).contains(&now);
    (!agrees).then_some(runtime)
}

/// A custom transport whose function `open` runs in the application's runtime, because it may use
/// the application's pools and tasks.
struct ApplicationTunnels {
    tunnels: Tunnels,
    runtime: Handle,
}

/// Returns a transport that opens its tunnels in this runtime, if there is one.
#[must_use]
pub fn open_in(runtime: Option<Handle>, tunnels: Tunnels) -> Arc<dyn Transport> {
    match runtime {
        Some(runtime) => Arc::new(ApplicationTunnels { tunnels, runtime }),
        None => Arc::new(tunnels),
    }
}

#[async_trait]
impl Transport for ApplicationTunnels {
    async fn open(&self, address: &str) -> Result<Socket, ConnectError> {
        let (tunnels, to) = (self.tunnels.clone(), address.to_owned());
        // Dropping the set cancels the attempt.
        let mut attempt = JoinSet::new();
        attempt.spawn_on(async move { tunnels.open(&to).await }, &self.runtime);

        let joined = attempt.join_next().await.expect("the set has a task");
        joined.unwrap_or_else(|error| {
            Err(ConnectError::Tunnel {
                address: address.to_owned(),
                why: error.to_string(),
            })
        })
    }

    fn uses_tcp(&self) -> bool {
        false
    }

    async fn accept(&self, socket: Socket) -> io::Result<Secured> {
        self.tunnels.accept(socket).await
    }

    async fn connect(&self, socket: Socket, node: Option<u64>) -> io::Result<Secured> {
        self.tunnels.connect(socket, node).await
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[tokio::test]
    async fn tasks_of_other_threads_do_not_wait_behind_a_backlog() {
        let thread = RuntimeThread::start("test").unwrap();
        let backlog = Arc::new(AtomicUsize::new(1000));
        let (release, released) = mpsc::channel();

        // Block the thread with a backlog of its own tasks, until the other tasks are queued too.
        let (counter, (is_blocked, blocked)) = (backlog.clone(), oneshot::channel());
        thread.runtime.spawn(async move {
            for _ in 0..1000 {
                let counter = counter.clone();
                tokio::spawn(async move { counter.fetch_sub(1, Ordering::Relaxed) });
            }
            is_blocked.send(()).unwrap();
            released.recv().unwrap();
        });
        blocked.await.unwrap();

        for _ in 0..100 {
            thread.runtime.spawn(async {});
        }
        let last = thread
            .runtime
            .spawn(async move { backlog.load(Ordering::Relaxed) });
        release.send(()).unwrap();

        let remaining = last.await.unwrap();
        assert!(remaining > 800, "{remaining}");
    }
}
