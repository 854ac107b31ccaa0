//! A node writes and syncs its log before it acknowledges a write.
//!
//! Killing a process does not lose what it has written, so a restart cannot prove a sync. The
//! system calls can.

use std::fs;
use std::path::{Path, PathBuf};

use xtask_process::hermetic_command;

use crate::harness::{TestCluster, WAIT_TIMEOUT, binaries, eventually, prepared};
use crate::strace::{Call, parse};

/// Starts a node under strace. With `-D`, the node and not strace is the child of this process.
fn start_traced(cluster: &mut TestCluster, id: u8) -> PathBuf {
    let trace = cluster.path(&format!("trace-{id}"));
    let mut command = hermetic_command("strace");
    command
        .args(["-D", "-f", "-ttt", "-T", "-yy", "-s", "65536", "-o"])
        .arg(&trace);
    command.args([
        "-e",
        "trace=read,readv,recvfrom,recvmsg,write,writev,pwrite64,pwritev,pwritev2,sendto,sendmsg,fdatasync,fsync",
    ]);
    command.args(["-e", "signal=none"]);
    command
        .arg(binaries().server)
        .args(cluster.serve_arguments(id));
    fs::create_dir_all(cluster.data_dir(id).parent().unwrap()).unwrap();
    cluster
        .node(id)
        .unwrap()
        .start_command(&mut command)
        .unwrap();
    trace
}

/// The system calls of a node that has ended.
fn calls(trace: &Path) -> Vec<Call> {
    // strace writes its last lines after the end of the node.
    eventually("the end of the trace", || {
        let text = fs::read_to_string(trace)?;
        let threads_left = text
            .lines()
            .next_back()
            .is_some_and(|line| line.contains("+++"));
        anyhow::ensure!(threads_left, "{} bytes without an end", text.len());
        Ok(parse(&text))
    })
}

/// When a value was durable on a node: the end of the first sync of its file that started after the
/// write.
fn durable_at(calls: &[Call], value: &str) -> f64 {
    let written = calls
        .iter()
        .find(|call| call.is_file_write() && call.arguments.contains(value))
        .unwrap_or_else(|| panic!("{value} was written to no file"));
    let synced = calls
        .iter()
        .find(|call| {
            call.is_sync() && call.target() == written.target() && call.begun >= written.ended
        })
        .unwrap_or_else(|| {
            panic!(
                "{} was not synced after the write of {value}",
                written.target()
            )
        });
    println!(
        "{value}: written to {} at {:.6}, durable at {:.6}",
        written.target().rsplit('/').next().unwrap_or_default(),
        written.begun,
        synced.ended
    );
    synced.ended
}

/// When the client got the response: the first bytes on its connection after it had sent `value`.
fn acknowledged_at(calls: &[Call], value: &str, clients: &str) -> Option<f64> {
    let asked = calls.iter().find(|call| {
        call.is_receive()
            && call.target().contains(&format!("[{clients}->"))
            && call.arguments.contains(value)
    })?;
    let responded = calls.iter().find(|call| {
        call.is_send() && call.target() == asked.target() && call.begun >= asked.ended
    })?;
    println!(
        "{value}: asked at {:.6}, answered at {:.6}",
        asked.ended, responded.begun
    );
    Some(responded.begun)
}

/// Makes some writes in a cluster under strace, and checks the order of the calls for each.
#[test]
#[ignore = "needs strace"]
fn a_majority_of_three_syncs_before_the_leader_acknowledges() {
    let mut cluster = prepared(3);
    let traces: Vec<PathBuf> = cluster
        .ids()
        .into_iter()
        .map(|id| start_traced(&mut cluster, id))
        .collect();
    cluster.wait_ready(WAIT_TIMEOUT).unwrap();
    let values: Vec<String> = (0..10)
        .map(|n| format!("needle-number-{n}-in-the-trace"))
        .collect();
    let leader = cluster.leader();
    let client = cluster.client_of(leader).with_timeout(WAIT_TIMEOUT);
    for value in &values {
        client
            .run(&["put", "key", value])
            .unwrap()
            .success()
            .unwrap();
    }
    // Wait until every node has the writes, or its trace would not show them.
    let commit = cluster.commit_index();
    for id in cluster.ids() {
        cluster.wait_for_row(id, "all writes", |row| {
            row["applied"].as_u64() >= Some(commit)
        });
    }
    cluster.stop_all(WAIT_TIMEOUT, || false).unwrap();
    let traces: Vec<Vec<Call>> = traces.iter().map(|trace| calls(trace)).collect();
    let endpoint = cluster.endpoint(leader);
    for value in &values {
        let mut durable: Vec<f64> = traces
            .iter()
            .map(|calls| durable_at(calls, value))
            .collect();
        durable.sort_by(f64::total_cmp);
        let on_a_majority = durable[durable.len() / 2];
        let responded = acknowledged_at(&traces[usize::from(leader) - 1], value, &endpoint)
            .unwrap_or_else(|| panic!("no answer to {value} in the trace of n{leader}"));
        assert!(
            responded >= on_a_majority,
            "{value} was acknowledged at {responded:.6}, before it was durable on a majority at {on_a_majority:.6}"
        );
    }
}
