//! Runs the [`State`] of a program on a node.

use std::fmt;
use std::marker::PhantomData;
use std::ops::Deref;
use std::time::Duration;

use crate::{
    Changes, Machine, Node, NodeConfig, NodeError, NodeHandle, RequestError, StartError, State,
};

/// A replicated state, on one of the nodes of its cluster. Clones refer to the same node, which
/// stops when the last one is dropped.
///
/// It has all methods of [`NodeHandle`] too, for members, backups and the end of the node.
pub struct Replicated<T: State>(NodeHandle<Machine<T>>);

impl<T: State> Replicated<T> {
    /// Starts this node, and waits until the cluster is ready. For a new cluster, that is when all
    /// nodes in [`NodeConfig::cluster`] have been started and have elected a leader. With
    /// [`NodeConfig::joining`], it is when the node was added.
    ///
    /// The node logs with `tracing` what it waits for. If the future is dropped, the node stops.
    ///
    /// # Errors
    /// The node cannot start, see [`StartError`].
    pub async fn start(config: NodeConfig) -> Result<Self, StartError> {
        let node = Node::start(config, Machine::default()).await?;
        node.ready().await?;
        Ok(Self(node))
    }

    /// Applies a command on all nodes, exactly once, and returns its output. Every node accepts
    /// commands.
    ///
    /// # Errors
    /// See [`NodeError`]. If the future is dropped, the command may still be applied.
    pub async fn apply(&self, command: T::Command) -> Result<T::Output, NodeError> {
        let encoded = Machine::<T>::encode_command(&command)
            .map_err(|error| NodeError::Refused(RequestError::Invalid(error.to_string())))?;

        let version = T::needs(&command);
        let output = self.0.propose_for(version, encoded).await?;
        Machine::<T>::decode_output(&output)
            .map_err(|error| NodeError::Unknown(format!("the command was applied, but {error}")))
    }

    /// Reads the state on this node. `look` sees all commands that were acknowledged on any node
    /// before this call. It runs in the node loop, so it should take less than a millisecond.
    ///
    /// # Errors
    /// See [`NodeError`].
    ///
    /// # Panics
    /// If `look` panics. The node continues.
    pub async fn read<R, L>(&self, look: L) -> Result<R, NodeError>
    where
        R: Send + 'static,
        L: FnOnce(&T) -> R + Send + 'static,
    {
        self.0.read(move |machine| look(machine.state())).await
    }

    /// Reads the state that this node has now. It may lack the newest commands. This asks no other
    /// node, so it also works without a leader. After a start, it waits until the node has applied
    /// its log, and has caught up with the leader if there is one. It fails on a removed node.
    ///
    /// # Errors
    /// See [`NodeError`].
    ///
    /// # Panics
    /// If `look` panics. The node continues.
    pub async fn read_local<R, L>(&self, look: L) -> Result<R, NodeError>
    where
        R: Send + 'static,
        L: FnOnce(&T) -> R + Send + 'static,
    {
        self.0
            .read_local(move |machine| look(machine.state()))
            .await
    }

    /// Reads the state like [`read`](Self::read), and returns it with all commands that this node
    /// applies afterwards. So a program can react to changes, or keep a view of the state up to
    /// date.
    ///
    /// # Errors
    /// See [`NodeError`].
    ///
    /// # Panics
    /// If `look` panics. The node continues.
    pub async fn follow<R, L>(&self, look: L) -> Result<(R, StateChanges<T>), NodeError>
    where
        R: Send + 'static,
        L: FnOnce(&T) -> R + Send + 'static,
    {
        let looked = self.0.follow(move |machine| look(machine.state()));
        let (state, changes) = looked.await?;
        let changes = StateChanges {
            changes,
            state_type: PhantomData,
        };
        Ok((state, changes))
    }

    /// Returns a handle whose requests may take this long, all attempts together. The default is
    /// 10 s.
    #[must_use]
    pub fn timeout(&self, timeout: Duration) -> Self {
        Self(self.0.timeout(timeout))
    }
}

/// The commands that a node applies after a read, see [`Replicated::follow`].
#[derive(Debug)]
pub struct StateChanges<T> {
    changes: Changes,
    state_type: PhantomData<fn(&T)>,
}

impl<T: State> StateChanges<T> {
    /// Waits for the next command, and returns it with its output. Returns none if there may be a
    /// gap: the caller took too long for the last 256 commands, a snapshot has replaced the state,
    /// or the node has stopped or was removed. Then call [`Replicated::follow`] again.
    pub async fn next(&mut self) -> Option<(T::Command, T::Output)> {
        loop {
            let change = self.changes.next().await?;
            // Raising the version is a command without an output for the program.
            if let Some(command) = Machine::<T>::decode_command(&change.command) {
                return Some((command, Machine::<T>::decode_output(&change.output).ok()?));
            }
        }
    }
}

impl<T: State> Clone for Replicated<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T: State> Deref for Replicated<T> {
    type Target = NodeHandle<Machine<T>>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl<T: State> fmt::Debug for Replicated<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Replicated").field(&self.0).finish()
    }
}
