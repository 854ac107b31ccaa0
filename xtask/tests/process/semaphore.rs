//! Many processes share a semaphore, while some of them and the leader are killed.

use std::fs;
use std::process::Stdio;

use anyhow::ensure;
use xtask_process::{Process, Signal};

use crate::harness::{TestCluster, WAIT_TIMEOUT, eventually, started};

const LIMIT: usize = 3;
const PROCESSES: usize = 50;

/// Logs how many commands run, including this one, and the number of its own raft-cli. Then it runs
/// until the test ends it.
const COMMAND: &str = "
    : > running.$$
    count=0
    for file in running.*; do kill -0 ${file#running.} 2> /dev/null && count=$((count + 1)); done
    echo $count $NUMBER >> log
    until [ -e done.$NUMBER ]; do sleep 0.02; done";

fn contender(cluster: &TestCluster, number: usize) -> Process {
    let mut command = cluster.client().with_timeout(WAIT_TIMEOUT).command();
    command
        .args(["lock", "job", "--ttl", "8s", "--limit", &LIMIT.to_string()])
        .args(["--", "sh", "-c", COMMAND])
        .env("NUMBER", number.to_string())
        .current_dir(cluster.path(""))
        .stdin(Stdio::null());
    Process::start(&mut command).unwrap()
}

/// Waits until this many commands have started. Returns their counts and their numbers.
fn started_commands(cluster: &TestCluster, expected: usize) -> Vec<(usize, usize)> {
    eventually("the next command to start", || {
        let log = fs::read_to_string(cluster.path("log"))?;
        let mut started = Vec::new();
        for line in log
            .split_inclusive('\n')
            .filter(|line| line.ends_with('\n'))
        {
            let (count, number) = line.trim().split_once(' ').unwrap();
            started.push((count.parse()?, number.parse()?));
        }
        ensure!(started.len() >= expected, "{log}");
        Ok(started)
    })
}

#[test]
#[ignore = "runs alone; use cargo xtask test"]
fn semaphore_stays_full_but_within_its_limit_while_contenders_are_killed() {
    let mut cluster = started(3);
    let processes: Vec<Process> = (0..PROCESSES)
        .map(|number| contender(&cluster, number))
        .collect();
    eventually("all to be in the queue", || {
        ensure!(cluster.cli(&["ls", "job/"]).lines().count() == PROCESSES);
        Ok(())
    });

    // Some waiters die without leaving the queue.
    let holders = started_commands(&cluster, LIMIT);
    let waiters =
        (0..PROCESSES).filter(|number| holders.iter().all(|(_, holder)| holder != number));
    let killed: Vec<usize> = waiters.step_by(8).collect();
    for &number in &killed {
        processes[number].signal(Signal::KILL).unwrap();
    }

    // The newest holder leaves each time, so the oldest ones hold throughout.
    for turn in LIMIT..PROCESSES - killed.len() {
        let (_, newest) = started_commands(&cluster, turn)[turn - 1];
        if turn == 20 {
            cluster.kill(cluster.leader());
        }
        if turn % 15 == 0 {
            processes[newest].signal(Signal::KILL).unwrap();
        } else {
            fs::write(cluster.path(&format!("done.{newest}")), "").unwrap();
        }
    }

    let started = started_commands(&cluster, PROCESSES - killed.len());
    let counts: Vec<usize> = started.iter().map(|(count, _)| *count).collect();
    assert_eq!(counts.iter().max(), Some(&LIMIT), "{counts:?}");
}
