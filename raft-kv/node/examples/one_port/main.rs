//! A web application and its node on one port. Run it three times, with the ids 1, 2 and 3:
//!
//! ```sh
//! export SECRET=choose-a-long-one
//! one_port 1
//! curl -X POST 127.0.0.1:8101/count
//! raft-cli --tunnel 'one_port tunnel' --endpoints 127.0.0.1:8101/raft status
//! ```
//!
//! A further node in the same process needs only a further route.

mod port;
mod tunnel;

use std::error::Error;
use std::os::fd::AsFd;
use std::sync::{Arc, OnceLock};

use axum::http::StatusCode;
use axum::routing::post;
use axum::{Router, extract};
use raft_node::{NodeConfig, Replicated, State};
use tokio::net::{TcpListener, UnixStream};

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Counter(u64);

impl State for Counter {
    type Command = u64;
    type Output = u64;

    fn apply(&mut self, add: u64) -> u64 {
        self.0 = self.0.saturating_add(add);
        self.0
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    let secret = std::env::var("SECRET").map_err(|_| "set SECRET, the same for all nodes")?;
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.as_slice() {
        [id] => serve(id.parse()?, &secret).await,
        [command, address] if command == "tunnel" => relay(address, &secret).await,
        _ => Err("usage: one_port ID, or one_port tunnel ADDRESS".into()),
    }
}

async fn serve(id: u64, secret: &str) -> Result<()> {
    let nodes = (1..=3).map(|id| (id, format!("127.0.0.1:810{id}/raft")));
    let mut config = NodeConfig::new(id, format!("data/{id}"), nodes);
    let (transport, raft) = tunnel::transport(secret);
    config.transport = Some(transport);

    // The port opens first, because `start` waits for the other nodes.
    let started = Arc::new(OnceLock::new());
    let app = Router::new()
        .route("/count", post(count))
        .with_state(started.clone())
        .route("/raft", raft);
    let listener = TcpListener::bind(format!("127.0.0.1:810{id}")).await?;
    tokio::spawn(port::serve(listener, app));

    let counter = Replicated::<Counter>::start(config).await?;
    Err(started.get_or_init(|| counter).ended().await.into())
}

async fn count(
    started: extract::State<Arc<OnceLock<Replicated<Counter>>>>,
) -> (StatusCode, String) {
    let Some(counter) = started.get() else {
        return (StatusCode::SERVICE_UNAVAILABLE, "starting\n".into());
    };

    match counter.apply(1).await {
        Ok(count) => (StatusCode::OK, format!("{count}\n")),
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")),
    }
}

/// Relays between `raft-cli` and a node. `raft-cli` passes one socket to this process as its
/// standard input and output.
async fn relay(address: &str, secret: &str) -> Result<()> {
    let cli = std::io::stdin().as_fd().try_clone_to_owned()?;
    let cli = std::os::unix::net::UnixStream::from(cli);
    cli.set_nonblocking(true)?;

    let mut node = tunnel::open(address, secret).await?;
    // A copy error only means that one side has disconnected.
    let _ = tokio::io::copy_bidirectional(&mut UnixStream::from_std(cli)?, &mut node).await;
    Ok(())
}
