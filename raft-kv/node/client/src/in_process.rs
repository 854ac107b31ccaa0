//! Connections to a node that runs in the same process. They need no socket, and requests and
//! responses are not encoded.

use async_trait::async_trait;
use bytes::Bytes;
use raft_net_tcp::{ConnectError, Link};
use raft_node_protocol::{Protocol, Request, Response};
use tokio::sync::mpsc;

/// The callback that delivers responses to the client, each with the id of its request.
pub type ResponseCallback<P> = dyn Fn(Vec<(u64, Response<P>)>) + Send + Sync;

/// Counts a socket towards a node's limit, until it is dropped.
pub type SocketReservation = Box<dyn Send>;

/// A node that runs in this process. The node already knows the user of the client.
#[async_trait]
pub trait LocalNode<P: Protocol>: Send + Sync {
    /// The id of the node's cluster, if this is an address of the node. It is zeros if the node
    /// belongs to none yet.
    fn cluster_id_at(&self, address: &str) -> Option<[u8; 16]>;

    /// The id of the node.
    fn id(&self) -> u64;

    /// Opens a channel on the connection that all users of this node share to the member at this
    /// address. None if the client needs a socket of its own.
    async fn open_channel(&self, address: &str, hello: Bytes)
    -> Option<Result<Link, ConnectError>>;

    /// Asks the node for permission to open a socket to another node, which takes one of its file
    /// descriptors until the result is dropped. None if the node has too many connections.
    fn try_reserve_socket(&self) -> Option<SocketReservation>;

    /// Serves a connection until either side ends it. Each request has an id. The client limits how
    /// many are open.
    async fn serve(
        &self,
        requests: mpsc::UnboundedReceiver<(u64, Box<Request<P>>)>,
        respond: Box<ResponseCallback<P>>,
    );
}
