//! A state machine with its own encoding: three nodes of a counter in one process.
//!
//! `cargo run -p raft-node --example counter`

use std::io::{self, Read};

use raft_node::{
    ApplyError, Bytes, Encoded, LogId, NodeConfig, NodeHandle, StateMachine, StateSnapshot,
};

/// Adds up the bytes of all commands.
#[derive(Default)]
struct Counter(u64);

impl StateMachine for Counter {
    type Output = Encoded;

    fn apply(&mut self, _at: LogId, command: &Bytes) -> Result<Encoded, ApplyError> {
        self.0 += command.iter().map(|&byte| u64::from(byte)).sum::<u64>();
        Ok(self.0.to_string().into())
    }

    fn snapshot(&self) -> StateSnapshot {
        let state = self.0;
        StateSnapshot::new(move |out| out.write_all(&state.to_le_bytes()))
    }

    fn empty(&self) -> Self {
        Self::default()
    }

    fn restore(&mut self, _at: LogId, from: &mut dyn Read) -> io::Result<()> {
        let mut state = [0; 8];
        from.read_exact(&mut state)?;
        self.0 = u64::from_le_bytes(state);
        Ok(())
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let home = tempfile::tempdir()?;
    let cluster = [1, 2, 3].map(|id| (id, format!("127.0.0.1:{}", 7400 + id)));
    let mut nodes = Vec::new();
    for id in 1..=3 {
        let config = NodeConfig::new(id, home.path().join(id.to_string()), cluster.clone());
        nodes.push(NodeHandle::start_without_waiting(config, Counter::default()).await?);
    }

    // Every node accepts commands, and waits until the cluster is ready.
    for (node, command) in nodes.iter().zip([1, 2, 3]) {
        let total = node.propose(vec![command]).await?;
        let total = String::from_utf8_lossy(&total).into_owned();
        let read = node.read(|counter| counter.0).await?;
        println!("+{command} makes {total}; read back: {read}");
    }

    for node in nodes {
        node.stop();
        println!("{}", node.ended().await);
    }
    Ok(())
}
