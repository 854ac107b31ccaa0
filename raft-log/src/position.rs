//! `RecordId` identifies a record by index and term, and `Position` a byte by segment and offset.

/// Index and term of a record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct RecordId {
    /// The index of the record. 0 means that there is no record.
    pub index: u64,
    /// The term of the record.
    pub term: u64,
}

impl std::fmt::Display for RecordId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}@{}", self.index, self.term)
    }
}

/// A position in the log. Positions compare in the order of writing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position {
    /// The number of the segment. The first is 1; 0 is before everything.
    pub segment: u64,
    /// The offset in the segment's file, in bytes.
    pub offset: u32,
}

impl std::fmt::Display for Position {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "byte {} of segment {}", self.offset, self.segment)
    }
}
