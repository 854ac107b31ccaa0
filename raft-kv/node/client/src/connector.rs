//! Opens the connections of a client, directly or through another node.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft_net_tcp::{
    CloseReason, ConnectError, Dial, Link, Local, NetworkConfig, ProcessIdentity, Refusal, Role,
    Transport,
};
use raft_node_protocol::forwarding::{ForwardRequest, decode_confirmation};
use raft_node_protocol::wire::{self, ProtocolVersion};
use raft_node_protocol::{AppError, Protocol};
use tokio::time::timeout;

use crate::failure::EndpointState;
use crate::in_process::LocalNode;
use crate::machine::DURATION_MAX;

/// The number of attempts on one address before the client gives up. A load balancer may choose a
/// node that is down or partitioned.
pub(super) const LOAD_BALANCER_ATTEMPTS: usize = 3;

/// Opens the client's connections, with its transport, credentials and timeout.
pub(super) struct Connector<P: Protocol> {
    /// The timeout of one attempt to connect.
    pub(super) timeout: Duration,
    pub(super) transport: Arc<dyn Transport>,
    /// The application data of the handshake, with the client's user and token.
    pub(super) hello: Bytes,
    /// The node that runs in this process, if there is one.
    pub(super) local_node: Option<Arc<dyn LocalNode<P>>>,
}

/// The node to connect to.
#[derive(Clone)]
pub(super) struct ConnectTarget {
    pub(super) address: String,
    /// The expected cluster id; zeros to accept any.
    pub(super) cluster: [u8; 16],
    /// The multiplier for the connect timeout, which grows after attempts that time out.
    pub(super) timeout_factor: u32,
}

/// A connection that has completed its handshake.
pub(super) struct OpenedConnection {
    pub(super) link: Link,
    pub(super) protocol: ProtocolVersion,
    pub(super) is_forwarded: bool,
}

/// Sets how soon a client notices that its connection is dead. A firewall may forget a connection
/// to a leader that still works. With a ping each second, that takes a few seconds.
pub fn set_silence_timeouts(config: &mut NetworkConfig) {
    config.client.silence_timeout = Duration::from_secs(3);
    config.client.ping_interval = Duration::from_secs(1);
}

impl<P: Protocol> Connector<P> {
    /// Connects to a node at its own address.
    pub(super) fn connect_directly(
        &self,
        target: ConnectTarget,
    ) -> impl Future<Output = Result<OpenedConnection, ConnectError>> + use<P> {
        let dial = self.build_dial(&target, self.hello.clone());
        async move {
            let link = dial.connect(&target.address).await?;
            Ok(OpenedConnection {
                protocol: ProtocolVersion::negotiated(link.version),
                link,
                is_forwarded: false,
            })
        }
    }

    /// Connects to a node through the node at `via`. A failure returns no error, because the direct
    /// attempt's error is more informative.
    pub(super) fn connect_forwarded(
        &self,
        target: ConnectTarget,
        via: ConnectTarget,
    ) -> impl Future<Output = Option<OpenedConnection>> + use<P> {
        let limit = self.connect_timeout(&target);
        let request = ForwardRequest {
            address: target.address,
            hello: self.hello.clone(),
        };
        let dial = self.build_dial(&via, request.encode());

        async move {
            for _ in 0..LOAD_BALANCER_ATTEMPTS {
                if let Some(opened) = try_forwarding(&dial, &via.address, limit).await {
                    return Some(opened);
                }
            }
            None
        }
    }

    fn connect_timeout(&self, target: &ConnectTarget) -> Duration {
        let limit = self.timeout.saturating_mul(target.timeout_factor);
        limit.min(DURATION_MAX)
    }

    fn build_dial(&self, target: &ConnectTarget, hello: Bytes) -> Dial {
        let mut config = NetworkConfig::default();
        config.connect_timeout = self.connect_timeout(target);
        config.client.frame_bytes_max = wire::CLIENT_FRAME_BYTES_MAX;
        set_silence_timeouts(&mut config);

        // With the cluster id in the handshake, a node of another cluster refuses the connection.
        let identity = ProcessIdentity {
            cluster: target.cluster,
            ..ProcessIdentity::default()
        };
        let local = move || Local {
            application: hello.clone(),
            ..Local::new(wire::PROTOCOL_VERSIONS, identity)
        };
        Dial::new(config, Role::Client, local).transport(self.transport.clone())
    }
}

/// Makes one attempt to open a forwarded connection. `limit` is the time that the node at `via` has
/// to reach the member.
async fn try_forwarding(dial: &Dial, via: &str, limit: Duration) -> Option<OpenedConnection> {
    let mut link = dial.connect(via).await.ok()?;
    let confirmation = timeout(limit, link.receiver.recv()).await.ok()?.ok()?;
    Some(OpenedConnection {
        protocol: decode_confirmation(&confirmation)?,
        link,
        is_forwarded: true,
    })
}

/// Converts a connect error to the endpoint state that the client reports.
pub(super) fn endpoint_state<E: AppError>(error: &ConnectError) -> EndpointState<E> {
    let make_state = match error {
        ConnectError::Silent { .. } => return EndpointState::Silent,
        ConnectError::Handshake { reason, .. } => match reason {
            CloseReason::Tls(_) | CloseReason::Remote(Refusal::TlsOnly | Refusal::NoTls) => {
                EndpointState::TlsMismatch
            }
            CloseReason::Remote(Refusal::WrongCluster { .. }) => {
                return EndpointState::OtherCluster;
            }
            // This refusal means that the client has no user's certificate, and no valid token.
            CloseReason::Remote(Refusal::WrongCertificate { .. }) => EndpointState::Unidentified,
            _ => EndpointState::Unreachable,
        },
        _ => EndpointState::Unreachable,
    };
    make_state(error.reason())
}
