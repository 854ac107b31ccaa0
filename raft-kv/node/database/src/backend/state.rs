//! The two state machines of the backend: what the database can do, and what is being done to it.

use super::replacement::Replacement;
use crate::records::AppliedPosition;

/// Whether the database is open, and what it can do.
#[derive(Clone, Copy, Debug)]
pub(super) enum DatabaseState {
    /// The database is not open yet, or has failed to open. A replacement closes it, and so may a
    /// batch that fails.
    Closed,
    /// The engine has the database open.
    Open {
        position: AppliedPosition,
        health: Health,
    },
}

/// What an open database can do. Each level can do everything that the levels before it can.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Health {
    /// The database is behind the replica's applied index, or its [corruption](crate::corruption)
    /// allows no reads.
    Unreadable,
    /// The database is corrupt, and serves only reads.
    ReadOnly,
    /// The database is corrupt, but applies commands because no member has an intact database.
    Degraded,
    /// The database has no known corruption, so other members may copy it.
    Healthy,
}

impl DatabaseState {
    /// Returns `Open` at the position that a thread has reported, or `Closed` for `None`. An open
    /// database is unreadable until the backend has determined its health.
    pub(super) fn from_position(position: Option<AppliedPosition>) -> Self {
        match position {
            Some(position) => Self::Open {
                position,
                health: Health::Unreadable,
            },
            None => Self::Closed,
        }
    }

    /// The position of the database, if it is open.
    pub(super) fn position(self) -> Option<AppliedPosition> {
        self.position_with_health(Health::Unreadable)
    }

    /// The position of the database, if it applies commands.
    pub(super) fn writable_position(self) -> Option<AppliedPosition> {
        self.position_with_health(Health::Degraded)
    }

    /// The position of the database, if it has no known corruption.
    pub(super) fn healthy_position(self) -> Option<AppliedPosition> {
        self.position_with_health(Health::Healthy)
    }

    /// The position of the database, if it is open and has at least the `required` health.
    fn position_with_health(self, required: Health) -> Option<AppliedPosition> {
        match self {
            Self::Open { position, health } if health >= required => Some(position),
            Self::Open { .. } | Self::Closed => None,
        }
    }

    pub(super) fn is_open(self) -> bool {
        matches!(self, Self::Open { .. })
    }

    pub(super) fn is_readable(self) -> bool {
        self.position_with_health(Health::ReadOnly).is_some()
    }

    pub(super) fn is_writable(self) -> bool {
        self.writable_position().is_some()
    }

    pub(super) fn is_healthy(self) -> bool {
        self.healthy_position().is_some()
    }
}

/// The running task that brings the database to the state that the replica needs. Each task begins
/// and ends in `Idle`. A writable database keeps applying entries meanwhile.
pub(super) enum DatabaseTask {
    /// No task is needed, or the backend backs off after a failure.
    Idle,
    /// A thread opens the closed database.
    Opening,
    /// A thread makes the database durable, for a snapshot that the node receives.
    Syncing,
    /// The node asks other members for an image. It closes its database when a member offers one.
    Replacing(Box<Replacement>),
}

impl DatabaseTask {
    pub(super) fn is_replacing(&self) -> bool {
        matches!(self, Self::Replacing(_))
    }
}
