//! Messages with which members fetch history files from each other.

use bytes::{BufMut, Bytes};
use serde::{Deserialize, Serialize};

use super::buffer::{self, Reader};
use super::{DecodeError, LIST_MAX, VERSION, packed};
use crate::api::Revision;

/// Consecutive revisions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Span {
    /// The first revision.
    pub first: Revision,
    /// The last revision, which is included.
    pub last: Revision,
}

impl Span {
    /// Whether the revision is one of them.
    pub fn contains(self, revision: Revision) -> bool {
        self.first <= revision && revision <= self.last
    }
}

/// A message about a history file.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum HistoryMessage {
    /// Requests a chunk of the file that holds a revision.
    Request {
        /// The revision that the sender lacks.
        revision: Revision,
        /// The start of the chunk.
        offset: u64,
    },
    /// A chunk of a file.
    Chunk {
        /// The revisions in the file.
        span: Span,
        /// The length of the file.
        file_bytes: u64,
        /// The start of the chunk.
        offset: u64,
        /// The content, at least one byte.
        #[serde(with = "packed::shared")]
        bytes: Bytes,
    },
    /// The sender has no file with this revision.
    Missing {
        /// The revision in the request.
        revision: Revision,
    },
}

/// Encodes a history message as the body of a frame, in chunks.
#[must_use]
pub fn encode_history(message: &HistoryMessage) -> Vec<Bytes> {
    let mut out = buffer::open();
    out.put_u8(VERSION);
    packed::pack(out, message)
}

/// Decodes a history message.
///
/// # Errors
/// What is wrong with the bytes.
pub fn decode_history(body: Bytes) -> Result<HistoryMessage, DecodeError> {
    let what = "history message";
    let message = packed::unpack(what, &Reader::new(what, body)?.rest_taken(), LIST_MAX)?;
    if let HistoryMessage::Chunk {
        span,
        file_bytes,
        offset,
        bytes,
    } = &message
    {
        let left = file_bytes.saturating_sub(*offset);
        if !(1..=left).contains(&(bytes.len() as u64)) || span.last >= i64::MAX as u64 {
            let detail = "a chunk is empty, goes beyond its file, or has impossible revisions";
            return Err(DecodeError::Malformed { what, detail });
        }
    }
    Ok(message)
}
