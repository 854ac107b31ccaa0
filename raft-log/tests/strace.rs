//! System calls that fail or kill the process, on a real file system: each sync and each write of a
//! workload in turn. Also checks the order of the calls: write, sync, acknowledge.
//!
//! The workload is this binary, started again under `strace`. It prints what was acknowledged. A
//! killed process loses nothing that the kernel has, so only the order of the calls can prove a
//! sync.
#![cfg(target_os = "linux")]

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Stdio;
use std::sync::Mutex;
use std::time::Instant;

use raft_log::{Batch, Log, Options, Record, WriteError};
use xtask_process::hermetic_command;

/// The environment variable that tells the child process its directory.
const WORKLOAD_DIR: &str = "RAFT_LOG_WORKLOAD";
const STEPS: usize = 18;

fn options() -> Options {
    let mut options = Options::new("strace");
    options.segment_bytes = 4096;
    // One thread, so that the calls have an order.
    options.advanced.background = false;
    options
}

/// The expected log: term and length of each record.
#[derive(Clone, Debug, Default, PartialEq)]
struct State {
    base: usize,
    records: Vec<(u64, usize)>,
    metadata: Option<Vec<u8>>,
}

enum BatchOp {
    Metadata(Vec<u8>),
    Truncate(u64),
    Append(u64, u64, Vec<u8>),
    Compact(u64),
    Settle,
}

fn payload(index: u64, term: u64, len: usize) -> Vec<u8> {
    vec![(index * 7 + term * 31) as u8; len]
}

impl State {
    fn append(&mut self, term: u64, len: usize) -> BatchOp {
        self.records.push((term, len));
        let index = self.records.len() as u64;
        BatchOp::Append(index, term, payload(index, term, len))
    }

    /// Computes step `nth`, counted from 1, and applies it.
    fn step(&mut self, nth: usize) -> Vec<BatchOp> {
        let term = self.records.last().map_or(1, |record| record.0);
        let len = [20, 700, 300, 0][nth % 4];
        match nth % 13 {
            5 => {
                self.records.pop();
                let from = self.records.len() as u64 + 1;
                vec![BatchOp::Truncate(from), self.append(term + 1, len)]
            }
            9 => {
                self.base = self.records.len() - 1;
                vec![BatchOp::Compact(self.base as u64)]
            }
            11 => vec![BatchOp::Settle],
            3 | 7 => {
                let vote = vec![nth as u8; 10];
                self.metadata = Some(vote.clone());
                vec![BatchOp::Metadata(vote), self.append(term, len)]
            }
            _ => vec![self.append(term, len), self.append(term, 900)],
        }
    }

    /// The state after this number of steps.
    fn after(steps: usize) -> State {
        let mut state = State::default();
        for nth in 1..=steps {
            state.step(nth);
        }
        state
    }

    fn read(log: &Log) -> State {
        let base = log.first_index() as usize - 1;
        let mut state = State {
            base,
            records: vec![(0, 0); base],
            metadata: log.metadata().map(<[u8]>::to_vec),
        };
        if log.last_index() as usize > base {
            for record in log.reader().read(base as u64 + 1, usize::MAX).unwrap() {
                state.records.push((record.term, record.payload.len()));
                let expected = payload(record.index, record.term, record.payload.len());
                assert_eq!(record.payload, expected, "record {}", record.index);
                assert_eq!(record.index as usize, state.records.len());
            }
        }
        assert_eq!(log.last_index() as usize, state.records.len());
        state
    }

    /// Without the compacted records, which cannot be compared.
    fn without_compacted(mut self) -> State {
        self.records[..self.base].fill((0, 0));
        self
    }
}

fn commit_ops(log: &mut Log, parts: &[BatchOp]) -> Result<(), WriteError> {
    let mut batch = Batch::new();
    for part in parts {
        match part {
            BatchOp::Metadata(metadata) => {
                batch.metadata(metadata);
            }
            BatchOp::Truncate(index) => {
                batch.truncate_from(*index);
            }
            BatchOp::Append(index, term, payload) => {
                batch.append(Record {
                    index: *index,
                    term: *term,
                    kind: 0,
                    payload,
                });
            }
            BatchOp::Compact(up_to) => return log.compact(*up_to),
            BatchOp::Settle => return log.update_watermark(),
        }
    }
    log.commit(&batch)
}

/// Prints a line with one write, independently of the test runner.
fn print_line(line: &str) {
    println!("\n{line}");
}

/// Not a test: the child process that the other tests run under `strace`.
#[test]
fn child_process_runs_the_workload() {
    let Some(dir) = std::env::var_os(WORKLOAD_DIR) else {
        return;
    };
    let mut log = match Log::open(dir, options()) {
        Ok((log, _)) => log,
        Err(error) => {
            print_line(&format!("failed: {error}"));
            std::process::exit(3);
        }
    };
    let mut state = State::default();
    for nth in 1..=STEPS {
        let parts = state.step(nth);
        let mut done = commit_ops(&mut log, &parts);
        if let Err(error @ WriteError::Full { .. }) = &done {
            // A full disk is not a failure, so this can be tried again.
            print_line(&format!("full: {error}"));
            done = commit_ops(&mut log, &parts);
        }
        if let Err(error) = done {
            print_line(&format!("failed: {error}"));
            for again in [
                commit_ops(&mut log, &parts),
                log.update_watermark(),
                log.compact(1),
            ] {
                assert!(matches!(again, Err(WriteError::Poisoned(_))), "{again:?}");
            }
            assert!(matches!(log.close(), Err(WriteError::Poisoned(_))));
            print_line("poisoned");
            std::process::exit(3);
        }
        print_line(&format!("acknowledged {nth}"));
    }
    if let Err(error) = log.close() {
        print_line(&format!("failed: {error}"));
        std::process::exit(3);
    }
    print_line("closed");
    std::process::exit(0);
}

/// The output of a workload, and its system calls in the notation of `strace`.
struct Run {
    said: Vec<String>,
    calls: Vec<String>,
}

impl Run {
    fn start(dir: &Path, arguments: &[&str]) -> Run {
        let temporary = tempfile::NamedTempFile::new().unwrap();
        let output = hermetic_command("strace")
            .args(["-f", "-yy", "-s", "32", "-e", "signal=none", "-o"])
            .arg(temporary.path())
            .args(["-e", "trace=write,pwrite64,fdatasync,fsync,/rename.*,/unlink.*,openat,ftruncate,fallocate"])
            .args(arguments)
            .arg(std::env::current_exe().unwrap())
            .args([
                "strace::child_process_runs_the_workload",
                "--exact",
                "--nocapture",
                "--test-threads=1",
            ])
            .env(WORKLOAD_DIR, dir)
            .stdin(Stdio::null())
            .output()
            .unwrap();
        let said = String::from_utf8(output.stdout).unwrap();
        let calls = std::fs::read_to_string(temporary.path()).unwrap();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(!errors.contains("panicked"), "{errors}");
        Run {
            said: said.lines().map(str::to_owned).collect(),
            calls: calls
                .lines()
                .filter_map(|line| Some(line.split_once(' ')?.1.trim_start().to_owned()))
                .collect(),
        }
    }

    fn acknowledged(&self) -> usize {
        let number = |line: &String| line.strip_prefix("acknowledged ")?.parse().ok();
        self.said.iter().rev().find_map(number).unwrap_or(0)
    }

    fn has_printed(&self, what: &str) -> bool {
        self.said.iter().any(|line| line.contains(what))
    }

    fn closed(&self) -> bool {
        self.said.iter().any(|line| line == "closed")
    }

    fn count(&self, call: &str) -> usize {
        let call = format!("{call}(");
        self.calls
            .iter()
            .filter(|line| line.starts_with(&call))
            .count()
    }
}

impl Run {
    /// One call has failed. Either the log accepts no more writes, or it continues: if there was no
    /// space, or if the call only prepared a segment, which is then created again.
    fn check_failure_handling(&self, what: &str) {
        let failed = self
            .calls
            .iter()
            .position(|call| call.contains("INJECTED"))
            .unwrap_or_else(|| panic!("{what}: no call has failed"));
        let made_again = self.calls.get(failed + 1).is_some_and(|next| {
            next.starts_with("unlink") && next.contains(".seg") && next.ends_with("= 0")
        });
        let said = &self.said;
        match () {
            () if self.has_printed("poisoned") => assert!(!self.closed(), "{what}: {said:?}"),
            // The failure was during opening or closing.
            () if self.has_printed("failed: ") => {
                assert!(
                    !self.has_printed("acknowledged") || self.acknowledged() == STEPS,
                    "{what}: {said:?}"
                );
            }
            () => assert!(self.closed() && made_again, "{what}: {said:?}"),
        }
    }
}

/// The file that the first argument of a call names.
fn target(call: &str) -> &str {
    let (_, rest) = call.split_once('<').unwrap_or_default();
    rest.split_once('>').unwrap_or_default().0
}

/// After the run, everything acknowledged is there, and nothing else except the step that was being
/// written.
fn check_recovered_log(dir: &Path, run: &Run, what: &str) {
    let (log, _) =
        Log::open(dir, options()).unwrap_or_else(|error| panic!("{what}: {error}\n{:?}", run.said));
    let acknowledged = run.acknowledged();
    let found = State::read(&log);
    let allowed = [acknowledged, (acknowledged + 1).min(STEPS)]
        .map(|steps| State::after(steps).without_compacted());
    assert!(
        allowed.contains(&found),
        "{what}: {found:?}\nis neither {:?}\nnor {:?}",
        allowed[0],
        allowed[1]
    );
}

/// After a failed sync, the same file is never synced again. A new file with the same name is
/// another file. It also justifies another sync of the directory.
fn check_no_second_sync(run: &Run, what: &str) {
    let mut failed = BTreeSet::new();
    for call in &run.calls {
        let is_file = target(call).ends_with(".seg") || target(call).contains("superblock");
        let is_sync = is_file && (call.starts_with("fdatasync(") || call.starts_with("fsync("));
        if is_sync && call.contains("INJECTED") {
            failed.insert(target(call).to_owned());
        } else if is_sync {
            assert!(
                !failed.contains(target(call)),
                "{what}: {call} after it had failed"
            );
        } else if call.starts_with("unlink") {
            failed.retain(|file| !call.contains(&format!("\"{file}\"")));
        }
    }
}

/// Fails the same call at its first use, its second use, and so on.
fn sweep(call: &str, fault: &str) {
    let begun = Instant::now();
    let root = tempfile::tempdir().unwrap();
    let dry = root.path().join("dry");
    let whole = Run::start(&dry, &[]);
    assert!(whole.closed(), "{:?}", whole.said);
    check_recovered_log(&dry, &whole, "without a fault");
    let calls = whole.count(call);
    assert!(calls > 5, "{calls} uses of {call}");
    let next = Mutex::new(1..=calls);
    let one = || {
        while let Some(nth) = { next.lock().unwrap().next() } {
            let what = format!("{call}, {fault} at use {nth} of {calls}");
            let dir = root.path().join(format!("log-{nth}"));
            let inject = format!("inject={call}:{fault}:when={nth}");
            let run = Run::start(&dir, &["-e", &inject]);
            if fault == "signal=KILL" {
                assert!(!run.closed() && !run.has_printed("failed"), "{what}");
            } else {
                run.check_failure_handling(&what);
            }
            check_no_second_sync(&run, &what);
            check_recovered_log(&dir, &run, &what);
            std::fs::remove_dir_all(&dir).unwrap();
        }
    };
    std::thread::scope(|scope| {
        scope.spawn(one);
        scope.spawn(one);
    });
    println!("{call}, {fault}: {calls} runs in {:.1?}", begun.elapsed());
}

/// Like Linux, `strace` lets the next call succeed.
#[test]
#[ignore = "needs strace"]
fn failed_fdatasync_loses_nothing_acknowledged() {
    sweep("fdatasync", "error=EIO");
}

/// A failed sync must not be retried, because the retry could succeed without the data.
#[test]
#[ignore = "needs strace"]
fn failed_fsync_loses_nothing_acknowledged() {
    sweep("fsync", "error=EIO");
}

#[test]
#[ignore = "needs strace"]
fn failed_write_loses_nothing_acknowledged() {
    sweep("pwrite64", "error=EIO");
}

/// A full disk must not leave garbage in the log.
#[test]
#[ignore = "needs strace"]
fn enospc_at_any_write_loses_nothing_acknowledged() {
    sweep("pwrite64", "error=ENOSPC");
}

#[test]
#[ignore = "needs strace"]
fn kill_at_any_fdatasync_loses_nothing_acknowledged() {
    sweep("fdatasync", "signal=KILL");
}

#[test]
#[ignore = "needs strace"]
fn kill_at_any_write_loses_nothing_acknowledged() {
    sweep("pwrite64", "signal=KILL");
}

/// Nothing is acknowledged before its file and name are synced. No record is written to a segment
/// before the segment is durable, with its name and size.
#[test]
#[ignore = "needs strace"]
fn nothing_is_acknowledged_before_it_is_synced() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().canonicalize().unwrap().join("traced-log");
    let run = Run::start(&dir, &[]);
    assert!(run.closed(), "{:?}", run.said);
    // strace may escape characters in the rest of the path.
    let in_dir = "/traced-log";
    // Files with unsynced bytes, and whether their length is unsynced too.
    let mut dirty: BTreeMap<String, bool> = BTreeMap::new();
    let mut names_dirty = false;
    let mut acknowledged = 0;
    let mut segments_begun = 0;
    for call in &run.calls {
        let (name, _) = call.split_once('(').unwrap_or((call, ""));
        let file = target(call).to_owned();
        assert!(!call.contains("unfinished"), "one thread: {call}");
        match name {
            "pwrite64" => {
                let offset: u64 = call
                    .rsplit_once(") = ")
                    .unwrap()
                    .0
                    .rsplit_once(", ")
                    .unwrap()
                    .1
                    .parse()
                    .unwrap();
                if file.ends_with(".seg") && offset == 512 {
                    segments_begun += 1;
                    assert_eq!((dirty.get(&file), names_dirty), (None, false), "{call}");
                }
                dirty.entry(file).or_insert(false);
            }
            "fdatasync" => {
                // Only `fsync` makes a length durable here, whatever `fdatasync` does in practice.
                dirty.retain(|name, length| *name != file || *length);
            }
            "fsync" if file.ends_with(in_dir) => names_dirty = false,
            "fsync" => {
                dirty.remove(&file);
            }
            // The lock file has no content, and each opening creates it if it is missing.
            "openat" if call.contains("/lock\"") => {}
            "openat" if call.contains("O_CREAT") && call.contains(in_dir) => {
                dirty.insert(call.split('"').nth(1).unwrap().to_owned(), true);
                names_dirty = true;
            }
            "rename" | "renameat" | "renameat2" => {
                let mut names = call.split('"').filter(|part| part.starts_with('/'));
                let from = names.next().unwrap();
                let to = names.next().unwrap();
                if let Some(length) = dirty.remove(from) {
                    dirty.insert(to.to_owned(), length);
                }
                names_dirty = true;
            }
            "unlink" | "unlinkat" if call.contains(in_dir) && call.ends_with("= 0") => {
                names_dirty = true;
            }
            "write" if call.contains("acknowledged") => {
                acknowledged += 1;
                assert!(
                    dirty.is_empty() && !names_dirty,
                    "{acknowledged}: {dirty:?}, {names_dirty}"
                );
            }
            _ => {}
        }
    }
    println!(
        "{acknowledged} acknowledged, {segments_begun} segments begun, {} calls",
        run.calls.len()
    );
    assert_eq!(acknowledged, STEPS);
    assert!(segments_begun > 4);
}
