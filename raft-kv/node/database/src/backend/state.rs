//! The two state machines of the backend: what the database can do, and what is being done to it.

use super::replacement::Replacement;
use crate::records::Position;

/// Whether the database is open, and what it can do.
#[derive(Clone, Copy, Debug)]
pub(super) enum DatabaseState {
    /// The database is not open yet, or has failed to open. A replacement closes it, and so may a
    /// batch that fails.
    Closed,
    /// The engine has the database open.
    Open {
        position: Position,
        fitness: Fitness,
    },
}

/// What an open database can do. Each level can do everything that the levels before it can.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fitness {
    /// The database lacks entries that the replica has passed, or its [damage](crate::damage)
    /// allows no reads.
    Unreadable,
    /// The database is damaged, and serves only reads.
    ReadOnly,
    /// The database is damaged, but applies commands because no member has an intact database.
    Degraded,
    /// The database has no known damage, so other members may copy it.
    Healthy,
}

impl DatabaseState {
    /// The state at a position that a thread has reported; closed without one. An open database is
    /// unreadable until the backend has determined its fitness.
    pub(super) fn at(position: Option<Position>) -> Self {
        match position {
            Some(position) => Self::Open {
                position,
                fitness: Fitness::Unreadable,
            },
            None => Self::Closed,
        }
    }

    /// The position of the database, if it is open.
    pub(super) fn position(self) -> Option<Position> {
        self.position_if(Fitness::Unreadable)
    }

    /// The position of the database, if it applies commands.
    pub(super) fn writable(self) -> Option<Position> {
        self.position_if(Fitness::Degraded)
    }

    /// The position of the database, if it has no known damage.
    pub(super) fn healthy(self) -> Option<Position> {
        self.position_if(Fitness::Healthy)
    }

    /// The position of the database, if it is open and has at least this fitness.
    fn position_if(self, required: Fitness) -> Option<Position> {
        match self {
            Self::Open { position, fitness } if fitness >= required => Some(position),
            Self::Open { .. } | Self::Closed => None,
        }
    }

    pub(super) fn is_open(self) -> bool {
        matches!(self, Self::Open { .. })
    }

    pub(super) fn is_readable(self) -> bool {
        self.position_if(Fitness::ReadOnly).is_some()
    }

    pub(super) fn is_writable(self) -> bool {
        self.writable().is_some()
    }

    pub(super) fn is_healthy(self) -> bool {
        self.healthy().is_some()
    }
}

/// The work that gives the database the state that the replica needs. Each task begins and ends in
/// `Idle`. A writable database goes on applying entries meanwhile.
pub(super) enum Task {
    /// Nothing is needed, or the backend pauses after a failure.
    Idle,
    /// A thread opens the closed database.
    Opening,
    /// A thread makes the database durable, for a snapshot that the node receives.
    Syncing,
    /// The node asks other members for an image. It closes its database when a member offers one.
    Replacing(Box<Replacement>),
}

impl Task {
    pub(super) fn is_replacing(&self) -> bool {
        matches!(self, Self::Replacing(_))
    }
}
