//! Classifies a path as the superblock, a segment or a snapshot of a log.

use std::path::Path;

use crate::segment::segment_number;
use crate::snapshot::parse_snapshot_name;
use crate::superblock::SUPERBLOCK;

/// The kind of a file in the directory of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFile {
    /// The superblock.
    Superblock,
    /// The segment with this number. Later segments have higher numbers.
    Segment(u64),
    /// A finished snapshot.
    Snapshot,
}

impl LogFile {
    /// Classifies the file at `path` by its name. Returns `None` for any other file, and for the
    /// directory itself.
    #[must_use]
    pub fn at(path: &Path) -> Option<Self> {
        let name = path.file_name()?.to_str()?;
        if name == SUPERBLOCK {
            Some(Self::Superblock)
        } else if parse_snapshot_name(name).is_some() {
            Some(Self::Snapshot)
        } else {
            segment_number(name).map(Self::Segment)
        }
    }
}
