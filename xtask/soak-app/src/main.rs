//! The application that `cargo xtask soak-app` tests, written as a user would write it. It numbers
//! the notes of each writer, and keeps the newest ones in a `State`. The long check `upgrade` also
//! runs it with a `Database`.
//!
//! It contains four releases, so that an upgrade needs no build. Its flags have the same names as
//! the flags of `raft-kv`, so that the same code can run clusters of both.

mod database;
mod service;
mod state;

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::{Parser, ValueEnum};
use peak_alloc::PeakAlloc;
use raft_node::database::DatabaseHandle;
use raft_node::{NodeConfig, Replicated};

use crate::service::Notes;
use crate::state::{v1, v2, v3, v4};

/// How many notes of each writer are kept.
const NOTES_KEPT: u32 = 64;

/// Counts the allocations.
#[global_allocator]
static HEAP: PeakAlloc = PeakAlloc;

#[derive(Parser)]
struct Arguments {
    verb: Verb,
    /// The file to restore
    backup: Option<PathBuf>,
    /// Keep the notes in a `Database` instead of a `State`
    #[arg(long)]
    database: bool,
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=4))]
    release: u8,
    #[arg(long)]
    id: u64,
    #[arg(long)]
    listen: SocketAddr,
    #[arg(long)]
    data_dir: PathBuf,
    #[arg(long, value_delimiter = ',', value_parser = id_and_address)]
    cluster: Vec<(u64, String)>,
    #[arg(long)]
    join: bool,
    #[arg(long, value_delimiter = ',', value_parser = id_and_address)]
    dial_override: Vec<(u64, String)>,
    #[arg(long)]
    tls_dir: Option<PathBuf>,
    #[arg(long)]
    exit_with_stdin: bool,
}

#[derive(Clone, Copy, ValueEnum)]
enum Verb {
    Serve,
    Restore,
}

fn id_and_address(text: &str) -> Result<(u64, String)> {
    let (id, address) = text.split_once('=').context("use ID=ADDRESS")?;
    Ok((id.parse()?, address.to_owned()))
}

impl Arguments {
    fn config(&self) -> NodeConfig {
        let mut config = NodeConfig::new(self.id, &self.data_dir, self.cluster.clone());
        config.listen = self.listen.to_string();
        config.join = self.join;
        config.dial_override = self.dial_override.iter().cloned().collect();
        config.tls_dir.clone_from(&self.tls_dir);

        // With the defaults, snapshots, divergence checks and scrubs would be too rare for a short
        // run.
        config.snapshot_every = 100;
        config.snapshot_tail = 20;
        config.segment_bytes = 16 << 10;
        config.compare_interval = Duration::from_secs(2);
        config.check_interval = Duration::from_secs(10);
        // Most requests outlast an election, and some do not.
        config.request_timeout = Duration::from_secs(3);
        config
    }
}

#[tokio::main(worker_threads = 2)]
async fn main() -> Result<()> {
    let arguments = Arguments::parse();
    let log = tracing_subscriber::fmt().with_ansi(false);
    log.with_writer(io::stderr).with_target(false).init();

    match arguments.release {
        _ if arguments.database => run::<DatabaseHandle<database::Books>>(&arguments).await,
        1 => run::<Replicated<v1::Books>>(&arguments).await,
        2 => run::<Replicated<v2::Books>>(&arguments).await,
        3 => run::<Replicated<v3::Books>>(&arguments).await,
        _ => run::<Replicated<v4::Books>>(&arguments).await,
    }
}

async fn run<N: Notes>(arguments: &Arguments) -> Result<()> {
    match arguments.verb {
        Verb::Serve => service::run::<N>(arguments).await,
        Verb::Restore => {
            let backup = arguments.backup.as_ref().context("name a backup")?;
            N::restore(&arguments.config(), backup)
        }
    }
}
