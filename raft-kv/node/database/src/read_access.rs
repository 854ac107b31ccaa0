//! Lets other threads read the database. The node loop must not wait for it.

use std::sync::Arc;

use raft_core::Index;

use crate::damage::Usage;
use crate::{Database, Fault, Host};

/// The permission to read the database on another thread.
#[derive(Debug)]
pub struct ReadAccess {
    pub(crate) host: Arc<Host>,
    /// The database must have at least this entry.
    pub(crate) needed: Index,
}

impl ReadAccess {
    /// Runs `read`, which may wait for the disk. Returns none without a call if the database is
    /// being replaced by now. If `read` reports damage, the node replaces the database.
    ///
    /// # Panics
    /// If the database is no `D`.
    pub fn read<D: Database, T>(
        &self,
        read: impl FnOnce(&D::Reader) -> Result<T, D::Error>,
    ) -> Option<Result<T, D::Error>> {
        self.host.read(self.needed, |reader| {
            let result = read(reader.downcast_ref().expect("the node runs a `D`"));
            if let Err(error) = &result
                && D::fault(error) == Fault::Damaged
            {
                self.host.note_damage(&error.to_string(), Usage::Commands);
            }
            result
        })
    }
}
