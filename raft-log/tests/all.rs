//! All tests of the log are one binary, so that the harness is compiled and linked once.
//! `cargo test --test raft-log damage_cases::` runs the tests of one file. Only the tests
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

mod basic;
mod concurrent;
mod corpus;
mod crash;
mod crash_careless;
mod crash_full;
mod damage;
mod damage_cases;
mod faults;
mod files;
mod full_disk;
mod highest_index;
mod inspect;
mod lying_disk;
mod model;
mod old_content;
mod open_files;
mod reader_outlives;
mod recycle;
mod reopen;
mod salvage;
mod snapshot;
mod snapshot_damage;
mod snapshot_metadata;
mod storage;
mod strace;
mod terminator;
mod watermark;
mod writer;
mod writer_crash;
mod writer_full;
mod writer_panic;
