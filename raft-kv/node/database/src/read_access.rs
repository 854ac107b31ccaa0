//! `ReadAccess`: reads the database on other threads, because the node loop must not block on it.

use std::sync::Arc;

use raft_core::Index;

use crate::corruption::UsageLevel;
use crate::{Database, DatabaseHost, Fault};

/// A handle for reading the database on another thread, at or after a given log index.
#[derive(Debug)]
pub struct ReadAccess {
    pub(crate) host: Arc<DatabaseHost>,
    /// The lowest applied index that the database must have for a read.
    pub(crate) needed_index: Index,
}

impl ReadAccess {
    /// Runs `read`, which may block on disk I/O. Returns `None` without calling `read` if the
    /// database is being replaced. If `read` reports corruption, the node replaces the database.
    ///
    /// # Panics
    /// If the node's database is not of type `D`.
    pub fn read<D: Database, T>(
        &self,
        read: impl FnOnce(&D::Reader) -> Result<T, D::Error>,
    ) -> Option<Result<T, D::Error>> {
        self.host.read(self.needed_index, |reader| {
            let result = read(reader.downcast_ref().expect("the node runs a `D`"));
            if let Err(error) = &result
                && D::fault(error) == Fault::Corrupt
            {
                self.host
                    .record_corruption(&error.to_string(), UsageLevel::Commands);
            }
            result
        })
    }
}
