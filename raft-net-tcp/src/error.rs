//! The error types for connecting, listening, sending and requests, and the reasons for a close.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use crate::config::NetworkConfigError;
use crate::handshake::{BadHello, OtherProtocol};
use crate::refusal::Refusal;

/// Why a connection was closed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CloseReason {
    /// This side has closed the connection on purpose.
    #[error("closed by this side")]
    Local,
    /// This side has rejected the connection, and told the other side why.
    #[error("refused by this side: {0}")]
    Refused(Refusal),
    /// The other side has closed or rejected the connection.
    #[error("closed by the other side: {0}")]
    Remote(Refusal),
    /// The other side has closed the connection without giving a reason.
    #[error("the other side closed the connection without giving a reason")]
    Ended,
    /// A newer connection from the same node has replaced this connection.
    #[error("replaced by a newer connection of this node")]
    Replaced,
    /// The other side has closed the connection in the middle of a frame.
    #[error(
        "the other side closed the connection within a frame, of which {have} of {need} bytes had arrived"
    )]
    Truncated {
        /// The received bytes of the frame, with its header.
        have: u64,
        /// The size of the frame, or only of its header if that is incomplete.
        need: u64,
    },
    /// The other side uses another protocol.
    #[error("the other side does not speak this protocol: {0}; check address and port")]
    WrongProtocol(OtherProtocol),
    /// The first frame is not a hello.
    #[error("the first frame of the other side is of kind {kind:#04x}, not a hello")]
    NoHello {
        /// The kind of the frame.
        kind: u8,
    },
    /// The hello is invalid.
    #[error("the other side's hello is invalid: {0}")]
    BadHello(BadHello),
    /// The handshake took too long.
    #[error("the other side did not finish the handshake within {after:?}")]
    HandshakeTimeout {
        /// The timeout that expired.
        after: Duration,
    },
    /// The header of a frame is corrupt.
    #[error("a frame header has a wrong checksum")]
    HeaderChecksum,
    /// The body of a frame is corrupt.
    #[error(
        "the body of a frame of kind {kind:#04x}, {body_bytes} bytes, is corrupt (wrong checksum)"
    )]
    BodyChecksum {
        /// The kind of the frame.
        kind: u8,
        /// The length of the body, in bytes.
        body_bytes: u32,
    },
    /// A frame is larger than the limit. No memory was allocated for it.
    #[error("a frame of kind {kind:#04x} claims {body_bytes} bytes, and at most {max} are allowed")]
    FrameTooLarge {
        /// The kind of the frame.
        kind: u8,
        /// The body length that the header states, in bytes.
        body_bytes: u32,
        /// The largest allowed body, in bytes.
        max: u32,
    },
    /// A frame has a reserved kind that is not allowed here.
    #[error("a frame of kind {kind:#04x} was not expected")]
    UnexpectedKind {
        /// The kind of the frame.
        kind: u8,
    },
    /// Nothing was received for too long. The other process or the network has probably failed.
    #[error("nothing was heard from the other side for {after:?}")]
    Silence {
        /// The timeout that expired.
        after: Duration,
    },
    /// A client sent pings too often.
    #[error("the other side sends too many pings")]
    TooManyPings,
    /// The other side did not read for too long.
    #[error("the other side did not read for {after:?} while frames were waiting")]
    Stalled {
        /// The timeout that expired.
        after: Duration,
    },
    /// The connection could not be secured, or is not secure any more.
    #[error("TLS: {0}")]
    Tls(String),
    /// The socket failed.
    #[error("the connection broke: {0}")]
    Io(io::ErrorKind),
}

impl From<BadHello> for CloseReason {
    fn from(error: BadHello) -> Self {
        Self::BadHello(error)
    }
}

impl CloseReason {
    /// The reason to send in the CLOSE frame. `None` if the other side already knows or cannot be
    /// reached.
    pub(crate) fn close_message(&self) -> Option<Refusal> {
        Some(match self {
            CloseReason::Local => Refusal::Finished,
            CloseReason::Refused(refusal) => refusal.clone(),
            CloseReason::NoHello { .. } | CloseReason::BadHello(_) => Refusal::BadHello,
            CloseReason::HandshakeTimeout { .. } => Refusal::HandshakeTimeout,
            CloseReason::HeaderChecksum | CloseReason::BodyChecksum { .. } => Refusal::Checksum,
            CloseReason::FrameTooLarge { max, .. } => Refusal::FrameTooLarge { max: *max },
            CloseReason::UnexpectedKind { kind } => Refusal::UnexpectedKind { kind: *kind },
            CloseReason::Silence { .. } => Refusal::Silence,
            CloseReason::Stalled { .. } => Refusal::Stalled,
            // The other side knows the reason, cannot be reached, or would not understand.
            CloseReason::TooManyPings
            | CloseReason::Remote(_)
            | CloseReason::Ended
            | CloseReason::Replaced
            | CloseReason::Truncated { .. }
            | CloseReason::WrongProtocol(_)
            | CloseReason::Tls(_)
            | CloseReason::Io(_) => return None,
        })
    }

    /// Extracts the close reason from the error of a [`Transport`](crate::Transport).
    pub(crate) fn from_transport_error(error: &io::Error) -> CloseReason {
        // An error of the operating system has no inner error.
        let Some(inner) = error.get_ref() else {
            return CloseReason::Io(error.kind());
        };

        // The remote process has probably exited.
        if error.kind() == io::ErrorKind::UnexpectedEof {
            return CloseReason::Ended;
        }

        // The transports of this crate have put their reason into the error.
        let reason = inner.downcast_ref::<CloseReason>();
        reason.map_or_else(|| CloseReason::Tls(inner.to_string()), Clone::clone)
    }

    /// Whether the other side will probably receive the last frames.
    pub(crate) fn is_other_side_reading(&self) -> bool {
        self.close_message().is_some()
            // A silent or stalled side will not read the close reason either.
            && !matches!(
                self,
                CloseReason::Silence { .. } | CloseReason::Stalled { .. }
            )
    }
}

/// Why a connection could not be opened.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// The host name has no address. The message omits `kind`, which says nothing useful for an
    /// unknown name.
    #[error("{address}: {}", self.reason())]
    Resolve {
        /// The address, as the caller gave it.
        address: String,
        /// The error of the resolver.
        kind: io::ErrorKind,
    },
    /// The TCP connection failed.
    #[error("{address}: {}", self.reason())]
    Tcp {
        /// The address, as the caller gave it.
        address: String,
        /// The error of the operating system.
        kind: io::ErrorKind,
    },
    /// The application could not open a [`Tunnel`](crate::Tunnel).
    #[error("{address}: {}", self.reason())]
    Tunnel {
        /// The address, as the caller gave it.
        address: String,
        /// The error of the application.
        why: String,
    },
    /// The TCP connection was not established in time.
    #[error("{address}: {}", self.reason())]
    Timeout {
        /// The address, as the caller gave it.
        address: String,
        /// The timeout that expired.
        after: Duration,
    },
    /// The TCP connection was established, but the handshake did not finish in time.
    #[error("{address}: {}", self.reason())]
    Silent {
        /// The address, as the caller gave it.
        address: String,
        /// The timeout that expired.
        after: Duration,
    },
    /// The handshake failed.
    #[error("{address}: {}", self.reason())]
    Handshake {
        /// The address, as the caller gave it.
        address: String,
        /// Why the connection closed during the handshake.
        reason: CloseReason,
    },
    /// The configuration is invalid.
    #[error("{}", self.reason())]
    Config(NetworkConfigError),
}

impl From<NetworkConfigError> for ConnectError {
    fn from(error: NetworkConfigError) -> Self {
        Self::Config(error)
    }
}

impl ConnectError {
    /// The error message without the address.
    #[must_use]
    pub fn reason(&self) -> String {
        match self {
            Self::Resolve { .. } => "cannot be resolved to an address; expected host:port".into(),
            Self::Tcp { kind, .. } => format!("cannot connect: {kind}"),
            Self::Tunnel { why, .. } => format!("cannot connect: {why}"),
            Self::Timeout { after, .. } => format!(
                "no connection within {after:?}: the node may be down or paused, or the network is interrupted"
            ),
            Self::Silent { after, .. } => {
                format!("connection accepted, but no answer within {after:?}")
            }
            Self::Handshake { reason, .. } => reason.to_string(),
            Self::Config(error) => format!("invalid configuration: {error}"),
        }
    }

    /// Whether the attempt timed out. An attempt with a longer timeout may succeed.
    #[must_use]
    pub fn is_timeout(&self) -> bool {
        matches!(self, Self::Timeout { .. } | Self::Silent { .. })
    }
}

/// Why a listener could not be opened.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BindError {
    /// The operating system could not bind the address.
    #[error("cannot listen on {address}: {source}")]
    Io {
        /// The address, as the caller gave it.
        address: String,
        /// The error of the operating system.
        r#source: io::Error,
    },
    /// The configuration is invalid.
    #[error("invalid configuration: {0}")]
    Config(NetworkConfigError),
}

impl From<NetworkConfigError> for BindError {
    fn from(error: NetworkConfigError) -> Self {
        Self::Config(error)
    }
}

/// Why a frame could not be queued. The frame will not be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SendError {
    /// The body is larger than the other side accepts.
    #[error("a body of {body_bytes} bytes is larger than the limit of {max}")]
    TooLarge {
        /// The length of the body, in bytes.
        body_bytes: usize,
        /// The largest allowed body, in bytes.
        max: u32,
    },
    /// The kind is higher than [`KIND_MAX`](crate::KIND_MAX).
    #[error("kind {kind:#04x} is reserved; use {max:#04x} or less", max = crate::KIND_MAX)]
    ReservedKind {
        /// The kind of the frame.
        kind: u8,
    },
    /// The send queue is full.
    #[error("the send queue is full")]
    Full,
    /// The connection is closed.
    #[error("the connection is closed")]
    Closed,
    /// The other side is a [`Peer`](crate::Peer), which only sends.
    #[error("the other side is a `Peer`, which receives nothing; reply with a `Peer` of your own")]
    OneWay,
}

/// A connection has ended, and the other side may lack its last frames.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the last frames may not have arrived, and {} were not sent: {reason}", unsent.len())]
#[non_exhaustive]
pub struct CloseError {
    /// Why the frames could not be delivered, such as [`CloseReason::Stalled`].
    pub reason: CloseReason,
    /// The request ids of the frames that have certainly not arrived, oldest first. Earlier frames
    /// may have been lost in the sockets' buffers.
    pub unsent: Vec<u64>,
}

/// Some connections of an [`Inbox`](crate::Inbox) have not delivered their last replies.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", describe_connections(connections))]
#[non_exhaustive]
pub struct InboxCloseError {
    /// The address of the other side and the error, for each of these connections.
    pub connections: Vec<(SocketAddr, CloseError)>,
}

fn describe_connections(connections: &[(SocketAddr, CloseError)]) -> String {
    let lines: Vec<String> = connections
        .iter()
        .map(|(remote, error)| format!("{remote}: {error}"))
        .collect();
    lines.join("; ")
}

/// Why a request has no response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RequestError {
    /// The request was not sent. It is safe to try again.
    #[error("the request was not sent: {0}")]
    NotSent(NotSent),
    /// The request may have been carried out.
    #[error(
        "the connection ended before the answer came, the request may have been carried out: {0}"
    )]
    MaybeSent(CloseReason),
    /// No response came within [`request_timeout`](crate::NetworkConfig::request_timeout). The
    /// request may have been carried out. The connection stays open.
    #[error("no answer came within {0:?}, the request may have been carried out")]
    TimedOut(Duration),
}

/// Why a request was not sent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NotSent {
    /// The send queue did not accept the request.
    #[error(transparent)]
    Send(#[from] SendError),
    /// The connection was closed while the request waited.
    #[error("the connection is closed: {0}")]
    Closed(CloseReason),
}
