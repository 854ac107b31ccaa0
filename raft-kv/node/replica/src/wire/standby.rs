//! What standbys need: the context of a member in a membership, and pings between members.

use bytes::Bytes;
use raft_node_machine::wire::MEMBERS_MAX;
use raft_node_protocol::wire::packed::{self, append, unpack};
use raft_node_protocol::wire::{DecodeError, Reader, VERSION};
use serde::{Deserialize, Serialize};

/// Ends the address in a context. No valid address contains it.
const END_OF_ADDRESS: u8 = 0;

/// What a membership says about a member, in addition to its role.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MemberContext {
    /// The address at which the other nodes reach it.
    pub address: String,
    /// Whether it may replace a dead voter. Only counts for a learner.
    pub standby: bool,
    /// The times during which the leader replaces no voter. All members have the same value, except
    /// that a new member has none.
    pub countdown: Countdown,
}

/// The times during which the leader replaces no voter.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Countdown {
    /// The log index of the membership before the one that set these times. So a pause that is set
    /// again differs from the earlier one, and begins again.
    pub set_after: u64,
    /// What is left of an operator's pause.
    pub pause_ms: u64,
    /// What is left of the wait after a replacement.
    pub wait_ms: u64,
}

impl MemberContext {
    /// Encodes the context. That of an ordinary member is only its address.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = self.address.clone().into_bytes();
        if self.standby || self.countdown != Countdown::default() {
            out.extend([END_OF_ADDRESS, VERSION]);
            out = append(out, &(self.standby, self.countdown));
        }
        out.into()
    }

    /// Decodes a context.
    ///
    /// # Errors
    /// What is wrong with the bytes.
    pub fn decode(bytes: &Bytes) -> Result<Self, DecodeError> {
        let what = "context of a member";
        let end = bytes.iter().position(|byte| *byte == END_OF_ADDRESS);
        let (standby, countdown) = match end {
            Some(end) => {
                let rest = Reader::new(what, bytes.slice(end + 1..))?.rest_taken();
                unpack(what, &rest, 0)?
            }
            // `encode` writes only the address if the other fields have their defaults.
            None => Default::default(),
        };

        let address = bytes.slice(..end.unwrap_or(bytes.len()));
        let detail = "the address is not UTF-8";
        let address = String::from_utf8(address.into());
        Ok(Self {
            address: address.map_err(|_| DecodeError::Malformed { what, detail })?,
            standby,
            countdown,
        })
    }
}

/// A message with which voters find out which members they reach.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum PingMessage {
    /// Asks for an answer.
    Ping {
        /// The boot number of the sender.
        boot: u64,
        /// The time since that boot.
        sent_ms: u64,
    },
    /// Answers a ping.
    Pong {
        /// As in the ping.
        boot: u64,
        /// As in the ping.
        sent_ms: u64,
        /// The members that the sender pings: node, incarnation, and the milliseconds since their
        /// last answer.
        #[serde(deserialize_with = "packed::list")]
        silences: Vec<(u64, u64, u64)>,
    },
}

/// Encodes a ping or its answer as the body of a frame.
#[must_use]
pub fn encode_ping(message: &PingMessage) -> Bytes {
    append(vec![VERSION], message).into()
}

/// Decodes a ping or its answer.
///
/// # Errors
/// What is wrong with the bytes.
pub fn decode_ping(body: Bytes) -> Result<PingMessage, DecodeError> {
    let what = "ping message";
    unpack(what, &Reader::new(what, body)?.rest_taken(), MEMBERS_MAX)
}
