//! The trait for replicated state machines.

use std::any::Any;
use std::{fmt, io};

use bytes::Bytes;
use raft_core::{LogId, Term};
use raft_node_protocol::release::{FormatVersions, Release};

/// A deterministic state machine. All nodes apply the same commands in the same order, and must
/// reach the same state. So [`apply`](Self::apply) may depend only on the command and the state. It
/// must not use a clock, random numbers, the order of a hash map, or the settings of the node.
///
/// The state is in memory. From time to time, the node writes it to a snapshot and compacts the
/// log. After a restart, the node restores the snapshot into a new state machine and applies the
/// entries after it. So a state machine that keeps its state in files would apply them twice. It
/// has to implement `raft_node::database::Database` instead, as does one with slow commands.
///
/// Most programs implement [`State`](crate::State) instead, which needs no code for encodings,
/// snapshots and versions.
pub trait StateMachine: Any + Send {
    /// The result of a command, for the caller who proposed it. In a node it is
    /// [`Encoded`](raft_node_protocol::wire::Encoded), because the node sends it and keeps it for
    /// retries. The simulator accepts any type.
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
    /// A panic ends the node too, before the command. `raft_node::Exit` names the entry. If the
    /// program is built with `panic = "abort"`, a panic ends the process at once.
    fn apply(&mut self, at: LogId, command: &Bytes) -> Result<Self::Output, ApplyError>;

    /// Called instead of [`apply`](Self::apply) for an entry that contains no command, such as a
    /// change of the membership. The default does nothing.
    ///
    /// The indexes may still have gaps. Neither function is called for an entry that the client
    /// sessions handle alone, such as the retry of an applied command.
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

    /// Both versions in force. Only [`Sessions`](crate::Sessions) keeps the toolkit version, so
    /// any other state machine has no toolkit version to raise.
    #[doc(hidden)]
    fn format_versions(&self) -> FormatVersions {
        FormatVersions {
            cluster: self.version(),
            toolkit: FormatVersions::FIRST.toolkit,
        }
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

    /// A hash of the state that is cheap to compute. Members compare it all the time. The default
    /// is none. Then they compare [`content_hash`](Self::content_hash) regularly.
    fn state_hash(&self) -> Option<u64> {
        None
    }

    /// A hash of the state that may take long. Another thread calls this, on a copy that it has
    /// restored from a snapshot. With the default, members compare the bytes of their snapshots.
    fn content_hash(&self) -> Option<u64> {
        None
    }

    /// A hash of the output of the last command. With the default, members compare its bytes, and
    /// so does a node that replays its log after a restart.
    ///
    /// Implement it if equal outputs can have different bytes, also between versions. Snapshots
    /// contain recent outputs, so implement one of the two hashes of the state as well.
    fn output_hash(&self) -> Option<u64> {
        None
    }

    /// Members compare their outputs and states only if this number is equal. The default is the
    /// newest version that the program supports.
    fn hash_format(&self) -> u64 {
        self.release().version_max.into()
    }

    /// A hash for each part of the output's type. A replay compares its outputs with those of the
    /// previous build only if no part is gone. By default, it always compares them.
    #[doc(hidden)]
    fn output_shape(&self) -> Vec<u64> {
        Vec::new()
    }

    /// Whether a restore could change what this state machine shares with another one.
    #[doc(hidden)]
    fn may_share_state(&self) -> bool {
        true
    }

    /// Passes the toolkit version in force, on which the encoding of a `State` depends.
    #[doc(hidden)]
    fn set_toolkit_version(&mut self, version: u8) {
        let _ = version;
    }

    /// Whether the node should take no snapshot before the next version is in force, because
    /// members with an older program could not read it. Backups do not wait. The default is for a
    /// state machine that writes its snapshots in the version in force.
    fn defers_snapshots(&self) -> bool {
        false
    }

    /// Returns the current state, for another thread to write while this one applies further
    /// commands. The node does nothing else until this returns, so clone only what is cheap to
    /// clone, and share the rest with an [`Arc`](std::sync::Arc).
    ///
    /// The written bytes must depend only on the state. Then the next leader can continue a
    /// snapshot transfer that another one began.
    ///
    /// The node [restores](Self::restore) the bytes, before it compacts its log or completes a
    /// backup, and to compare members. So there must be memory for a second state.
    fn snapshot(&self) -> StateSnapshot;

    /// Returns a new state machine with the same settings, which has applied nothing. The node
    /// [restores](Self::restore) a snapshot into it while the current one still answers reads.
    ///
    /// It must share no state with `self`, because the node also restores copies that it only
    /// checks. The node refuses to restore into a state machine that is not empty. To share the
    /// state with your application, use [`activate`](Self::activate).
    fn empty(&self) -> Self
    where
        Self: Sized;

    /// Called once when this state machine becomes the live one, before it applies a command: at
    /// the start of the node, and whenever a restored snapshot replaces the state. It is never
    /// called on a copy that the node only checks.
    ///
    /// Publish the state to the rest of your application here. The node does nothing else until
    /// this returns. The default does nothing.
    fn activate(&mut self) {}

    /// Reads the state that a [`StateSnapshot`] wrote after the entry `at`. Only called on a state
    /// machine that has applied nothing. It must read exactly the bytes that were written.
    ///
    /// The node also restores copies that it only checks. So this must change nothing but `self`.
    /// Return the errors of the reader: such a copy ends early after a full disk or a cancelled backup.
    ///
    /// # Errors
    /// An error of the reader, which verifies the data, or invalid content. The node then stops. It
    /// never continues with a part of the state.
    fn restore(&mut self, at: LogId, from: &mut dyn io::Read) -> io::Result<()>;
}

type Write = dyn FnOnce(&mut dyn io::Write) -> io::Result<()> + Send;

/// The state at one moment, to be written to a snapshot by another thread.
pub struct StateSnapshot {
    write: Box<Write>,
    /// Whether writing it fails unless the state could be restored.
    pub(crate) verifies_itself: bool,
}

impl StateSnapshot {
    /// Creates it from a function that writes the state. If the function returns an error, the node
    /// logs it and takes another snapshot later.
    pub fn new(write: impl FnOnce(&mut dyn io::Write) -> io::Result<()> + Send + 'static) -> Self {
        Self {
            write: Box::new(write),
            verifies_itself: false,
        }
    }

    /// Writes the state.
    ///
    /// # Errors
    /// An error of the writer or of the state machine.
    pub fn write_to(self, out: &mut dyn io::Write) -> io::Result<()> {
        (self.write)(out)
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
