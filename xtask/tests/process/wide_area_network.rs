//! Nodes with default settings that are far apart, or have a slow link.

use std::thread;
use std::time::Duration;

use crate::cluster_inspection::put;
use crate::harness::{TestCluster, WAIT_TIMEOUT, eventually, prepared_with_arguments};
use crate::tls::run_certs_command;

/// The longest round trip that `docs/operations/install.md` allows for the default settings.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(300);

fn prepared_with_round_trip(round_trip: Duration) -> TestCluster {
    let cluster = prepared_with_arguments(3, Vec::new());
    cluster.network().delay(round_trip / 2);
    cluster
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn distant_nodes_elect_a_leader_and_add_a_member() {
    let mut cluster = prepared_with_round_trip(ROUND_TRIP_MAX);
    cluster.start_all().unwrap();
    cluster.wait_ready(WAIT_TIMEOUT).unwrap();

    let id = cluster.add().unwrap();
    cluster.cli(&["member", "add", "4", &cluster.endpoint(id), "--voter"]);
    cluster.assert_works("with four");

    cluster.kill(cluster.leader());
    cluster.assert_works("with three of four");
}

/// TLS needs one more round trip to connect.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn distant_nodes_with_tls_elect_a_leader_and_add_a_member() {
    let mut cluster = prepared_with_round_trip(ROUND_TRIP_MAX);
    let certificates = cluster.path("certificates");
    run_certs_command(&certificates, &["ca"]);
    run_certs_command(&certificates, &["node", "1", "2", "3", "4"]);
    run_certs_command(&certificates, &["client", "admin"]);

    let admin = cluster
        .client()
        .with_tls(certificates.join("admin"))
        .with_timeout(WAIT_TIMEOUT);
    cluster.use_tls(certificates);
    cluster.start_all().unwrap();
    eventually("a leader", || admin.acknowledged_write());

    let id = cluster.add().unwrap();
    let added = admin.run(&["member", "add", "4", &cluster.endpoint(id), "--voter"]);
    added.unwrap().success().unwrap();

    let listed = admin.json(&["member", "list"]).unwrap();
    assert_eq!(listed["members"][3]["voter"], true, "{listed}");
}

/// The writes in progress take several election timeouts on the link.
#[test]
#[ignore = "runs alone; use cargo xtask test"]
fn saturated_link_causes_no_election() {
    const BYTES_PER_SECOND: u32 = 500_000;
    const VALUE_BYTES: usize = 500_000;
    const WRITERS: usize = 4;
    const PUTS: usize = 2;

    let mut cluster = prepared_with_round_trip(Duration::from_millis(30));
    cluster.start_all().unwrap();
    cluster.wait_ready(WAIT_TIMEOUT).unwrap();
    cluster.assert_states_equal();
    let term = cluster.term();
    let follower = cluster.follower();
    for id in cluster.ids() {
        cluster.network().throttle(id, Some(BYTES_PER_SECOND));
    }

    let value: String = std::iter::repeat_with(fastrand::alphanumeric)
        .take(VALUE_BYTES)
        .collect();
    thread::scope(|scope| {
        for _ in 0..WRITERS {
            let (mut shell, value) = (cluster.shell_with_long_timeout(), &value);
            scope.spawn(move || (0..PUTS).for_each(|_| drop(put(&mut shell, "key", value))));
        }
    });
    cluster.assert_states_equal();
    assert_eq!(cluster.term(), term);

    // No entry was sent twice.
    let written = (WRITERS * PUTS * VALUE_BYTES) as u64;
    let passed = cluster.network().bytes_forwarded_to(follower);
    assert!(
        (written..written + VALUE_BYTES as u64).contains(&passed),
        "{passed}"
    );
}
