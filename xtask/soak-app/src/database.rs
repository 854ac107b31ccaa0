//! The notes in a `Database` on redb. It is the same in all releases.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use anyhow::Result;
use raft_node::NodeConfig;
use raft_node::database::{Batch, Database, DatabaseHandle, Fault, Image, ReadError, Scan};
use redb::{Durability, ReadableDatabase, ReadableTable, TableDefinition};

use crate::NOTES_KEPT;
use crate::service::{Listing, Notes};

const FILE: &str = "notes.redb";
/// The key of a note is its writer and its position.
const NOTES: TableDefinition<'_, (u32, u32), &str> = TableDefinition::new("notes");
const RECORDS: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("raft");

/// A command is a writer and a note, with a space between them. Its output is the note's position.
pub(crate) struct Books {
    db: Arc<redb::Database>,
    dir: PathBuf,
}

fn open(dir: &Path) -> Result<Books, redb::Error> {
    let db = Arc::new(redb::Database::create(dir.join(FILE))?);
    let dir = dir.to_owned();
    Ok(Books { db, dir })
}

fn parse_command(command: &[u8]) -> Option<(u32, &str)> {
    let (writer, note) = str::from_utf8(command).ok()?.split_once(' ')?;
    Some((writer.parse().ok()?, note))
}

impl Database for Books {
    type Reader = Arc<redb::Database>;
    type Error = redb::Error;

    fn fault(_: &redb::Error) -> Fault {
        Fault::Other
    }

    fn apply(&mut self, batch: Batch<'_>) -> Result<(), redb::Error> {
        let mut transaction = self.db.begin_write()?;
        transaction.set_durability(Durability::None)?;

        let mut notes = transaction.open_table(NOTES)?;
        let changes = batch.run(|command| {
            let (writer, note) = parse_command(command.bytes).expect("`add` has written it");
            let position = match notes.range((writer, 0)..=(writer, u32::MAX))?.next_back() {
                Some(last) => last?.0.value().1 + 1,
                None => 1,
            };

            notes.insert((writer, position), note)?;
            if position > NOTES_KEPT {
                notes.remove((writer, position - NOTES_KEPT))?;
            }
            Ok::<_, redb::Error>(position.to_string())
        })?;

        let mut records = transaction.open_table(RECORDS)?;
        for change in changes {
            match change.value {
                Some(value) => records.insert(change.key, &value[..])?,
                None => records.remove(change.key)?,
            };
        }

        drop((notes, records));
        Ok(transaction.commit()?)
    }

    fn records(&mut self) -> Result<Vec<(u64, Vec<u8>)>, redb::Error> {
        let transaction = self.db.begin_write()?;
        let mut records = Vec::new();
        for record in transaction.open_table(RECORDS)?.iter()? {
            let (key, value) = record?;
            records.push((key.value(), value.value().to_vec()));
        }
        Ok(records)
    }

    fn sync(&mut self) -> Result<(), redb::Error> {
        Ok(self.db.begin_write()?.commit()?)
    }

    fn image(&mut self) -> Result<Image, redb::Error> {
        self.sync()?;
        let mut copy = tempfile::tempfile_in(&self.dir)?;
        let bytes = io::copy(&mut fs::File::open(self.dir.join(FILE))?, &mut copy)?;
        Ok(Image::new().with_file(FILE, Arc::new(copy), bytes))
    }

    fn scan(&mut self) -> Result<Scan<redb::Error>, redb::Error> {
        let notes = self.db.begin_read()?.open_table(NOTES)?;
        Ok(Scan::new(move |out| {
            for row in notes.iter()? {
                let (key, note) = row?;
                writeln!(out, "{:?} {}", key.value(), note.value())?;
            }
            Ok(())
        }))
    }

    fn reader(&mut self) -> Result<Self::Reader, redb::Error> {
        Ok(self.db.clone())
    }
}

impl Notes for DatabaseHandle<Books> {
    fn restore(config: &NodeConfig, backup: &Path) -> Result<()> {
        raft_node::restore(config, backup)?;
        Ok(())
    }

    async fn open(config: NodeConfig) -> Result<Self> {
        Ok(Self::start(config, open).await?)
    }

    async fn add(&self, writer: u32, note: String) -> Result<u32> {
        let position = self.propose(format!("{writer} {note}")).await?;
        Ok(str::from_utf8(&position)?.parse()?)
    }

    async fn list(&self, writer: u32) -> Result<Listing> {
        let read = self.read(move |db| {
            let notes = db.begin_read()?.open_table(NOTES)?;
            let mut listing = Listing::default();
            for row in notes.range((writer, 0)..=(writer, u32::MAX))? {
                let (key, note) = row?;
                listing.count = key.value().1;
                listing.kept.push(note.value().to_owned());
            }
            Ok(listing)
        });

        // The service recognizes a `NodeError`.
        read.await.map_err(|error| match error {
            ReadError::Node(error) => error.into(),
            ReadError::Database(error) => error.into(),
        })
    }
}
