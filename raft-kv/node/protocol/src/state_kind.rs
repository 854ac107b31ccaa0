//! The kinds of state machine that a node can replicate: in memory, the store, or a database.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The kind of state machine that a node replicates. Each kind has different files, so data
/// directories, snapshots and backups record the kind, as one byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "u8", into = "u8")]
pub enum StateKind {
    /// An application's own state machine, in memory.
    Machine,
    /// The key-value store.
    Store,
    /// A state machine on disk.
    Database,
    /// A kind of state machine that only a newer release knows.
    Unknown(u8),
}

impl From<u8> for StateKind {
    fn from(byte: u8) -> Self {
        match byte {
            1 => Self::Store,
            2 => Self::Database,
            3 => Self::Machine,
            _ => Self::Unknown(byte),
        }
    }
}

impl From<StateKind> for u8 {
    fn from(kind: StateKind) -> Self {
        match kind {
            StateKind::Store => 1,
            StateKind::Database => 2,
            StateKind::Machine => 3,
            StateKind::Unknown(byte) => byte,
        }
    }
}

impl fmt::Display for StateKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Machine => f.write_str("a program's own state machine"),
            Self::Store => f.write_str("the key-value store"),
            Self::Database => f.write_str("a database"),
            Self::Unknown(byte) => write!(f, "a state of the unknown kind {byte}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::StateKind::{self, Database, Machine, Store, Unknown};

    #[test]
    fn every_byte_round_trips_through_state_kind() {
        assert_eq!(
            [0, 1, 2, 3, 4].map(StateKind::from),
            [Unknown(0), Store, Database, Machine, Unknown(4)]
        );
        for byte in 0..=u8::MAX {
            assert_eq!(u8::from(StateKind::from(byte)), byte);
        }
    }
}
