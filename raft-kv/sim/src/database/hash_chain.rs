//! The database of `cargo xtask sim --database`. Its content is one number, a hash of all commands
//! in their order. So a command that is lost, repeated or moved changes every later reply.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use fastrand::Rng;
use raft_log_sim::SimDisk;
use raft_node_database::{Batch, Database, Fault, Image, Record, Scan};

use super::DatabaseWorkload;
use super::journal::{Journal, fault_of};
use crate::linearizability::Model;

/// A small database on the simulated disk, with its clients and its model. A command mixes a number
/// into a hash, and returns the result.
#[derive(Clone, Copy, Debug)]
pub struct Chain;

fn mix(hash: u64, number: u64) -> u64 {
    Rng::with_seed(hash ^ number).u64(..)
}

fn number_in(bytes: &[u8]) -> u64 {
    u64::from_le_bytes(bytes.try_into().expect("commands and outputs have 8 bytes"))
}

impl Model for Chain {
    /// The number to mix in, or none for a read.
    type Input = Option<u64>;
    type Output = u64;
    type State = u64;
    type Next = Option<u64>;

    fn initial(&self) -> u64 {
        0
    }

    fn step(&self, hash: &u64, input: &Option<u64>, output: Option<&u64>) -> Option<u64> {
        let next = input.map_or(*hash, |number| mix(*hash, number));
        output.is_none_or(|output| *output == next).then_some(next)
    }
}

impl DatabaseWorkload for Chain {
    type Database = ChainDatabase;
    type Model = Self;

    fn open(disk: &SimDisk, dir: &Path, random: u64) -> io::Result<ChainDatabase> {
        let (journal, transactions) = Journal::open(disk, dir, random)?;
        let mut database = ChainDatabase {
            journal,
            hash: Arc::default(),
            records: BTreeMap::new(),
        };

        for transaction in transactions {
            let (hash, records): (u64, Changes) =
                postcard::from_bytes(&transaction).map_err(io::Error::other)?;
            database.update(hash, records);
        }
        Ok(database)
    }

    fn model(&self) -> Self {
        Self
    }

    fn content_hash(hash: &Arc<AtomicU64>) -> io::Result<u64> {
        Ok(hash.load(Ordering::Relaxed))
    }

    fn ask(&self, rng: &mut Rng) -> Option<u64> {
        (rng.u8(0..3) > 0).then(|| rng.u64(..))
    }

    fn command(&self, ask: &Option<u64>) -> Option<Bytes> {
        ask.map(|number| Bytes::copy_from_slice(&number.to_le_bytes()))
    }

    fn written(&self, _: &Option<u64>, output: &[u8]) -> u64 {
        number_in(output)
    }

    fn read(&self, hash: &Arc<AtomicU64>, _: &Option<u64>) -> io::Result<u64> {
        Self::content_hash(hash)
    }
}

/// The keys and the new values of records.
type Changes = Vec<(u64, Option<Vec<u8>>)>;

/// Keeps everything in memory, and each transaction in a journal: the new hash, and the changes of
/// the records.
#[derive(Debug)]
pub struct ChainDatabase {
    journal: Journal,
    hash: Arc<AtomicU64>,
    records: BTreeMap<u64, Vec<u8>>,
}

impl ChainDatabase {
    fn update(&mut self, hash: u64, changes: Changes) {
        self.hash.store(hash, Ordering::Relaxed);
        for (key, value) in changes {
            match value {
                Some(value) => self.records.insert(key, value),
                None => self.records.remove(&key),
            };
        }
    }
}

impl Database for ChainDatabase {
    type Reader = Arc<AtomicU64>;
    type Error = io::Error;

    fn fault(error: &io::Error) -> Fault {
        fault_of(error)
    }

    fn apply(&mut self, batch: Batch<'_>) -> io::Result<()> {
        let mut hash = self.hash.load(Ordering::Relaxed);
        let records = batch.run(|command| {
            hash = mix(hash, number_in(command.bytes));
            io::Result::Ok(hash.to_le_bytes().to_vec())
        })?;

        let changes = records
            .into_iter()
            .map(|Record { key, value }| (key, value));
        let changes: Changes = changes.collect();
        let transaction = postcard::to_vec(&(hash, &changes)).map_err(io::Error::other)?;
        self.journal.append(&transaction)?;

        self.update(hash, changes);
        Ok(())
    }

    fn records(&mut self) -> io::Result<Vec<(u64, Vec<u8>)>> {
        Ok(self.records.clone().into_iter().collect())
    }

    fn sync(&mut self) -> io::Result<()> {
        self.journal.sync()
    }

    fn image(&mut self) -> io::Result<Image> {
        Ok(self.journal.image())
    }

    fn scan(&mut self) -> io::Result<Scan<io::Error>> {
        let journal = self.journal.clone();
        let hash = self.hash.load(Ordering::Relaxed);
        Ok(Scan::new(move |out| {
            journal.verify()?;
            out.write_all(&hash.to_le_bytes())
        }))
    }

    fn reader(&mut self) -> io::Result<Arc<AtomicU64>> {
        Ok(self.hash.clone())
    }
}
