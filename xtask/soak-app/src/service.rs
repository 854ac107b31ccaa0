//! Serves clients on 127.0.0.2, at the port that the node has on 127.0.0.1. Each request and each
//! response is a line of words:
//!
//! | request | response |
//! | --- | --- |
//! | `add WRITER NOTE` | `ok` and the position of the note, from 1 |
//! | `list WRITER` | `ok`, the position of the last note, and the kept notes, oldest first |
//! | `heap` | `ok` and the number of bytes that are allocated |
//!
//! After an error, the response is `refused` or `unknown`, and a reason. It is `failed` if no fault
//! of a node explains the error.

use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{io, thread};

use anyhow::{Result, bail};
use raft_node::{Exit, NodeConfig, NodeControl, NodeError};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

use crate::{Arguments, HEAP};

const HOST: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);
const SIGNAL_INTERVAL: Duration = Duration::from_millis(100);

/// The replicated notes, on one node.
pub(crate) trait Notes: AsRef<NodeControl> + Clone + Send + Sync + 'static {
    fn restore(config: &NodeConfig, backup: &Path) -> Result<()>;

    /// Starts the node, and waits until it can serve.
    async fn open(config: NodeConfig) -> Result<Self>;

    /// Adds a note, and returns its position.
    fn add(&self, writer: u32, note: String) -> impl Future<Output = Result<u32>> + Send;

    fn list(&self, writer: u32) -> impl Future<Output = Result<Listing>> + Send;
}

/// The notes of one writer.
#[derive(Default)]
pub(crate) struct Listing {
    /// The number of notes that were ever added.
    pub(crate) count: u32,
    /// The notes that are still kept, oldest first.
    pub(crate) kept: Vec<String>,
}

/// Serves until the node has ended.
pub(crate) async fn run<N: Notes>(arguments: &Arguments) -> Result<()> {
    if arguments.exit_with_stdin {
        thread::spawn(|| {
            let _ = io::copy(&mut io::stdin(), &mut io::sink());
            std::process::exit(0);
        });
    }

    let notes = N::open(arguments.config()).await?;
    stop_on_sigterm(notes.clone())?;
    let listener = TcpListener::bind((HOST, arguments.listen.port())).await?;

    loop {
        tokio::select! {
            accepted = listener.accept() => {
                let (stream, _) = accepted?;
                tokio::spawn(serve(notes.clone(), stream));
            }
            exit = notes.as_ref().ended() => match exit {
                Exit::Stopped => return Ok(()),
                failure => return Err(failure.into()),
            },
        }
    }
}

fn stop_on_sigterm(notes: impl Notes) -> io::Result<()> {
    let has_signal = Arc::new(AtomicBool::new(false));
    signal_hook::flag::register(signal_hook::consts::SIGTERM, has_signal.clone())?;

    tokio::spawn(async move {
        while !has_signal.load(Ordering::Relaxed) {
            tokio::time::sleep(SIGNAL_INTERVAL).await;
        }
        notes.as_ref().stop();
    });
    Ok(())
}

async fn serve(notes: impl Notes, mut stream: TcpStream) -> io::Result<()> {
    let (input, mut output) = stream.split();
    let mut requests = BufReader::new(input).lines();

    while let Some(request) = requests.next_line().await? {
        let response = match execute(&notes, &request).await {
            Ok(reply) => format!("ok {reply}\n"),
            Err(error) => format!("{} {:?}\n", outcome(&error), error.to_string()),
        };
        output.write_all(response.as_bytes()).await?;
    }
    Ok(())
}

async fn execute(notes: &impl Notes, request: &str) -> Result<String> {
    let words: Vec<&str> = request.split(' ').collect();
    match *words {
        ["add", writer, note] => {
            let position = notes.add(writer.parse()?, note.to_owned()).await?;
            Ok(position.to_string())
        }
        ["list", writer] => {
            let Listing { count, kept } = notes.list(writer.parse()?).await?;
            Ok(format!("{count} {}", kept.join(" ")))
        }
        ["heap"] => Ok(HEAP.current_usage().to_string()),
        _ => bail!("unknown request"),
    }
}

fn outcome(error: &anyhow::Error) -> &'static str {
    match error.downcast_ref::<NodeError>() {
        Some(NodeError::Unknown(_)) => "unknown",
        Some(NodeError::NotApplied(_) | NodeError::Stopped(_)) => "refused",
        _ => "failed",
    }
}
