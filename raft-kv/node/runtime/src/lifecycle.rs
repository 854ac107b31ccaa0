//! The lifecycle of a node, as its handles see it: running, stopping, stopped.
//!
//! A handle sends its commands through a client, which reaches the leader without the node loop. So
//! during a shutdown, this module rejects new commands and waits for those in flight.

use std::sync::Arc;
use std::time::Duration;

use raft_node_client::Client;
use raft_node_protocol::Protocol;
use raft_node_replica::Exit;
use tokio::sync::{RwLock, RwLockReadGuard, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// How long a stopping node waits for the in-flight commands of its handles, and for the cleanup of
/// HTTP requests. The time is long enough for an election.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);

/// The steps of a graceful shutdown, in the order in which the node loop receives them.
pub(crate) enum StopStep {
    /// Fail health checks but keep serving, because in-flight commands may need this node as their
    /// leader.
    Drain,
    /// Reject requests, transfer leadership, and exit.
    ShutDown,
}

/// Tracks a node's in-flight commands, its stop signal and its exit reason. Dropping it stops the
/// node.
pub(crate) struct Lifecycle {
    is_stopping: watch::Sender<bool>,
    /// Each in-flight command holds a read lock, so taking the write lock waits for all of them.
    in_flight_commands: Arc<RwLock<()>>,
    /// The node's exit reason. `None` while the node runs.
    exit: watch::Receiver<Option<Exit>>,
}

impl Lifecycle {
    /// Spawns a task that drives the node's graceful shutdown, and publishes its exit reason.
    pub(crate) fn supervise<P: Protocol>(
        mut node: JoinHandle<Exit>,
        notify_loop: impl Fn(StopStep) + Send + 'static,
        client: Client<P>,
        draining: watch::Sender<bool>,
    ) -> Self {
        let is_stopping = watch::Sender::new(false);
        let in_flight_commands = Arc::new(RwLock::new(()));
        let shutdown = drive_shutdown(
            is_stopping.subscribe(),
            in_flight_commands.clone(),
            draining,
            notify_loop,
        );

        let (exit_sender, exit) = watch::channel(None);
        tokio::spawn(async move {
            let result = tokio::select! {
                result = &mut node => result,
                () = shutdown => node.await,
            };

            // Abort the client and publish the exit reason atomically, so that nothing is sent
            // after the exit, and an aborted request finds the reason.
            exit_sender.send_modify(|exit| {
                client.abort();
                *exit = Some(result.unwrap_or(Exit::RuntimeEnded));
            });
        });

        Self {
            is_stopping,
            in_flight_commands,
            exit,
        }
    }

    /// Registers a command as in flight until the guard is dropped. Returns `None` if the node is
    /// stopping.
    pub(crate) fn begin_command(&self) -> Option<RwLockReadGuard<'_, ()>> {
        // Take the lock first, so that a stop that follows the check still waits for this command.
        let guard = self.in_flight_commands.try_read().ok()?;
        if self.is_stopping() {
            return None;
        }
        Some(guard)
    }

    pub(crate) fn stop(&self) {
        self.is_stopping.send_replace(true);
    }

    pub(crate) fn is_stopping(&self) -> bool {
        *self.is_stopping.borrow()
    }

    /// Returns a channel that becomes true, or closes, when the node is told to stop.
    pub(crate) fn watch_stop(&self) -> watch::Receiver<bool> {
        self.is_stopping.subscribe()
    }

    /// Returns the node's exit reason, or `None` while it runs.
    pub(crate) fn exit(&self) -> Option<Exit> {
        let is_task_gone = self.exit.has_changed().is_err();
        match self.exit.borrow().clone() {
            None if is_task_gone => Some(Exit::RuntimeEnded),
            exit => exit,
        }
    }

    /// Like [`ended`](Self::ended), but the future does not keep the node running.
    pub(crate) fn wait_for_end(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut exit = self.exit.clone();
        async move {
            let _ = exit.wait_for(Option::is_some).await;
        }
    }

    pub(crate) async fn ended(&self) -> Exit {
        let mut exit = self.exit.clone();
        let ended = exit.wait_for(Option::is_some).await;
        let exit = ended.ok().and_then(|exit| exit.clone());
        exit.unwrap_or(Exit::RuntimeEnded)
    }
}

/// Drives a graceful shutdown: waits for the stop signal, and then for the in-flight commands and
/// the receivers of `draining`. Sends the node loop a [`StopStep`] after each wait.
async fn drive_shutdown(
    mut is_stopping: watch::Receiver<bool>,
    commands: Arc<RwLock<()>>,
    draining: watch::Sender<bool>,
    notify_loop: impl Fn(StopStep),
) {
    // Dropping the last handle closes the channel, which also stops the node.
    let _ = is_stopping.wait_for(|is_stopping| *is_stopping).await;
    notify_loop(StopStep::Drain);
    draining.send_replace(true);

    let drained = async { tokio::join!(commands.write(), draining.closed()) };
    let _ = timeout(DRAIN_TIMEOUT, drained).await;
    notify_loop(StopStep::ShutDown);
}
