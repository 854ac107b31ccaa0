//! Replicates counters in redb. Start nodes 1, 2 and 3, each in a terminal of its own:
//! `cargo run -p raft-node --features database --example redb -- 1`

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use raft_node::NodeConfig;
use raft_node::database::{Batch, Database, DatabaseHandle, Fault, Image, Scan};
use redb::{Durability, ReadableDatabase, ReadableTable, TableDefinition};

pub(crate) const FILE: &str = "counters.redb";
pub(crate) const COUNTS: TableDefinition<'_, &[u8], u64> = TableDefinition::new("counts");
pub(crate) const RECORDS: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("raft");

/// A command is the name of a counter to increment. Its output is the new count.
pub(crate) struct Counters {
    db: Arc<redb::Database>,
    dir: PathBuf,
}

pub(crate) fn open(dir: &Path) -> Result<Counters, redb::Error> {
    let db = Arc::new(redb::Database::create(dir.join(FILE))?);
    let dir = dir.to_owned();
    Ok(Counters { db, dir })
}

impl Database for Counters {
    type Reader = Arc<redb::Database>;
    type Error = redb::Error;

    fn fault(error: &redb::Error) -> Fault {
        match error {
            redb::Error::Corrupted(_) => Fault::Corrupt,
            redb::Error::Io(error) if error.kind() == io::ErrorKind::InvalidData => Fault::Corrupt,
            _ => Fault::Other, // Also a full disk, because redb has to be opened again after that.
        }
    }

    fn apply(&mut self, batch: Batch<'_>) -> Result<(), redb::Error> {
        let mut transaction = self.db.begin_write()?;
        transaction.set_durability(Durability::None)?;

        let mut counts = transaction.open_table(COUNTS)?;
        let changes = batch.run(|command| {
            let name = &command.bytes[..];
            let count = counts.get(name)?.map_or(0, |count| count.value()) + 1;
            counts.insert(name, count).map(|_| count.to_string())
        })?;

        let mut records = transaction.open_table(RECORDS)?;
        for change in changes {
            match change.value {
                Some(value) => records.insert(change.key, &value[..])?,
                None => records.remove(change.key)?,
            };
        }

        drop((counts, records));
        Ok(transaction.commit()?)
    }

    fn records(&mut self) -> Result<Vec<(u64, Vec<u8>)>, redb::Error> {
        // Unlike a read transaction, this one can open a table that does not exist yet.
        let transaction = self.db.begin_write()?;
        let mut records = Vec::new();
        for record in transaction.open_table(RECORDS)?.iter()? {
            let (key, value) = record?;
            records.push((key.value(), value.value().to_vec()));
        }
        Ok(records)
    }

    fn sync(&mut self) -> Result<(), redb::Error> {
        let mut transaction = self.db.begin_write()?;
        // Otherwise, redb reads the whole file after a crash, and in each copy of an image.
        transaction.set_quick_repair(true);
        Ok(transaction.commit()?)
    }

    fn image(&mut self) -> Result<Image, redb::Error> {
        // redb overwrites its pages, so this needs a copy. Commands wait until it is complete.
        // If the sync fails, redb rejects all later writes, which stops the node.
        self.sync()?;
        let mut copy = tempfile::tempfile_in(&self.dir)?;
        let bytes = io::copy(&mut fs::File::open(self.dir.join(FILE))?, &mut copy)?;
        Ok(Image::new().with_file(FILE, Arc::new(copy), bytes))
    }

    fn scan(&mut self) -> Result<Scan<redb::Error>, redb::Error> {
        let counts = self.db.begin_read()?.open_table(COUNTS)?;
        Ok(Scan::new(move |out| {
            for row in counts.iter()? {
                let (name, count) = row?;
                writeln!(out, "{} {}", name.value().escape_ascii(), count.value())?;
            }
            Ok(())
        }))
    }

    fn reader(&mut self) -> Result<Self::Reader, redb::Error> {
        Ok(self.db.clone())
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let id = std::env::args().nth(1).ok_or("give 1, 2 or 3")?.parse()?;
    let cluster = [1, 2, 3].map(|id| (id, format!("127.0.0.1:{}", 7500 + id)));
    let config = NodeConfig::new(id, format!("counters-{id}"), cluster);
    let node = DatabaseHandle::start(config, open).await?;

    node.propose("starts").await?;
    let starts = node.read(|db| {
        let counts = db.begin_read()?.open_table(COUNTS)?;
        Ok(counts.get(&b"starts"[..])?.map_or(0, |count| count.value()))
    });
    println!("nodes have started {} times", starts.await?);
    Err(node.ended().await.into())
}
