//! The phases of a node, as its handles see them: it runs, it stops, it has ended.
//!
//! The commands of a handle go through a client, which reaches the leader without the node loop. So
//! the loop cannot refuse them, or wait for them. This module does both.

use std::sync::Arc;
use std::time::Duration;

use raft_node_client::Client;
use raft_node_protocol::Protocol;
use raft_node_replica::Exit;
use tokio::sync::{RwLock, RwLockReadGuard, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// How long a node that stops waits for the open commands of its handles, and for the cleanup of
/// HTTP requests. That is enough for an election.
const DRAIN_MAX: Duration = Duration::from_secs(3);

/// What the loop of a node that stops is told, in this order.
pub(crate) enum StopStep {
    /// Fail health checks, but go on working: the open commands may need this node as their leader.
    Drain,
    /// Refuse requests, transfer leadership, and end.
    ShutDown,
}

/// Dropping this stops the node.
pub(crate) struct Lifecycle {
    is_stopping: watch::Sender<bool>,
    /// Each open command holds a read lock.
    commands: Arc<RwLock<()>>,
    /// None until the end.
    exit: watch::Receiver<Option<Exit>>,
}

impl Lifecycle {
    /// Supervises the task of a node.
    pub(crate) fn supervise<P: Protocol>(
        mut node: JoinHandle<Exit>,
        tell_loop: impl Fn(StopStep) + Send + 'static,
        client: Client<P>,
        draining: watch::Sender<bool>,
    ) -> Self {
        let is_stopping = watch::Sender::new(false);
        let commands = Arc::new(RwLock::new(()));
        let stopped = stop_loop(
            is_stopping.subscribe(),
            commands.clone(),
            draining,
            tell_loop,
        );

        let (ended, exit) = watch::channel(None);
        tokio::spawn(async move {
            let result = tokio::select! {
                result = &mut node => result,
                () = stopped => node.await,
            };

            // In one step: nothing is sent after the end, and an aborted request finds the reason.
            ended.send_modify(|exit| {
                client.abort();
                *exit = Some(result.unwrap_or(Exit::RuntimeEnded));
            });
        });

        Self {
            is_stopping,
            commands,
            exit,
        }
    }

    /// Registers a command as open, until the guard is dropped. None if the node stops.
    pub(crate) fn begin_command(&self) -> Option<RwLockReadGuard<'_, ()>> {
        // The lock comes first, so that a stop after the check waits for this command.
        let open = self.commands.try_read().ok()?;
        if self.is_stopping() {
            return None;
        }
        Some(open)
    }

    pub(crate) fn stop(&self) {
        self.is_stopping.send_replace(true);
    }

    pub(crate) fn is_stopping(&self) -> bool {
        *self.is_stopping.borrow()
    }

    /// Becomes true, or closes, when the node is told to stop.
    pub(crate) fn watch_stop(&self) -> watch::Receiver<bool> {
        self.is_stopping.subscribe()
    }

    /// Why the node has ended, if it has.
    pub(crate) fn exit(&self) -> Option<Exit> {
        let is_task_gone = self.exit.has_changed().is_err();
        match self.exit.borrow().clone() {
            None if is_task_gone => Some(Exit::RuntimeEnded),
            exit => exit,
        }
    }

    pub(crate) async fn ended(&self) -> Exit {
        let mut exit = self.exit.clone();
        let ended = exit.wait_for(Option::is_some).await;
        let exit = ended.ok().and_then(|exit| exit.clone());
        exit.unwrap_or(Exit::RuntimeEnded)
    }
}

/// Waits until the node is told to stop, and then for the open commands and the receivers of
/// `draining`. Tells the loop of both steps.
async fn stop_loop(
    mut is_stopping: watch::Receiver<bool>,
    commands: Arc<RwLock<()>>,
    draining: watch::Sender<bool>,
    tell_loop: impl Fn(StopStep),
) {
    // The channel closes with the last handle.
    let _ = is_stopping.wait_for(|is_stopping| *is_stopping).await;
    tell_loop(StopStep::Drain);
    draining.send_replace(true);

    let drained = async { tokio::join!(commands.write(), draining.closed()) };
    let _ = timeout(DRAIN_MAX, drained).await;
    tell_loop(StopStep::ShutDown);
}
