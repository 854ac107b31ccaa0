//! Measures the cost of a typed `State`, compared with the same state machine as a `StateMachine`.
//!
//! The runs alternate, so that changes of the machine's speed affect both.

use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use raft_node::{
    ApplyError, Encoded, LogId, NodeConfig, NodeError, NodeHandle, Replicated, State, StateMachine,
    StateSnapshot,
};
use serde::{Deserialize, Serialize};

const PAIRS: usize = 13;
const ROUND: Duration = Duration::from_secs(2);
const CALLERS: usize = 256;

type Error = Box<dyn std::error::Error + Send + Sync>;

#[derive(Default, Serialize, Deserialize)]
struct Typed(u64);

impl State for Typed {
    type Command = u64;
    type Output = u64;

    fn apply(&mut self, add: u64) -> u64 {
        self.0 = self.0.wrapping_add(add);
        self.0
    }
}

#[derive(Default)]
struct Untyped(u64);

impl StateMachine for Untyped {
    type Output = Encoded;

    fn apply(&mut self, _: LogId, command: &Bytes) -> Result<Encoded, ApplyError> {
        let add = command[..].try_into().map(u64::from_le_bytes);
        let add = add.map_err(|_| ApplyError("not a number".into()))?;
        self.0 = self.0.wrapping_add(add);
        Ok(self.0.to_le_bytes().to_vec().into())
    }

    fn snapshot(&self) -> StateSnapshot {
        let state = self.0;
        StateSnapshot::new(move |out| out.write_all(&state.to_le_bytes()))
    }

    fn empty(&self) -> Self {
        Self::default()
    }

    fn restore(&mut self, _: LogId, from: &mut dyn Read) -> io::Result<()> {
        let mut state = [0; 8];
        from.read_exact(&mut state)?;
        self.0 = u64::from_le_bytes(state);
        Ok(())
    }
}

fn config(home: &tempfile::TempDir) -> NodeConfig {
    NodeConfig::new(1, home.path().join("1"), [(1, "127.0.0.1:7391")])
}

/// Lets many callers send commands, and returns the number of commands per second.
async fn measure<F>(call: impl Fn(u64) -> F + Clone + Send + 'static) -> Result<u64, Error>
where
    F: Future<Output = Result<(), NodeError>> + Send,
{
    let done = Arc::new(AtomicU64::new(0));
    let callers: Vec<_> = (0..CALLERS)
        .map(|_| {
            let call = call.clone();
            let done = done.clone();
            tokio::spawn(async move {
                while call(1 << 40).await.is_ok() {
                    done.fetch_add(1, Ordering::Relaxed);
                }
            })
        })
        .collect();
    tokio::time::sleep(ROUND).await;
    let rate = done.load(Ordering::Relaxed) / ROUND.as_secs();
    for caller in callers {
        caller.abort();
    }
    Ok(rate)
}

async fn typed() -> Result<u64, Error> {
    let home = tempfile::tempdir()?;
    let node = Replicated::<Typed>::start(config(&home)).await?;
    let caller = node.clone();
    let rate = measure(move |add| {
        let node = caller.clone();
        async move { node.apply(add).await.map(drop) }
    });
    let rate = rate.await?;
    node.stop();
    node.ended().await;
    Ok(rate)
}

async fn untyped() -> Result<u64, Error> {
    let home = tempfile::tempdir()?;
    let node = NodeHandle::start_without_waiting(config(&home), Untyped::default()).await?;
    node.ready().await?;
    let caller = node.clone();
    let rate = measure(move |add: u64| {
        let node = caller.clone();
        async move { node.propose(add.to_le_bytes().to_vec()).await.map(drop) }
    });
    let rate = rate.await?;
    node.stop();
    node.ended().await;
    Ok(rate)
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let mut ratios = Vec::new();
    for pair in 0..PAIRS {
        // The order changes too, because the first run may heat the processor.
        let (with, without) = if pair % 2 == 0 {
            let with = typed().await?;
            (with, untyped().await?)
        } else {
            let without = untyped().await?;
            (typed().await?, without)
        };
        println!("{with} commands/s with `State`, {without} without");
        ratios.push(with as f64 / without as f64);
    }
    ratios.sort_unstable_by(f64::total_cmp);
    let percent = |quarter: usize| {
        let ratio = ratios.get(quarter * (PAIRS - 1) / 4);
        100.0 * (ratio.copied().unwrap_or(1.0) - 1.0)
    };
    println!(
        "median {:+.1} %, quartiles {:+.1} % and {:+.1} %",
        percent(2),
        percent(1),
        percent(3)
    );
    Ok(())
}
