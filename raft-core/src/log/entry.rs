//! Log entries.

use bytes::Bytes;
use core::fmt;

use crate::membership::Membership;
use crate::types::LogId;

/// The content of a log entry.
#[derive(Clone, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Payload {
    /// A no-op. A new leader appends it to commit the entries of earlier terms (paper §8,
    /// thesis §6.4).
    Noop,
    /// A command for the state machine. It is opaque to the core.
    Command(Bytes),
    /// A cluster configuration, which takes effect as soon as it is appended (thesis §4.1).
    Membership(Membership),
}

impl Payload {
    /// The approximate size of the payload in bytes, for flow control.
    #[must_use]
    pub fn len_bytes(&self) -> usize {
        match self {
            Self::Noop => 0,
            Self::Command(bytes) => bytes.len(),
            Self::Membership(membership) => membership.len_bytes(),
        }
    }
}

impl fmt::Debug for Payload {
    /// Hides the content of commands, because it does not belong in log files.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Noop => f.write_str("noop"),
            Self::Command(bytes) => write!(f, "command[{}]", bytes.len()),
            Self::Membership(membership) => membership.fmt(f),
        }
    }
}

/// A log entry. Clones share the payload.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Entry {
    /// The index and term of the entry.
    pub id: LogId,
    /// The content of the entry.
    pub payload: Payload,
}

impl Entry {
    /// The size that flow control adds for each entry: about what an entry needs without its
    /// payload, in memory and in messages.
    pub const OVERHEAD_BYTES: usize = 32;

    /// The approximate size of the entry in bytes, for flow control.
    #[must_use]
    pub fn len_bytes(&self) -> usize {
        self.payload.len_bytes() + Self::OVERHEAD_BYTES
    }
}
