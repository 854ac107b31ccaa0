//! Clients that write during faults, and check afterwards that the store agrees with the responses
//! that they got.

mod ledger;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};

pub use self::ledger::Verdict;
use self::ledger::{Ledger, Outcome, Write};
use crate::local::{Client, wait_for};

/// How long `raft-cli` may try a write. Most writes survive a failover, and are sent again then.
/// That is when a write could be applied twice.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a read of the keys may take, on a busy machine.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// Writers. Each has its own thread and `raft-cli shell`, and makes one write at a time.
pub struct Writers {
    prefix: String,
    stop: Arc<AtomicBool>,
    acknowledged: Arc<Mutex<Vec<Acknowledged>>>,
    threads: Vec<JoinHandle<Result<Vec<Write>>>>,
}

/// When an acknowledged write started, and when the acknowledgement came.
#[derive(Clone, Copy)]
struct Acknowledged {
    begun: Instant,
    at: Instant,
}

impl Writers {
    /// Starts this number of writers. All their keys start with `prefix`.
    ///
    /// # Errors
    /// If a shell cannot be started.
    pub fn start(client: &Client, prefix: &str, writers: u8) -> Result<Writers> {
        let mut started = Writers {
            prefix: prefix.to_owned(),
            stop: Arc::default(),
            acknowledged: Arc::default(),
            threads: Vec::new(),
        };

        for number in 1..=writers {
            // A shell keeps its connection. A new process for each write would take longer than the
            // write.
            let mut shell = client.with_timeout(WRITE_TIMEOUT).shell()?;
            let stop = Arc::clone(&started.stop);
            let acknowledged = Arc::clone(&started.acknowledged);
            let prefix = format!("{prefix}{number:02}-");

            started.threads.push(thread::spawn(move || {
                let mut writes = Vec::new();
                while !stop.load(Ordering::Relaxed) {
                    let (key, value) = next_write(&prefix, writes.len());
                    let begun = Instant::now();
                    let outcome = Outcome::of_put(&shell.ask(&format!("put {key} {value}"))?)?;

                    if matches!(outcome, Outcome::Acknowledged(_)) {
                        let at = Instant::now();
                        lock(&acknowledged).push(Acknowledged { begun, at });
                    }
                    writes.push(Write {
                        key,
                        value,
                        outcome,
                    });
                }
                Ok(writes)
            }));
        }

        Ok(started)
    }

    /// Waits until `count` writes were acknowledged that started after this call.
    ///
    /// # Errors
    /// If that takes longer than `within`, or a writer has failed.
    pub fn wait_acknowledged(&self, count: u64, within: Duration) -> Result<()> {
        let from = Instant::now();
        wait_for(&format!("{count} acknowledged writes"), within, || {
            let writes = lock(&self.acknowledged);
            let newest = writes.iter().rev().take_while(|write| write.at >= from);
            let seen = newest.filter(|write| write.begun >= from).count();
            ensure!(
                u64::try_from(seen).is_ok_and(|seen| seen >= count),
                "{seen} were acknowledged"
            );
            Ok(())
        })
    }

    /// Waits until the writers have finished their writes. Compares the results with what `client`
    /// reads from the store.
    ///
    /// # Errors
    /// If an acknowledged write is missing, a rejected one was applied, or one was applied twice.
    /// Also if a writer has failed: its shell has ended, or sent an invalid response.
    pub fn check(self, client: &Client) -> Result<Verdict> {
        self.stop.store(true, Ordering::Relaxed);

        let mut ledgers = Vec::new();
        for writer in self.threads {
            ledgers.push(writer.join().map_err(|_| anyhow!("a writer panicked"))??);
        }

        Ledger::new(ledgers).check(&client.with_timeout(READ_TIMEOUT), &self.prefix)
    }
}

/// Alternates between a new key and a key that the writer changes again and again.
fn next_write(prefix: &str, number: usize) -> (String, String) {
    let key = if number.is_multiple_of(2) {
        format!("{prefix}{number:08}")
    } else {
        format!("{prefix}chain")
    };
    (key, number.to_string())
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
