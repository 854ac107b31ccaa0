//! In-process clients: those of the application that embeds the node, and of its HTTP server. Their
//! requests to this node need no socket, and are not encoded.

use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use async_trait::async_trait;
use bytes::Bytes;
use raft_core::NodeId;
use raft_net_tcp::{Link, Transport};
use raft_node_client::{
    Client, ConnectError, LocalNode, Options, ResponseCallback, SocketReservation,
};
use raft_node_protocol::access::{Caller, NODE, Token};
use raft_node_protocol::budget::Budgets;
use raft_node_protocol::connection_limit::ConnectionLimit;
use raft_node_protocol::{Availability, Protocol, Request, wire};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::Clients;
use super::connection::{Connection, IncomingRequest, RequestSource};
use super::metrics::ClientTraffic;
use super::node_loop_requests::RequestQueue;
use super::quota::USER_REQUESTS_MAX;
use super::responder::{HeldResources, OutgoingResponse};
use crate::config::{NodeConfig, dialable_address};
use crate::monitoring::status::ClusterView;
use crate::peers::forwarding_routes::Route;
use crate::port::security::NodeSecurity;
use crate::service::{ProtocolOf, Service};

/// The maximum number of requests that are processed as one batch.
const REQUEST_BATCH_MAX: usize = 256;
/// The maximum number of responses that are delivered as one batch. Their receivers can then send
/// the next requests before the remaining responses are delivered.
const RESPONSE_BATCH_MAX: usize = 32;

/// A factory for clients that run in the node's process.
pub struct LocalClients<S: Service> {
    node: u64,
    /// The address at which this process reaches the node.
    pub address: String,
    /// The shared client state. The reference is weak, because a stopping node waits until its last
    /// connection has ended.
    clients: Weak<Clients<S>>,
    inbox: RequestQueue<S>,
    transport: Arc<dyn Transport>,
    pub security: Arc<NodeSecurity>,
    /// The node's memory budgets. A front end adds its own budgets here.
    pub budgets: Arc<Budgets>,
    pub(crate) connection_limit: Arc<ConnectionLimit>,
    /// The newest view of the cluster.
    pub view: watch::Receiver<ClusterView>,
    pub availability: watch::Receiver<Availability>,
}

impl<S: Service> Clone for LocalClients<S> {
    fn clone(&self) -> Self {
        Self {
            node: self.node,
            address: self.address.clone(),
            clients: self.clients.clone(),
            inbox: self.inbox.clone(),
            transport: self.transport.clone(),
            security: self.security.clone(),
            budgets: self.budgets.clone(),
            connection_limit: self.connection_limit.clone(),
            view: self.view.clone(),
            availability: self.availability.clone(),
        }
    }
}

impl<S: Service> LocalClients<S> {
    pub(crate) fn new(
        config: &NodeConfig,
        local_addr: SocketAddr,
        clients: &Arc<Clients<S>>,
        inbox: &RequestQueue<S>,
        security: &Arc<NodeSecurity>,
        transport: Arc<dyn Transport>,
        view: watch::Receiver<ClusterView>,
    ) -> Self {
        Self {
            node: config.id,
            address: match config.transport {
                Some(_) => config.listen.clone(),
                None => dialable_address(local_addr).to_string(),
            },
            clients: Arc::downgrade(clients),
            inbox: inbox.clone(),
            transport,
            security: security.clone(),
            budgets: clients.budgets.clone(),
            connection_limit: clients.connection_limit.clone(),
            view,
            availability: clients.availability.subscribe(),
        }
    }

    /// Returns the newest access rules. `None` before the first round of the node loop, and after
    /// the node has stopped.
    pub fn rules(&self) -> Option<S::Rules> {
        self.clients.upgrade()?.rules()
    }

    /// Creates a client for the user in `options`, or for the node itself if there is no user. Must
    /// be called in a tokio runtime.
    pub fn connect(
        &self,
        endpoints: Vec<String>,
        options: Options,
    ) -> Result<Client<ProtocolOf<S>>, ConnectError> {
        let node = self.local_node(&options);
        Client::in_process(node, self.transport(), endpoints, options)
    }

    /// Returns the transport with which in-process clients reach the other nodes.
    pub fn transport(&self) -> Arc<dyn Transport> {
        self.transport.clone()
    }

    /// Returns an in-process endpoint of this node, which serves the user in `options`.
    pub fn local_node(&self, options: &Options) -> Arc<dyn LocalNode<ProtocolOf<S>>> {
        let user = options.machine.user.clone();
        let caller = match (user.is_empty(), self.security.can_authenticate()) {
            (false, _) => Caller {
                user,
                token: options.token.as_ref().map(Token::hash),
                is_node: false,
                by_common_name: options.by_common_name,
            },
            (true, true) => Caller {
                user: NODE.into(),
                is_node: true,
                ..Caller::default()
            },
            (true, false) => Caller::default(),
        };

        Arc::new(LocalEndpoint {
            local: self.clone(),
            caller,
        })
    }

    /// Whether `address` is known to be this node's own address.
    fn is_own_address(&self, address: &str) -> bool {
        let view = self.view.borrow();
        let is_leader = view.leader == Some(NodeId(self.node));
        self.address == address || (is_leader && view.leader_address.as_deref() == Some(address))
    }
}

/// An in-process endpoint of the node, which serves all requests as one caller.
struct LocalEndpoint<S: Service> {
    local: LocalClients<S>,
    caller: Caller,
}

impl<S: Service> LocalEndpoint<S> {
    fn is_node_itself(&self) -> bool {
        self.caller.is_node || self.caller.user.is_empty()
    }
}

#[async_trait]
impl<S: Service> LocalNode<ProtocolOf<S>> for LocalEndpoint<S> {
    fn cluster_id_at(&self, address: &str) -> Option<[u8; 16]> {
        if !self.local.is_own_address(address) {
            return None;
        }
        let clients = self.local.clients.upgrade()?;
        Some(clients.observed().header.cluster)
    }

    fn id(&self) -> u64 {
        self.local.node
    }

    async fn open_channel(
        &self,
        address: &str,
        hello: Bytes,
    ) -> Option<Result<Link, raft_net_tcp::ConnectError>> {
        if self.is_node_itself() {
            return None;
        }

        let clients = self.local.clients.upgrade()?;
        let dialer = clients.dialer.get()?.clone();
        let carriers = clients.carriers.clone();
        // A stopping node waits for all holders of `clients`.
        drop(clients);

        match dialer.routes.find(address) {
            Some(Route::Peer(route)) => carriers.open_channel(&dialer, &route, true, hello).await,
            // Wait for Raft's connection, instead of dialing once for each user.
            None if dialer.routes.is_member(address) => {
                Some(Err(raft_net_tcp::ConnectError::Tcp {
                    address: address.to_owned(),
                    kind: std::io::ErrorKind::NotConnected,
                }))
            }
            Some(Route::ThisNode) | None => None,
        }
    }

    fn try_reserve_socket(&self) -> Option<SocketReservation> {
        // The node's own clients are few, and its health checks must work at the limit too.
        if self.is_node_itself() {
            return Some(Box::new(()));
        }
        let limit = &self.local.connection_limit;
        Some(Box::new(limit.reserve(self.caller.user.clone())?))
    }

    async fn serve(
        &self,
        mut requests: mpsc::UnboundedReceiver<(u64, Box<Request<ProtocolOf<S>>>)>,
        respond: Box<ResponseCallback<ProtocolOf<S>>>,
    ) {
        // Return if the node has stopped. The reference is weak, so that clients do not keep it
        // alive.
        let Some(clients) = self.local.clients.upgrade() else {
            return;
        };

        let traffic = clients.traffic.clone();
        let (outgoing, responses) = mpsc::unbounded_channel();
        let inbox = self.local.inbox.clone();
        let caller = Some(self.caller.clone());

        let served = async {
            let opened = Connection::open(clients, inbox, caller, outgoing, USER_REQUESTS_MAX);
            if let Some(connection) = opened.await {
                connection.run(&mut requests).await;
            }
        };
        tokio::join!(served, deliver_responses(responses, &traffic, &respond));
    }
}

impl<P: Protocol> RequestSource<P> for mpsc::UnboundedReceiver<(u64, Box<Request<P>>)> {
    async fn next_requests(&mut self) -> Option<impl Iterator<Item = IncomingRequest<P>>> {
        let mut received = Vec::new();
        if self.recv_many(&mut received, REQUEST_BATCH_MAX).await == 0 {
            return None;
        }

        let to_incoming = |(request_id, request): (u64, Box<Request<P>>)| {
            let request = *request;
            let command = match &request {
                // Encode the command even without a socket, because the log needs the bytes.
                Request::Write(command) => wire::encode_command(command),
                _ => Bytes::new(),
            };
            IncomingRequest {
                request_id,
                bytes: command.len(),
                request: Ok(request),
                command,
            }
        };
        Some(received.into_iter().map(to_incoming))
    }
}

/// Delivers responses to the in-process client until their channel closes.
async fn deliver_responses<P: Protocol>(
    mut responses: mpsc::UnboundedReceiver<Box<OutgoingResponse<P>>>,
    traffic: &ClientTraffic,
    respond: &ResponseCallback<P>,
) {
    let mut batch = Vec::new();
    while responses.recv_many(&mut batch, RESPONSE_BATCH_MAX).await > 0 {
        let now = Instant::now();
        let count_and_decode = |outgoing: Box<OutgoingResponse<P>>| {
            if let HeldResources::Request(_, Some(start)) = &outgoing.held {
                traffic.record_response(*start, &outgoing.response, now);
            }
            (outgoing.request_id, outgoing.response.into_decoded())
        };
        respond(batch.drain(..).map(count_and_decode).collect());
    }
}
