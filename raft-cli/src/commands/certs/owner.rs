//! Whom a certificate identifies, and the names that say so.

use std::fmt;

use raft_net_tcp::advanced::{ANY_NODE, user_name};
use raft_net_tcp::tls::CertificateInfo;

use super::{NodeId, show};

/// The domain suffix of the names in users' certificates.
const USER_NAME_SUFFIX: &str = "user.raft-kv.internal";
/// The loopback host names that every node certificate includes.
const LOCAL_HOSTS: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// The owner of a certificate.
pub(crate) enum Owner {
    Node {
        id: NodeId,
        /// The names and IP addresses under which clients reach the node.
        hosts: Vec<String>,
    },
    User(String),
}

impl Owner {
    /// Returns the owner of a certificate, or `None` if it has no name of a node or a user.
    pub(crate) fn of(certificate: &CertificateInfo) -> Option<Owner> {
        let label_under = |parent: &str| {
            let mut names = certificate.names.iter();
            names.find_map(|name| name.strip_suffix(parent)?.strip_suffix('.'))
        };
        match label_under(ANY_NODE) {
            Some(id) => Some(Owner::Node {
                id: id.parse().ok()?,
                hosts: show::hosts(certificate),
            }),
            None => Some(Owner::User(label_under(USER_NAME_SUFFIX)?.to_owned())),
        }
    }

    /// The subject alternative names (SANs) of this owner's certificate.
    pub(super) fn names(&self) -> Vec<String> {
        let (id, hosts) = match self {
            Owner::User(name) => return vec![user_name(name)],
            Owner::Node { id, hosts } => (id, hosts),
        };
        let label = match id {
            NodeId::One(id) => id.to_string(),
            NodeId::Any => "*".to_owned(),
        };

        let mut names = vec![format!("{label}.{ANY_NODE}"), ANY_NODE.to_owned()];
        names.extend(LOCAL_HOSTS.map(str::to_owned));
        for host in hosts {
            if !names.contains(host) {
                names.push(host.clone());
            }
        }
        names
    }
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Owner::Node { id, .. } => match id {
                NodeId::One(id) => write!(f, "node {id}"),
                NodeId::Any => f.write_str("any node"),
            },
            Owner::User(name) => write!(f, "user {name}"),
        }
    }
}
