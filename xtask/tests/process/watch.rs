//! A watch of `raft-cli` while leaders are killed.

use std::process::Stdio;

use serde_json::Value;

use crate::harness::{WAIT_TIMEOUT, started};

const EVENTS: u64 = 100;
/// The number of writes between two kills.
const BETWEEN_KILLS: u64 = 50;

/// Every event is printed once and in order, whichever nodes fail.
#[test]
fn a_watch_misses_no_event_while_leaders_are_killed() {
    let mut cluster = started(3);
    let client = cluster.client().with_timeout(WAIT_TIMEOUT);
    let count = EVENTS.to_string();
    let arguments = [
        "-o", "json", "watch", "--prefix", "w/", "--rev", "1", "--count", &count,
    ];
    let mut command = client.command();
    let watch = command
        .args(arguments)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut shell = client.shell().unwrap();
    let mut written = Vec::new();
    let mut kills = 0;
    for nth in 0..EVENTS {
        if nth % BETWEEN_KILLS == BETWEEN_KILLS / 2 {
            let leader = cluster.leader();
            cluster.kill(leader);
            cluster.start(leader).unwrap();
            kills += 1;
        }
        let response = shell.ask(&format!("put w/{nth} {nth}")).unwrap();
        let revision = response["revision"].as_u64();
        written.push((
            revision.unwrap_or_else(|| panic!("{response}")),
            format!("w/{nth}"),
        ));
    }
    let printed = watch.wait_with_output().unwrap();
    assert!(printed.status.success(), "{printed:?}");
    let told = String::from_utf8(printed.stdout).unwrap();
    let told: Vec<(u64, String)> = told
        .lines()
        .map(|line| {
            let event: Value = serde_json::from_str(line).unwrap();
            let key = event["key"].as_str().unwrap().to_owned();
            (event["revision"].as_u64().unwrap(), key)
        })
        .collect();
    assert_eq!(told, written);
    println!(
        "{} events, each once, through {kills} kills of the leader",
        told.len()
    );
}
