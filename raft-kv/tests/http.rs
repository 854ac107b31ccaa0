//! HTTP on the node's port: the JSON status, health checks, and the validation of requests.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use raft_kv::ServerConfig;
use raft_kv::client::{Client, raw};
use raft_node_client::member_row;
use serde_json::{Value, json};
use tokio::task::spawn_blocking;
use xtask_testing::http::Http;

use crate::binary_harness::WAIT_TIMEOUT;
use crate::node_harness::{Nodes, wait_for_some};

/// A parsed response. The head is in lower case.
pub(crate) struct HttpResponse {
    pub(crate) status: u16,
    pub(crate) head: String,
    pub(crate) body: String,
}

/// Sends hostile bytes, and returns the response up to the end of the connection.
fn send_bytes(address: &str, request: &[u8]) -> String {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    // The node may reject the request before it has all of it.
    let _ = stream.write_all(request);
    let mut response = Vec::new();
    let _ = stream.read_to_end(&mut response);
    String::from_utf8(response).unwrap()
}

/// Sends a request that may break the rules of HTTP, given its method and path, and its header
/// lines.
pub(crate) fn send_raw_request(address: &str, line: &str, headers: &str) -> HttpResponse {
    let request = format!("{line} HTTP/1.1\r\nConnection: close\r\n{headers}\r\n");
    let response = send_bytes(address, request.as_bytes());
    let (head, body) = response.split_once("\r\n\r\n").expect("a response");

    HttpResponse {
        status: head.split(' ').nth(1).unwrap().parse().unwrap(),
        head: head.to_lowercase(),
        body: body.to_owned(),
    }
}

/// Sends a request without a body.
fn send_request(node: &Http, method: &str, path: &str) -> HttpResponse {
    let response = node.send(method, path, &[]).unwrap();
    let mut head = String::new();
    for (name, value) in &response.headers {
        head += &format!("{name}: {}\r\n", value.to_str().unwrap().to_lowercase());
    }

    HttpResponse {
        status: response.status,
        head,
        body: response.text(),
    }
}

pub(crate) fn get(address: &str, path: &str) -> HttpResponse {
    send_request(&Http::plain(address), "GET", path)
}

/// A cluster of one node, which has a leader.
async fn single_node() -> (Nodes, Client, String) {
    let (nodes, client) = Nodes::start_with_key(1).await;
    let address = nodes.cluster[&1].clone();
    (nodes, client, address)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_json_status_has_all_fields_of_the_cli_status() {
    let (_nodes, client, address) = single_node().await;
    // The node measures its directory in the background.
    let expected = wait_for_some(async || {
        let overview = raw::overview(&client).await;
        let row = json!(member_row(&overview, &overview.members[0], None));
        row["disk_bytes"].is_u64().then_some(row)
    })
    .await;
    let expected = expected.as_object().unwrap();

    let is_measured = |response: &HttpResponse| !response.body.contains(r#""disk_bytes":null"#);
    let response = wait_until(&address, "/status.json", is_measured).await;
    assert_eq!(response.status, 200);
    assert!(response.head.contains("content-type: application/json"));
    let mut document: Value = serde_json::from_str(&response.body).unwrap();
    let row = document.as_object_mut().unwrap();
    let term = row["term"].as_u64().unwrap();
    assert_eq!(row.remove("election_timeout_ms"), Some(json!(500)));
    assert_eq!(row.remove("election_in_ms"), Some(Value::Null));
    assert_eq!(row.remove("pre_candidate"), Some(json!(false)));
    // The membership is entry 1 of term 1; then the leader's first entry.
    assert_eq!(row.remove("recent"), Some(json!([[1, 1], [2, term]])));
    assert_eq!(row.remove("voters"), Some(json!([1])));
    // These fields may have changed since the first status.
    for changing in ["syncs", "disk_bytes"] {
        assert!(row.remove(changing).is_some_and(|value| value.is_u64()));
    }
    let same = |(name, _): &(&String, &Value)| !["syncs", "disk_bytes"].contains(&name.as_str());
    assert_eq!(
        row.iter().collect::<Vec<_>>(),
        expected.iter().filter(same).collect::<Vec<_>>()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_methods_hosts_bodies_and_headers_are_rejected() {
    let (_nodes, _client, address) = single_node().await;
    spawn_blocking(move || {
        let host = "Host: localhost\r\n";
        let long = format!("{host}X: {}\r\n", "x".repeat(8 << 10));
        let cases = [
            ("GET /status.json", host, 200),
            ("GET /status.json", "Host: 127.0.0.1:7101\r\n", 200),
            ("GET /status.json", "Host: [::1]:7101\r\n", 200),
            ("GET /status.json?x=y", "host: LocalHost:1\r\n", 200),
            ("HEAD /status.json", host, 200),
            ("GET /", host, 200),
            ("GET /page.css", host, 200),
            ("GET /page.js", host, 200),
            ("GET /other", host, 404),
            ("POST /", host, 405),
            ("PUT /", host, 405),
            ("DELETE /", host, 405),
            ("GET /", "Host: evil.example\r\n", 421),
            ("POST /status.json", host, 405),
            ("PUT /status.json", host, 405),
            ("DELETE /status.json", host, 405),
            ("OPTIONS /status.json", host, 405),
            // DNS rebinding, CVE-2018-1099 in etcd: another site's name resolves to this node.
            ("GET /status.json", "Host: evil.example\r\n", 421),
            ("GET /status.json", "Host: localhost.evil.example\r\n", 421),
            ("GET http://evil.example/status.json", host, 421),
            ("GET /status.json", "", 421),
            // The node must not reserve memory for the length in the header.
            (
                "GET /status.json",
                "Host: localhost\r\nContent-Length: 2147483648\r\n",
                413,
            ),
            (
                "GET /status.json",
                "Host: localhost\r\nTransfer-Encoding: chunked\r\n",
                413,
            ),
            ("GET /status.json", &long, 431),
        ];
        for (line, headers, status) in cases {
            let response = send_raw_request(&address, line, headers);
            assert_eq!(response.status, status, "{line} {headers}");
            assert_eq!(
                response.body.is_empty(),
                line.starts_with("HEAD") || status == 431
            );
            // The HTTP library itself responds with status 431.
            for header in [
                "cache-control: no-store",
                "x-content-type-options: nosniff",
                "referrer-policy: no-referrer",
                "cross-origin-resource-policy: same-origin",
                "content-security-policy: default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; \
                 base-uri 'none'; form-action 'self'; frame-ancestors 'none'",
            ] {
                assert!(
                    status == 431 || response.head.contains(header),
                    "{}",
                    response.head
                );
            }
            assert!(!response.head.contains("access-control"));
            assert_eq!(status == 405, response.head.contains("allow: get, head"));
        }
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_with_a_slow_request_is_closed() {
    let (_nodes, _client, address) = single_node().await;
    let response = spawn_blocking(move || send_bytes(&address, b"GET /status.json HTT"));
    assert_eq!(response.await.unwrap(), "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_above_the_limit_get_status_503() {
    let (_nodes, _client, address) = single_node().await;
    spawn_blocking(move || {
        let rejected = || {
            let open = || {
                let mut stream = TcpStream::connect(&address).unwrap();
                stream.write_all(b"GET ").unwrap();
                stream
            };
            let held: Vec<TcpStream> = (0..64).map(|_| open()).collect();
            let response = get(&address, "/status.json");
            drop(held);
            response.status == 503
        };
        // On a busy machine, the first connections may be closed before the last one is open.
        assert!((0..20).any(|_| rejected()));
        while get(&address, "/status.json").status == 503 {
            std::thread::sleep(Duration::from_millis(10));
        }
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_serves_the_host_names_in_http_hosts() {
    let mut nodes = Nodes::new(1);
    let mut config = nodes.config(1);
    config.node.http_hosts = vec!["etcd".into()];
    let address = nodes.start_node_with(config).await;
    nodes.client().put("k", "v").await.unwrap();

    spawn_blocking(move || {
        let json = cfg!(feature = "etcd").then_some(("POST", "/v3/maintenance/status"));
        let named = |host| Http::plain(&address).with_header("Host", host);
        for (method, path) in [("GET", "/metrics")].into_iter().chain(json) {
            let known = send_request(&named("Etcd:2379"), method, path);
            assert_eq!(known.status, 200, "{path}: {}", known.body);
            let other = send_request(&named("etcd.evil.example"), method, path);
            assert_eq!(other.status, 421, "{path}");
            assert!(other.body.contains("`http_hosts`"), "{}", other.body);
        }
    })
    .await
    .unwrap();
}

/// Repeats a GET request until the response satisfies `wanted`.
pub(crate) async fn wait_until(
    address: &str,
    path: &'static str,
    wanted: impl Fn(&HttpResponse) -> bool,
) -> HttpResponse {
    wait_for_some(async || {
        let address = address.to_owned();
        let response = spawn_blocking(move || get(&address, path)).await;
        response.ok().filter(&wanted)
    })
    .await
}

/// Waits until the metrics have these lines.
async fn wait_for_metrics(address: &str, metrics: &[&str]) {
    let has = |response: &HttpResponse| {
        let mut metrics = metrics.iter();
        metrics.all(|metric| response.body.lines().any(|line| line == *metric))
    };
    wait_until(address, "/metrics", has).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_a_leader_is_live_but_not_ready() {
    let mut nodes = Nodes::new(3);
    nodes.start_node(1).await;
    let cluster = nodes.cluster.clone();
    let first = &cluster[&1];
    wait_until(first, "/livez", |response| response.status == 200).await;
    let forming = wait_until(first, "/readyz", |response| {
        response.body.contains("waiting")
    })
    .await;
    assert_eq!(forming.status, 503, "{}", forming.body);
    nodes.start_node(2).await;
    nodes.start_node(3).await;

    // Followers serve linearizable reads too.
    for address in cluster.values() {
        let ready = wait_until(address, "/readyz?verbose", |response| {
            response.status == 200
        })
        .await;
        let last_checks = "[+]linearizable_read ok\n[+]forwarding ok\nok\n";
        assert!(ready.body.ends_with(last_checks), "{}", ready.body);
        let healthy = wait_until(address, "/health", |response| response.status == 200).await;
        let health_json: Value = serde_json::from_str(&healthy.body).unwrap();
        assert_eq!(health_json, json!({ "health": "true", "reason": "" }));
        wait_for_metrics(address, &["etcd_server_has_leader 1"]).await;
    }
    nodes.stop(2).await;
    nodes.stop(3).await;
    let unready = |response: &HttpResponse| {
        response
            .body
            .contains("[-]linearizable_read failed: no leader")
    };
    let ready = wait_until(first, "/readyz", unready).await;
    assert_eq!(ready.status, 503);
    assert!(ready.body.contains("[+]loop ok"), "{}", ready.body);
    let ill = wait_until(first, "/health", |response| response.status == 503).await;
    assert_eq!(ill.body, r#"{"health":"false","reason":"RAFT NO LEADER"}"#);
    for (path, status) in [
        ("/livez", 200),
        ("/livez/serializable_read", 200),
        ("/livez/linearizable_read", 404),
        ("/health?exclude=NOSPACE&serializable=true", 200),
        ("/health?serializable=false", 503),
        ("/readyz?exclude=unknown&exclude=linearizable_read", 200),
        ("/readyz?exclude=serializable_read", 503),
        ("/readyz/data_corruption", 200),
        ("/readyz/non_learner", 200),
        ("/readyz/serializable_read?verbose=1", 200),
        ("/readyz/linearizable_read", 503),
    ] {
        wait_until(first, path, |response| response.status == status).await;
    }
    wait_for_metrics(first, &["etcd_server_has_leader 0", "raft_kv_is_leader 0"]).await;
    // Health checks accept any host name. The other rules apply.
    let address = first.clone();
    spawn_blocking(move || {
        let node = Http::plain(&address).with_header("Host", "kv.example");
        assert_eq!(send_request(&node, "GET", "/livez").status, 200);
        assert_eq!(send_request(&node, "GET", "/readyz/member").status, 200);
        assert_eq!(send_request(&node, "POST", "/livez").status, 405);
    })
    .await
    .unwrap();
}

/// If the check failed, liveness probes would restart the node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bootstrapping_node_passes_the_serializable_health_check() {
    let mut nodes = Nodes::new(3);
    nodes.start_node(1).await;

    for (path, status) in [("/health?serializable=true", 200), ("/health", 503)] {
        wait_until(&nodes.cluster[&1], path, |response| {
            response.status == status
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_store_is_ready_but_not_healthy() {
    let mut nodes = Nodes::new(1);
    let state_max = 10_000;
    nodes
        .start_all(|mut config: ServerConfig| {
            config.state_max = state_max;
            config
        })
        .await;
    let client = nodes.client();
    let mut keys = 0;
    while client.put(keys.to_string(), vec![0; 1_000]).await.is_ok() {
        keys += 1;
    }

    let address = &nodes.cluster[&1];
    for path in ["/health", "/health?serializable=true&exclude=CORRUPT"] {
        let full = wait_until(address, path, |response| {
            response.body.contains("ALARM NOSPACE")
        })
        .await;
        assert_eq!(full.status, 503);
    }
    for path in ["/health?exclude=NOSPACE", "/readyz"] {
        wait_until(address, path, |response| response.status == 200).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs alone; use cargo xtask test"]
async fn health_checks_succeed_while_too_many_connections_are_open() {
    let (_nodes, _client, address) = single_node().await;
    spawn_blocking(move || {
        let open = || {
            let mut stream = TcpStream::connect(&address).unwrap();
            stream.write_all(b"GET ").unwrap();
            stream
        };
        let held: Vec<TcpStream> = (0..300).map(|_| open()).collect();
        assert_eq!(get(&address, "/livez").status, 200);
        assert_eq!(get(&address, "/health").status, 200);
        drop(held);
    })
    .await
    .unwrap();
}
