//! The connections over which this node acts for its clients at other members.
//!
//! Each client has a channel on one shared connection, the *carrier*. The member serves a channel
//! like a connection that this node has opened for that client: it identifies the user, checks
//! permissions and applies its limits in the same way. But a channel needs no socket and no handshake.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use raft_net_tcp::advanced::{Carrier, connect_and_wait};
use raft_net_tcp::{ConnectError, Link, Versions};
use raft_node_protocol::forwarding::{CARRIER_HELLO, CARRIER_VERSION};
use raft_node_protocol::wire;
use tokio::runtime::Handle;
use tokio::sync::watch;

use super::forwarding::{dial_as_client, transport_for};
use super::node_loop_requests::RequestQueue;
use super::{Clients, socket};
use crate::peers::Dialer;
use crate::peers::forwarding_routes::PeerRoute;
use crate::service::Service;

/// A carrier outlasts a stall of a few seconds, but is replaced before a lock with the default TTL
/// is lost. Its clients cannot notice its silence themselves.
const SILENCE_TIMEOUT: Duration = Duration::from_millis(4500);

/// The result of an attempt to open a carrier, once there is one.
type Outcome = Option<Result<Arc<Carrier>, ConnectError>>;

/// The carriers of a node. During a migration to TLS, a member may have one with TLS and one without.
#[derive(Debug)]
pub(super) struct Carriers {
    by_address_and_tls: Mutex<BTreeMap<(String, bool), watch::Receiver<Outcome>>>,
    /// The node's runtime, which outlasts the threads of its clients.
    runtime: Handle,
}

impl Carriers {
    pub(super) fn in_current_runtime() -> Self {
        Self {
            by_address_and_tls: Mutex::default(),
            runtime: Handle::current(),
        }
    }

    /// Opens a channel for the client with this hello. None if the member's release has no channels,
    /// or this node has stopped.
    pub(super) async fn open_channel(
        &self,
        dialer: &Dialer,
        route: &PeerRoute,
        uses_tls: bool,
        hello: Bytes,
    ) -> Option<Result<Link, ConnectError>> {
        if route.version < CARRIER_VERSION {
            return None;
        }

        let mut outcome = self.find_or_start(dialer, route, uses_tls);
        let carrier = outcome.wait_for(Option::is_some).await.ok()?.clone()?;
        Some(carrier.map(|carrier| carrier.open(hello)))
    }

    fn find_or_start(
        &self,
        dialer: &Dialer,
        route: &PeerRoute,
        uses_tls: bool,
    ) -> watch::Receiver<Outcome> {
        // The lock is never poisoned, because no holder panics.
        let carriers = self.by_address_and_tls.lock();
        let mut carriers = carriers.unwrap_or_else(PoisonError::into_inner);
        // The sender is dropped when the attempt has failed, or the connection has ended.
        carriers.retain(|_, outcome| outcome.has_changed().is_ok());

        let start = || {
            let (sender, outcome) = watch::channel(None);
            let carrier = run(dialer.clone(), route.clone(), uses_tls, sender);
            self.runtime.spawn(carrier);
            outcome
        };
        let key = (route.address.clone(), uses_tls);
        carriers.entry(key).or_insert_with(start).clone()
    }
}

/// Opens a carrier, and runs it until the connection ends or is outdated.
async fn run(
    mut dialer: Dialer,
    route: PeerRoute,
    uses_tls: bool,
    outcome: watch::Sender<Outcome>,
) {
    dialer.config.client.silence_timeout = SILENCE_TIMEOUT;
    dialer.config.client.ping_interval = SILENCE_TIMEOUT / 10;

    let versions = Versions {
        min: CARRIER_VERSION,
        ..wire::PROTOCOL_VERSIONS
    };
    let dial = dial_as_client(&dialer, route.node, CARRIER_HELLO, versions)
        .transport(transport_for(&dialer, uses_tls));
    let link = match connect_and_wait(&dial, &route.address).await {
        Ok(link) => link,
        Err(error) => {
            outcome.send_replace(Some(Err(error)));
            return;
        }
    };

    let security = link.security.clone();
    let (carrier, receiving) = Carrier::new(link, &dialer.config.client, drop);
    outcome.send_replace(Some(Ok(carrier)));
    tokio::select! {
        () = receiving => {}
        () = dialer.transport.outdated(&security) => {}
    }
}

/// Serves the channels of another member's carrier, until its connection ends.
pub(super) async fn serve<S: Service>(
    clients: Arc<Clients<S>>,
    link: Link,
    inbox: RequestQueue<S>,
) {
    let Some(limits) = clients
        .dialer
        .get()
        .map(|dialer| dialer.config.client.clone())
    else {
        return;
    };

    // A stopping node waits for all holders of `clients`, and a carrier must outlast its channels.
    let weak_clients = Arc::downgrade(&clients);
    drop(clients);
    let accept = |channel| {
        if let Some(clients) = weak_clients.upgrade() {
            tokio::spawn(socket::serve_requests(
                clients,
                channel,
                inbox.clone(),
                None,
            ));
        }
    };

    let (_, receiving) = Carrier::new(link, &limits, accept);
    receiving.await;
}
