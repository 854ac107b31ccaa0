//! Panics on the writer's thread are reported to everyone who waits.

use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use crate::common::{assert_matches, job, open, segment};
use raft_log::WriteError;
use raft_log::writer::{CloseError, Completion, SubmitError, Writer};
use raft_log_sim::{Fault, Operation, SimDisk};

/// Checks that an error is the failure that a panic with this message has caused.
fn assert_panicked(error: &WriteError, message: &str) {
    assert_matches!(error, WriteError::Failed(_) if error.to_string().contains(message));
}

fn assert_reports(completions: &Receiver<Completion>, message: &str) {
    match completions.recv_timeout(Duration::from_secs(60)).unwrap() {
        Completion::Failed { error, .. } => assert_panicked(&error, message),
        other => panic!("{other:?}"),
    }
}

fn assert_close_fails(writer: Writer<SimDisk>, message: &str) {
    match writer.close() {
        Err(CloseError::Failed(error)) => assert_panicked(&error, message),
        other => panic!("{other:?}"),
    }
}

/// The owner gets a last completion, and closing returns the same error.
#[test]
fn a_panic_of_the_disk_is_a_failure_of_the_log() {
    let disk = SimDisk::new();
    let log = open(&disk);
    let (sender, completions) = channel();
    // The owner keeps a sender, so the end of the thread alone does not end its wait.
    let keep = sender.clone();
    let writer = Writer::spawn(log, move |done| sender.send(done).unwrap()).unwrap();
    writer.submit(job(1, vec![7])).unwrap();
    assert_matches!(completions.recv().unwrap(), Completion::Durable(_));

    let segment = segment(1);
    disk.fail_next(Operation::SyncData, &segment, Fault::Panic);
    writer.submit(job(2, vec![7])).unwrap();
    assert_reports(&completions, "simulated panic");
    assert_matches!(writer.submit(job(3, vec![7])), Err(SubmitError::Closed(_)));
    assert_eq!(writer.reader().read(1, 0).unwrap().len(), 1);
    assert_close_fails(writer, "simulated panic");
    drop(keep);
}

/// During closing it is too late for a completion, so closing returns the error.
#[test]
fn a_panic_of_the_disk_while_closing_is_an_error() {
    let disk = SimDisk::new();
    let log = open(&disk);
    let writer = Writer::spawn(log, |_| {}).unwrap();
    disk.fail(disk.operations() + 1, Fault::Panic);
    assert_close_fails(writer, "simulated panic");
}

/// The panic of the callback is reported to it. If it panics again, closing returns the error.
#[test]
fn a_panic_of_the_callback_is_a_failure_of_the_log() {
    for again in [false, true] {
        let log = open(&SimDisk::new());
        let (sender, completions) = channel();
        let writer = Writer::spawn(log, move |done| {
            let durable = matches!(done, Completion::Durable(_));
            sender.send(done).unwrap();
            assert!(!durable && !again, "no news today");
        })
        .unwrap();
        writer.submit(job(1, vec![7])).unwrap();
        assert_matches!(completions.recv().unwrap(), Completion::Durable(_));
        assert_reports(&completions, "no news today");
        assert_close_fails(writer, "no news today");
    }
}
