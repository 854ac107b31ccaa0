//! Clients of a cluster that another one replaces, as after a restore.

use super::*;
use raft_kv_api::Watch;

/// Advances the time. Only the nodes at `own` belong to the cluster. At `b:1` is another one.
fn advance_with_nodes(script: &mut Script, millis: u64, own: &[&str]) {
    for _ in 0..millis / 10 {
        for (connection, address) in std::mem::take(&mut script.connects) {
            match address.as_str() {
                address if own.contains(&address) => {
                    script.machine.connected(script.now, connection, CLUSTER);
                }
                "b:1" => script.machine.connected(script.now, connection, [8; 16]),
                _ => script
                    .machine
                    .disconnected(script.now, connection, "refused"),
            }
            script.collect_outputs();
        }
        script.advance(10);
    }
}

/// A client that waits for a write and a watch, and has lost its last connection.
fn with_pending_write_and_watch() -> (Script, RequestKey, WatchKey) {
    let (mut script, a) = Script::with_leader_and_session(&["a:1", "b:1"]);
    script.break_connection(a);
    let write = script.put(600_000);
    let watch = Watch {
        keys: KeyRange::Key("k".into()),
        from: 2,
        want_previous: false,
    };
    let watch = script.machine.open_stream(script.now, watch);
    (script, write, watch)
}

/// After a restore, clients must not wait forever for the old cluster.
#[test]
fn pending_requests_and_watches_fail_when_the_cluster_is_replaced() {
    let (mut script, write, watch) = with_pending_write_and_watch();
    advance_with_nodes(&mut script, 4_000, &[]);
    assert!(script.outcomes.len() == 1 && script.messages.is_empty());
    advance_with_nodes(&mut script, 2_000, &[]);
    let failure = script.expect_not_applied(write).clone();
    assert_eq!(failure.cause, Cause::OtherCluster);
    assert_eq!(script.messages, [(watch, WatchMessage::Ended(failure))]);
    assert_eq!(
        script.machine.permanent_failure(),
        Some(Cause::OtherCluster)
    );
    // Later requests do not wait either.
    let read = script.get(600_000);
    advance_with_nodes(&mut script, 10_000, &[]);
    assert_eq!(script.expect_not_applied(read).cause, Cause::OtherCluster);
}

/// Another cluster uses a former address of this one, which restarts again and again.
#[test]
fn requests_survive_restarts_although_one_endpoint_is_another_cluster() {
    let (mut script, _, _) = with_pending_write_and_watch();
    for _ in 0..10 {
        advance_with_nodes(&mut script, 4_000, &[]);
        advance_with_nodes(&mut script, 1_000, &["a:1"]);
        let up = script.sent.last().expect("the node was not used").0;
        script.sent.clear();
        script.break_connection(up);
    }
    assert!(script.outcomes.len() == 1 && script.messages.is_empty());
    assert_eq!(script.machine.permanent_failure(), None);
}
