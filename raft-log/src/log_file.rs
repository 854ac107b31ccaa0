//! Tells the files of a log apart.

use std::path::Path;

use crate::segment::segment_number;
use crate::snapshot::parse_name;
use crate::superblock::SUPERBLOCK;

/// A file that a log needs.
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
    /// The file at this path, such as that of an error. None for any other file, or the directory.
    #[must_use]
    pub fn at(path: &Path) -> Option<Self> {
        let name = path.file_name()?.to_str()?;
        if name == SUPERBLOCK {
            Some(Self::Superblock)
        } else if parse_name(name).is_some() {
            Some(Self::Snapshot)
        } else {
            segment_number(name).map(Self::Segment)
        }
    }
}
