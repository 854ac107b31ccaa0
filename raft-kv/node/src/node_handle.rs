//! Runs a node for any [`StateMachine`].

use std::fmt;
use std::marker::PhantomData;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft_node_machine::backup_file::{EncodedState, Summary};
use raft_node_machine::{AnyMachine, StateMachine};
use raft_node_protocol::wire::Encoded;
use raft_node_runtime::{
    AnyService, BackendOf, Changes, Handle, NodeConfig, NodeControl, NodeError, StartError,
};

use crate::Term;
use crate::common_handle_methods::common_methods;

/// A running node. Clones refer to the same node. It stops when the last one is dropped. Before you
/// start a node on the same directory again, call [`stop`](NodeControl::stop), and wait for
/// [`ended`](NodeControl::ended).
///
/// Every node accepts every request. Commands and admin requests go to the leader, and reads are
/// served from the state of this node. Requests are retried until they succeed or their
/// [timeout](Self::timeout) expires, after 10 s by default. Retries are safe: a command is applied
/// at most once.
///
/// [`control`](Self::control) provides administration, such as membership changes.
#[must_use = "the node stops as soon as its last handle is dropped"]
pub struct NodeHandle<M> {
    handle: Handle<AnyService>,
    machine: PhantomData<fn(&M)>,
}

impl<M: StateMachine<Output = Encoded>> NodeHandle<M> {
    /// Starts this node, and waits until the cluster is [ready](Self::ready). If the future is
    /// dropped, the node stops. See [`start_without_waiting`](Self::start_without_waiting) for
    /// `machine`.
    ///
    /// A node whose start was cancelled stops in the background, and holds its directory until
    /// then. For a timeout, use [`start_without_waiting`](Self::start_without_waiting) and
    /// [`ready`](Self::ready) instead, so that you can wait for [`ended`](Self::ended).
    ///
    /// # Errors
    /// The node cannot start, see [`StartError`].
    pub async fn start(config: NodeConfig, machine: M) -> Result<Self, StartError> {
        let node = Self::start_without_waiting(config, machine).await?;
        node.ready().await?;
        Ok(node)
    }

    /// Starts a node that replicates `machine` with the other nodes in `config.cluster`. `machine`
    /// must not have applied anything, because the node applies the whole log to it.
    ///
    /// This returns when the node runs. [`NodeHandle::ready`] waits for the cluster. Must be called
    /// in a tokio runtime with timers. The node has a thread of its own, but ends with that runtime.
    ///
    /// # Errors
    /// The node cannot start, see [`StartError`].
    pub async fn start_without_waiting(config: NodeConfig, machine: M) -> Result<Self, StartError> {
        Ok(Self::from_handle(
            start_type_erased(config, AnyMachine::new(machine)).await?,
        ))
    }
}

type StartFuture = Pin<Box<dyn Future<Output = Result<Handle<AnyService>, StartError>> + Send>>;

/// Starts a node with a type-erased state machine. The function is neither generic nor inlined, so
/// that the node is compiled with this crate, and not again with each application.
#[inline(never)]
fn start_type_erased(config: NodeConfig, machine: AnyMachine) -> StartFuture {
    let application = AnyService::application(machine);
    #[cfg(feature = "http")]
    let application = raft_node_runtime::Application {
        http: Some(Box::new(raft_node_http::serve)),
        ..application
    };
    Box::pin(Handle::start(config, application))
}

impl<M> NodeHandle<M> {
    pub(crate) fn handle(&self) -> &Handle<AnyService> {
        &self.handle
    }

    fn from_handle(handle: Handle<AnyService>) -> Self {
        Self {
            handle,
            machine: PhantomData,
        }
    }
}

impl<M: StateMachine> NodeHandle<M> {
    /// Returns a handle with this timeout for each request, including its retries.
    pub fn timeout(&self, timeout: Duration) -> Self {
        Self::from_handle(self.handle.timeout(timeout))
    }

    /// Returns a handle whose commands reach the log only while this node is the leader in `term`.
    /// They are therefore never applied after a command of a later leader.
    /// [`leadership`](Self::leadership) returns the term.
    ///
    /// If this node is not the leader in `term`, they fail with [`NodeError::NotLeader`]. A request
    /// that is already in the log when the node loses its leadership fails with
    /// [`NodeError::Unknown`].
    pub fn as_leader(&self, term: Term) -> Self {
        Self::from_handle(self.handle.as_leader(term))
    }

    /// Replicates a command and returns the output of the state machine.
    ///
    /// # Errors
    /// See [`NodeError`]. If the future is dropped, the command may still be applied.
    pub async fn propose(&self, command: impl Into<Bytes>) -> Result<Bytes, NodeError> {
        self.propose_for(1, command.into()).await
    }

    /// Like [`propose`](Self::propose), for a command that was introduced in `version`. Waits until
    /// the cluster has switched to that version.
    ///
    /// # Errors
    /// See [`NodeError`].
    pub async fn propose_for(&self, version: u16, command: Bytes) -> Result<Bytes, NodeError> {
        self.handle.propose_for(version, command).await
    }

    /// Reads the state. The read is linearizable: `inspect` sees all commands that were
    /// acknowledged on any node before this call. It runs in the node loop, so it should take less
    /// than a millisecond.
    ///
    /// # Errors
    /// See [`NodeError`].
    ///
    /// # Panics
    /// If `inspect` panics. The node continues.
    pub async fn read<T, F>(&self, inspect: F) -> Result<T, NodeError>
    where
        T: Send + 'static,
        F: FnOnce(&M) -> T + Send + 'static,
    {
        self.handle
            .read(|backend| inspect(downcast_machine(backend)))
            .await
    }

    /// Reads this node's local state, which may be stale. This contacts no other node, so it also
    /// works without a leader. After a start, it waits until the node has applied its log, and has
    /// caught up with the leader if there is one. It fails on a removed or outvoted node.
    ///
    /// On a follower, even a command that this handle has just completed may be missing.
    ///
    /// # Errors
    /// See [`NodeError`].
    ///
    /// # Panics
    /// If `inspect` panics. The node continues.
    pub async fn read_local<T, F>(&self, inspect: F) -> Result<T, NodeError>
    where
        T: Send + 'static,
        F: FnOnce(&M) -> T + Send + 'static,
    {
        self.handle
            .read_replayed(|backend| inspect(downcast_machine(backend)))
            .await
    }

    /// Waits until the state of this node meets a condition. `condition` runs like a
    /// [`read`](Self::read), and again whenever the node has applied commands. It may miss a state
    /// that lasts only for a moment. Checks pause for 1 ms for every ten waiters on this node.
    ///
    /// # Errors
    /// [`NodeError::ConditionNotMet`] if the [timeout](Self::timeout) expires. Use
    /// `timeout(Duration::MAX)` to wait forever. Other errors are the same as for
    /// [`read`](Self::read), which needs a quorum.
    ///
    /// # Panics
    /// If `condition` panics. The node continues.
    pub async fn wait_until(
        &self,
        condition: impl Fn(&M) -> bool + Send + Sync + 'static,
    ) -> Result<(), NodeError> {
        let condition = Arc::new(condition);
        let check = |freshness| {
            let condition = condition.clone();
            self.handle.read_with(freshness, move |backend| {
                condition(downcast_machine(backend))
            })
        };
        self.handle.wait_until(check).await
    }

    /// Reads the state of this node like [`read`](Self::read), and returns it with all commands
    /// that this node applies afterwards. Use it to react to changes, or keep a view of the state
    /// up to date.
    ///
    /// During an outage, this call waits until the node reaches a quorum again. Only a handle from
    /// [`timeout`](Self::timeout) limits that wait.
    ///
    /// # Errors
    /// The node has stopped, was removed or was outvoted, or the timeout has expired.
    ///
    /// # Panics
    /// If `inspect` panics. The node continues.
    pub async fn follow<T, F>(&self, inspect: F) -> Result<(T, Changes), NodeError>
    where
        T: Send + 'static,
        F: FnOnce(&M) -> T + Send + 'static,
    {
        self.handle
            .follow(|backend| inspect(downcast_machine(backend)))
            .await
    }

    /// Saves a backup of the state to a new file. It contains all commands that were acknowledged
    /// before this call. [`restore`](crate::restore) creates a new cluster from it.
    ///
    /// # Errors
    /// See [`NodeError`]. No file is created on failure.
    pub async fn backup(&self, file: impl AsRef<Path>) -> Result<Summary, NodeError> {
        self.handle.backup_as::<EncodedState>(file).await
    }

    common_methods!();
}

fn downcast_machine<M: StateMachine>(backend: &BackendOf<AnyService>) -> &M {
    backend
        .machine
        .downcast_ref()
        .expect("the node runs an `M`")
}

impl<M> Clone for NodeHandle<M> {
    fn clone(&self) -> Self {
        Self::from_handle(self.handle.clone())
    }
}

impl<M: StateMachine> AsRef<NodeControl> for NodeHandle<M> {
    fn as_ref(&self) -> &NodeControl {
        self.control()
    }
}

impl<M> fmt::Debug for NodeHandle<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeHandle")
            .field("local_addr", &self.handle.control().local_addr())
            .finish_non_exhaustive()
    }
}
