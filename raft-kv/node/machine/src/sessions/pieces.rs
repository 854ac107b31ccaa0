//! The sessions in pieces, so that a database stores only those that have changed.
//!
//! The head, followed by all sessions in the order of their ids, is what a snapshot has.

use std::io::{self, Read};

use raft_core::{Index, LogId};
use raft_node_protocol::SessionId;
use raft_node_protocol::wire::Encoded;

use super::Sessions;
use crate::Hosted;

impl<S: Hosted<Output = Encoded>> Sessions<S> {
    /// Appends the first piece, which changes with every entry.
    pub fn encode_head(&self, out: &mut Vec<u8>) {
        let written = self.table.write_head(self.applied, out);
        written.expect("the head is small");
    }

    /// The pieces of the sessions that have changed after this entry, and are still open.
    pub fn changed_after(&self, index: Index) -> impl Iterator<Item = (SessionId, Vec<u8>)> {
        self.table.used_after(index).map(|id| {
            let mut piece = Vec::new();
            let written = self.table.write_session(id, &mut piece);
            written.expect("the replies of a session are limited");
            (id, piece)
        })
    }

    /// Whether this session is open.
    #[must_use]
    pub fn has_session(&self, id: SessionId) -> bool {
        self.table.contains(id)
    }

    /// Replaces the sessions by those after the entry `at`, from all their pieces.
    ///
    /// # Errors
    /// The pieces are damaged or incomplete, or do not belong together.
    pub fn restore_pieces(&mut self, at: LogId, pieces: &[u8]) -> io::Result<()> {
        let tag = [S::SNAPSHOT_TAG];
        let mut from = pieces.chain(&tag[..]);
        self.restore_sessions(at, &mut from)?;

        if from.read(&mut [0])? > 0 {
            let why = "there are more sessions than their head says";
            return Err(io::Error::new(io::ErrorKind::InvalidData, why));
        }
        Ok(())
    }
}
