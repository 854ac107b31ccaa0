//! Optional: what a service needs that keeps running on a full or corrupt disk.
//!
//! - **Scrubbing.** [`scrub`] verifies the log while it is open. If it finds corruption, call
//!   [`retire_segments`], and compact up to the index that it returns. [`segment_files`] helps to
//!   notice deleted files.
//! - **Repair.** [`set_fallback`] stores a value that a [`Salvage`](crate::salvage::Salvage) finds
//!   even without segments. [`keep_obsolete_files`] preserves old copies of lost data, and
//!   [`remove_corrupt_files`] ends a repair.
//! - **Full disk.** [`use_reserve`] writes records that cannot wait, and [`return_space`] deletes
//!   the segments that the log keeps for reuse.
//! - **Backups.** [`SnapshotEncoder`] writes a snapshot file outside of a log.
//! - **Before opening.** [`peek_identity`] and [`check_superblock`] read a closed log.
//!   [`AdvancedOptions::defers_cleanup`] keeps obsolete files until [`clean_up`].

pub use crate::batch::{keep_obsolete_files, remove_corrupt_files, set_fallback, use_reserve};
pub use crate::log::{is_watermark_current, retire_segments};
pub use crate::open::{clean_up, peek_identity, peek_identity_with, return_space};
pub use crate::options::{AdvancedOptions, FALLBACK_BYTES_MAX};
pub use crate::scrub::{check_superblock, scrub, segment_files};
pub use crate::snapshot::SnapshotEncoder;
pub use crate::superblock::SUPERBLOCK;
pub use crate::threads::is_log_thread;
