//! The options of a log, with their limits.

use thiserror::Error;

/// The maximum size of [`Options::identity`], in bytes.
pub const IDENTITY_BYTES_MAX: usize = 256;
/// The maximum size of the metadata, in bytes. Each segment begins with a copy, so it must be
/// small.
pub const METADATA_BYTES_MAX: usize = 64 * 1024;
/// The maximum size of the metadata of a [snapshot](crate::Snapshots::create), in bytes.
pub const SNAPSHOT_METADATA_BYTES_MAX: usize = 1024 * 1024;
/// The maximum size of the [fallback](crate::advanced::set_fallback), in bytes.
pub const FALLBACK_BYTES_MAX: usize = 128;
/// The minimum of [`Options::segment_bytes`].
pub const SEGMENT_BYTES_MIN: u64 = 4096;
/// The maximum of [`Options::segment_bytes`]. The largest batch is half this size.
pub const SEGMENT_BYTES_MAX: u64 = 1024 * 1024 * 1024;

/// The options of a log. All but `identity` can differ each time the log is opened.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Options {
    /// The size of a segment file in bytes. A multiple of 512 between [`SEGMENT_BYTES_MIN`] and
    /// [`SEGMENT_BYTES_MAX`]. Default: 64 MiB.
    ///
    /// A log takes at least two segments on the disk: the current one and the next one. With larger
    /// segments, compaction frees space later. With smaller ones, the log rotates more often, which
    /// costs three syncs instead of one.
    pub segment_bytes: u64,
    /// The size of the first segment in bytes, so that a small log takes little space. Each further
    /// segment is twice as large, up to `segment_bytes`. The same limits apply as for
    /// `segment_bytes`. Default: none, so all segments have the full size.
    pub first_segment_bytes: Option<u64>,
    /// The maximum payload of a record in bytes. Also the memory that reading one record needs at
    /// most. Default: 2 MiB + 64 KiB, so that a value of 2 MiB fits with its envelope.
    pub record_bytes_max: u32,
    /// A name for this log, at most [`IDENTITY_BYTES_MAX`] bytes. Default: empty.
    ///
    /// It is stored when the log is created, and must be the same at each opening. All checksums
    /// depend on it, so files of another log are detected.
    pub identity: Vec<u8>,
    /// Options that few applications need.
    pub advanced: AdvancedOptions,
}

/// The options for simulations, and for applications that verify other files before they write.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AdvancedOptions {
    /// Whether threads prepare the next segment and read ahead while the log is opened. Default:
    /// `true`.
    ///
    /// Without these threads, the calls that open the log or start a segment take longer. But the
    /// order of all file operations then depends only on the calls, which simulations need.
    pub background: bool,
    /// Whether to keep obsolete files when the log is opened, because they may hold the only copy
    /// of data that the caller then finds corrupt. Snapshots that were never marked stay until
    /// [`advanced::clean_up`](crate::advanced::clean_up), and older ones until the next is marked.
    /// Compacted segments stay until later writes begin a segment or compact the log. Default:
    /// `false`.
    ///
    /// On a full disk, the log still removes or reuses these files.
    pub defers_cleanup: bool,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            segment_bytes: 64 * 1024 * 1024,
            first_segment_bytes: None,
            record_bytes_max: 2 * 1024 * 1024 + 64 * 1024,
            identity: Vec::new(),
            advanced: AdvancedOptions {
                background: true,
                defers_cleanup: false,
            },
        }
    }
}

impl Options {
    /// Creates the default options with the given identity.
    #[must_use]
    pub fn new(identity: impl Into<Vec<u8>>) -> Self {
        Options {
            identity: identity.into(),
            ..Options::default()
        }
    }

    /// Checks that each option is within its limits.
    ///
    /// # Errors
    /// The first option that is out of its range.
    pub fn validate(&self) -> Result<(), OptionsError> {
        if !is_segment_size(self.segment_bytes) {
            return Err(OptionsError::SegmentBytes(self.segment_bytes));
        }
        if let Some(bytes) = self.first_segment_bytes
            && !is_segment_size(bytes)
        {
            return Err(OptionsError::FirstSegmentBytes(bytes));
        }
        // A record must fit into a batch, and a batch into half of the largest segment.
        if self.record_bytes_max == 0 || u64::from(self.record_bytes_max) > SEGMENT_BYTES_MAX / 2 {
            return Err(OptionsError::RecordBytesMax(self.record_bytes_max));
        }
        if self.identity.len() > IDENTITY_BYTES_MAX {
            return Err(OptionsError::IdentityBytes(self.identity.len()));
        }
        Ok(())
    }
}

fn is_segment_size(bytes: u64) -> bool {
    (SEGMENT_BYTES_MIN..=SEGMENT_BYTES_MAX).contains(&bytes) && bytes.is_multiple_of(512)
}

/// An option is out of its range.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum OptionsError {
    /// `segment_bytes` is too small, too large, or not a multiple of 512.
    #[error(
        "segment_bytes is {0}; choose a multiple of 512 between {SEGMENT_BYTES_MIN} and {SEGMENT_BYTES_MAX}"
    )]
    SegmentBytes(u64),
    /// `first_segment_bytes` is too small, too large, or not a multiple of 512.
    #[error(
        "first_segment_bytes is {0}; choose a multiple of 512 between {SEGMENT_BYTES_MIN} and {SEGMENT_BYTES_MAX}"
    )]
    FirstSegmentBytes(u64),
    /// `record_bytes_max` is 0 or larger than half of the largest segment.
    #[error("record_bytes_max is {0}; choose a value between 1 and {half}", half = SEGMENT_BYTES_MAX / 2)]
    RecordBytesMax(u32),
    /// `identity` is too long.
    #[error("the identity has {0} bytes; choose one of at most {IDENTITY_BYTES_MAX}")]
    IdentityBytes(usize),
}
