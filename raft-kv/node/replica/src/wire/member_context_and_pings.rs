//! The encodings for standbys: the context of a member in a membership, and pings between members.

use bytes::Bytes;
use raft_node_machine::wire::MEMBERS_MAX;
use raft_node_protocol::wire::packed::{self, append, unpack};
use raft_node_protocol::wire::{DecodeError, Reader, VERSION};
use serde::{Deserialize, Serialize};

/// The byte that terminates the address in a member's context. No valid address contains it.
const END_OF_ADDRESS: u8 = 0;

/// The data that a membership stores for a member besides its role: address and standby settings.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MemberContext {
    /// The address at which the other nodes reach the member.
    pub address: String,
    /// Whether the member may replace a dead voter. Ignored unless the member is a learner.
    pub is_standby: bool,
    /// The remaining delays before the leader may replace a voter. All members have the same value,
    /// except that a new member has none.
    pub countdown: ReplacementCountdown,
}

/// The remaining delays before the leader may replace a voter by a standby.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ReplacementCountdown {
    /// The log index of the membership before the one that set these times. So a pause that is set
    /// again differs from the earlier one, and begins again.
    pub set_after_index: u64,
    /// The remaining time of an operator's pause of replacements.
    pub pause_ms: u64,
    /// The remaining cooldown after a replacement.
    pub cooldown_ms: u64,
}

impl MemberContext {
    /// Encodes the context. An ordinary member's context is only its address.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = self.address.clone().into_bytes();
        if self.is_standby || self.countdown != ReplacementCountdown::default() {
            out.extend([END_OF_ADDRESS, VERSION]);
            out = append(out, &(self.is_standby, self.countdown));
        }
        out.into()
    }

    /// Decodes the context of a member.
    ///
    /// # Errors
    /// If the bytes are truncated or malformed.
    pub fn decode(bytes: &Bytes) -> Result<Self, DecodeError> {
        let what = "context of a member";
        let end = bytes.iter().position(|byte| *byte == END_OF_ADDRESS);
        let (is_standby, countdown) = match end {
            Some(end) => {
                let rest = Reader::new(what, bytes.slice(end + 1..))?.take_rest();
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
            is_standby,
            countdown,
        })
    }
}

/// A message with which voters find out which members they reach.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum PingMessage {
    /// Asks the receiver for a pong.
    Ping {
        /// The boot number of the sender.
        boot: u64,
        /// The time since the sender's boot.
        sent_ms: u64,
    },
    /// Responds to a ping.
    Pong {
        /// The boot number, copied from the ping.
        boot: u64,
        /// The send time, copied from the ping.
        sent_ms: u64,
        /// The members that the sender pings: node, incarnation, and the milliseconds since their
        /// last response.
        #[serde(deserialize_with = "packed::list")]
        silences: Vec<(u64, u64, u64)>,
    },
}

/// Encodes a ping or its response as the body of a frame.
#[must_use]
pub fn encode_ping(message: &PingMessage) -> Bytes {
    append(vec![VERSION], message).into()
}

/// Decodes a ping or its response.
///
/// # Errors
/// If the bytes are truncated or malformed.
pub fn decode_ping(body: Bytes) -> Result<PingMessage, DecodeError> {
    let what = "ping message";
    unpack(what, &Reader::new(what, body)?.take_rest(), MEMBERS_MAX)
}
