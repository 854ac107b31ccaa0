//! Makes single gRPC calls to etcd's API, for the status of a node and for the parts other than
//! "clients". The part "clients" uses etcd's Go client.
//!
//! A connection stays with one node, and does not retry. So a measurement shows the cluster's
//! delays, and not a client's backoff.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::{BufMut, Bytes};
use h2::client::SendRequest;
use http::{HeaderMap, Request};
use prost::Message;
use tokio::net::TcpStream;
use tokio::time::timeout;

use self::proto::{
    MemberAddRequest, MemberAddResponse, MoveLeaderRequest, MoveLeaderResponse, RangeRequest,
    RangeResponse, StatusResponse,
};

#[allow(
    dead_code,
    clippy::enum_variant_names,
    reason = "the code is generated"
)]
pub(super) mod proto {
    include!("../../../etcd/src/proto/etcdserverpb.rs");
}

/// The size of gRPC's message prefix: a compression flag and the length.
const PREFIX_BYTES: usize = 5;
/// The flow-control window of HTTP/2. It is so large that no reply waits for it.
const WINDOW_BYTES: u32 = 64 << 20;

/// A connection to one node. Clones share it.
#[derive(Clone)]
pub(crate) struct Etcd {
    sender: SendRequest<Bytes>,
    endpoint: String,
    timeout: Duration,
}

impl Etcd {
    /// Connects to a node. `timeout` is the time limit for each call.
    pub(crate) async fn connect(endpoint: String, timeout: Duration) -> Result<Etcd> {
        let stream = TcpStream::connect(&endpoint)
            .await
            .with_context(|| format!("cannot connect to {endpoint}"))?;
        stream.set_nodelay(true)?;

        let (sender, connection) = h2::client::Builder::new()
            .initial_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES)
            .handshake(stream)
            .await?;
        tokio::spawn(connection);
        Ok(Etcd {
            sender,
            endpoint,
            timeout,
        })
    }

    /// Tries once to open a new connection, if the node has closed this one.
    pub(crate) async fn reconnect_if_closed(&mut self) {
        if self.sender.clone().ready().await.is_err()
            && let Ok(fresh) = Etcd::connect(self.endpoint.clone(), self.timeout).await
        {
            *self = fresh;
        }
    }

    pub(crate) async fn status(&self) -> Result<StatusResponse> {
        self.call("Maintenance/Status", ()).await
    }

    /// Asks this node, which must lead, to transfer leadership to the member with this id.
    pub(crate) async fn move_leader(&self, target_id: u64) -> Result<MoveLeaderResponse> {
        let request = MoveLeaderRequest { target_id };
        self.call("Maintenance/MoveLeader", request).await
    }

    /// Adds a learner that the other nodes reach at this URL.
    pub(crate) async fn add_learner(&self, peer_url: String) -> Result<MemberAddResponse> {
        let request = MemberAddRequest {
            peer_ur_ls: vec![peer_url],
            is_learner: true,
        };
        self.call("Cluster/MemberAdd", request).await
    }

    /// The current revision, from a linearizable read.
    pub(crate) async fn revision(&self) -> Result<i64> {
        let request = RangeRequest {
            key: "none".into(),
            ..Default::default()
        };
        let response: RangeResponse = self.call("KV/Range", request).await?;
        Ok(response
            .header
            .context("the response has no header")?
            .revision)
    }

    /// The number of keys that this node has. It does not ask the leader.
    pub(crate) async fn count_local_keys(&self) -> Result<i64> {
        // A range from and to a zero byte has all keys.
        let request = RangeRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            serializable: true,
            count_only: true,
            ..Default::default()
        };
        let response: RangeResponse = self.call("KV/Range", request).await?;
        Ok(response.count)
    }

    /// Calls a method, such as `KV/Put`.
    pub(super) async fn call<R: Message + Default>(
        &self,
        method: &str,
        request: impl Message,
    ) -> Result<R> {
        let mut body = vec![0];
        body.put_u32(request.encoded_len().try_into()?);
        request.encode(&mut body)?;

        let reply = timeout(self.timeout, self.exchange(method, body.into()))
            .await
            .with_context(|| format!("{} does not reply to {method}", self.endpoint))??;
        let message = reply.get(PREFIX_BYTES..).context("the reply is empty")?;
        Ok(R::decode(message)?)
    }

    /// Sends the body of a request, and returns the body of the response.
    async fn exchange(&self, method: &str, body: Bytes) -> Result<Vec<u8>> {
        let head = Request::post(format!("http://{}/etcdserverpb.{method}", self.endpoint))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(())?;
        let mut sender = self.sender.clone().ready().await?;
        let (response, mut stream) = sender.send_request(head, false)?;
        stream.send_data(body, true)?;

        let (head, mut chunks) = response.await?.into_parts();
        let mut body = Vec::new();
        while let Some(chunk) = chunks.data().await {
            let chunk = chunk?;
            chunks.flow_control().release_capacity(chunk.len())?;
            body.extend_from_slice(&chunk);
        }

        // A response without a message has its status in the head.
        check_status(&chunks.trailers().await?.unwrap_or(head.headers))?;
        Ok(body)
    }
}

fn check_status(headers: &HeaderMap) -> Result<()> {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
    match text("grpc-status") {
        Some("0") => Ok(()),
        Some(code) => bail!("gRPC status {code}: {}", text("grpc-message").unwrap_or("")),
        None => bail!("the response has no gRPC status"),
    }
}
