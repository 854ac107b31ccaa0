//! Panics on the writer's thread are reported to everyone who waits.

use std::sync::mpsc::channel;
use std::time::Duration;

use crate::common::{job, open, segment};
use crate::harness::{dir, options};
use raft_log::writer::{CloseError, Completion, SubmitError, Writer};
use raft_log::{Log, WriteError};
use raft_log_sim::{Fault, Operation, SimDisk};

fn says(error: &WriteError, what: &str) -> bool {
    matches!(error, WriteError::Failed(_)) && error.to_string().contains(what)
}

/// The owner gets a last completion, and closing returns the same error.
#[test]
fn a_panic_of_the_disk_is_a_failure_of_the_log() {
    let disk = SimDisk::new();
    let log = open(&disk);
    let (told, tell) = channel();
    // The owner keeps a sender, so the end of the thread alone does not end its wait.
    let keep = told.clone();
    let writer = Writer::spawn(log, move |done| told.send(done).unwrap()).unwrap();
    writer.submit(job(1, vec![7])).unwrap();
    assert!(matches!(tell.recv().unwrap(), Completion::Durable(_)));

    let segment = segment(1);
    disk.fail_next(Operation::SyncData, &segment, Fault::Panic);
    writer.submit(job(2, vec![7])).unwrap();
    match tell.recv_timeout(Duration::from_secs(60)).unwrap() {
        Completion::Failed { error, .. } => assert!(says(&error, "simulated panic"), "{error}"),
        other => panic!("{other:?}"),
    }
    assert!(matches!(
        writer.submit(job(3, vec![7])),
        Err(SubmitError::Closed(_))
    ));
    assert_eq!(writer.reader().read(1, 0).unwrap().len(), 1);
    match writer.close() {
        Err(CloseError::Failed(error)) => assert!(says(&error, "simulated panic"), "{error}"),
        other => panic!("{other:?}"),
    }
    drop(keep);
}

/// During closing it is too late for a completion, so closing returns the error.
#[test]
fn a_panic_of_the_disk_while_closing_is_an_error() {
    let disk = SimDisk::new();
    let log = open(&disk);
    let writer = Writer::spawn(log, |_| {}).unwrap();
    disk.fail(disk.operations() + 1, Fault::Panic);
    match writer.close() {
        Err(CloseError::Failed(error)) => assert!(says(&error, "simulated panic"), "{error}"),
        other => panic!("{other:?}"),
    }
}

/// The panic of the callback is reported to it. If it panics again, closing returns the error.
#[test]
fn a_panic_of_the_callback_is_a_failure_of_the_log() {
    for again in [false, true] {
        let (log, _) = Log::open_with(SimDisk::new(), &dir(), options()).unwrap();
        let (told, tell) = channel();
        let writer = Writer::spawn(log, move |done| {
            let durable = matches!(done, Completion::Durable(_));
            told.send(done).unwrap();
            assert!(!durable && !again, "no news today");
        })
        .unwrap();
        writer.submit(job(1, vec![7])).unwrap();
        assert!(matches!(tell.recv().unwrap(), Completion::Durable(_)));
        match tell.recv().unwrap() {
            Completion::Failed { error, .. } => assert!(says(&error, "no news today"), "{error}"),
            other => panic!("{other:?}"),
        }
        match writer.close() {
            Err(CloseError::Failed(error)) => assert!(says(&error, "no news today"), "{error}"),
            other => panic!("{other:?}"),
        }
    }
}
