//! The handshake: the first frame in each direction, with protocol versions, identity and role.
//!
//! No other frame is exchanged before both sides have accepted the handshake. So a [`Policy`] that
//! compares the cluster ids keeps a reused address from connecting two clusters.

use std::fmt;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::refusal::Refusal;

/// The magic bytes that begin each direction of a connection. The last byte is the version of the
/// framing.
pub const PREAMBLE: [u8; 8] = *b"rafttcp\x01";

/// The maximum size of [`Local::application`] in bytes.
pub const APPLICATION_BYTES_MAX: usize = 4096;

/// The size of a hello without its application data.
const HELLO_FIXED_BYTES: usize = 68;

/// The maximum body of hello and close frames. Later versions may append up to 512 bytes, which
/// this version ignores.
pub(crate) const HELLO_BYTES_MAX: u32 = (HELLO_FIXED_BYTES + APPLICATION_BYTES_MAX + 512) as u32;

const FLAGS_OFFSET: usize = 5;
const FLAG_EXPECTS_NODE: u8 = 1;
const FLAG_SEND_ONLY: u8 = 2;

/// The purpose of a connection. Limits, timeouts and quotas depend on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Role {
    /// Small, urgent frames between nodes.
    Peer,
    /// Large frames between nodes. They have their own connection, so that they do not delay urgent
    /// ones.
    PeerBulk,
    /// Requests from clients, and their responses.
    Client,
}

impl Role {
    pub(crate) fn code(self) -> u8 {
        match self {
            Role::Peer => 1,
            Role::PeerBulk => 2,
            Role::Client => 3,
        }
    }

    pub(crate) fn from_code(code: u8) -> Option<Role> {
        match code {
            1 => Some(Role::Peer),
            2 => Some(Role::PeerBulk),
            3 => Some(Role::Client),
            _ => None,
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Role::Peer => "peer",
            Role::PeerBulk => "peer-bulk",
            Role::Client => "client",
        })
    }
}

/// The supported versions of the *caller's* protocol: all from `min` to `max`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Versions {
    /// The oldest supported version.
    pub min: u16,
    /// The newest supported version. At least `min`.
    pub max: u16,
}

impl Versions {
    /// A range that contains only `version`.
    pub fn only(version: u16) -> Versions {
        Versions {
            min: version,
            max: version,
        }
    }

    /// The newest version that both sides support.
    pub fn newest_common(self, other: Versions) -> Option<u16> {
        let version = self.max.min(other.max);
        (version >= self.min && version >= other.min).then_some(version)
    }
}

impl fmt::Display for Versions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.min == self.max {
            write!(f, "{}", self.min)
        } else {
            write!(f, "{} to {}", self.min, self.max)
        }
    }
}

/// The cluster id of a node that has no cluster yet, and of a client that accepts any cluster.
pub const UNKNOWN_CLUSTER: [u8; 16] = [0; 16];

/// Formats a cluster id for error and log messages.
pub(crate) fn format_cluster_id(cluster: [u8; 16]) -> String {
    if cluster == UNKNOWN_CLUSTER {
        return "unknown".to_owned();
    }
    format!("{:032x}", u128::from_be_bytes(cluster))
}

/// Identifies a process. Clients can use the default, which is all zero.
///
/// A process that connects as a peer needs a `node` id of its own, because a listener keeps only
/// one connection for each node and role.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct ProcessIdentity {
    /// The id of the node's cluster, or [`UNKNOWN_CLUSTER`].
    pub cluster: [u8; 16],
    /// The id of the node.
    pub node: u64,
    /// A random number that was chosen when the node's data directory was created.
    pub incarnation: u64,
    /// A number that rises with each start of the node.
    pub boot: u64,
}

impl ProcessIdentity {
    /// Whether the cluster is not [`UNKNOWN_CLUSTER`].
    pub fn has_cluster(&self) -> bool {
        self.cluster != UNKNOWN_CLUSTER
    }

    /// Whether the process belongs to `cluster`, or one of the two clusters is unknown.
    pub fn may_belong_to(&self, cluster: [u8; 16]) -> bool {
        self.cluster == cluster || !self.has_cluster() || cluster == UNKNOWN_CLUSTER
    }
}

impl fmt::Display for ProcessIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ProcessIdentity {
            cluster,
            node,
            incarnation,
            boot,
        } = self;
        let cluster = format_cluster_id(*cluster);
        write!(
            f,
            "node {node} (cluster {cluster}, incarnation {incarnation:016x}, boot {boot})"
        )
    }
}

/// The protocol versions, identity and application data that this process sends in the handshake.
#[derive(Clone, PartialEq, Eq)]
pub struct Local {
    /// The supported versions of the caller's protocol.
    pub versions: Versions,
    /// The identity of this process.
    pub identity: ProcessIdentity,
    /// Opaque application data, such as an advertised address. Truncated after
    /// [`APPLICATION_BYTES_MAX`] bytes.
    pub application: Bytes,
}

impl Local {
    /// Creates this side's handshake information, without application data.
    pub fn new(versions: Versions, identity: ProcessIdentity) -> Local {
        Local {
            versions,
            identity,
            application: Bytes::new(),
        }
    }
}

/// Leaves out the application data, which may hold a secret.
impl fmt::Debug for Local {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Local")
            .field("versions", &self.versions)
            .field("identity", &self.identity)
            .field("application_bytes", &self.application.len())
            .finish()
    }
}

/// The handshake message of the other side: its role, protocol versions, identity and limits.
#[derive(Clone, PartialEq, Eq)]
pub struct Hello {
    /// The purpose of the connection. The dialer chooses it.
    pub role: Role,
    /// The supported versions of the caller's protocol.
    pub versions: Versions,
    /// The identity of the other side.
    pub identity: ProcessIdentity,
    /// The node that the dialer wants to reach.
    pub expected_node: Option<u64>,
    /// The largest body that the other side accepts on this connection.
    pub frame_bytes_max: u32,
    /// The time without received bytes after which the other side closes the connection.
    pub silence_timeout: Duration,
    /// The [`Local::application`] of the other side.
    pub application: Bytes,
}

/// Leaves out the application data, which may hold a secret.
impl fmt::Debug for Hello {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Hello")
            .field("role", &self.role)
            .field("versions", &self.versions)
            .field("identity", &self.identity)
            .field("expected_node", &self.expected_node)
            .field("frame_bytes_max", &self.frame_bytes_max)
            .field("silence_timeout", &self.silence_timeout)
            .field("application_bytes", &self.application.len())
            .finish()
    }
}

impl Hello {
    /// Whether an encoded hello says that its sender discards the frames that it receives.
    pub(crate) fn is_send_only(body: &[u8]) -> bool {
        body.get(FLAGS_OFFSET)
            .is_some_and(|flags| flags & FLAG_SEND_ONLY != 0)
    }

    pub(crate) fn encode(&self, is_send_only: bool) -> Bytes {
        let mut flags = 0;
        if self.expected_node.is_some() {
            flags |= FLAG_EXPECTS_NODE;
        }
        if is_send_only {
            flags |= FLAG_SEND_ONLY;
        }

        let application_bytes = self.application.len().min(APPLICATION_BYTES_MAX);
        let mut out = BytesMut::with_capacity(HELLO_FIXED_BYTES + application_bytes);

        out.put_u16_le(self.versions.min);
        out.put_u16_le(self.versions.max);
        out.put_u8(self.role.code());
        out.put_u8(flags);
        out.put_u16_le(u16::try_from(application_bytes).expect("at most 4096 bytes are kept"));

        out.put_slice(&self.identity.cluster);
        out.put_u64_le(self.identity.node);
        out.put_u64_le(self.identity.incarnation);
        out.put_u64_le(self.identity.boot);

        out.put_u64_le(self.expected_node.unwrap_or(0));
        out.put_u32_le(self.frame_bytes_max);
        out.put_u32_le(u32::try_from(self.silence_timeout.as_millis()).unwrap_or(u32::MAX));
        out.put_u32_le(0);

        out.extend(self.application.iter().take(application_bytes));
        out.freeze()
    }

    /// Decodes a hello. Ignores bytes after the application data, because later versions may append
    /// fields.
    pub(crate) fn decode(mut body: Bytes) -> Result<Hello, BadHello> {
        // The length is checked first, because the getters below panic if bytes are missing.
        if body.len() < HELLO_FIXED_BYTES {
            return Err(BadHello::Short {
                body_bytes: body.len(),
            });
        }

        let versions = Versions {
            min: body.get_u16_le(),
            max: body.get_u16_le(),
        };
        if versions.min > versions.max {
            return Err(BadHello::Versions(versions));
        }

        let code = body.get_u8();
        let role = Role::from_code(code).ok_or(BadHello::Role { code })?;
        let flags = body.get_u8();
        let application_bytes = usize::from(body.get_u16_le());

        let mut cluster = UNKNOWN_CLUSTER;
        body.copy_to_slice(&mut cluster);
        let identity = ProcessIdentity {
            cluster,
            node: body.get_u64_le(),
            incarnation: body.get_u64_le(),
            boot: body.get_u64_le(),
        };

        let expected_node = body.get_u64_le();
        let frame_bytes_max = body.get_u32_le();
        let silence_timeout = Duration::from_millis(u64::from(body.get_u32_le()));
        let _reserved = body.get_u32_le();

        // `split_to` would panic if the body were shorter.
        if application_bytes > body.len() || application_bytes > APPLICATION_BYTES_MAX {
            return Err(BadHello::Application { application_bytes });
        }
        // The application data is copied, because the caller may keep it for long, and a slice
        // would keep the whole receive buffer in memory.
        let application = Bytes::copy_from_slice(&body.split_to(application_bytes));

        // Every number can be the id of a node, so only the flag says whether a node is expected.
        let expected_node = (flags & FLAG_EXPECTS_NODE != 0).then_some(expected_node);
        Ok(Hello {
            role,
            versions,
            identity,
            expected_node,
            frame_bytes_max,
            silence_timeout,
            application,
        })
    }
}

/// Why a hello is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BadHello {
    /// The hello ends before the last fixed field.
    #[error("it has only {body_bytes} bytes")]
    Short {
        /// The length of the hello, in bytes.
        body_bytes: usize,
    },
    /// The hello's oldest version is newer than its newest one.
    #[error("its version range {} to {} is empty", .0.min, .0.max)]
    Versions(Versions),
    /// The hello's role is unknown.
    #[error("its role {code} is not known")]
    Role {
        /// The role's code on the wire.
        code: u8,
    },
    /// The hello's application data is larger than allowed, or than the frame.
    #[error("its application part claims {application_bytes} bytes")]
    Application {
        /// The length of the application data, as the hello states it.
        application_bytes: usize,
    },
}

/// Decides which nodes and clients may connect. A policy is called once for each connection, after
/// the built-in checks (protocol, version, expected node). Any `Fn(&Hello) -> Result<(), Refusal>`
/// is a policy.
///
/// This policy rejects other clusters:
///
/// ```
/// use raft_net_tcp::{Hello, Policy, Refusal};
///
/// fn policy(ours: [u8; 16]) -> impl Policy {
///     move |remote: &Hello| {
///         if !remote.identity.may_belong_to(ours) {
///             return Err(Refusal::WrongCluster { ours });
///         }
///         Ok(())
///     }
/// }
/// # let _ = policy([1; 16]);
/// ```
pub trait Policy: Send + Sync + 'static {
    /// Accepts or rejects a connection. The reason is sent to the other side, and both sides log
    /// it.
    fn admit(&self, remote: &Hello) -> Result<(), Refusal>;

    /// Accepts or rejects an unauthenticated client: one that uses TLS without a client
    /// certificate. Its application data may contain other credentials. This method is called
    /// before `admit`. By default, such clients are rejected.
    fn admit_unauthenticated(&self, remote: &Hello) -> Result<(), Refusal> {
        let _ = remote;
        let message = "log in with a certificate or a token".into();
        Err(Refusal::WrongCertificate { message })
    }

    /// Accepts or rejects a connection from a node that is connected already. A listener calls this
    /// after `admit`, for each open connection with the same node id.
    ///
    /// By default, the new connection is accepted, because the old one may be broken. It then
    /// replaces the old one if both have the same role and incarnation. Reject it to keep a second
    /// process with the node's identity from displacing the first.
    fn admit_duplicate(&self, remote: &Hello, connected: &Hello) -> Result<(), Refusal> {
        let _ = (remote, connected);
        Ok(())
    }

    /// Whether a node always gets a slot for its connection. All others share the slots of
    /// [`RoleConfig::connections_max`](crate::RoleConfig::connections_max). By default, no node is
    /// known.
    fn knows(&self, remote: &Hello) -> bool {
        let _ = remote;
        false
    }
}

impl<F> Policy for F
where
    F: Fn(&Hello) -> Result<(), Refusal> + Send + Sync + 'static,
{
    fn admit(&self, remote: &Hello) -> Result<(), Refusal> {
        self(remote)
    }
}

/// Accepts every connection that passes the built-in checks, even from a node of another cluster.
#[derive(Clone, Copy, Debug, Default)]
pub struct AdmitAll;

impl Policy for AdmitAll {
    fn admit(&self, _remote: &Hello) -> Result<(), Refusal> {
        Ok(())
    }
}

/// The foreign protocol that the first bytes of a connection belong to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum OtherProtocol {
    /// An HTTP request or response.
    Http,
    /// A TLS record.
    Tls,
    /// An SSH banner.
    Ssh,
    /// This crate's protocol, but with another framing version.
    OtherFraming {
        /// The framing version.
        version: u8,
    },
    /// An unrecognized protocol.
    Unknown,
}

impl OtherProtocol {
    /// Guesses the protocol from `start`, the first bytes of a connection, which differ from
    /// [`PREAMBLE`].
    pub(crate) fn guess(start: &[u8]) -> OtherProtocol {
        const HTTP: [&[u8]; 8] = [
            // `PRI` begins a connection with HTTP/2, and `HTTP` is the start of a response.
            b"GET ", b"HEAD", b"POST", b"PUT ", b"DELE", b"OPTI", b"PRI ", b"HTTP",
        ];

        // Only the last byte differs, and that is the version.
        if let Some((&version, magic)) = start.split_last()
            && start.len() == PREAMBLE.len()
            && PREAMBLE.starts_with(magic)
        {
            return OtherProtocol::OtherFraming { version };
        }

        if HTTP.iter().any(|verb| start.starts_with(verb)) {
            OtherProtocol::Http
        } else if start.starts_with(&[0x16, 0x03]) || start.starts_with(&[0x15, 0x03]) {
            // These bytes begin a TLS handshake record or a TLS alert.
            OtherProtocol::Tls
        } else if start.starts_with(b"SSH-") {
            OtherProtocol::Ssh
        } else {
            OtherProtocol::Unknown
        }
    }
}

impl fmt::Display for OtherProtocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            OtherProtocol::Http => f.write_str("it looks like HTTP"),
            OtherProtocol::Tls => f.write_str("it looks like TLS, which is not enabled here"),
            OtherProtocol::Ssh => f.write_str("it looks like SSH"),
            OtherProtocol::OtherFraming { version } => {
                write!(
                    f,
                    "it is framing version {version}, and this build speaks {}",
                    PREAMBLE[7]
                )
            }
            OtherProtocol::Unknown => f.write_str("an unknown protocol"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// etcd CVE-2021-28235: secrets in logs. The application data may hold a token.
    #[test]
    fn debug_output_has_no_application_data() {
        let local = Local {
            application: Bytes::from_static(b"secret"),
            ..Local::new(Versions::only(1), ProcessIdentity::default())
        };
        let hello = Hello {
            role: Role::Client,
            versions: local.versions,
            identity: local.identity,
            expected_node: None,
            frame_bytes_max: 0,
            silence_timeout: Duration::ZERO,
            application: local.application.clone(),
        };
        for text in [format!("{local:?}"), format!("{hello:?}")] {
            assert!(text.contains("application_bytes: 6"), "{text}");
            assert!(!text.contains("secret") && !text.contains("115"), "{text}");
        }
    }
}
