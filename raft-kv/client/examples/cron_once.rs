//! Runs a scheduled job on one of many machines.
//!
//! The machine that gets the job's lock checks whether the job has already run for this time. If
//! not, it runs the job and then marks it as done, but only while it still holds the lock. If it
//! dies before that, another machine runs the job after the lock is free. So the job runs at least
//! once, and is marked as done once. Send the fencing token with every request to another system,
//! which can then reject the requests of a former holder.
//!
//! Start a cluster (`cargo xtask cluster`), then start this example several times:
//! `cargo run -p raft-kv-client --example cron_once -- [ENDPOINTS]`

use std::error::Error;
use std::time::{Duration, SystemTime};

use raft_kv_client::{Client, LockError, Options, WriteError};

/// Runs a job for one scheduled `time`, unless it has already run or is running elsewhere. Returns
/// whether it ran here. `work` receives the fencing token of the lock.
pub(crate) async fn run_once(
    client: &Client,
    job: &str,
    time: u64,
    work: impl AsyncFnOnce(u64),
) -> Result<bool, Box<dyn Error + Send + Sync>> {
    let done = format!("cron/{job}/{time}");
    let lock = match client
        .lock(format!("locks/{job}"))
        .wait(Duration::from_secs(30))
        .await
    {
        Ok(lock) => lock,
        // Another machine is still running the job.
        Err(LockError::TimedOut) => return Ok(false),
        Err(other) => return Err(other.into()),
    };
    // Another machine has run the job while this one waited for the lock.
    if client.get(&done).await?.kv.is_some() {
        lock.release().await?;
        return Ok(false);
    }
    tokio::select! {
        () = work(lock.token()) => {}
        () = lock.lost() => return Err("the lock was lost on the way; another runs the job".into()),
    }
    match client.put(done, "done").if_absent().if_lock(&lock).await {
        Ok(_) => {}
        Err(WriteError::ConditionFailed { .. }) => {
            return Err("the lock was lost at the end; another runs the job once more".into());
        }
        Err(other) => return Err(other.into()),
    }
    lock.release().await?;
    Ok(true)
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error + Send + Sync>> {
    let argument = std::env::args().nth(1);
    let endpoints = argument
        .as_deref()
        .unwrap_or("127.0.0.1:7101,127.0.0.1:7102");
    let client = Client::connect(endpoints.split(','), Options::default())?;
    // The job runs once a minute.
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?;
    let minute = since.as_secs() / 60;
    let ran = run_once(&client, "report", minute, async |token| {
        println!("the report of minute {minute} is written, with token {token}");
        tokio::time::sleep(Duration::from_secs(3)).await;
    })
    .await;
    // After an error, the lock was dropped. Closing the client waits for its release.
    client.close().await;

    if ran? {
        println!("done");
    } else {
        println!("another did it");
    }
    Ok(())
}
