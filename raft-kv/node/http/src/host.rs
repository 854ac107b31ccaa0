//! The host names of requests.

use std::net::IpAddr;
use std::sync::Arc;

use hyper::Uri;
use hyper::header::{self, HeaderMap};
use hyper::http::uri::Authority;
use raft_node_protocol::host_of;
use raft_node_runtime::{HandshakePolicy, NodeSecurity};

/// The names that a node answers to. Any other name may belong to a malicious site that resolves to
/// this node, so that its scripts can use it (DNS rebinding, CVE-2018-1099 in etcd).
#[derive(Clone)]
pub struct KnownHosts {
    pub(super) handshake: Arc<HandshakePolicy>,
    pub(super) security: Arc<NodeSecurity>,
    /// The names that the operator has added.
    pub(super) added: Vec<String>,
}

impl KnownHosts {
    /// Whether a request is for an IP address, `localhost`, the host name of a member, a name in
    /// the certificate of this node, or an added one.
    pub fn knows(&self, target: &Uri, headers: &HeaderMap) -> bool {
        let named = headers.get(header::HOST);
        let named = named.and_then(|host| Authority::try_from(host.as_bytes()).ok());
        // An absolute request target overrides the header (RFC 9112, section 3.2.2).
        let Some(authority) = target.authority().or(named.as_ref()) else {
            return false;
        };

        let host = authority.host();
        // DNS rebinding needs a name that the attacker controls, so every IP address is safe.
        host_of(host).parse::<IpAddr>().is_ok()
            || host.eq_ignore_ascii_case("localhost")
            || self.handshake.knows_host(host)
            || self.security.is_named(host)
            || self
                .added
                .iter()
                .any(|name| name.eq_ignore_ascii_case(host))
    }
}
