//! The layout of a state with sessions in a snapshot: the session table, the kind of state, and the
//! state.

use std::io;

use raft_core::Index;
use raft_node_protocol::StateKind;

use super::SessionTable;

impl SessionTable {
    /// Writes the session table and the kind of state, which precede the state in a snapshot.
    ///
    /// # Errors
    /// An error of the writer.
    pub fn write_before_state(&self, kind: StateKind, out: &mut dyn io::Write) -> io::Result<()> {
        self.write_to(out)?;
        out.write_all(&[kind.into()])
    }

    /// Reads the session table from a snapshot after the entry `at`, and checks the kind of state
    /// that follows.
    ///
    /// # Errors
    /// The bytes cannot be read, or belong to another kind of state or a newer toolkit version.
    pub fn read_before_state(
        at: Index,
        kind: StateKind,
        toolkit_version_max: u8,
        from: &mut dyn io::Read,
    ) -> io::Result<Self> {
        let (table, stored_kind) = Self::read_with_kind(at, toolkit_version_max, from)?;

        // Reject a snapshot of another kind of state machine, which might decode as nonsense
        // instead of failing.
        if stored_kind != kind {
            let reason = format!("it contains {stored_kind}, not {kind}");
            // The kind `Unsupported` tells the caller that the file is not corrupt.
            return Err(io::Error::new(io::ErrorKind::Unsupported, reason));
        }
        Ok(table)
    }

    /// Like [`read_before_state`](Self::read_before_state), for a state of any kind.
    pub(crate) fn read_with_kind(
        at: Index,
        toolkit_version_max: u8,
        from: &mut dyn io::Read,
    ) -> io::Result<(Self, StateKind)> {
        let table = Self::read_from(at, toolkit_version_max, from)?;
        let mut kind = 0;
        from.read_exact(std::slice::from_mut(&mut kind))?;
        Ok((table, kind.into()))
    }
}
