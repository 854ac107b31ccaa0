//! A node in a process of its own. It reads requests from its input, and replies to each with a
//! line. A request that fails ends the process, and so does the end of the input.
//!
//! | request | reply |
//! | --- | --- |
//! | `ready` | empty, once the node has caught up after its start |
//! | `leads` | `true` or `false` |
//! | `problems` | the problems in the node's status |
//! | `execute SQL` | empty |
//! | `select SQL` | the first column of a linearizable query |
//! | `compare` | empty, if all three nodes have the same content |
//! | `export FILE` | empty |
//! | `insert CLIENTS MILLISECONDS` | see [`clients::run`] |
//! | `load FIRST_ID ROW_BYTES` | none; inserts rows in the background, and prints a line for each |
//! | `rest` | empty, once the load has ended |

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::{io, process, thread};

use anyhow::{Context, Result, bail, ensure};
use raft_sqlite::{NodeConfig, Sqlite};
use tokio::task::JoinSet;

use crate::clients;
use crate::cluster::{IDS, WAIT_TIMEOUT};

/// The prefix of the line that reports an acknowledged row of the load. The row's id follows.
pub const ACKNOWLEDGED: &str = "acknowledged ";
pub const SHORT_LOG_ENTRIES: u64 = 100;
const LOAD_CLIENTS: usize = 4;

#[derive(Clone, Copy)]
pub enum Settings {
    Default,
    /// A snapshot after [`SHORT_LOG_ENTRIES`], so that a node soon needs the image of another one.
    ShortLog,
}

impl Settings {
    pub fn name(self) -> &'static str {
        match self {
            Self::Default => "default",
            Self::ShortLog => "short-log",
        }
    }
}

struct Node {
    database: Sqlite,
    load: JoinSet<()>,
    is_load_stopped: Arc<AtomicBool>,
}

pub fn run(id: u64, dir: &str, ports: &str, settings: &str) -> Result<()> {
    tracing_subscriber::fmt().with_writer(io::stderr).init();
    let requests = read_requests();

    let mut config = config(id, Path::new(dir), ports);
    if settings == Settings::ShortLog.name() {
        config.snapshot_every = SHORT_LOG_ENTRIES;
        config.snapshot_tail = SHORT_LOG_ENTRIES / 10;
    }

    let runtime = tokio::runtime::Runtime::new()?;
    let mut node = Node {
        database: runtime
            .block_on(Sqlite::start(config))?
            .timeout(WAIT_TIMEOUT),
        load: JoinSet::new(),
        is_load_stopped: Arc::default(),
    };

    // Exit if the node stops. Otherwise, the next kill would hide that it has stopped.
    let database = node.database.clone();
    runtime.spawn(async move {
        eprintln!("the node has stopped: {}", database.ended().await);
        process::exit(1);
    });

    for request in requests {
        if let Some(reply) = runtime.block_on(node.handle_request(&request))? {
            println!("{reply}");
        }
    }
    Ok(())
}

pub fn config(id: u64, dir: &Path, ports: &str) -> NodeConfig {
    let addresses = ports
        .split(',')
        .step_by(2)
        .map(|port| format!("127.0.0.1:{port}"));
    NodeConfig::new(id, dir, (1..).zip(addresses))
}

/// Reads requests on a thread, so that a node that waits for its cluster also ends with its parent.
fn read_requests() -> Receiver<String> {
    let (request, requests) = channel();
    thread::spawn(move || {
        for line in io::stdin().lines().map_while(Result::ok) {
            // Sending fails only if the process is about to end.
            let _ = request.send(line);
        }
        process::exit(0);
    });
    requests
}

impl Node {
    async fn handle_request(&mut self, request: &str) -> Result<Option<String>> {
        let (name, arguments) = request.split_once(' ').unwrap_or((request, ""));
        let mut reply = String::new();

        match name {
            "ready" => {}
            "leads" => reply = self.database.watch_cluster().borrow().is_leader.to_string(),
            "problems" => reply = self.database.status().await?.problems_text(),
            "execute" => {
                self.database.execute(arguments, ()).await?;
            }
            "select" => reply = self.select(arguments).await?,
            "compare" => self.compare().await?,
            "export" => {
                self.database.export(arguments).await?;
            }
            "insert" => {
                let database = self.database.clone();
                reply = clients::run(arguments, move |id| insert(database.clone(), id)).await?;
            }
            "load" => {
                let (first_id, bytes) =
                    arguments.split_once(' ').context("expected two numbers")?;
                self.begin_load(first_id.parse()?, bytes.parse()?);
                return Ok(None);
            }
            "rest" => {
                self.is_load_stopped.store(true, Ordering::Relaxed);
                std::mem::take(&mut self.load).join_all().await;
            }
            _ => bail!("unknown request: {request}"),
        }
        Ok(Some(reply))
    }

    async fn select(&self, sql: &str) -> Result<String> {
        let rows = self
            .database
            .query(sql, (), |row| Ok(row.get::<_, i64>(0)?.to_string()));
        Ok(rows.await?.join(" "))
    }

    async fn compare(&self) -> Result<()> {
        let hashes = self.database.compare_states().await?.hashes;
        ensure!(
            hashes.len() == IDS.len(),
            "not all nodes were compared: {hashes:?}"
        );
        ensure!(
            hashes.iter().all(|(_, hash)| *hash == hashes[0].1),
            "the states differ: {hashes:?}"
        );
        Ok(())
    }

    /// Starts clients that insert rows. No id is used twice, so a duplicate row is the node's bug.
    fn begin_load(&mut self, first_id: i64, row_bytes: usize) {
        for first_id in (first_id..).take(LOAD_CLIENTS) {
            let database = self.database.clone();
            let is_load_stopped = self.is_load_stopped.clone();
            let ids = (first_id..).step_by(LOAD_CLIENTS);

            self.load.spawn(async move {
                for id in ids.take_while(|_| !is_load_stopped.load(Ordering::Relaxed)) {
                    let row = (id, vec![7_u8; row_bytes]);
                    match database.execute(clients::INSERT, row).await {
                        Ok(_) => println!("{ACKNOWLEDGED}{id}"),
                        Err(error) => eprintln!("row {id} was not acknowledged: {error}"),
                    }
                }
            });
        }
    }
}

async fn insert(database: Sqlite, id: i64) -> Result<()> {
    database
        .execute(clients::INSERT, (id, clients::PAYLOAD))
        .await?;
    Ok(())
}
