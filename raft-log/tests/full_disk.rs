//! A real file system of a few MiB that is full. Nothing acknowledged is lost, votes and reads
//! work, and writing continues when there is space.
#![cfg(target_os = "linux")]

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::mpsc::Receiver;
use std::time::Duration;

use crate::common::{assert_matches, job, record, spawn_writer};
use raft_log::writer::{Completion, WriterOptions};
use raft_log::{Batch, Log, Options, Reader, Space, WriteError};
use xtask_process::hermetic_command;

const SEGMENT_BYTES: u64 = 256 * 1024;

/// A temporary file system of 2 MiB.
struct Tmpfs {
    dir: tempfile::TempDir,
}

impl Tmpfs {
    fn mount() -> Tmpfs {
        let dir = tempfile::tempdir().unwrap();
        let mounted = hermetic_command("mount")
            .args(["-t", "tmpfs", "-o", "size=2m", "none"])
            .arg(dir.path())
            .output();
        assert!(mounted.unwrap().status.success(), "cannot mount a tmpfs");
        Tmpfs { dir }
    }

    fn log(&self) -> PathBuf {
        self.dir.path().join("log")
    }

    /// Fills the file system except for `left` bytes.
    fn fill_up(&self, left: u64) -> PathBuf {
        let ballast = self.dir.path().join("ballast");
        let statistics = hermetic_command("df")
            .args(["--output=avail", "-B1"])
            .arg(self.dir.path())
            .output()
            .unwrap();
        let text = String::from_utf8(statistics.stdout).unwrap();
        let free: u64 = text.lines().last().unwrap().trim().parse().unwrap();
        // The thread that prepares segments may take some of it at the same time.
        match std::fs::write(&ballast, vec![1; free.saturating_sub(left) as usize]) {
            Err(error) if error.kind() != ErrorKind::StorageFull => panic!("{error}"),
            _ => ballast,
        }
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        let _ = hermetic_command("umount")
            .arg("-l")
            .arg(self.dir.path())
            .status();
    }
}

fn options(background: bool) -> Options {
    let mut options = Options::new("full");
    options.segment_bytes = SEGMENT_BYTES;
    options.advanced.background = background;
    options
}

fn payload(index: u64) -> Vec<u8> {
    vec![index as u8; 3000 + index as usize % 1000]
}

fn append(log: &mut Log, index: u64) -> Result<(), WriteError> {
    let payload = payload(index);
    log.commit(Batch::new().append(record(index, &payload)))
}

/// Reads and compares everything.
fn check(reader: &Reader, first: u64, last: u64) {
    assert_eq!((reader.first_index(), reader.last_index()), (first, last));
    let mut next = first;
    while next <= last {
        for record in reader.read(next, 1 << 16).unwrap() {
            assert_eq!((record.index, record.term), (next, 1));
            assert_eq!(record.payload, payload(next));
            next += 1;
        }
    }
}

fn check_reopened(dir: &Path, first: u64, last: u64, vote: &[u8]) {
    let (log, recovery) = Log::open(dir, options(true)).unwrap();
    assert_eq!(recovery.trimmed, None);
    assert_eq!(log.metadata(), Some(vote));
    check(&log.reader(), first, last);
}

/// Appends from `index` on until the log is full. Returns the last index.
fn append_until_full(log: &mut Log, mut index: u64) -> u64 {
    loop {
        match append(log, index) {
            Ok(()) => index += 1,
            Err(WriteError::Full { .. }) => return index - 1,
            Err(error) => panic!("{error}"),
        }
        assert!(index < 2000, "2 MiB do not end");
    }
}

/// With and without the thread that prepares segments.
#[test]
#[ignore = "needs mounts"]
fn log_on_a_full_file_system_resumes_when_space_is_freed() {
    for background in [false, true] {
        let disk = Tmpfs::mount();
        let (mut log, _) = Log::open(disk.log(), options(background)).unwrap();
        let last = append_until_full(&mut log, 1);
        assert!(last > 200, "{last}");
        assert_eq!(log.space(), Space::Full);
        check(&log.reader(), 1, last);

        // Votes use the reserve. Records still find no space.
        for vote in 0..100u8 {
            log.commit(Batch::new().metadata(&[vote; 16])).unwrap();
        }
        assert_matches!(append(&mut log, last + 1), Err(WriteError::Full { .. }));
        log.close().unwrap();
        // The log opens although the disk has no free byte.
        let ballast = disk.fill_up(0);
        check_reopened(&disk.log(), 1, last, &[99; 16]);

        // Deleting other files frees space.
        let (mut log, _) = Log::open(disk.log(), options(background)).unwrap();
        std::fs::remove_file(ballast).unwrap();
        log.commit(Batch::new().metadata(b"another vote")).unwrap();
        // So does a compaction.
        log.compact(last / 2).unwrap();
        // The thread may not have reported its last attempt yet.
        if matches!(append(&mut log, last + 1), Err(WriteError::Full { .. })) {
            log.retry_space();
            append(&mut log, last + 1).unwrap();
        }
        let more = append_until_full(&mut log, last + 2);
        assert!(more > last + 50, "{last} to {more}");
        let first = last / 2 + 1;
        check(&log.reader(), first, more);
        drop(log);
        check_reopened(&disk.log(), first, more, b"another vote");
        println!(
            "{last} records filled the disk, and {} more went in after a compaction",
            more - last
        );
    }
}

/// Waits for a completion that `wanted` accepts. Updates the highest durable job.
fn wait_for(
    completions: &Receiver<Completion>,
    durable: &mut u64,
    wanted: impl Fn(&Completion) -> bool,
) {
    loop {
        let completion = completions.recv_timeout(Duration::from_secs(60)).unwrap();
        match &completion {
            Completion::Durable(commit) => {
                assert!(commit.job > *durable);
                *durable = commit.job;
            }
            Completion::Failed { error, .. } => panic!("{error}"),
            _ => {}
        }
        if wanted(&completion) {
            return;
        }
    }
}

/// The writer reports a full disk, keeps its batches, and writes them when there is space.
#[test]
#[ignore = "needs mounts"]
fn writer_on_a_full_file_system_resumes_when_space_is_freed() {
    let disk = Tmpfs::mount();
    let (log, _) = Log::open(disk.log(), options(true)).unwrap();
    let ballast = disk.fill_up(SEGMENT_BYTES);
    let mut limits = WriterOptions::default();
    limits.retry_full_after = Duration::from_millis(5);
    let (writer, completions) = spawn_writer(log, limits);
    let jobs = 300;
    for nth in 1..=jobs {
        writer.submit(job(nth, payload(nth))).unwrap();
    }
    let mut durable = 0;
    wait_for(&completions, &mut durable, |done| {
        matches!(done, Completion::Full { .. })
    });
    assert!(durable < jobs, "{durable}");
    check(&writer.reader(), 1, durable);
    let full_at = durable;
    std::fs::remove_file(ballast).unwrap();
    wait_for(
        &completions,
        &mut durable,
        |done| matches!(done, Completion::Durable(commit) if commit.job == jobs),
    );
    check(&writer.reader(), 1, jobs);
    // The disk is full again, and only compaction helps.
    let ballast = disk.fill_up(0);
    for nth in jobs + 1..=2 * jobs {
        writer.submit(job(nth, payload(nth))).unwrap();
    }
    wait_for(&completions, &mut durable, |done| {
        matches!(done, Completion::Full { .. })
    });
    assert!(writer.compact(durable - 5));
    let first = durable - 4;
    wait_for(&completions, &mut durable, |done| {
        matches!(done, Completion::Durable(_))
    });
    std::fs::remove_file(ballast).unwrap();
    wait_for(
        &completions,
        &mut durable,
        |done| matches!(done, Completion::Durable(commit) if commit.job == 2 * jobs),
    );
    writer.close().unwrap();
    let (log, _) = Log::open(disk.log(), options(true)).unwrap();
    check(&log.reader(), first, 2 * jobs);
    println!(
        "full at {full_at} of {jobs}, and again up to a compaction of {}",
        first - 1
    );
}
