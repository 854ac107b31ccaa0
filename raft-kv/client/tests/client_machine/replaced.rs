//! Clients of a cluster that another one replaces, as after a restore.

use super::*;
use raft_kv_api::Watch;

/// Advances the time. Only the nodes at `own` belong to the cluster. At `b:1` is another one.
fn pass(script: &mut Script, millis: u64, own: &[&str]) {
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
            script.drain();
        }
        script.advance(10);
    }
}

/// A client that waits for a write and a watch, and has lost its last connection.
fn waiting() -> (Script, RequestKey, WatchKey) {
    let (mut script, a) = Script::led(&["a:1", "b:1"]);
    script.down(a);
    let write = script.put(600_000);
    let watch = Watch {
        keys: KeyRange::Key("k".into()),
        from: 2,
        want_previous: false,
    };
    let watch = script.machine.open_stream(script.now, watch);
    (script, write, watch)
}

/// Known fault F-C16.
#[test]
fn everything_that_waits_ends_when_another_cluster_took_over() {
    let (mut script, write, watch) = waiting();
    pass(&mut script, 4_000, &[]);
    assert!(script.ends.len() == 1 && script.messages.is_empty());
    pass(&mut script, 2_000, &[]);
    let failure = script.not_applied(write).clone();
    assert_eq!(failure.cause, Cause::OtherCluster);
    assert_eq!(script.messages, [(watch, WatchMessage::Ended(failure))]);
    assert_eq!(script.machine.reason_to_stop(), Some(Cause::OtherCluster));
    // Later requests do not wait either.
    let read = script.get(600_000);
    pass(&mut script, 10_000, &[]);
    assert_eq!(script.not_applied(read).cause, Cause::OtherCluster);
}

/// Another cluster uses a former address of this one, which restarts again and again.
#[test]
fn one_foreign_address_does_not_end_what_waits_for_a_restart() {
    let (mut script, _, _) = waiting();
    for _ in 0..10 {
        pass(&mut script, 4_000, &[]);
        pass(&mut script, 1_000, &["a:1"]);
        let up = script.sent.last().expect("the node was not used").0;
        script.sent.clear();
        script.down(up);
    }
    assert!(script.ends.len() == 1 && script.messages.is_empty());
    assert_eq!(script.machine.reason_to_stop(), None);
}
