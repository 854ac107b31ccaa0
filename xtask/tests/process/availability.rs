//! Availability: faults that must stop writes only briefly, or not at all.

use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use xtask_testing::socket_path::socket_path;

use crate::harness::{
    ELECTION_TIMEOUT, TestCluster, WAIT_TIMEOUT, eventually, prepared_with, started, started_with,
};

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn a_leader_whose_large_packets_vanish_is_replaced() {
    let cluster = started(3);
    let old = cluster.leader();
    cluster.network().lose_large_packets(old);

    let client = cluster.client().with_timeout(WAIT_TIMEOUT);
    client.json(&["put", "k", &"x".repeat(3000)]).unwrap();
    assert_ne!(cluster.leader(), old);
}

#[test]
fn connection_resets_do_not_depose_a_leader_with_high_latency() {
    let mut cluster = prepared_with(3, 4 * SECOND, &[]);
    cluster.network().delay(Duration::from_millis(50));
    cluster.start_all().unwrap();
    cluster.wait_ready(WAIT_TIMEOUT).unwrap();
    let leader = cluster.leader();
    let term = || cluster.client_of(leader).members().unwrap()[0]["term"].clone();
    let before = eventually("a term", || term().as_u64().ok_or(anyhow::anyhow!("none")));

    for _ in 0..3 {
        cluster.network().break_connections(leader);
        cluster.put("k", "v");
    }
    assert_eq!(term(), before);
}

#[test]
fn a_voter_logs_each_reason_for_rejecting_a_candidate_once() {
    const REASON: &str = "this node has restarted, and waits for the other voters";
    let mut cluster = started_with(3, ELECTION_TIMEOUT, &[("--survey-timeout", "1h")]);
    for id in cluster.ids() {
        cluster.kill(id);
    }

    // Without node 3, the others keep campaigning, and keep rejecting each other.
    cluster.start(1).unwrap();
    cluster.start(2).unwrap();
    cluster.wait_for_log(1, REASON);
    std::thread::sleep(4 * ELECTION_TIMEOUT);

    let lines = cluster.node(1).unwrap().journal.lines();
    let rejections = lines.iter().filter(|line| line.contains(REASON));
    assert_eq!(rejections.count(), 1, "{lines:#?}");
}

/// Restarts node 1 of a stopped cluster under a supervisor, whose socket it returns.
fn restart_supervised(survey_timeout: &str) -> (TestCluster, UnixDatagram) {
    let mut cluster = started_with(3, ELECTION_TIMEOUT, &[("--survey-timeout", survey_timeout)]);
    for id in cluster.ids() {
        cluster.wait_for_row(id, "it to catch up", |row| row["lag"] == 0);
    }
    for id in cluster.ids() {
        cluster.kill(id);
    }

    let path = socket_path(&cluster.path(""));
    let socket = UnixDatagram::bind(&path).unwrap();
    cluster.customize(move |id, command| {
        if id == 1 {
            command.env("NOTIFY_SOCKET", &path);
        }
    });
    cluster.start(1).unwrap();
    (cluster, socket)
}

/// Returns the next message to the supervisor, unless it takes longer than `timeout`.
fn notification(socket: &UnixDatagram, timeout: Duration) -> Option<String> {
    socket.set_read_timeout(Some(timeout)).unwrap();
    let mut message = [0; 256];
    let length = socket.recv(&mut message).ok()?;
    Some(String::from_utf8_lossy(&message[..length]).into_owned())
}

#[test]
fn a_restarted_node_is_ready_when_the_voters_have_responded() {
    let (mut cluster, socket) = restart_supervised("1h");
    cluster.start(2).unwrap();
    cluster.wait_for_log(1, "waits for node");
    assert_eq!(notification(&socket, ELECTION_TIMEOUT), None);

    cluster.start(3).unwrap();
    assert_eq!(notification(&socket, WAIT_TIMEOUT).unwrap(), "READY=1");
}

#[test]
fn a_node_that_restarts_alone_is_ready_after_the_survey_timeout() {
    let (_cluster, socket) = restart_supervised("1s");
    assert_eq!(notification(&socket, WAIT_TIMEOUT).unwrap(), "READY=1");
}
