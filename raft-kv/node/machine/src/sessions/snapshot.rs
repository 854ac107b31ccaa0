//! The form of a state with sessions in a snapshot: the sessions, the kind, and the state.

use std::io;

use raft_core::Index;
use raft_node_protocol::StateKind;

use super::SessionTable;

impl SessionTable {
    /// Writes what comes before the state.
    ///
    /// # Errors
    /// An error of the writer.
    pub fn write_before_state(&self, kind: StateKind, out: &mut dyn io::Write) -> io::Result<()> {
        self.write_to(out)?;
        out.write_all(&[kind.into()])
    }

    /// Reads what comes before the state, in a snapshot after the entry `at`.
    ///
    /// # Errors
    /// The bytes cannot be read, or belong to another kind of state or a newer toolkit version.
    pub fn read_before_state(
        at: Index,
        kind: StateKind,
        toolkit_version_max: u8,
        from: &mut dyn io::Read,
    ) -> io::Result<Self> {
        let (table, found) = Self::read_with_kind(at, toolkit_version_max, from)?;

        // Another kind of state might decode as nonsense instead of failing.
        if found != kind {
            let why = format!("it contains {found}, not {kind}");
            // By this kind of error, the caller knows that the file is not damaged.
            return Err(io::Error::new(io::ErrorKind::Unsupported, why));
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
