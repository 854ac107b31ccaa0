//! The notes in SQLite. Each release adds a migration, and the statements work with every schema.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use raft_sqlite::{Extensions, NodeConfig, Source, Sqlite, Statement};

use crate::NOTES_KEPT;
use crate::service::{Listing, Notes};

const MIGRATIONS: [&str; 4] = [
    include_str!("1.sql"),
    include_str!("2.sql"),
    include_str!("3.sql"),
    include_str!("4.sql"),
];
const MIGRATION_TIMEOUT: Duration = Duration::from_mins(1);

// No constraint keeps a note from being added twice. Only the cluster does.
const COUNT: &str = "INSERT INTO writers (id, count) VALUES (?, 1) ON CONFLICT DO UPDATE SET count = count + 1 RETURNING count";
const INSERT: &str =
    "INSERT INTO notes (writer, position, note) SELECT id, count, ?2 FROM writers WHERE id = ?1";
const PRUNE: &str = "DELETE FROM notes WHERE writer = ?1 AND position + ?2 <= (SELECT count FROM writers WHERE id = ?1)";
const LIST: &str = "SELECT position, note FROM notes WHERE writer = ? ORDER BY position";

fn extensions(release: u8) -> Extensions {
    if release < 3 {
        return Extensions::new();
    }

    Extensions::new().function("checksum", 1, |arguments| {
        let text: String = arguments.get(0)?;
        Ok(text.bytes().map(i64::from).sum::<i64>())
    })
}

impl Notes for Sqlite {
    fn restore(config: &NodeConfig, release: u8, backup: &Path) -> Result<()> {
        let source = Source::new(backup).extensions(extensions(release));
        source.restore(config)?;
        Ok(())
    }

    async fn open(config: NodeConfig, release: u8) -> Result<Self> {
        let db = Self::start_with(config, extensions(release)).await?;

        let (migrations, _) = MIGRATIONS.split_at(release.into());
        db.timeout(MIGRATION_TIMEOUT).migrate(migrations).await?;
        Ok(db)
    }

    async fn add(&self, writer: u32, note: String) -> Result<u32> {
        let statements = [
            Statement::new(COUNT, [writer]),
            Statement::new(INSERT, (writer, note)).expect_rows(1),
            Statement::new(PRUNE, [writer, NOTES_KEPT]),
        ];
        let executed = self.transaction(statements).await?;

        let row = executed.first().and_then(|count| count.rows.first());
        Ok(row.context("no count was returned")?.get("count")?)
    }

    async fn list(&self, writer: u32) -> Result<Listing> {
        let rows: Vec<(u32, String)> = self.query(LIST, [writer], |row| row.try_into()).await?;
        Ok(Listing {
            count: rows.last().map_or(0, |(position, _)| *position),
            kept: rows.into_iter().map(|(_, note)| note).collect(),
        })
    }
}
