//! The check of a node's files.

use serde::{Deserialize, Serialize};

use crate::wire::packed;

/// The kinds of files in a data directory.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum FileKind {
    /// A segment of the log.
    Segment,
    /// The superblock of the log.
    Superblock,
    /// A snapshot or a checkpoint.
    Snapshot,
    /// A data file.
    Data,
    /// A history file.
    History,
    /// The file `members`.
    Members,
    /// The files of a database.
    Database,
    /// A kind of a newer release.
    #[serde(other)]
    Unknown,
}

impl FileKind {
    /// All known kinds.
    pub const ALL: [Self; 7] = [
        Self::Segment,
        Self::Superblock,
        Self::Snapshot,
        Self::Data,
        Self::History,
        Self::Members,
        Self::Database,
    ];

    /// The word for it in metrics and in JSON.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Segment => "segment",
            Self::Superblock => "superblock",
            Self::Snapshot => "snapshot",
            Self::Data => "data",
            Self::History => "history",
            Self::Members => "members",
            Self::Database => "database",
            Self::Unknown => "unknown",
        }
    }
}

/// The progress or the result of a check that an operator has started.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct FileCheck {
    /// Whether the node has read all its files. Repairs may take longer.
    pub has_read_all: bool,
    /// The number of files that it has read.
    pub files: u64,
    /// The number of bytes that it has read.
    pub bytes: u64,
    /// The number of damaged files, including those that were known before the check.
    pub damaged: u64,
    /// How many of them are repaired.
    pub repaired: u64,
    /// Up to 100 of the damaged files. Those that are not repaired come first.
    #[serde(deserialize_with = "packed::list")]
    pub damaged_files: Vec<DamagedFile>,
}

/// A file in which a node has found damage.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DamagedFile {
    /// Its kind.
    pub kind: FileKind,
    /// Its name in the data directory.
    pub name: String,
    /// Its path and the first damage, in words.
    pub what: String,
    /// Whether the node has replaced it, or no longer needs it.
    pub is_repaired: bool,
}
