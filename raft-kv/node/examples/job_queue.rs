//! A queue of jobs that are due at certain times. Every node accepts jobs, and the leader runs
//! them.
//!
//! Run `cargo run -p raft-node --example job_queue -- 1` in one terminal, and the same with 2 and 3
//! in two others. End the one that prints jobs, and another one continues.
//!
//! - **Time is in the commands.** `apply` reads no clock, so all nodes reach the same state.
//! - **The worker's commands are bound to its term.** A leader that was replaced takes no more
//!   jobs, even if it has not noticed that yet.
//! - **A job runs at least once.** It is due again if its worker has not finished it in time.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use raft_node::{Exit, NodeConfig, NodeError, Replicated, State};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

/// How long a worker has for a job.
const LEASE_MS: u64 = 2000;
const RETRY_PAUSE: Duration = Duration::from_millis(100);

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Queue {
    /// The text of each job, ordered by due time.
    pub(crate) jobs: BTreeMap<Slot, String>,
    last_id: u64,
}

/// The position of a job in the queue.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Slot {
    /// In milliseconds since 1970.
    due_ms: u64,
    id: u64,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Command {
    Add { job: String, due_ms: u64 },
    Take { now_ms: u64 },
    Finish { slot: Slot },
}

impl State for Queue {
    type Command = Command;
    /// The job that was taken.
    type Output = Option<(Slot, String)>;

    fn apply(&mut self, command: Command) -> Self::Output {
        match command {
            Command::Add { job, due_ms } => {
                self.last_id += 1;
                let id = self.last_id;
                self.jobs.insert(Slot { due_ms, id }, job);
                None
            }
            Command::Take { now_ms } => self.take(now_ms),
            Command::Finish { slot } => {
                self.jobs.remove(&slot);
                None
            }
        }
    }
}

impl Queue {
    /// Returns the first due job, and postpones it by `LEASE_MS`, so that it is retried if its
    /// worker fails.
    fn take(&mut self, now_ms: u64) -> Option<(Slot, String)> {
        if self.next_due_ms() > now_ms {
            return None;
        }

        let (mut slot, job) = self.jobs.pop_first()?;
        slot.due_ms = now_ms.saturating_add(LEASE_MS);
        self.jobs.insert(slot, job.clone());
        Some((slot, job))
    }

    fn next_due_ms(&self) -> u64 {
        self.jobs.keys().next().map_or(u64::MAX, |slot| slot.due_ms)
    }
}

/// Runs jobs whenever this node leads, until it ends.
pub(crate) async fn work(queue: Replicated<Queue>, run: impl AsyncFn(String)) -> Exit {
    loop {
        let leadership = match queue.leadership().await {
            Ok(leadership) => leadership,
            Err(exit) => return exit,
        };

        let leader = queue.as_leader(leadership.term());
        tokio::select! {
            () = leadership.lost() => {}
            Err(error) = run_jobs(&leader, &run) => {
                eprintln!("the worker pauses: {error}");
                sleep(RETRY_PAUSE).await;
            }
        }
    }
}

async fn run_jobs(leader: &Replicated<Queue>, run: impl AsyncFn(String)) -> Result<(), NodeError> {
    loop {
        until_due(leader).await?;
        if let Some((slot, job)) = leader.apply(Command::Take { now_ms: now_ms() }).await? {
            run(job).await;
            leader.apply(Command::Finish { slot }).await?;
        }
    }
}

/// Waits until a job is due. An earlier one may be added meanwhile.
async fn until_due(queue: &Replicated<Queue>) -> Result<(), NodeError> {
    let queue = queue.timeout(Duration::MAX);
    loop {
        let due_ms = queue.read(Queue::next_due_ms).await?;
        let left = Duration::from_millis(due_ms.saturating_sub(now_ms()));
        let changed = queue.wait_until(move |queue| queue.next_due_ms() != due_ms);
        match timeout(left, changed).await {
            Ok(changed) => changed?,
            Err(_) => return Ok(()),
        }
    }
}

pub(crate) fn now_ms() -> u64 {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    u64::try_from(now.as_millis()).unwrap_or(u64::MAX)
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let id = std::env::args().nth(1).ok_or("give 1, 2 or 3")?.parse()?;
    let nodes = [1, 2, 3].map(|id| (id, format!("127.0.0.1:{}", 7250 + id)));
    let queue = Replicated::start(NodeConfig::new(id, format!("queue-{id}"), nodes)).await?;

    for number in 1..=20 {
        let job = format!("job {number} of node {id}");
        let due_ms = now_ms() + number * 3000;
        queue.apply(Command::Add { job, due_ms }).await?;
    }
    Err(work(queue, async |job| println!("running {job}"))
        .await
        .into())
}
