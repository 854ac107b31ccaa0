//! This test changes the working directory of its process, so it is a test binary of its own.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::env::{set_current_dir, temp_dir};

use raft_log::{Batch, Log, Options, Record};

#[test]
fn a_log_with_a_relative_path_survives_a_change_of_the_working_directory() {
    let home = tempfile::tempdir().unwrap();
    let mut options = Options::new("test");
    options.segment_bytes = 1 << 16;
    set_current_dir(&home).unwrap();
    let (mut log, _) = Log::open("log", options.clone()).unwrap();

    set_current_dir(temp_dir()).unwrap();
    // Several segments.
    for index in 1..=20 {
        let record = Record {
            index,
            term: 1,
            kind: 0,
            payload: &[7; 16 << 10],
        };
        log.commit(Batch::new().append(record)).unwrap();
    }
    log.close().unwrap();

    let (_, recovery) = Log::open(home.path().join("log"), options).unwrap();
    assert_eq!(recovery.last_index, 20);
}
