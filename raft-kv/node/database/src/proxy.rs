//! Stands in for the database in the node loop, which must not wait for it.

use std::collections::VecDeque;
use std::sync::Arc;
use std::{fmt, io};

use bytes::Bytes;
use raft_core::{Index, LogId};
use raft_node_machine::{
    ApplyError, EntryReply, Hosted, StateMachine, StateSnapshot, WithSessions,
};
use raft_node_protocol::release::Release;

use crate::records::raise_command;
use crate::{Database, Fault, Host, backup};

/// What the node loop knows about the database. The storage keeps it up to date.
pub struct Proxy {
    host: Arc<Host>,
    /// The last entry that the replica has passed. The database may be ahead.
    applied: Index,
    /// Whether the database has the state of this cluster.
    pub(crate) is_usable: bool,
    pub(crate) version: u16,
    pub(crate) session_count: usize,
    pub(crate) hashes: VecDeque<(Index, u64)>,
}

/// The permission to read the database on another thread.
#[derive(Debug)]
pub struct ReadAccess {
    host: Arc<Host>,
    needed: Index,
}

impl Proxy {
    /// A proxy that has passed no entry.
    #[must_use]
    pub fn new(host: Arc<Host>) -> Self {
        Self {
            host,
            applied: Index::ZERO,
            is_usable: false,
            version: 1,
            session_count: 0,
            hashes: VecDeque::new(),
        }
    }

    /// Lets a thread read at least the state that the replica has now. None while the database is
    /// being replaced.
    #[must_use]
    pub fn read_access(&self) -> Option<ReadAccess> {
        self.is_usable.then(|| ReadAccess {
            host: self.host.clone(),
            needed: self.applied,
        })
    }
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
                self.host.note_damage(&error.to_string());
            }
            result
        })
    }
}

impl StateMachine for Proxy {
    type Output = EntryReply;

    fn apply(&mut self, _: LogId, _: &Bytes) -> Result<EntryReply, ApplyError> {
        Err(ApplyError("only the database applies commands".into()))
    }

    fn skip(&mut self, at: LogId) {
        self.applied = at.index;
    }

    fn release(&self) -> Release {
        self.host.release.clone()
    }

    fn version(&self) -> u16 {
        self.version
    }

    fn upgrade_command(&self, version: u16) -> Option<Bytes> {
        (version > self.version).then(|| raise_command(self.version, version))
    }

    /// Writes a backup. Its image is made only then, so it may have later entries.
    fn snapshot(&self) -> StateSnapshot {
        let access = self.read_access();
        StateSnapshot::new(move |out| {
            let being_replaced = || io::Error::other("the database is being replaced");
            let ReadAccess { host, needed } = access.ok_or_else(being_replaced)?;
            let (image, _) = host.image(needed)?;
            backup::write_image(needed, &image, out)
        })
    }

    fn empty(&self) -> Self {
        Self::new(self.host.clone())
    }

    /// Reads a snapshot in the data directory, which only refers to the database.
    fn restore(&mut self, at: LogId, from: &mut dyn io::Read) -> io::Result<()> {
        backup::read_reference(at, from)?;
        self.applied = at.index;
        Ok(())
    }
}

impl Hosted for Proxy {
    type Image = StateSnapshot;

    fn image(&self) -> StateSnapshot {
        self.snapshot()
    }
}

impl WithSessions for Proxy {
    fn session_count(&self) -> usize {
        self.session_count
    }

    fn hashes(&self) -> Vec<(Index, u64)> {
        self.hashes.iter().copied().collect()
    }

    fn backup(&self) -> StateSnapshot {
        self.snapshot()
    }
}

impl fmt::Debug for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Proxy")
            .field("applied", &self.applied)
            .finish_non_exhaustive()
    }
}
