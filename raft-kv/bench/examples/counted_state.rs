//! A node with a `State`, for `cargo xtask bench counts`.
//!
//! It serves one client. Each byte from the client is a request: `a` applies a command, and `r`
//! reads the state. The node sends the bytes back when it has done all of them.

use std::path::PathBuf;

use anyhow::{Result, bail};
use clap::Parser;
use raft_node::{NodeConfig, Replicated, State};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

#[derive(Parser)]
struct Arguments {
    id: u64,
    data_dir: PathBuf,
    /// Address for the client
    listen: String,
    /// Addresses of all nodes, in the order of their ids
    cluster: Vec<String>,
}

#[derive(Default, Serialize, Deserialize)]
struct Counter(u64);

impl State for Counter {
    type Command = u64;
    type Output = u64;

    fn apply(&mut self, add: u64) -> u64 {
        self.0 += add;
        self.0
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let arguments = Arguments::parse();
    let listener = TcpListener::bind(arguments.listen).await?;
    let cluster = (1..).zip(arguments.cluster);
    let config = NodeConfig::new(arguments.id, arguments.data_dir, cluster);
    let node = Replicated::<Counter>::start(config).await?;

    let (mut client, _) = listener.accept().await?;
    client.set_nodelay(true)?;

    let mut requests = Vec::new();
    let mut tasks = JoinSet::new();
    while client.read_buf(&mut requests).await? > 0 {
        for &request in &requests {
            tasks.spawn(serve(node.clone(), request));
        }
        while let Some(outcome) = tasks.join_next().await {
            outcome??;
        }

        client.write_all(&requests).await?;
        requests.clear();
    }
    Ok(())
}

async fn serve(node: Replicated<Counter>, request: u8) -> Result<u64> {
    match request {
        b'a' => Ok(node.apply(1).await?),
        b'r' => Ok(node.read(|counter| counter.0).await?),
        _ => bail!("the byte {request} is no request; send `a` or `r`"),
    }
}
