//! The report of a scrub, in which a node reads all its files to detect corruption.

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
    /// A snapshot, or a checkpoint: a snapshot of the store that refers to data files.
    Snapshot,
    /// A data file, which contains keys and values of the store.
    Data,
    /// A history file, which contains past revisions of the store.
    History,
    /// The file `members`.
    Members,
    /// The files of a database.
    Database,
    /// A kind of file that only a newer release knows.
    #[serde(other)]
    Unknown,
}

impl FileKind {
    /// All kinds of files that this release knows.
    pub const ALL: [Self; 7] = [
        Self::Segment,
        Self::Superblock,
        Self::Snapshot,
        Self::Data,
        Self::History,
        Self::Members,
        Self::Database,
    ];

    /// The name of this kind of file in metrics and in JSON.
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

/// The progress or the result of scrubbing that an operator has started. The node reads all its
/// files to detect corruption.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ScrubReport {
    /// Whether the node has read all its files. Repairs may take longer.
    pub has_read_all: bool,
    /// The number of files that the node has read.
    pub files: u64,
    /// The number of bytes that the node has read.
    pub bytes: u64,
    /// The number of corrupt files, including files that were known to be corrupt before scrubbing.
    #[serde(rename = "damaged")]
    pub corrupt_count: u64,
    /// The number of corrupt files that have been repaired.
    #[serde(rename = "repaired")]
    pub repaired_count: u64,
    /// Up to 100 of the corrupt files. Unrepaired files come first.
    #[serde(deserialize_with = "packed::list")]
    #[serde(rename = "damaged_files")]
    pub corrupt_files: Vec<CorruptFile>,
}

/// A file in which a node has found corruption.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CorruptFile {
    /// The kind of the file.
    pub kind: FileKind,
    /// The name of the file in the data directory.
    pub name: String,
    /// A message with the path of the file and the first corruption in it.
    #[serde(rename = "what")]
    pub description: String,
    /// Whether the node has replaced the file, or no longer needs it.
    pub is_repaired: bool,
}
