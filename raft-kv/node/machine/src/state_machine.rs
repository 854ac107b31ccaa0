//! The trait for replicated state machines.

use std::any::Any;
use std::{fmt, io};

use bytes::Bytes;
use raft_core::{LogId, Term};

use crate::Store;
use crate::release::Release;
use crate::snapshot::Form;
use crate::wire::Encoded;

/// A deterministic state machine. All nodes apply the same commands in the same order, and must
/// reach the same state. So [`apply`](Self::apply) may depend only on the command and the state. It
/// must not use a clock, random numbers, the order of a hash map, or the settings of the node.
///
/// The state is in memory. From time to time, the node writes it to a snapshot and compacts the
/// log. After a restart, the node restores the snapshot into a new state machine and applies the
/// entries after it.
///
/// Most programs implement `raft_kv::State` instead, which needs no code for encodings,
/// snapshots and versions.
pub trait StateMachine: Any + Send {
    /// The result of a command, for the caller who proposed it. In a node it is [`Encoded`],
    /// because the node sends it and keeps it for retries. The simulator accepts any type.
    type Output: Send + 'static;

    /// Checks a command before the leader writes it to the log. Reject what [`apply`](Self::apply)
    /// cannot decode, because a node that cannot apply an entry has to stop. The default accepts
    /// everything.
    ///
    /// # Errors
    /// What is wrong with the command, in words.
    fn validate(command: &[u8]) -> Result<(), String>
    where
        Self: Sized,
    {
        let _ = command;
        Ok(())
    }

    /// Applies a committed command. `at` is its log entry. The indexes increase, with gaps for
    /// entries that contain no command.
    ///
    /// # Errors
    /// Return an [`ApplyError`] if this node cannot apply the command, for example because a newer
    /// version wrote it. The node then stops *before* the command, because skipping it would make
    /// this replica differ from the others forever. An invalid command is not such an error. Report
    /// it in the [`Output`](Self::Output), which is the same on every node.
    ///
    /// # Panics
    /// A panic ends the node too, before the command. `raft_kv::node::Exit` names the entry. If the
    /// program is built with `panic = "abort"`, a panic ends the process at once.
    fn apply(&mut self, at: LogId, command: &Bytes) -> Result<Self::Output, ApplyError>;

    /// Like [`apply`](Self::apply), for a command that a user has sent. `user` is the name in the
    /// certificate or token, and empty on a cluster without TLS. Implement this if the result
    /// depends on the user. The default ignores the name.
    ///
    /// # Errors
    /// See [`apply`](Self::apply).
    fn apply_for(
        &mut self,
        at: LogId,
        user: &[u8],
        command: &Bytes,
    ) -> Result<Self::Output, ApplyError> {
        let _ = user;
        self.apply(at, command)
    }

    /// Whether this user may have a session, or with `compares`, let all replicas hash their
    /// states. The default allows everything.
    fn admits(&self, user: &[u8], compares: bool) -> bool {
        let _ = (user, compares);
        true
    }

    /// Whether only users with a name may send commands. The default is no.
    fn needs_users(&self) -> bool {
        false
    }

    /// Announces the commands that are applied next, in this order. Implement this to make
    /// [`apply`](Self::apply) faster, for example by loading the data of all commands at once. It
    /// must not change the state. The default does nothing.
    fn prefetch(&self, commands: &mut dyn Iterator<Item = &[u8]>) {
        let _ = commands;
    }

    /// Called instead of [`apply`](Self::apply) for an entry that contains no command. Implement
    /// this if the state machine keeps track of the applied index. The default does nothing.
    fn skip(&mut self, at: LogId) {
        let _ = at;
    }

    /// The name of the program, and the newest version of commands and state that it
    /// [supports](Release::version_max). Nodes tell it to each other when they connect. The default
    /// is version 1, for state machines that never change.
    fn release(&self) -> Release {
        Release::default()
    }

    /// The version in force. It is part of the state, so it is the same on every node. Commands
    /// that need a later version must not be proposed, and [`apply`](Self::apply) must return an
    /// error for them.
    fn version(&self) -> u16 {
        1
    }

    /// The command that raises the version in force to `version`. The leader proposes it when all
    /// members support that version. None if that version is in force already. The default returns
    /// none, so the version never changes.
    fn upgrade_command(&self, version: u16) -> Option<Bytes> {
        let _ = version;
        None
    }

    /// Advances the time by `elapsed_ms` milliseconds of this node's clock, and returns commands
    /// for the leader to propose. `leading` is this node's term if it is the leader and has applied
    /// an entry of its term, so that it has applied all entries of earlier leaders. Time in which
    /// the node takes no requests, as in a pause of its process, hardly counts.
    ///
    /// This is how something can expire by the leader's clock, but at the same log entry on all
    /// nodes. A returned command may never be applied, and its output is discarded.
    /// [`apply`](Self::apply) must not depend on anything that this function remembers. The default
    /// does nothing.
    fn tick(&mut self, leading: Option<Term>, elapsed_ms: u32) -> Vec<Bytes> {
        let _ = (leading, elapsed_ms);
        Vec::new()
    }

    /// A hash of the state that is cheap to compute, to compare replicas. The default is 0, for
    /// none. Then the replicas hash their [snapshots](Self::snapshot) when somebody compares them.
    fn state_hash(&self) -> u64 {
        0
    }

    /// Returns the current state, for another thread to write while this one applies further
    /// commands. The node does nothing else until this returns, so clone only what is cheap to
    /// clone, and share the rest with an [`Arc`](std::sync::Arc).
    ///
    /// The written bytes must depend only on the state. Then the next leader can continue a
    /// snapshot transfer that another one began.
    fn snapshot(&self) -> StateSnapshot;

    /// Returns a new state machine with the same settings, which has applied nothing. The node
    /// [restores](Self::restore) a snapshot into it while the current one still answers reads.
    fn empty(&self) -> Self
    where
        Self: Sized;

    /// Reads the state that a [`StateSnapshot`] wrote after the entry `at`. Only called on a state
    /// machine that has applied nothing. It must read exactly the bytes that were written.
    ///
    /// # Errors
    /// An error of the reader, which verifies the data, or invalid content. The node then stops. It
    /// never continues with a part of the state.
    fn restore(&mut self, at: LogId, from: &mut dyn io::Read) -> io::Result<()>;

    /// A number that tells the snapshots of this program from those of others. The default is 0.
    fn snapshot_tag(&self) -> u8 {
        0
    }
}

/// A state machine of any type. A node runs this, so that its code is compiled only once.
pub type AnyStateMachine = dyn StateMachine<Output = Encoded>;

impl AnyStateMachine {
    /// The state machine, if it has this type.
    pub fn downcast_ref<M: StateMachine>(&self) -> Option<&M> {
        (self as &dyn Any).downcast_ref()
    }
}

type Write = dyn FnOnce(&mut dyn io::Write) -> io::Result<()> + Send;

/// The state at one moment, to be written to a snapshot by another thread.
pub struct StateSnapshot {
    /// Writes everything before the store, or everything if there is none.
    write: Box<Write>,
    store: Option<Box<Store>>,
}

impl StateSnapshot {
    /// Creates it from a function that writes the state. If the function returns an error, the node
    /// logs it and takes another snapshot later.
    pub fn new(write: impl FnOnce(&mut dyn io::Write) -> io::Result<()> + Send + 'static) -> Self {
        let write = Box::new(write);
        let store = None;
        Self { write, store }
    }

    pub(crate) fn of_store(store: Store) -> Self {
        let write = Box::new(|_: &mut dyn io::Write| Ok(()));
        let store = Some(Box::new(store));
        Self { write, store }
    }

    /// Lets a function write its part before this state.
    pub(crate) fn after(
        self,
        first: impl FnOnce(&mut dyn io::Write) -> io::Result<()> + Send + 'static,
    ) -> Self {
        let Self { write, store } = self;
        let both = Self::new(|out| first(out).and_then(|()| write(out)));
        Self { store, ..both }
    }

    /// The key-value store, if this is its state.
    #[doc(hidden)]
    pub fn store(&self) -> Option<&Store> {
        self.store.as_deref()
    }

    /// Writes the state.
    ///
    /// # Errors
    /// An error of the writer or of the state machine.
    pub fn write_to(self, out: &mut dyn io::Write) -> io::Result<()> {
        self.write_as(Form::Whole, out)
    }

    /// Like [`write_to`](Self::write_to), but a store leaves out the keys that it has had since
    /// this revision. Restoring needs [`Store::supply_base`] then.
    #[doc(hidden)]
    pub fn write_incremental_to(self, base: u64, out: &mut dyn io::Write) -> io::Result<()> {
        self.write_as(Form::Incremental(base), out)
    }

    /// Writes what comes before the store, and returns the store if there is one.
    #[doc(hidden)]
    pub fn write_before_store(self, out: &mut dyn io::Write) -> io::Result<Option<Box<Store>>> {
        (self.write)(out)?;
        Ok(self.store)
    }

    fn write_as(self, form: Form, out: &mut dyn io::Write) -> io::Result<()> {
        let store = self.write_before_store(out)?;
        store.map_or(Ok(()), |store| store.write_as(form, out))
    }
}

impl fmt::Debug for StateSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StateSnapshot").finish_non_exhaustive()
    }
}

/// Why a state machine cannot apply a command. The node stops with this error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ApplyError(pub String);
