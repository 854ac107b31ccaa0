//! The logs of nodes: a normal start has no warnings.

use crate::harness::{WAIT_TIMEOUT, prepared};

/// The nodes start one after the other. So the first ones wait, and cannot reach the others yet.
#[test]
fn a_normal_start_logs_no_warning() {
    let mut cluster = prepared(3);
    for (id, waits_for) in [(1, "waiting for nodes 2, 3"), (2, "waiting for node 3")] {
        cluster.start(id).unwrap();
        cluster.wait_for_log(id, waits_for);
    }
    cluster.start(3).unwrap();
    cluster.wait_ready(WAIT_TIMEOUT).unwrap();
    for id in cluster.ids() {
        let lines = cluster.node(id).unwrap().journal.lines();
        assert!(lines.iter().any(|line| line.contains("node started")));
        assert!(
            !lines.iter().any(|line| line.contains(" WARN ")),
            "{lines:#?}"
        );
    }
}
