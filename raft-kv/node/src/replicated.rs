//! Replicates the state of a program: [`State`] describes it, and [`Replicated`] runs it.

mod deterministic;
mod machine;

use std::fmt;
use std::marker::PhantomData;
use std::ops::Deref;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::api::RequestError;
use crate::node::{Changes, Node, NodeConfig, NodeError, NodeHandle, StartError};

pub use deterministic::{assert_convertible, assert_deterministic};
pub use machine::{Machine, OldState, StateError};

/// The state of a program, which is the same on every node. The README has a complete program.
///
/// All nodes apply the same commands in the same order, and must reach the same state. So
/// [`apply`](Self::apply) may use only the state and the command. It must not use a clock, random
/// numbers, or the order of a `HashMap`: use a `BTreeMap`, and put the time into the command.
/// [`assert_deterministic`] tests this.
///
/// The state is in memory, and its encoded form should not exceed 64 MiB. The node encodes it for
/// each snapshot, and does nothing else until that is done. For larger states, implement
/// [`StateMachine`](crate::node::StateMachine).
///
/// # Types
///
/// Commands, outputs and snapshots are encoded with [postcard], which stores no field names. So the
/// types must not use `#[serde(flatten)]`, `#[serde(untagged)]` or `#[serde(skip_serializing_if)]`.
/// A command or an output can have almost 2 MiB.
///
/// # New versions
///
/// Raise [`VERSION`](Self::VERSION) whenever you change one of the types, and follow these rules:
///
/// 1. Add new commands and outputs to the end of their enums, and do not change old ones. The log
///    may still contain them. Say in [`needs`](Self::needs) which version brought each command.
/// 2. Change the state as you like, and let [`convert`](Self::convert) read the old form.
/// 3. Old commands must do the same as before, and have the same outputs. Nodes convert the state
///    at different times, and a node without a snapshot begins with the new default. So the
///    converted state must always be the one that the new program reaches with the same commands.
///    [`assert_convertible`] tests this, with the old type in a module of its own.
///
/// Then restart one node after the other with the new program. New commands wait until all members
/// run it, also learners and members that are down. If one takes longer than its timeout, it fails
/// with [`NodeError::NotDone`]. Until then, nodes with the new program write no snapshots and no
/// backups, because old programs could not read them.
///
/// This version of the program in the README adds transfers between accounts, and counts them:
///
/// ```
/// use raft_kv::{OldState, State, StateError};
/// use serde::{Deserialize, Serialize};
/// use std::collections::BTreeMap;
///
/// #[derive(Default, Serialize, Deserialize)]
/// struct Bank {
///     accounts: BTreeMap<String, i64>,
///     transfers: u64,
/// }
///
/// #[derive(Serialize, Deserialize)]
/// enum Command {
///     Deposit { account: String, amount: i64 },
///     Transfer { from: String, to: String, amount: i64 },
/// }
///
/// impl State for Bank {
///     type Command = Command;
///     type Output = i64;
///     const VERSION: u16 = 2;
///
///     fn apply(&mut self, command: Command) -> i64 {
///         let (account, amount) = match command {
///             Command::Deposit { account, amount } => (account, amount),
///             Command::Transfer { from, to, amount } => {
///                 self.transfers += 1;
///                 *self.accounts.entry(from).or_default() -= amount;
///                 (to, amount)
///             }
///         };
///         let balance = self.accounts.entry(account).or_default();
///         *balance += amount;
///         *balance
///     }
///
///     /// The version that brought each command.
///     fn needs(command: &Command) -> u16 {
///         match command {
///             Command::Deposit { .. } => 1,
///             Command::Transfer { .. } => 2,
///         }
///     }
///
///     /// Reads the state of version 1, which had only the accounts.
///     fn convert(old: &OldState<'_>) -> Result<Self, StateError> {
///         Ok(Self { accounts: old.decode()?, transfers: 0 })
///     }
/// }
/// ```
///
/// [postcard]: https://docs.rs/postcard
pub trait State: Default + Serialize + DeserializeOwned + Send + 'static {
    /// What can be done with the state. Make it an enum, even with one variant: no other type can
    /// get new commands later. It must not contain itself, as in `Box<Command>`: decoding a deeply
    /// nested one would overflow the stack of every node.
    type Command: Serialize + DeserializeOwned + Send;
    /// The result of a command.
    type Output: Serialize + DeserializeOwned + Send;

    /// The version of the types and of `apply`. The first one is 1.
    const VERSION: u16 = 1;

    /// Applies a command. Report an invalid command in the output.
    ///
    /// # Panics
    /// A panic ends every node before this command. The corrected program applies it, so do not
    /// send it again. Correct all nodes in the same way, without a new [`VERSION`](Self::VERSION).
    ///
    /// [`Replicated::apply`] and `ended` return the log entry and the message of the panic. With
    /// `panic = "abort"`, the process ends at once instead, and everything else is the same.
    fn apply(&mut self, command: Self::Command) -> Self::Output;

    /// The first version that knows this command. The default is [`VERSION`](Self::VERSION), so all
    /// commands wait until every member runs the new program.
    fn needs(command: &Self::Command) -> u16 {
        let _ = command;
        Self::VERSION
    }

    /// Converts the state of an older version.
    ///
    /// # Errors
    /// The default cannot convert any state.
    fn convert(old: &OldState<'_>) -> Result<Self, StateError> {
        Err(old.unknown())
    }
}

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
    /// The node logs with [`tracing`] what it waits for. If the future is dropped, the node stops.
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
        let state_type = PhantomData;
        Ok((
            state,
            StateChanges {
                changes,
                state_type,
            },
        ))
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
