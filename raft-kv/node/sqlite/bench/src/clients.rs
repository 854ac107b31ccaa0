//! The clients whose inserts are timed. They run inside the process of a node. The node of hiqlite
//! includes this file, so both libraries get the same load.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};

/// The statement of all clients, with an id and [`PAYLOAD`].
pub const INSERT: &str = "INSERT INTO events (id, payload) VALUES (?1, ?2)";
pub const PAYLOAD: &[u8] = &[7; 120];

/// Handles the request `insert CLIENTS MILLISECONDS`. Each client sends one insert after the other.
/// Returns the number of inserts, and the microseconds that they took together.
pub async fn run<F>(
    arguments: &str,
    insert: impl Fn(i64) -> F + Clone + Send + 'static,
) -> Result<String>
where
    F: Future<Output = Result<()>> + Send,
{
    let (clients, millis) = arguments.split_once(' ').context("expected two numbers")?;
    let start = Instant::now();
    let end = start + Duration::from_millis(millis.parse()?);

    let mut tasks = Vec::new();
    for _ in 0..clients.parse::<usize>()? {
        let insert = insert.clone();
        tasks.push(tokio::spawn(async move {
            let mut count = 0;
            while Instant::now() < end {
                insert(count).await?;
                count += 1;
            }
            anyhow::Ok(count)
        }));
    }

    let mut total = 0;
    for task in tasks {
        total += task.await??;
    }
    Ok(format!("{total} {}", start.elapsed().as_micros()))
}
