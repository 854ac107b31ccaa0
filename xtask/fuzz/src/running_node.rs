//! A real node on 127.0.0.1, and a client of our own protocol. No input may stop the node, or
//! make it hang.

use std::sync::{LazyLock, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use raft_kv::{Exit, NodeConfig, Server};
use raft_net_tcp::{Client, Dial, Local, NetworkConfig, ProcessIdentity, Role};
use raft_node_protocol::wire::{self, kind};
use raft_node_protocol::{
    Command, Protocol, Reply, Request, RequestError, SessionId, SessionReply,
};
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};
use tokio::time::{sleep, timeout};

use crate::port::Store;

/// The memory for a node and its buffers.
pub(crate) const FIXED_BYTES: usize = 256 << 20;
/// How many inputs a node gets before it is replaced. A start takes longer than many inputs. But
/// the state must stay small, so that a finding seldom depends on earlier inputs.
const INPUTS_PER_NODE: usize = if cfg!(fuzzing) { 200 } else { 1 };
/// How long to wait for a response. Some requests rightly wait for ever, such as a watch.
const TIMEOUT: Duration = Duration::from_millis(if cfg!(fuzzing) { 20 } else { 500 });
/// The timeout for steps that must complete, even on a busy machine.
pub(crate) const HANG_TIMEOUT: Duration = Duration::from_secs(40);

pub(crate) static RUNTIME: LazyLock<Runtime> =
    LazyLock::new(|| Builder::new_current_thread().enable_all().build().unwrap());

pub(crate) struct RunningNode {
    node: Store,
    _home: TempDir,
    inputs: usize,
}

impl RunningNode {
    async fn start(start: impl AsyncFnOnce(NodeConfig) -> Store) -> Self {
        let home = tempfile::tempdir().unwrap();
        let config = config(&home);
        Self {
            node: start(config).await,
            _home: home,
            inputs: 0,
        }
    }

    /// Runs one input on the node that `kept` has, or on a new one.
    pub(crate) fn with(
        kept: &Mutex<Option<Self>>,
        start: impl AsyncFnOnce(NodeConfig) -> Store,
        input: impl AsyncFnOnce(&Store) -> Option<()>,
    ) -> Option<()> {
        let mut kept = kept.lock().unwrap();
        let mut running = kept
            .take()
            .unwrap_or_else(|| RUNTIME.block_on(Self::start(start)));

        let accepted = RUNTIME.block_on(input(&running.node));
        RUNTIME.block_on(check_alive(&running.node.server));

        running.inputs += 1;
        if running.inputs < INPUTS_PER_NODE {
            *kept = Some(running);
        } else {
            RUNTIME.block_on(stop(&running.node.server));
        }
        accepted
    }
}

async fn check_alive(node: &Server) {
    let status = async {
        while node.status().await.is_err() {
            if let Some(exit) = node.ended().now_or_never() {
                panic!("the node has stopped: {exit}");
            }
            sleep(TIMEOUT).await;
        }
    };
    timeout(HANG_TIMEOUT, status)
        .await
        .expect("the node tells its status");
}

async fn stop(node: &Server) {
    node.stop();
    let exit = timeout(HANG_TIMEOUT, node.ended())
        .await
        .expect("the node stops");
    assert!(matches!(exit, Exit::Stopped), "the node has failed: {exit}");
}

/// Creates the settings of a connection. `hello` names the user, and is empty without TLS.
pub(crate) fn dial(hello: Bytes) -> Dial {
    Dial::new(NetworkConfig::default(), Role::Client, move || {
        let mut local = Local::new(wire::PROTOCOL_VERSIONS, ProcessIdentity::default());
        local.application = hello.clone();
        local
    })
}

/// Sends the bodies of requests. Their commands move to a new session, if the user gets one.
/// Returns none if the last one is invalid, or has no response.
pub(crate) async fn send<P: Protocol>(
    client: &Client,
    user: &'static str,
    bodies: impl IntoIterator<Item = Bytes>,
    check_response: impl Fn(&[u8]),
) -> Option<()> {
    let request = async |body: Vec<Bytes>| {
        let frame = with_timeout(client.request(kind::REQUEST, body)).await?;
        check_response(&frame.body);
        Some(wire::decode_response::<P>(frame.body).unwrap().body)
    };

    let register = Request::<P>::Write(Command {
        principal: user.into(),
        ..Command::register_session()
    });
    let session = match request(wire::encode_request(&register)).await? {
        Ok(Reply::Session(SessionReply::Registered { session })) => Some(session),
        _ => None,
    };

    let mut reply = None;
    for (sequence, body) in (1..).zip(bodies) {
        let moved = session.and_then(|session| in_session(&body, session, sequence));
        reply = request(vec![moved.unwrap_or(body)]).await;
    }
    match reply? {
        Err(RequestError::Invalid(_)) => None,
        _ => session.map(drop),
    }
}

/// Replaces the numbers of a command that has a session. The log gets the client's own bytes, so
/// all others stay as they are.
fn in_session(body: &Bytes, session: SessionId, sequence: u64) -> Option<Bytes> {
    const COMMAND_HEADER_BYTES: usize = 3;
    if !wire::is_write(body) {
        return None;
    }

    let start = body.len() - wire::command_of_request(body).len() + COMMAND_HEADER_BYTES;
    let (head, rest) = body.split_at_checked(start)?;
    let Ok(((1.., 1.., _), rest)) = postcard::take_from_bytes::<(u64, u64, u64)>(rest) else {
        return None;
    };
    let numbers = postcard::to_vec(&[session, sequence, 1]).unwrap();
    Some([head, &numbers, rest].concat().into())
}

/// The settings of the only node of a cluster.
fn config(home: &TempDir) -> NodeConfig {
    let mut config = NodeConfig::new(1, home.path().join("data"), [(1, "127.0.0.1:1")]);
    config.listen = "127.0.0.1:0".into();
    // The start of a node waits for these.
    config.heartbeat = Duration::from_millis(10);
    config.election_timeout = Duration::from_millis(50);
    config.segment_bytes = 1 << 20;
    config.snapshot_every = 100;
    config
}

/// Awaits `work`. Returns `None` after an error, or after [`TIMEOUT`].
pub(crate) async fn with_timeout<T, E>(work: impl Future<Output = Result<T, E>>) -> Option<T> {
    timeout(TIMEOUT, work).await.ok()?.ok()
}
