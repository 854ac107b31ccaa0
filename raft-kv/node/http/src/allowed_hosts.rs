//! Checks the host name of an HTTP request, as protection against DNS rebinding.

use std::net::IpAddr;
use std::sync::Arc;

use hyper::Uri;
use hyper::header::{self, HeaderMap};
use hyper::http::uri::Authority;
use raft_node_protocol::host_of;
use raft_node_runtime::{HandshakePolicy, NodeSecurity};

/// The host names under which a node serves HTTP requests. Any other name may belong to a malicious
/// site that resolves to this node, so that its scripts can use the node (DNS rebinding,
/// CVE-2018-1099 in etcd).
#[derive(Clone)]
pub struct AllowedHosts {
    pub(super) handshake: Arc<HandshakePolicy>,
    pub(super) security: Arc<NodeSecurity>,
    /// The host names that the operator has added with the setting `http_hosts`.
    pub(super) configured_names: Vec<String>,
}

impl AllowedHosts {
    /// Whether a request is for an IP address, `localhost`, the host name of a member, a name in
    /// the certificate of this node, or a name that the operator has added.
    pub fn allows(&self, target: &Uri, headers: &HeaderMap) -> bool {
        let host_header = headers
            .get(header::HOST)
            .and_then(|host| Authority::try_from(host.as_bytes()).ok());
        // An absolute request target overrides the header (RFC 9112, section 3.2.2).
        let Some(authority) = target.authority().or(host_header.as_ref()) else {
            return false;
        };

        let host = authority.host();
        // DNS rebinding needs a name that the attacker controls, so every IP address is safe.
        host_of(host).parse::<IpAddr>().is_ok()
            || host.eq_ignore_ascii_case("localhost")
            || self.handshake.knows_host(host)
            || self.security.has_certificate_for(host)
            || self
                .configured_names
                .iter()
                .any(|name| name.eq_ignore_ascii_case(host))
    }
}
