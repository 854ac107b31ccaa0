//! What a node still does with a damaged database.
//!
//! It wants the database of another member, and keeps asking for one. But it does not give up its
//! own for nothing:
//!
//! | the other members | the node |
//! | --- | --- |
//! | are being asked for the first time, or offer an image | serves nothing |
//! | have offered no intact image | serves reads |
//! | all say that they have no intact database, or do not exist | also applies commands |
//!
//! A member that has never answered may be intact, so its results must be the ones that count. A
//! command that runs into the damage gets no result, and no later one is applied.

/// What a database is used for. Each includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Usage {
    Nothing,
    Reads,
    Commands,
}

/// Damage in the present files.
#[derive(Clone, Debug)]
pub(crate) struct Damage {
    /// The first of the worst findings.
    pub(crate) why: String,
    /// What the engine can still do: nothing if it does not open, and reads if a write has failed.
    pub(crate) possible: Usage,
    /// What the answers of the other members allow.
    pub(crate) allowed: Usage,
}

impl Damage {
    pub(crate) fn usage(&self) -> Usage {
        self.possible.min(self.allowed)
    }
}
