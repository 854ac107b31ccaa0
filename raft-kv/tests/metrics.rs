//! The metrics of a running cluster, their documentation, and the recommended alerts.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};

use tokio::task::spawn_blocking;
use xtask_process::hermetic_command;

use crate::http::get;
use crate::node_harness::{Nodes, wait_for_some, with_stable_leader};

fn doc_path(name: &str) -> PathBuf {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    package.parent().unwrap().join("docs").join(name)
}

/// Returns the name and type of each metric in the output of `/metrics`.
fn exported_metrics(text: &str) -> BTreeMap<String, String> {
    let types = text.lines().filter_map(|line| line.strip_prefix("# TYPE "));
    types
        .map(|line| line.split_once(' ').unwrap())
        .map(|(name, kind)| (name.to_owned(), kind.to_owned()))
        .collect()
}

/// Returns the name and type of each metric in docs/reference/metrics.md.
fn documented_metrics() -> BTreeMap<String, String> {
    let text = std::fs::read_to_string(doc_path("reference/metrics.md")).unwrap();
    let mut kinds = BTreeMap::new();
    for line in text.lines().filter(|line| line.starts_with("| `")) {
        let cells: Vec<&str> = line.split('|').map(str::trim).collect();
        let [_, name, kind, in_etcd, ..] = cells[..] else {
            panic!("{line}");
        };
        for name in [name].into_iter().chain(in_etcd.split(", ")) {
            // Remove the names of the labels.
            let name = name.trim_matches('`').split('{').next().unwrap();
            if !name.is_empty() {
                kinds.insert(name.to_owned(), kind.to_owned());
            }
        }
    }
    kinds
}

/// The metrics of a leader with followers. Only such a node has all of them.
async fn metrics_of_a_leader() -> String {
    let mut nodes = Nodes::new(3);
    // After an election, another node would have counted the requests.
    nodes.start_all(with_stable_leader).await;
    let client = nodes.client();
    for key in 0..20 {
        client.put(format!("{key}"), "value").await.unwrap();
    }
    client.get("1").await.unwrap();
    let response = wait_for_some(async || {
        let address = client.leader().await?.address;
        let response = spawn_blocking(move || get(&address, "/metrics"))
            .await
            .unwrap();
        // A round trip is measured with the next heartbeat.
        let measured = response
            .body
            .matches("\nraft_kv_peer_round_trip_seconds_count");
        let leads = response.body.contains("\nraft_kv_is_leader 1\n");
        (leads && measured.count() == 2).then_some(response)
    })
    .await;
    let kind = "content-type: text/plain; version=0.0.4";
    assert!(response.head.contains(kind), "{}", response.head);
    response.body
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn the_metrics_match_their_documentation() {
    let text = metrics_of_a_leader().await;
    assert_eq!(exported_metrics(&text), documented_metrics());
    let value = |name: &str| -> f64 {
        let line = text.lines().find_map(|line| line.strip_prefix(name));
        line.unwrap_or_else(|| panic!("{name}"))
            .trim()
            .parse()
            .unwrap()
    };
    assert_eq!(value("raft_kv_keys "), 20.0);
    assert_eq!(
        value(r#"raft_kv_requests_total{kind="read",result="ok"} "#),
        1.0
    );
    assert!(value(r#"raft_kv_requests_total{kind="write",result="ok"} "#) >= 20.0);
    assert!(value(r#"raft_kv_request_seconds_count{kind="write"} "#) >= 20.0);
    assert!(value("raft_kv_client_received_bytes_total ") > 0.0);
    assert!(value("raft_kv_client_sent_bytes_total ") > 0.0);
    assert!(value("raft_kv_log_sync_seconds_count ") > 0.0);
    assert!(value(r#"raft_kv_connections{role="peer"} "#) >= 2.0);
    assert!(value("process_resident_memory_bytes ") > 1e6);
    assert!(value("process_start_time_seconds ") > 1e9);
    assert_eq!(value("etcd_server_has_leader "), 1.0);
}

fn promtool(arguments: &[&str], input: &str) -> Output {
    let mut child = hermetic_command("promtool")
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut stdin = child.stdin.take().unwrap();
    stdin.write_all(input.as_bytes()).unwrap();
    drop(stdin);
    child.wait_with_output().unwrap()
}

/// promtool must accept all of our names. It dislikes some of etcd's names, which cannot change.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs promtool"]
async fn promtool_accepts_the_metrics() {
    let text = &metrics_of_a_leader().await;
    let ours: String = text
        .lines()
        .filter(|line| !line.contains("etcd_"))
        .flat_map(|line| [line, "\n"])
        .collect();
    let checked = promtool(&["check", "metrics"], &ours);
    assert!(checked.status.success(), "{checked:?}");

    let checked = promtool(&["check", "metrics"], text);
    let remarks = String::from_utf8(checked.stderr).unwrap();
    let names: BTreeSet<&str> = remarks
        .lines()
        .map(|line| line.split(' ').next().unwrap())
        .collect();
    let expected = [
        "etcd_debugging_mvcc_keys_total",
        "etcd_debugging_mvcc_watcher_total",
        "etcd_server_proposals_applied_total",
        "etcd_server_proposals_committed_total",
    ];
    assert_eq!(names, expected.into(), "{remarks}");
}

#[test]
#[ignore = "needs promtool"]
fn the_recommended_alerts_are_valid_and_fire() {
    let rules = doc_path("alerts.yml");
    let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/alerts_test.yml");
    for arguments in [
        ["check", "rules", rules.to_str().unwrap()],
        ["test", "rules", tests.to_str().unwrap()],
    ] {
        let checked = promtool(&arguments, "");
        assert!(checked.status.success(), "{checked:?}");
    }
    // Each metric in the rules exists.
    let rules = std::fs::read_to_string(rules).unwrap();
    let described = documented_metrics();
    for part in rules.split("raft_kv_").skip(1) {
        let end = part.find(|c: char| !c.is_ascii_lowercase() && c != '_');
        let name = format!("raft_kv_{}", &part[..end.unwrap()]);
        assert!(
            described.contains_key(name.trim_end_matches("_bucket")),
            "{name}"
        );
    }
}

#[cfg(feature = "etcd")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_connections_of_etcd_clients_are_counted() {
    let mut nodes = Nodes::new(1);
    nodes.start_all(with_stable_leader).await;
    let address = nodes.cluster[&1].clone();
    let wait_for_clients = async |count: usize| {
        let line = format!("\nraft_kv_connections{{role=\"client\"}} {count}\n");
        wait_for_some(async || {
            let address = address.clone();
            let metrics = spawn_blocking(move || get(&address, "/metrics")).await;
            metrics.unwrap().body.contains(&line).then_some(())
        })
        .await;
    };

    let connect = |_| {
        let mut socket = std::net::TcpStream::connect(&address).unwrap();
        let request = b"GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n";
        socket.write_all(request).unwrap();
        socket
    };
    let mut sockets: Vec<_> = (0..5).map(connect).collect();
    wait_for_clients(5).await;
    sockets.truncate(2);
    wait_for_clients(2).await;
}
