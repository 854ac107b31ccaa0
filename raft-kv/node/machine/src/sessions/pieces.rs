//! The sessions in pieces, so that a database stores only those that have changed.
//!
//! The head, followed by all sessions in the order of their ids, is what a snapshot has.

use std::io;

use raft_core::Index;
use raft_node_protocol::SessionId;

use super::SessionTable;

impl SessionTable {
    /// Appends the first piece, which changes with every entry.
    pub fn encode_head(&self, out: &mut Vec<u8>) {
        let written = self.write_head(out);
        written.expect("the head is small");
    }

    /// The pieces of the sessions that have changed after this entry, and are still open.
    pub fn changed_after(&self, index: Index) -> impl Iterator<Item = (SessionId, Vec<u8>)> {
        self.ids_changed_after(index).into_iter().map(|id| {
            let mut piece = Vec::new();
            let written = self.write_session(id, &mut piece);
            written.expect("the replies of a session are limited");
            (id, piece)
        })
    }

    /// Reads the sessions after the entry `at`, from all their pieces.
    ///
    /// # Errors
    /// The pieces are damaged or incomplete, or do not belong together.
    pub fn from_pieces(at: Index, toolkit_version_max: u8, mut pieces: &[u8]) -> io::Result<Self> {
        let table = Self::read_from(at, toolkit_version_max, &mut pieces)?;
        if !pieces.is_empty() {
            let why = "there are more sessions than their head says";
            return Err(io::Error::new(io::ErrorKind::InvalidData, why));
        }
        Ok(table)
    }
}
