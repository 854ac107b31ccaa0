//! Encodes the session table in chunks, so that a database stores only the sessions that have
//! changed.
//!
//! The header, followed by all sessions in the order of their ids, equals the table's encoding in a
//! snapshot.

use std::io;

use raft_core::Index;
use raft_node_protocol::SessionId;

use super::SessionTable;

impl SessionTable {
    /// Appends the table's header, the first chunk, which changes with every entry.
    pub fn encode_head(&self, out: &mut Vec<u8>) {
        let written = self.write_head(out);
        written.expect("the head is small");
    }

    /// Encodes each open session that has changed after the entry `index`, as a chunk of its own.
    pub fn encode_sessions_changed_after(
        &self,
        index: Index,
    ) -> impl Iterator<Item = (SessionId, Vec<u8>)> {
        self.ids_changed_after(index).into_iter().map(|id| {
            let mut chunk = Vec::new();
            let written = self.write_session(id, &mut chunk);
            written.expect("the replies of a session are limited");
            (id, chunk)
        })
    }

    /// Decodes the session table as of the entry `at`, from the concatenation of all its chunks.
    ///
    /// # Errors
    /// The chunks are corrupt or incomplete, or do not belong together.
    pub fn from_chunks(at: Index, toolkit_version_max: u8, mut chunks: &[u8]) -> io::Result<Self> {
        let table = Self::read_from(at, toolkit_version_max, &mut chunks)?;
        if !chunks.is_empty() {
            let reason = "there are more sessions than their head says";
            return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
        }
        Ok(table)
    }
}
