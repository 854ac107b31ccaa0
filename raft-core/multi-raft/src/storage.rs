//! Stores the logs of all groups in one redb file. Their writes share a transaction and its sync.

use std::cell::{RefCell, RefMut};
use std::path::Path;
use std::rc::Rc;

use anyhow::{Context, Result};
use postcard::from_bytes;
use raft_core::{
    Entry, FetchJob, Identity, Incarnation, LogId, PersistJob, Recovered, Snapshot, Storage,
};
use redb::{Database, ReadableTable, TableDefinition, WriteTransaction};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::protocol::{GroupId, encode};

/// A redb table whose key is a group id and a number within that group.
type Table = TableDefinition<'static, (GroupId, u64), &'static [u8]>;

/// The log entries, by index.
const ENTRIES: Table = Table::new("entries");
/// The states of snapshots, by their last index.
const STATES: Table = Table::new("states");
/// Each group's identity, hard state and snapshot metadata, under the three keys below.
const METADATA: Table = Table::new("metadata");
const IDENTITY: u64 = 0;
const HARD_STATE: u64 = 1;
const SNAPSHOT: u64 = 2;

const PLACEMENTS: TableDefinition<GroupId, &[u8]> = TableDefinition::new("placements");

const CACHE_BYTES: usize = 2 << 20;

/// How a group came to this host.
///
/// An incarnation belongs to a replica, not to the disk. A host that deletes a group and gets it
/// again has forgotten its votes, so it must be a new member.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Placement {
    Created(Incarnation),
    Joined(Incarnation),
    /// A tombstone. Without it, a repeated request would bootstrap the group a second time.
    Deleted,
}

pub(crate) struct SharedLog {
    transaction: RefCell<Option<WriteTransaction>>,
    database: Database,
}

impl SharedLog {
    pub fn open(dir: &Path) -> Result<Rc<Self>> {
        std::fs::create_dir_all(dir)?;
        let database = Database::builder()
            .set_cache_size(CACHE_BYTES)
            .create(dir.join("log.redb"))?;
        // The name of a new file must be durable too.
        #[cfg(unix)]
        std::fs::File::open(dir)?.sync_all()?;

        Ok(Rc::new(Self {
            transaction: RefCell::new(None),
            database,
        }))
    }

    /// Makes the writes of all groups durable.
    pub fn sync(&self) -> Result<()> {
        if let Some(transaction) = self.transaction.take() {
            transaction.commit()?;
        }
        Ok(())
    }

    fn transaction(&self) -> Result<RefMut<'_, WriteTransaction>> {
        let mut slot = self.transaction.borrow_mut();
        let transaction = match slot.take() {
            Some(open) => open,
            None => self.database.begin_write()?,
        };
        Ok(RefMut::map(slot, |slot| slot.insert(transaction)))
    }

    pub fn group(self: &Rc<Self>, group: GroupId) -> GroupStorage {
        GroupStorage {
            log: self.clone(),
            group,
        }
    }

    /// All groups that this host has ever had.
    pub fn groups(&self) -> Result<Vec<GroupId>> {
        let transaction = self.transaction()?;
        let table = transaction.open_table(PLACEMENTS)?;
        table.iter()?.map(|row| Ok(row?.0.value())).collect()
    }
}

/// One group's part of the log. Nothing is durable before [`SharedLog::sync`].
pub(crate) struct GroupStorage {
    log: Rc<SharedLog>,
    pub group: GroupId,
}

impl GroupStorage {
    pub fn placement(&self) -> Result<Option<Placement>> {
        let transaction = self.log.transaction()?;
        let table = transaction.open_table(PLACEMENTS)?;
        Ok(table
            .get(self.group)?
            .map(|bytes| from_bytes(bytes.value()))
            .transpose()?)
    }

    pub fn set_placement(&self, placement: Placement) -> Result<()> {
        let transaction = self.log.transaction()?;
        transaction
            .open_table(PLACEMENTS)?
            .insert(self.group, &*encode(&placement))?;
        Ok(())
    }

    pub fn delete(&self) -> Result<()> {
        for table in [ENTRIES, STATES, METADATA] {
            self.remove(table, 0, u64::MAX)?;
        }
        self.set_placement(Placement::Deleted)
    }

    fn get<T: DeserializeOwned>(&self, table: Table, key: u64) -> Result<Option<T>> {
        let transaction = self.log.transaction()?;
        let table = transaction.open_table(table)?;
        Ok(table
            .get((self.group, key))?
            .map(|bytes| from_bytes(bytes.value()))
            .transpose()?)
    }

    fn put(&self, table: Table, key: u64, value: &impl Serialize) -> Result<()> {
        let transaction = self.log.transaction()?;
        transaction
            .open_table(table)?
            .insert((self.group, key), &*encode(value))?;
        Ok(())
    }

    fn remove(&self, table: Table, first: u64, last: u64) -> Result<()> {
        let transaction = self.log.transaction()?;
        let keys = (self.group, first)..=(self.group, last);
        Ok(transaction
            .open_table(table)?
            .retain_in(keys, |_, _| false)?)
    }
}

impl Storage for GroupStorage {
    type Error = anyhow::Error;

    fn load(&mut self) -> Result<Option<Recovered>> {
        let Some(hard_state) = self.get(METADATA, HARD_STATE)? else {
            return Ok(None);
        };
        let identity = self
            .get(METADATA, IDENTITY)?
            .context("a group has no identity")?;
        let mut recovered = Recovered::new(identity, hard_state, self.get(METADATA, SNAPSHOT)?);

        let transaction = self.log.transaction()?;
        let entries = transaction.open_table(ENTRIES)?;
        for row in entries.range((self.group, 0)..=(self.group, u64::MAX))? {
            recovered.push(&from_bytes(row?.1.value())?)?;
        }
        Ok(Some(recovered))
    }

    fn save_identity(&mut self, identity: Identity) -> Result<()> {
        self.put(METADATA, IDENTITY, &identity)
    }

    fn persist(&mut self, job: &PersistJob) -> Result<()> {
        if let Some(hard_state) = &job.hard_state {
            self.put(METADATA, HARD_STATE, hard_state)?;
        }
        if let Some(snapshot) = &job.snapshot {
            self.put(METADATA, SNAPSHOT, snapshot)?;
            self.remove(STATES, 0, snapshot.last.index.previous().0)?;
        }

        if job.replaces_log {
            self.remove(ENTRIES, 0, u64::MAX)?;
        }
        if let Some(from) = job.truncate_from {
            self.remove(ENTRIES, from.0, u64::MAX)?;
        }
        for entry in &job.entries {
            self.put(ENTRIES, entry.id.index.0, entry)?;
        }
        Ok(())
    }

    fn fetch(&mut self, job: &FetchJob) -> Result<Vec<Entry>> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        for index in job.from.0..=job.to.0 {
            match self.get::<Entry>(ENTRIES, index)? {
                Some(entry) if bytes <= job.bytes_max => {
                    bytes += entry.len_bytes();
                    entries.push(entry);
                }
                _ => break,
            }
        }
        Ok(entries)
    }

    fn compact(&mut self, up_to: LogId) -> Result<()> {
        self.remove(ENTRIES, 0, up_to.index.0)
    }

    fn save_snapshot(&mut self, snapshot: &Snapshot, state: &[u8]) -> Result<()> {
        self.put(STATES, snapshot.last.index.0, &state)
    }

    fn load_snapshot(&mut self, last: LogId) -> Result<Option<Vec<u8>>> {
        self.get(STATES, last.index.0)
    }
}

#[test]
fn the_shared_log_passes_the_conformance_suite() {
    let dir = tempfile::tempdir().unwrap();
    let mut open: Option<Rc<SharedLog>> = None;

    raft_core::conformance::check(|group| {
        if let Some(log) = open.take() {
            log.sync()?;
        }
        Ok(open.insert(SharedLog::open(dir.path())?).group(group))
    });
}
