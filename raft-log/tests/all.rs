//! All tests of the log are one binary, so that the harness is compiled and linked once.
//! `cargo test --test raft-log corruption_cases::` runs the tests of one file. Only the tests
//! that measure or change their whole process are binaries of their own.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    missing_docs,
    reason = "a panic fails the test"
)]

mod common;
mod harness;
mod hostile;

mod concurrent_readers;
mod corruption;
mod corruption_cases;
mod crash;
mod crash_on_full_disk;
mod crash_with_skipped_syncs;
mod end_of_log_zeros;
mod files_trait_contract;
mod full_disk;
mod fuzz_corpus;
mod highest_index;
mod inspect;
mod io_faults;
mod kept_files;
mod lying_disk;
mod open_file_limit;
mod raft_core_storage;
mod reader_outlives_log;
mod real_file_system;
mod reference_model;
mod reopen;
mod salvage;
mod segment_recycling;
mod snapshot;
mod snapshot_corruption;
mod snapshot_metadata;
mod stale_data_detection;
mod strace;
mod watermark;
mod writer;
mod writer_crash;
mod writer_out_of_space;
mod writer_panic;
