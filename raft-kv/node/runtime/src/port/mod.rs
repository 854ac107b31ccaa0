//! The node's single listening port, which peers and clients share. Peer messages become events of
//! the node loop, and client connections are passed to [`clients`](crate::clients).

mod certificates;
pub(crate) mod client_certificates;
pub(crate) mod custom_transport;
mod expiring_certificates;
pub(crate) mod failed_logins;
pub(crate) mod handshake;
pub(crate) mod http;
pub(crate) mod listen;
pub(crate) mod network_config;
pub(crate) mod security;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use raft_net_tcp::{Link, Listener, Role, Sender};
use raft_node_client::RuntimeThread;
use raft_node_protocol::Problem;
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, JoinSet};

use crate::clients::{Clients, socket};
use crate::cluster_retirement::RetirementNotice;
use crate::inbox::{Inbox, LocalEvent};
use crate::peers::incoming::serve_peer;
use crate::service::Service;
use handshake::HandshakePolicy;
use security::NodeSecurity;

/// A node's listening port, with the tasks that accept connections and reload certificates.
pub(crate) struct Port {
    /// The task that accepts connections. It closes the socket when `accept_guard` is dropped.
    acceptor: JoinHandle<()>,
    accept_guard: Option<oneshot::Sender<Infallible>>,
    pub connections: Arc<ConnectionCounters>,
    /// A channel that closes when the HTTP server has ended, which happens after the acceptor ends.
    http_ended: Option<oneshot::Receiver<Infallible>>,
    /// The task that reloads the certificates. Dropping the set aborts the task.
    _certificate_reloads: JoinSet<()>,
    _handshake_thread: Option<Arc<RuntimeThread>>,
    pub security: Arc<NodeSecurity>,
}

impl Port {
    /// Starts to accept connections.
    pub(crate) fn open<S: Service>(
        listener: Listener,
        http_ended: Option<oneshot::Receiver<Infallible>>,
        handshakes: Option<Arc<RuntimeThread>>,
        security: Arc<NodeSecurity>,
        policy: Arc<HandshakePolicy>,
        inbox: &Inbox<S>,
        clients: &Arc<Clients<S>>,
    ) -> Self {
        security.log_security_mode(listener.local_addr());

        let connections = Arc::new(ConnectionCounters::default());
        let (accept_guard, stop) = oneshot::channel();
        let accepting = accept_connections(
            listener,
            stop,
            security.clone(),
            policy,
            inbox.clone(),
            clients.clone(),
            connections.clone(),
        );

        // Reload on the handshake thread, because the node loop must not wait for files or
        // certificates.
        let mut reloads = JoinSet::new();
        if let Some(thread) = &handshakes
            && let Some(certificates) = &security.certificates
        {
            reloads.spawn_on(certificates.clone().watch_files(), &thread.runtime);
        }
        tokio::spawn(clients.clone().run(inbox.requests.clone()));

        Self {
            acceptor: tokio::spawn(accepting),
            accept_guard: Some(accept_guard),
            connections,
            http_ended,
            _certificate_reloads: reloads,
            _handshake_thread: handshakes,
            security,
        }
    }

    /// Stops accepting connections, and aborts the pending handshakes.
    pub(crate) fn stop_accepting(&mut self) {
        self.accept_guard = None;
    }

    /// Waits until the address is free, and the HTTP requests in progress have completed. Call it
    /// after [`stop_accepting`](Self::stop_accepting).
    pub(crate) async fn wait_until_closed(self) {
        let _ = self.acceptor.await;
        if let Some(http_ended) = self.http_ended {
            let _ = http_ended.await;
        }
    }

    /// Returns the problems with TLS and authentication that need an operator's attention.
    pub(crate) fn problems(&self) -> impl Iterator<Item = Problem> {
        self.security.problems(self.connections.plaintext())
    }
}

/// Accepts connections until `stop` is closed. `security` has the transport of the listener.
async fn accept_connections<S: Service>(
    mut listener: Listener,
    mut stop: oneshot::Receiver<Infallible>,
    security: Arc<NodeSecurity>,
    policy: Arc<HandshakePolicy>,
    inbox: Inbox<S>,
    clients: Arc<Clients<S>>,
    connections: Arc<ConnectionCounters>,
) {
    loop {
        let mut link = tokio::select! {
            biased;
            _ = &mut stop => return listener.close().await,
            link = listener.accept() => link,
        };

        if let Some(notice) = RetirementNotice::from_handshake(&link) {
            // Sending fails only if the node has stopped.
            let _ = inbox.local.send(LocalEvent::Retirement(notice));
            continue;
        }

        let count_guard = connections.track(&link);
        let security = security.clone();
        let sender = link.sender.clone();

        match link.hello.role {
            // A removed node may still forward the requests of valid users. A denial would be final
            // for those users, so close the connection instead, which makes them retry.
            Role::Client if security.is_non_member_acting_for_user(&link) => {
                sender.close_with(handshake::non_member_certificate_refusal());
            }
            Role::Client => {
                link.security = security.trusted_client_security(link.security);
                let client = link.security.clone();
                let remote = Some(link.remote.ip());
                let served = socket::serve(clients.clone(), link, inbox.requests.clone());
                tokio::spawn(async move {
                    let outdated = security.wait_until_client_outdated(&client);
                    tokio::select! {
                        () = served => {}
                        () = close_when_outdated(outdated, sender) => {}
                        _ = security.client_certificates.follow(&client, remote) => {}
                    }
                    drop(count_guard);
                });
            }
            Role::Peer | Role::PeerBulk => {
                let received = connections.received_bytes_counter(link.hello.identity.node);
                let peers = inbox.peers.clone();
                let policy = policy.clone();
                let node_loop_queue = peers.clone();
                let peer = link.security.clone();
                let outdated = async move { security.transport.outdated(&peer).await };
                tokio::spawn(async move {
                    tokio::select! {
                        () = serve_peer(link, policy.verified_peers(), peers, &received) => {}
                        () = close_when_outdated(outdated, sender) => {}
                        // The node has stopped, but its process may keep running. Close the
                        // connection, so that even an idle peer notices.
                        () = node_loop_queue.closed() => {}
                    }
                    drop(count_guard);
                });
            }
        }
    }
}

/// Closes a connection when `outdated` completes. The other side reconnects at once. Never returns.
async fn close_when_outdated(outdated: impl Future<Output = ()>, sender: Sender) {
    outdated.await;
    sender.close();
    std::future::pending::<()>().await;
}

/// Limit on the number of nodes whose received bytes are counted. Former members may connect too,
/// so the membership does not bound that number.
const PEER_BYTE_COUNTERS_MAX: usize = 64;

/// Counts the open incoming connections, and the bytes received from each node.
#[derive(Debug, Default)]
pub(crate) struct ConnectionCounters {
    // Each open connection holds a clone, so the reference counts are the numbers of connections.
    clients: Arc<()>,
    peers: Arc<()>,
    bulk: Arc<()>,
    /// Counts the connections without TLS, of all roles.
    plaintext: Arc<()>,
    received: Mutex<BTreeMap<u64, Arc<AtomicU64>>>,
}

impl ConnectionCounters {
    /// Counts a connection as open until the result is dropped.
    fn track(&self, link: &Link) -> (Arc<()>, Option<Arc<()>>) {
        let role = match link.hello.role {
            Role::Client => &self.clients,
            Role::Peer => &self.peers,
            Role::PeerBulk => &self.bulk,
        };
        let plaintext = (!link.security.tls).then(|| self.plaintext.clone());
        (role.clone(), plaintext)
    }

    /// The number of open connections without TLS.
    pub(crate) fn plaintext(&self) -> u64 {
        (Arc::strong_count(&self.plaintext) - 1) as u64
    }

    /// The number of open connections by role.
    pub(crate) fn open_connections_by_role(&self) -> [(&'static str, u64); 3] {
        let count = |held: &Arc<()>| (Arc::strong_count(held) - 1) as u64;
        [
            ("client", count(&self.clients)),
            ("peer", count(&self.peers)),
            ("bulk", count(&self.bulk)),
        ]
    }

    /// The counter for bytes received from a node.
    fn received_bytes_counter(&self, node: u64) -> Arc<AtomicU64> {
        let mut received = self.received();
        if received.len() >= PEER_BYTE_COUNTERS_MAX {
            // Drop the counters of disconnected nodes, most of which are former members.
            received.retain(|_, counter| Arc::strong_count(counter) > 1);
        }

        if received.len() < PEER_BYTE_COUNTERS_MAX {
            received.entry(node).or_default().clone()
        } else {
            received.get(&node).cloned().unwrap_or_default()
        }
    }

    /// The number of bytes received from a node.
    pub(crate) fn received_bytes(&self, node: u64) -> u64 {
        let received = self.received();
        received
            .get(&node)
            .map_or(0, |bytes| bytes.load(Ordering::Relaxed))
    }

    /// Locks the counters of received bytes. The lock is never poisoned, because no holder panics.
    fn received(&self) -> MutexGuard<'_, BTreeMap<u64, Arc<AtomicU64>>> {
        self.received.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
