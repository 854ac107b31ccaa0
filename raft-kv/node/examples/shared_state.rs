//! Shares the replicated state with the rest of an application, which reads it without the node.
//! Run it with `cargo run -p raft-node --example shared_state`.

use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use raft_node::{
    ApplyError, Bytes, Encoded, LogId, NodeConfig, NodeHandle, StateMachine, StateSnapshot,
};

pub(crate) struct Counter {
    /// The state. It is private until this state machine is the live one.
    count: Arc<AtomicU64>,
    /// The count that the application reads. It could also be a map behind a lock.
    shared: Arc<AtomicU64>,
}

impl Counter {
    pub(crate) fn new(shared: Arc<AtomicU64>) -> Self {
        let count = Arc::default();
        Self { count, shared }
    }
}

impl StateMachine for Counter {
    type Output = Encoded;

    fn apply(&mut self, _: LogId, _: &Bytes) -> Result<Encoded, ApplyError> {
        let before = self.count.fetch_add(1, Relaxed);
        Ok(before.to_le_bytes().to_vec().into())
    }

    fn snapshot(&self) -> StateSnapshot {
        // Copy the state now. The closure runs later, while further commands are applied.
        let count = self.count.load(Relaxed);
        StateSnapshot::new(move |out| out.write_all(&count.to_le_bytes()))
    }

    fn empty(&self) -> Self {
        Self::new(self.shared.clone())
    }

    fn restore(&mut self, _: LogId, from: &mut dyn Read) -> io::Result<()> {
        let mut count = [0; 8];
        from.read_exact(&mut count)?;
        self.count.store(u64::from_le_bytes(count), Relaxed);
        Ok(())
    }

    /// Copies the private count into the shared counter, and updates the shared counter from now
    /// on.
    fn activate(&mut self) {
        self.shared.store(self.count.load(Relaxed), Relaxed);
        self.count = self.shared.clone();
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let starts = Arc::new(AtomicU64::new(0));
    let config = NodeConfig::new(1, "shared-state", [(1, "127.0.0.1:7601")]);
    let node = NodeHandle::start(config, Counter::new(starts.clone())).await?;

    node.propose("+").await?;
    // After this empty read, the shared state has all commands that were acknowledged before.
    node.read(|_| ()).await?;
    println!("started {} times", starts.load(Relaxed));
    Ok(())
}
