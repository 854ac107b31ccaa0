//! Alarms, with which an admin stops writes, as in etcd.

use std::fmt;

use serde::{Deserialize, Serialize};

/// An alarm that an admin has raised. It affects the whole cluster until an admin disarms it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Alarm {
    /// The member that the admin has named; it need not exist.
    pub member: u64,
    /// What is refused.
    pub kind: AlarmKind,
}

/// What an alarm refuses. Reads are always answered.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum AlarmKind {
    /// Puts and new leases.
    NoSpace,
    /// Everything that changes keys, leases or the history.
    Corrupt,
}

impl AlarmKind {
    /// Its name in etcd.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::NoSpace => "NOSPACE",
            Self::Corrupt => "CORRUPT",
        }
    }
}

impl fmt::Display for AlarmKind {
    /// Says that an alarm of this kind is raised, and how to end it.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.name();
        let refused = match self {
            Self::NoSpace => "puts",
            Self::Corrupt => "writes",
        };
        write!(
            f,
            "an admin has raised the alarm {name}, so {refused} are refused; `etcdctl alarm disarm` ends it"
        )
    }
}
