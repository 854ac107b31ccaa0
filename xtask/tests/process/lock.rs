//! Only one command runs under a lock at a time, even if its holder or its watchdog is stopped or
//! killed.
//!
//! Every command appends its name to a log repeatedly. When it starts, it checks whether another
//! command is still running.

use std::fs;
use std::io::Read;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::ensure;
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process_group};
use xtask_process::{Process, Signal, signal};

use crate::harness::{TestCluster, WAIT_TIMEOUT, eventually, started};

const TTL: Duration = Duration::from_secs(3);

/// Ignores SIGTERM.
const IGNORES_SIGTERM: &str = "trap '' TERM; while :; do echo $ME >> log; sleep 0.02; done";
/// Runs until a file exists.
const UNTIL_DONE: &str = "while echo $ME >> log; [ ! -e $ME.done ]; do sleep 0.02; done";

/// A running `raft-cli lock job -- sh -c …`. Dropping it kills it, and so ends its command.
struct Holder {
    process: Process,
    folder: PathBuf,
    name: &'static str,
}

impl Holder {
    /// Waits for the lock, and until the script runs. That is in the directory of the cluster, with
    /// its name in `ME`. If `other` is still running when it starts, it logs `both`.
    fn running(cluster: &TestCluster, name: &'static str, other: &str, script: &str) -> Holder {
        let script = format!(
            "exec 2> /dev/null; [ -e {other}.pid ] && kill -0 -- -$(cat {other}.pid) && echo both >> log; \
             echo $PPID > {name}.watchdog; echo $RAFT_LOCK_KEY:$RAFT_LOCK_TOKEN > {name}.token; echo $$ > {name}.new; mv {name}.new {name}.pid; {script}"
        );
        let ttl = format!("{}ms", TTL.as_millis());
        let mut command = cluster.client().command();
        command
            .args(["lock", "job", "--ttl", &ttl, "--", "sh", "-c", &script])
            .env("ME", name)
            .current_dir(cluster.path(""))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped());
        let process = Process::start(&mut command).unwrap();
        eventually("the command to run", || {
            let log = fs::read_to_string(cluster.path("log"))?;
            ensure!(log.lines().any(|line| line == name), "{log}");
            Ok(())
        });
        Holder {
            process,
            folder: cluster.path(""),
            name,
        }
    }

    fn file(&self, what: &str) -> String {
        let text = fs::read_to_string(self.folder.join(format!("{}.{what}", self.name))).unwrap();
        text.trim_end().to_owned()
    }

    fn pid(&self, what: &str) -> u32 {
        self.file(what).parse().unwrap()
    }

    /// Sends a signal only to the holder.
    fn signal(&self, signal: Signal) {
        self.process.signal(signal).unwrap();
    }

    /// Whether the process group of the command is gone.
    fn is_gone(&self) -> bool {
        let group = Pid::from_raw(self.pid("pid").cast_signed()).unwrap();
        test_kill_process_group(group) == Err(Errno::SRCH)
    }

    /// Waits for its end. Returns the exit status and the text on standard error.
    fn wait(&mut self) -> (Option<i32>, String) {
        let status = self.process.wait(WAIT_TIMEOUT).unwrap();
        let mut message = String::new();
        let mut stderr = self.process.stderr.take().unwrap();
        stderr.read_to_string(&mut message).unwrap();
        (status.code(), message)
    }

    fn done(&self) {
        fs::write(self.folder.join(format!("{}.done", self.name)), "").unwrap();
    }
}

/// The names in the log, without repetitions in a row.
fn holders_in_order(cluster: &TestCluster) -> Vec<String> {
    let log = fs::read_to_string(cluster.path("log")).unwrap();
    let mut turns: Vec<String> = log.lines().map(str::to_owned).collect();
    turns.dedup();
    turns
}

/// Checks that a late write of a former holder is rejected.
fn assert_fenced(cluster: &TestCluster, former: &Holder) {
    let client = cluster.client().with_timeout(WAIT_TIMEOUT);
    let lock = former.file("token");
    let late = client
        .run(&["put", "fenced", "late", "--if-lock", &lock])
        .unwrap();
    assert_eq!(late.status, Some(4), "{late:?}");
}

#[test]
#[ignore = "runs alone; use cargo xtask test"]
fn command_of_a_paused_holder_ends_before_the_next_holder_starts() {
    let cluster = started(3);
    let mut first = Holder::running(&cluster, "first", "next", IGNORES_SIGTERM);
    let client = cluster.client().with_timeout(WAIT_TIMEOUT);
    let lock = first.file("token");
    let fenced = client.run(&["put", "fenced", "first", "--if-lock", &lock]);
    fenced.unwrap().success().unwrap();

    first.signal(Signal::STOP);
    let mut next = Holder::running(&cluster, "next", "first", UNTIL_DONE);
    assert!(first.is_gone());
    assert_fenced(&cluster, &first);
    first.signal(Signal::CONT);
    let (status, message) = first.wait();
    println!("{message}");
    assert_eq!(status, Some(125), "{message}");
    assert!(message.contains("the lock was lost"), "{message}");
    next.done();
    assert_eq!(next.wait().0, Some(0));
    assert_eq!(holders_in_order(&cluster), ["first", "next"]);
    assert_eq!(cluster.get("fenced"), "first");
}

/// Only the holder continues at first. It wakes its watchdog.
#[test]
#[ignore = "runs alone; use cargo xtask test"]
fn a_holder_wakes_its_stopped_watchdog() {
    let cluster = started(3);
    let mut first = Holder::running(&cluster, "first", "next", IGNORES_SIGTERM);
    signal(first.pid("watchdog"), Signal::STOP).unwrap();
    first.signal(Signal::STOP);
    let mut next = Holder::running(&cluster, "next", "none", UNTIL_DONE);
    first.signal(Signal::CONT);
    eventually("the command to be gone", || {
        ensure!(first.is_gone());
        Ok(())
    });
    assert_eq!(first.wait().0, Some(125));
    next.done();
    assert_eq!(next.wait().0, Some(0));
}

#[test]
#[ignore = "runs alone; use cargo xtask test"]
fn if_the_watchdog_is_killed_the_holder_ends_the_command() {
    let cluster = started(3);
    let script = format!("({IGNORES_SIGTERM}) & {IGNORES_SIGTERM}");
    let mut first = Holder::running(&cluster, "first", "next", &script);
    signal(first.pid("watchdog"), Signal::KILL).unwrap();
    let killed = Instant::now();
    let (status, message) = first.wait();
    println!("{message}");
    assert_eq!(status, Some(125), "{message}");
    assert!(first.is_gone());
    // The lock is free before the lease ends.
    let mut next = Holder::running(&cluster, "next", "first", UNTIL_DONE);
    println!("next after {:?}", killed.elapsed());
    next.done();
    assert_eq!(next.wait().0, Some(0));
    assert_eq!(holders_in_order(&cluster), ["first", "next"]);
    assert_fenced(&cluster, &first);
}
