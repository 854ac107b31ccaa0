//! Corruption of the database, and the policy for how far a node keeps using a corrupt database.
//!
//! The node keeps asking the other members for an intact database. Meanwhile, their responses
//! decide how the node uses its own:
//!
//! | the other members | the node |
//! | --- | --- |
//! | are being asked for the first time, or offer an image | serves nothing |
//! | have offered no intact image | serves reads |
//! | all report that they have no intact database, or do not exist | also applies commands |
//!
//! A member that has never responded may have an intact database, so its results must be the ones
//! that count. A command that hits the corruption gets no result, and no later command is applied.

/// The operations that a database may serve. Each level includes the levels before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum UsageLevel {
    Nothing,
    Reads,
    Commands,
}

/// Known corruption in the current database files, and which operations the database may still
/// serve.
#[derive(Clone, Debug)]
pub(crate) struct DatabaseCorruption {
    /// The error message of the most severe corruption. Of equally severe ones, the first is kept.
    pub(crate) reason: String,
    /// The operations that the storage engine can still serve: none if the database does not open,
    /// and reads if a write has failed.
    pub(crate) possible_usage: UsageLevel,
    /// The operations that the node permits, depending on whether other members have an intact
    /// database.
    pub(crate) allowed_usage: UsageLevel,
}

impl DatabaseCorruption {
    pub(crate) fn effective_usage(&self) -> UsageLevel {
        self.possible_usage.min(self.allowed_usage)
    }
}
