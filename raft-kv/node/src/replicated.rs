//! [`Replicated`]: runs an application's [`State`] on a node.

use std::fmt;
use std::future::poll_fn;
use std::marker::PhantomData;
use std::path::Path;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_core::Stream;
use raft_node_runtime::{AnyService, Handle};

use crate::common_handle_methods::common_methods;
use crate::{
    Changes, ChangesEnd, Machine, NodeConfig, NodeControl, NodeError, NodeHandle, RequestError,
    StartError, State, Summary, Term,
};

/// A replicated state, on one of the nodes of its cluster. Clones refer to the same node, which
/// stops when the last one is dropped.
///
/// [`control`](Self::control) provides administration, such as membership changes.
#[must_use = "the node stops as soon as its last handle is dropped"]
pub struct Replicated<T: State>(NodeHandle<Machine<T>>);

impl<T: State> Replicated<T> {
    /// Starts this node, and waits until the cluster is ready. For a new cluster, that is when all
    /// nodes in [`NodeConfig::cluster`] have been started and have elected a leader. With
    /// [`NodeConfig::joining`], it is when the node was added.
    ///
    /// The node logs with `tracing` what it waits for. If the future is dropped, the node stops.
    ///
    /// A node whose start was cancelled stops in the background, and holds its directory until
    /// then. For a timeout, use [`start_without_waiting`](Self::start_without_waiting) and
    /// [`ready`](Self::ready) instead, so that you can wait for [`ended`](Self::ended).
    ///
    /// # Errors
    /// The node cannot start, see [`StartError`].
    pub async fn start(config: NodeConfig) -> Result<Self, StartError> {
        let node = Self::start_without_waiting(config).await?;
        node.ready().await?;
        Ok(node)
    }

    /// Starts this node, and returns when it runs, even without a quorum. Then
    /// [`read_local`](Self::read_local) shows what the node knows to be committed. That may lack
    /// the last commands, especially after a crash. [`ready`](Self::ready) waits for the cluster.
    ///
    /// # Errors
    /// The node cannot start, see [`StartError`].
    pub async fn start_without_waiting(config: NodeConfig) -> Result<Self, StartError> {
        let machine = Machine::default();
        machine.verify()?;

        let node = NodeHandle::start_without_waiting(config, machine).await?;
        Ok(Self(node))
    }

    /// Applies a command on all nodes, exactly once, and returns its output. Every node accepts
    /// commands.
    ///
    /// # Errors
    /// See [`NodeError`]. If the future is dropped, the command may still be applied.
    pub async fn apply(&self, command: T::Command) -> Result<T::Output, NodeError> {
        let encoded = Machine::<T>::encode_command(&command)
            .map_err(|error| NodeError::Rejected(RequestError::Invalid(error.to_string())))?;

        let version = T::needs(&command);
        let output = match self.0.propose_for(version, encoded).await {
            Err(NodeError::NotApplied(reason))
                if version > self.watch_cluster().borrow().version.max(1) =>
            {
                let hint = "if the old version knows this command, say so in `State::needs`";
                return Err(NodeError::NotApplied(format!("{reason}; {hint}")));
            }
            output => output?,
        };

        Machine::<T>::decode_output(&output)
            .map_err(|error| NodeError::Unknown(format!("the command was applied, but {error}")))
    }

    /// Reads the state on this node. The read is linearizable: `inspect` sees all commands that
    /// were acknowledged on any node before this call. It runs in the node loop, so it should take
    /// less than a millisecond.
    ///
    /// # Errors
    /// See [`NodeError`].
    ///
    /// # Panics
    /// If `inspect` panics. The node continues.
    pub async fn read<R, L>(&self, inspect: L) -> Result<R, NodeError>
    where
        R: Send + 'static,
        L: FnOnce(&T) -> R + Send + 'static,
    {
        self.0.read(move |machine| inspect(machine.state())).await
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
    pub async fn read_local<R, L>(&self, inspect: L) -> Result<R, NodeError>
    where
        R: Send + 'static,
        L: FnOnce(&T) -> R + Send + 'static,
    {
        self.0
            .read_local(move |machine| inspect(machine.state()))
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
        condition: impl Fn(&T) -> bool + Send + Sync + 'static,
    ) -> Result<(), NodeError> {
        self.0
            .wait_until(move |machine| condition(machine.state()))
            .await
    }

    /// Reads the state like [`read`](Self::read), and returns it with all commands that this node
    /// applies afterwards. Use it to react to changes, or keep a view of the state up to date.
    ///
    /// During an outage, this call waits until the node reaches a quorum again. Only a handle from
    /// [`timeout`](Self::timeout) limits that wait.
    ///
    /// # Errors
    /// The node has stopped, was removed or was outvoted, or the timeout has expired.
    ///
    /// # Panics
    /// If `inspect` panics. The node continues.
    pub async fn follow<R, L>(&self, inspect: L) -> Result<(R, StateChanges<T>), NodeError>
    where
        R: Send + 'static,
        L: FnOnce(&T) -> R + Send + 'static,
    {
        let following = self.0.follow(move |machine| inspect(machine.state()));
        let (state, changes) = following.await?;
        let changes = StateChanges {
            changes: Ok(changes),
            state_type: PhantomData,
        };
        Ok((state, changes))
    }

    /// Returns a handle with this timeout for each request, including its retries. The default is
    /// 10 s.
    pub fn timeout(&self, timeout: Duration) -> Self {
        Self(self.0.timeout(timeout))
    }

    /// Returns a handle whose commands reach the log only while this node is the leader in `term`.
    /// They are therefore never applied after a command of a later leader.
    /// [`leadership`](Self::leadership) returns the term.
    ///
    /// If this node is not the leader in `term`, they fail with [`NodeError::NotLeader`]. A request
    /// that is already in the log when the node loses its leadership fails with
    /// [`NodeError::Unknown`].
    pub fn as_leader(&self, term: Term) -> Self {
        Self(self.0.as_leader(term))
    }

    /// Saves a backup of the state to a new file. It contains all commands that were acknowledged
    /// before this call. [`restore`](crate::restore) creates a new cluster from it.
    ///
    /// # Errors
    /// See [`NodeError`]. No file is created on failure.
    pub async fn backup(&self, file: impl AsRef<Path>) -> Result<Summary, NodeError> {
        self.0.backup(file).await
    }

    common_methods!();

    fn handle(&self) -> &Handle<AnyService> {
        self.0.handle()
    }
}

/// The commands that a node applies after [`Replicated::follow`], with their outputs.
///
/// The stream never skips a command. It ends instead, and [`end_reason`](Self::end_reason) says why.
/// If only the state matters, [`Replicated::wait_until`] is simpler.
#[must_use = "it reports nothing unless it is kept and awaited"]
pub struct StateChanges<T> {
    /// The encoded commands and outputs, until the stream has ended.
    changes: Result<Changes, ChangesEnd>,
    state_type: PhantomData<fn(&T)>,
}

impl<T: State> StateChanges<T> {
    /// Waits for the next command. None at the end of the stream. If the future is dropped, no
    /// command is lost.
    pub async fn next(&mut self) -> Option<(T::Command, T::Output)> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }

    /// Why the stream has ended. `None` until it has returned its end.
    #[must_use]
    pub fn end_reason(&self) -> Option<ChangesEnd> {
        self.changes.as_ref().err().copied()
    }
}

impl<T: State> Stream for StateChanges<T> {
    type Item = (T::Command, T::Output);

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        while let Ok(changes) = &mut self.changes {
            let Some(change) = ready!(Pin::new(&mut *changes).poll_next(context)) else {
                self.changes = Err(changes.end_reason().expect("the stream has ended"));
                break;
            };

            // Skip the command that upgrades the cluster version. It has no output for the
            // application.
            let Some(command) = Machine::<T>::decode_command(&change.command) else {
                continue;
            };
            match Machine::<T>::decode_output(&change.output) {
                Ok(output) => return Poll::Ready(Some((command, output))),
                Err(_) => self.changes = Err(ChangesEnd::UndecodableOutput),
            }
        }
        Poll::Ready(None)
    }
}

impl<T> fmt::Debug for StateChanges<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StateChanges").finish_non_exhaustive()
    }
}

impl<T: State> Clone for Replicated<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T: State> AsRef<NodeControl> for Replicated<T> {
    fn as_ref(&self) -> &NodeControl {
        self.control()
    }
}

impl<T: State> fmt::Debug for Replicated<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Replicated").field(&self.0).finish()
    }
}
