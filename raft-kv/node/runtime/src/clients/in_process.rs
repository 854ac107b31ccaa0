//! Clients in the process of the node: of the program that runs it, of the etcd API, and of the
//! status page. Their requests to this node need no socket, and are not encoded.

use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use async_trait::async_trait;
use bytes::Bytes;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::Service;
use super::connection::{Arrived, Connection, Held, Outgoing, Source};
use super::metrics::Traffic;
use super::requests::RequestQueue;
use crate::access::{Caller, NODE, Token};
use crate::api::{LeaderHint, Readability, Request};
use crate::client::{Client, ConnectError, LocalNode, Options, Respond};
use crate::node::NodeConfig;
use crate::node::config::reachable;
use crate::node::security::NodeSecurity;
use crate::node::status::ClusterView;
use crate::wire;

/// The most requests that are processed together.
const REQUESTS_MAX: usize = 256;
/// The most responses that are passed on together. Their receivers can then send the next requests
/// before the rest is passed on.
const RESPONSES_MAX: usize = 32;

/// Makes clients in this process.
#[derive(Clone)]
pub(crate) struct LocalClients {
    node: u64,
    /// The address at which this process reaches the node.
    pub(crate) address: String,
    /// Not held, because the node waits until its last connection has ended.
    service: Weak<Service>,
    inbox: RequestQueue,
    pub(crate) security: Arc<NodeSecurity>,
    /// The newest view of the cluster.
    pub(crate) view: watch::Receiver<ClusterView>,
    pub(crate) readability: watch::Receiver<Readability>,
}

impl LocalClients {
    /// Finds the salts of passwords in the rules that this node knows.
    #[cfg(feature = "etcd")]
    pub(crate) fn password_salts(&self) -> Arc<crate::etcd::PasswordSalt> {
        let service = self.service.clone();
        Arc::new(move |user: &str| {
            let rules = service.upgrade()?.rules.borrow().clone();
            rules?.password_salt(user)
        })
    }

    pub(crate) fn new(
        config: &NodeConfig,
        local_addr: SocketAddr,
        service: &Arc<Service>,
        inbox: &RequestQueue,
        security: &Arc<NodeSecurity>,
        view: &watch::Receiver<ClusterView>,
    ) -> Self {
        Self {
            node: config.id,
            address: reachable(local_addr).to_string(),
            service: Arc::downgrade(service),
            inbox: inbox.clone(),
            security: security.clone(),
            view: view.clone(),
            readability: service.readability.subscribe(),
        }
    }

    /// Makes a client for the user in `options`, or for the node itself if there is none. Must be
    /// called in a tokio runtime.
    pub(crate) fn connect(
        &self,
        endpoints: Vec<String>,
        options: Options,
    ) -> Result<Client, ConnectError> {
        let user = options.machine.user.clone();
        let caller = match (user.is_empty(), self.security.uses_tls()) {
            (false, _) => Caller {
                user,
                token: options.token.as_ref().map(Token::hash),
                is_node: false,
            },
            (true, true) => Caller {
                user: NODE.into(),
                token: None,
                is_node: true,
            },
            (true, false) => Caller::default(),
        };
        let node = Arc::new(ForCaller {
            clients: self.clone(),
            caller,
        });
        let transport = self.security.transport.clone();
        Client::in_process(node, transport, endpoints, options)
    }

    /// [`connect`](Self::connect) as a function.
    pub(crate) fn connector(&self) -> impl Fn(Vec<String>, Options) -> Option<Client> + use<> {
        let clients = self.clone();
        move |endpoints, options| clients.connect(endpoints, options).ok()
    }

    /// Whether an address is that of this node, as far as it knows.
    fn is_here(&self, address: &str) -> bool {
        let view = self.view.borrow();
        let leads_at = |leader: &LeaderHint| leader.node == self.node && leader.address == address;
        self.address == address || view.leader.as_ref().is_some_and(leads_at)
    }
}

/// The node, for the clients of one caller.
struct ForCaller {
    clients: LocalClients,
    caller: Caller,
}

#[async_trait]
impl LocalNode for ForCaller {
    fn cluster_at(&self, address: &str) -> Option<[u8; 16]> {
        let service = self.clients.service.upgrade();
        let service = service.filter(|_| self.clients.is_here(address))?;
        Some(service.observed().header.cluster)
    }

    async fn serve(
        &self,
        mut requests: mpsc::UnboundedReceiver<(u64, Request)>,
        respond: Box<Respond>,
    ) {
        // The node has stopped. Its own clients must not keep it alive, so they hold it weakly.
        let Some(service) = self.clients.service.upgrade() else {
            return;
        };
        let traffic = service.traffic.clone();
        let (outgoing, responses) = mpsc::unbounded_channel();
        let inbox = self.clients.inbox.clone();
        let caller = Some(self.caller.clone());
        let served = async {
            if let Some(connection) = Connection::open(service, inbox, caller, outgoing).await {
                connection.run(&mut requests).await;
            }
        };
        tokio::join!(served, pass_on(responses, &traffic, &respond));
    }
}

impl Source for mpsc::UnboundedReceiver<(u64, Request)> {
    async fn next(&mut self) -> Option<impl Iterator<Item = Arrived>> {
        let mut received = Vec::new();
        if self.recv_many(&mut received, REQUESTS_MAX).await == 0 {
            return None;
        }
        let arrived = |(request_id, request)| {
            let command = match &request {
                // Encoded even without a socket, because the log needs the bytes.
                Request::Write(command) => wire::encode_command(command),
                _ => Bytes::new(),
            };
            Arrived {
                request_id,
                bytes: command.len(),
                request: Ok(request),
                command,
            }
        };
        Some(received.into_iter().map(arrived))
    }
}

/// Passes responses to the client until no further one is possible.
async fn pass_on(
    mut responses: mpsc::UnboundedReceiver<Outgoing>,
    traffic: &Traffic,
    respond: &Respond,
) {
    let mut batch = Vec::new();
    while responses.recv_many(&mut batch, RESPONSES_MAX).await > 0 {
        let now = Instant::now();
        let ready = |outgoing: Outgoing| {
            if let Held::Request(_, Some(start)) = &outgoing.held {
                traffic.answered(*start, &outgoing.response, now);
            }
            (outgoing.request_id, outgoing.response.decoded())
        };
        respond(batch.drain(..).map(ready).collect());
    }
}
