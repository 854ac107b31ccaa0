//! Leader election among several workers. Only the leader works, and it stops as soon as it may
//! have lost the leadership.
//!
//! Start a cluster (`cargo xtask cluster`), then start this example in two terminals and stop the
//! leader:
//! `cargo run -p raft-kv-client --example leader_worker -- NAME [ENDPOINTS]`

use std::error::Error;
use std::time::Duration;

use raft_kv_client::{Client, Lock, LockError, Options};

type BoxError = Box<dyn Error + Send + Sync>;

const ELECTION: &str = "elections/worker";
const TOTAL_KEY: &str = "example/worker/done";

/// Completes `rounds` tasks, and works only while this worker is the leader. Then resigns.
pub(crate) async fn run(client: &Client, worker_name: &str, rounds: u64) -> Result<(), BoxError> {
    let mut done = 0;
    while done < rounds {
        let leadership = match client.campaign(ELECTION, worker_name.to_owned()).await {
            Ok(leadership) => leadership,
            // No node responded, or this worker has lost its position in the queue. Campaign again.
            Err(LockError::Lost | LockError::Unavailable(_)) => continue,
            Err(other) => return Err(other.into()),
        };
        println!("{worker_name} leads, with token {}", leadership.token());
        while done < rounds && !leadership.is_lost() {
            tokio::select! {
                worked = work(client, &leadership) => match worked {
                    Ok(total) => {
                        done += 1;
                        println!("{worker_name}: {total} pieces of work are done");
                    }
                    // Another worker may already lead. In that case, the store has rejected the
                    // result.
                    Err(error) => {
                        println!("{worker_name}: {error}");
                        break;
                    }
                },
                () = leadership.lost() => {}
            }
        }
        if !leadership.is_lost() {
            leadership.release().await?;
        }
    }
    Ok(())
}

/// Completes one task. The store accepts the result only while this worker leads.
async fn work(client: &Client, leadership: &Lock) -> Result<u64, BoxError> {
    let total = match client.get(TOTAL_KEY).await?.kv {
        Some(kv) => std::str::from_utf8(&kv.value)?.parse::<u64>()? + 1,
        None => 1,
    };
    tokio::time::sleep(Duration::from_millis(20)).await;
    client
        .put(TOTAL_KEY, total.to_string())
        .if_lock(leadership)
        .await?;
    Ok(total)
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let mut arguments = std::env::args().skip(1);
    let worker_name = arguments.next().ok_or("which name has this worker?")?;
    let argument = arguments.next();
    let endpoints = argument
        .as_deref()
        .unwrap_or("127.0.0.1:7101,127.0.0.1:7102");
    let client = Client::connect(endpoints.split(','), Options::default())?;
    run(&client, &worker_name, u64::MAX).await?;
    Ok(())
}
