//! The compaction command, which discards old revisions, and its reply.

use serde::{Deserialize, Serialize};

use super::DescribeCommand;
use crate::limits::invalid_request;
use crate::{RequestError, Revision};

/// Discards the history before a revision, with the values that this revision has overwritten or
/// deleted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Compact {
    /// The oldest revision that remains available for reads and watches.
    pub revision: Revision,
}

/// The reply to a compaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CompactReply {
    /// The highest revision that any command has compacted. No older one can be read or watched.
    pub oldest: Revision,
    /// Whether this command discarded revisions. False if an earlier command had done so.
    pub compacted: bool,
}

impl DescribeCommand for Compact {
    fn name(&self) -> &'static str {
        "compact"
    }

    fn validate(&self) -> Result<(), RequestError> {
        match self.revision {
            0 => invalid_request("revisions start at 1"),
            _ => Ok(()),
        }
    }
}
