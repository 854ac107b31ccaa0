//! [`Refusal`]: the reason in a connection's CLOSE frame, and its wire encoding.

use std::fmt;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::handshake::{Role, UNKNOWN_CLUSTER, Versions, format_cluster_id};

/// The maximum length of the message in [`Refusal::Application`].
const MESSAGE_BYTES_MAX: usize = 512;

/// The wire code of [`Refusal::Application`].
const APPLICATION_CODE_MIN: u16 = 256;

/// Why a connection is rejected or closed. The other side receives the reason, so both can log it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Refusal {
    /// The connection is no longer needed.
    Finished,
    /// The two sides have no common protocol version.
    Version {
        /// The protocol versions that the refusing side supports.
        ours: Versions,
    },
    /// The two sides belong to different clusters.
    WrongCluster {
        /// The cluster id of the refusing side.
        ours: [u8; 16],
    },
    /// A node other than the expected one listens at the dialed address.
    WrongNode {
        /// The id of the node that the dialer expected.
        expected: u64,
        /// The id of the node that listens at the address.
        actual: u64,
    },
    /// The node is already connected with a higher boot number, so two copies of its data directory
    /// are running. This crate never sends it by itself, but a [`Policy`](crate::Policy) may.
    StaleBoot {
        /// The boot number of the other process.
        seen: u64,
    },
    /// The quota for connections of this role is used up.
    TooManyConnections {
        /// The role whose quota is used up.
        role: Role,
    },
    /// The first frame was not a valid hello.
    BadHello,
    /// The handshake took too long.
    HandshakeTimeout,
    /// A frame was corrupt.
    Checksum,
    /// A frame was larger than the limit.
    FrameTooLarge {
        /// The maximum length of a body.
        max: u32,
    },
    /// A frame had a kind that is not allowed at that point.
    UnexpectedKind {
        /// The kind of the unexpected frame.
        kind: u8,
    },
    /// Nothing was received for too long.
    Silence,
    /// The other side did not read for too long.
    Stalled,
    /// The rejecting side accepts only TLS connections.
    TlsOnly,
    /// The rejecting side does not use TLS.
    NoTls,
    /// The certificate is missing, or was issued for another node or user.
    WrongCertificate {
        /// The actual and the expected owner of the certificate. Truncated after 512 bytes.
        message: String,
    },
    /// A reason that the application defines.
    Application {
        /// An error code that the application defines.
        code: u16,
        /// A human-readable message. Truncated after 512 bytes.
        message: String,
    },
    /// A reason that cannot be decoded, usually because it comes from a later release.
    Unknown {
        /// The code of the unknown reason.
        code: u16,
    },
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Refusal::Finished => f.write_str("the connection is no longer needed"),
            Refusal::Version { ours } => {
                write!(
                    f,
                    "no common protocol version: the side that refuses speaks {ours}; upgrade the older side"
                )
            }
            Refusal::WrongCluster { ours } => {
                let ours = format_cluster_id(*ours);
                write!(f, "the side that refuses belongs to cluster {ours}")
            }
            Refusal::WrongNode { expected, actual } => {
                write!(
                    f,
                    "node {expected} was expected, but node {actual} is there; correct the address of node {expected}, or the id of the node there"
                )
            }
            Refusal::StaleBoot { seen } => write!(
                f,
                "boot {seen} of this node was already seen: an older copy of its data directory is running"
            ),
            Refusal::TooManyConnections { role } => {
                write!(f, "too many connections with role {role}; try again later")
            }
            Refusal::BadHello => f.write_str("the first frame was no valid hello"),
            Refusal::HandshakeTimeout => f.write_str("the handshake took too long"),
            Refusal::Checksum => f.write_str("a corrupt frame arrived"),
            Refusal::FrameTooLarge { max } => write!(f, "a frame was larger than {max} bytes"),
            Refusal::UnexpectedKind { kind } => {
                write!(f, "a frame of kind {kind:#04x} was not expected")
            }
            Refusal::Silence => f.write_str("nothing was heard for too long"),
            Refusal::Stalled => f.write_str("the other side did not read for too long"),
            Refusal::TlsOnly => f.write_str("this node takes TLS only"),
            Refusal::NoTls => f.write_str("this node has no TLS"),
            // The other side may have written this text. `read_message` has removed its control
            // characters.
            Refusal::WrongCertificate { message } => f.write_str(message),
            Refusal::Application { code, message } => write!(f, "{message} (code {code})"),
            Refusal::Unknown { code } => {
                write!(f, "reason {code}, which this version does not know")
            }
        }
    }
}

impl Refusal {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(18);
        out.put_u16_le(self.wire_code());
        match self {
            Refusal::Version { ours } => {
                out.put_u16_le(ours.min);
                out.put_u16_le(ours.max);
            }
            Refusal::WrongCluster { ours } => out.put_slice(ours),
            Refusal::WrongNode { expected, actual } => {
                out.put_u64_le(*expected);
                out.put_u64_le(*actual);
            }
            Refusal::StaleBoot { seen } => out.put_u64_le(*seen),
            Refusal::TooManyConnections { role } => out.put_u8(role.code()),
            Refusal::FrameTooLarge { max } => out.put_u32_le(*max),
            Refusal::UnexpectedKind { kind } => out.put_u8(*kind),
            Refusal::Application { code, message } => {
                out.put_u16_le(*code);
                put_message(&mut out, message);
            }
            Refusal::WrongCertificate { message } => put_message(&mut out, message),
            // The other reasons have no fields.
            _ => {}
        }
        out.freeze()
    }

    fn wire_code(&self) -> u16 {
        match self {
            Refusal::Finished => 0,
            Refusal::Version { .. } => 1,
            Refusal::WrongCluster { .. } => 2,
            Refusal::WrongNode { .. } => 3,
            Refusal::StaleBoot { .. } => 4,
            Refusal::TooManyConnections { .. } => 5,
            Refusal::BadHello => 6,
            Refusal::HandshakeTimeout => 7,
            Refusal::Checksum => 8,
            Refusal::FrameTooLarge { .. } => 9,
            Refusal::UnexpectedKind { .. } => 10,
            Refusal::Silence => 11,
            Refusal::Stalled => 12,
            Refusal::TlsOnly => 13,
            Refusal::NoTls => 14,
            Refusal::WrongCertificate { .. } => 15,
            // All application-defined reasons share this wire code. Their own code follows it.
            Refusal::Application { .. } => APPLICATION_CODE_MIN,
            Refusal::Unknown { code } => *code,
        }
    }

    /// Decodes the body of a CLOSE frame. Invalid input gives [`Refusal::Unknown`], because the
    /// connection ends anyway.
    pub(crate) fn decode(mut body: Bytes) -> Refusal {
        let Ok(code) = body.try_get_u16_le() else {
            return Refusal::Unknown { code: u16::MAX };
        };
        Refusal::decode_fields(code, body).unwrap_or(Refusal::Unknown { code })
    }

    fn decode_fields(code: u16, mut body: Bytes) -> Option<Refusal> {
        // Each read can fail, because the other side may have sent less.
        Some(match code {
            0 => Refusal::Finished,
            1 => {
                let min = body.try_get_u16_le().ok()?;
                let max = body.try_get_u16_le().ok()?;
                Refusal::Version {
                    ours: Versions { min, max },
                }
            }
            2 => {
                let mut ours = UNKNOWN_CLUSTER;
                body.try_copy_to_slice(&mut ours).ok()?;
                Refusal::WrongCluster { ours }
            }
            3 => {
                let expected = body.try_get_u64_le().ok()?;
                let actual = body.try_get_u64_le().ok()?;
                Refusal::WrongNode { expected, actual }
            }
            4 => Refusal::StaleBoot {
                seen: body.try_get_u64_le().ok()?,
            },
            5 => Refusal::TooManyConnections {
                role: Role::from_code(body.try_get_u8().ok()?)?,
            },
            6 => Refusal::BadHello,
            7 => Refusal::HandshakeTimeout,
            8 => Refusal::Checksum,
            9 => Refusal::FrameTooLarge {
                max: body.try_get_u32_le().ok()?,
            },
            10 => Refusal::UnexpectedKind {
                kind: body.try_get_u8().ok()?,
            },
            11 => Refusal::Silence,
            12 => Refusal::Stalled,
            13 => Refusal::TlsOnly,
            14 => Refusal::NoTls,
            15 => Refusal::WrongCertificate {
                message: read_message(&body),
            },
            APPLICATION_CODE_MIN => Refusal::Application {
                code: body.try_get_u16_le().ok()?,
                message: read_message(&body),
            },
            // A later version may know more reasons.
            _ => return None,
        })
    }
}

fn put_message(out: &mut BytesMut, message: &str) {
    let mut end = message.len().min(MESSAGE_BYTES_MAX);
    while !message.is_char_boundary(end) {
        end -= 1;
    }
    out.extend(message.bytes().take(end));
}

/// Decodes the message of a refusal. Removes control characters, because the text gets logged.
fn read_message(body: &[u8]) -> String {
    let text = body.get(..MESSAGE_BYTES_MAX).unwrap_or(body);
    let text = String::from_utf8_lossy(text);
    text.chars().filter(|c| !c.is_control()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_refusal_round_trips_through_the_encoding() {
        let all = [
            Refusal::Finished,
            Refusal::Version {
                ours: Versions { min: 1, max: 3 },
            },
            Refusal::WrongCluster { ours: [9; 16] },
            Refusal::WrongNode {
                expected: 1,
                actual: u64::MAX,
            },
            Refusal::StaleBoot { seen: 6 },
            Refusal::TooManyConnections { role: Role::Client },
            Refusal::BadHello,
            Refusal::HandshakeTimeout,
            Refusal::Checksum,
            Refusal::FrameTooLarge { max: 7 },
            Refusal::UnexpectedKind { kind: 0xFF },
            Refusal::Silence,
            Refusal::Stalled,
            Refusal::TlsOnly,
            Refusal::NoTls,
            Refusal::WrongCertificate {
                message: "not for node 1".into(),
            },
            Refusal::Application {
                code: 8,
                message: "not today".into(),
            },
            Refusal::Unknown { code: 77 },
        ];
        for refusal in all {
            assert_eq!(Refusal::decode(refusal.encode()), refusal);
            assert!(!refusal.to_string().is_empty());
        }
    }

    #[test]
    fn corrupt_refusal_decodes_as_unknown_and_messages_are_sanitized() {
        assert_eq!(
            Refusal::decode(Bytes::from_static(&[3, 0, 1])),
            Refusal::Unknown { code: 3 }
        );
        assert_eq!(
            Refusal::decode(Bytes::new()),
            Refusal::Unknown { code: u16::MAX }
        );
        let long = Refusal::Application {
            code: 1,
            message: "é".repeat(2000),
        };
        let Refusal::Application { message, .. } = Refusal::decode(long.encode()) else {
            panic!("another refusal")
        };
        assert_eq!(message, "é".repeat(256));
        let hostile = Refusal::Application {
            code: 1,
            message: "a\n\x1b[31mb".into(),
        };
        assert_eq!(hostile.encode().len(), 12);
        assert_eq!(
            Refusal::decode(hostile.encode()),
            Refusal::Application {
                code: 1,
                message: "a[31mb".into()
            }
        );
    }
}
