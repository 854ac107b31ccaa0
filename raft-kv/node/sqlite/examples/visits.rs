//! Counts node starts in a replicated SQLite table. Run the example in three terminals, with the
//! arguments 1, 2 and 3:
//!
//! `cargo run -p raft-sqlite --example visits 1`

use raft_sqlite::{NodeConfig, Sqlite};

const SCHEMA: &str = "CREATE TABLE visits (node INTEGER, at TEXT DEFAULT CURRENT_TIMESTAMP)";

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let id: u32 = std::env::args().nth(1).ok_or("pass 1, 2 or 3")?.parse()?;
    let nodes = [1, 2, 3].map(|id| (id, format!("127.0.0.1:720{id}")));
    let config = NodeConfig::new(id.into(), format!("data/{id}"), nodes);

    let db = Sqlite::start(config).await?;
    db.migrate(&[SCHEMA]).await?;

    let insert = "INSERT INTO visits (node) VALUES (?)";
    db.execute(insert, [id]).await?;

    let count = "SELECT count(*) FROM visits";
    let visits: i64 = db.query_one(count, (), |row| row.get(0)).await?;
    println!("{visits} visits so far");

    // The other nodes need this one.
    Err(db.ended().await.into())
}
