//! Cluster administration through the etcd API: members, hashes, alarms, backups, and migrations
//! from and to etcd.

use std::path::Path;
use std::sync::{Arc, Mutex};

use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use raft_kv::ServerConfig;
use raft_kv::api::{KeyRange, KeyValue};
use raft_kv::client::{Client, raw};
use raft_kv_api::VALUE_BYTES_MAX;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::task::block_in_place;
use xtask_process::hermetic_command;
use xtask_testing::free_ports;

use super::compatibility_edge_cases::single_node;
use super::json_client::{Etcd, b64, number};
use crate::binary_harness::{assert_fails, command, finish, run};
use crate::http;
use crate::node_harness::{Nodes, restore_node, wait_for_some, wait_until};

fn error(etcd: &Etcd, path: &str, body: Value) -> String {
    let (_, response) = etcd.post(path, &body.to_string());
    response["error"].as_str().unwrap_or("no error").to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_are_added_promoted_moved_and_removed() {
    let (mut nodes, etcd) = single_node().await;
    let free = free_ports::addresses(3);
    let url = |at: u64| json!([format!("http://{}", free[&at])]);
    let add = |at: u64| json!({ "peerURLs": url(at), "isLearner": true });
    for (id, at) in [(7, 1), (8, 2)] {
        let dir = nodes.home.path().join(id.to_string());
        nodes
            .start_node_with(ServerConfig::joining(id, dir, &free[&at]))
            .await;
        let added = block_in_place(|| etcd.post_ok("cluster/member/add", add(at)));
        assert_eq!(number(&added["member"]["ID"]), id);
        assert_eq!(added["member"]["isLearner"], true);
    }
    let seven = json!({ "ID": 7 });
    let eight = json!({ "ID": 8 });
    nodes.stop(8).await;
    block_in_place(|| {
        let rejected = |path, body| error(&etcd, &format!("cluster/member/{path}"), body);
        assert!(rejected("add", add(1)).ends_with("Peer URLs already exists"));
        assert!(rejected("add", json!({ "peerURLs": ["h:1"] })).ends_with("URLs are invalid"));
        assert!(rejected("remove", json!({ "ID": 9 })).ends_with("member not found"));
        // Retry the promotion, as scripts do.
        let promoted = loop {
            match etcd.post("cluster/member/promote", &seven.to_string()) {
                (200, promoted) => break promoted,
                (_, why) => assert!(why.to_string().contains("in sync with leader"), "{why}"),
            }
        };
        assert_eq!(promoted["members"][1].get("isLearner"), None, "{promoted}");
        assert!(rejected("promote", seven).ends_with("can only promote a learner member"));

        let moved = json!({ "ID": 8, "peerURLs": url(3) });
        let moved = etcd.post_ok("cluster/member/update", moved);
        assert_eq!(moved["members"][2]["peerURLs"], url(3));
        let left = etcd.post_ok("cluster/member/remove", eight);
        assert_eq!(left["members"].as_array().map(Vec::len), Some(2));
    });
}

/// Scripts expect that a removed node has stopped, and delete its data next.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn adding_the_address_of_a_removed_node_does_not_bring_it_back() {
    let (nodes, client) = Nodes::start_with_stable_leader(2).await;
    let leader = nodes.leader(&client).await;
    let removed = 3 - leader;
    let etcd = Etcd {
        address: nodes.cluster[&leader].clone(),
    };

    let url = json!([format!("http://{}", nodes.cluster[&removed])]);
    let added = block_in_place(|| {
        etcd.post_ok("cluster/member/remove", json!({ "ID": removed }));
        etcd.post_ok("cluster/member/add", json!({ "peerURLs": url }))
    });
    assert_eq!(added["member"], json!({ "ID": "3", "peerURLs": url }));
}

/// Follows the steps of kubeadm and Kubespray.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_are_added_before_their_nodes_run() {
    let (mut nodes, etcd) = single_node().await;
    let free = free_ports::addresses(3);
    let url = |at: u64| json!([format!("http://{}", free[&at])]);
    let path = |command: &str| format!("cluster/member/{command}");
    let ok = |command, body| block_in_place(|| etcd.post_ok(&path(command), body));
    let rejected = |command, body| block_in_place(|| error(&etcd, &path(command), body));

    let voter = ok("add", json!({ "peerURLs": url(1) }));
    assert_eq!(voter["member"], json!({ "ID": "2", "peerURLs": url(1) }));
    let learner = ok("add", json!({ "peerURLs": url(2), "isLearner": true }));
    let expected = json!({ "ID": "3", "peerURLs": url(2), "isLearner": true });
    assert_eq!(learner["member"], expected);
    assert!(rejected("add", json!({ "peerURLs": url(1) })).ends_with("already exists"));
    assert!(rejected("promote", json!({ "ID": 3 })).ends_with("in sync with leader"));
    assert!(rejected("remove", json!({ "ID": 1 })).ends_with("not enough started members"));

    ok("update", json!({ "ID": 3, "peerURLs": url(3) }));
    for (id, at) in [(2, 1), (3, 3)] {
        let dir = nodes.home.path().join(id.to_string());
        nodes
            .start_node_with(ServerConfig::joining(id, dir, &free[&at]))
            .await;
    }
    wait_until(async || rejected("promote", json!({ "ID": 3 })) == "no error").await;
    wait_until(async || {
        let started = ok("list", json!({}))["members"][1].clone();
        started["name"] == "node-2" && started["isLearner"].is_null()
    })
    .await;

    // A voter is listed as soon as its joint configuration is in the log. Committing that needs
    // both of the old voters, and a later write proves that it has happened.
    let client = nodes.client();
    client.put("k", "v").await.unwrap();

    // With a voter away, neither one more nor one less would leave a majority.
    nodes.stop(3).await;
    wait_until(async || raw::overview(&client).await.voter_counts() == Some((3, 2))).await;
    let unhealthy = "etcdserver: unhealthy cluster";
    // A stall may cause an election, during which nobody decides on the request.
    let reason = wait_for_some(async || {
        let reason = rejected("add", json!({ "peerURLs": url(2) }));
        (!reason.contains("no leader") && !reason.contains("timed out")).then_some(reason)
    });
    assert_eq!(reason.await, unhealthy);
    let with_short_timeout = etcd.http().with_header("Grpc-Timeout", "1S");
    let remove = || with_short_timeout.post("/v3/cluster/member/remove", r#"{"ID":2}"#);
    wait_until(async || block_in_place(remove).unwrap().text().contains(unhealthy)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_have_the_same_hash_at_a_revision() {
    let (nodes, client) = Nodes::start_with_key(2).await;
    client.put("k", "w").await.unwrap();
    client.compact(2).await.unwrap();
    let hashes = async |revision: u64| {
        let mut hashes = Vec::new();
        for address in nodes.cluster.values().cloned() {
            let etcd = Etcd { address };
            let found = block_in_place(|| {
                // After this, the node has applied everything before.
                etcd.post_ok("cluster/member/list", json!({ "linearizable": true }));
                etcd.post_ok("maintenance/hashkv", json!({ "revision": revision }))
            });
            assert_eq!(found["compact_revision"], "2");
            hashes.push((found["hash"].as_u64(), number(&found["hash_revision"])));
        }
        assert_eq!(hashes[0], hashes[1]);
        hashes[0]
    };
    let old = hashes(2).await;
    let new = hashes(0).await;
    assert_eq!((old.1, new.1), (2, 3));
    assert_ne!(old.0, new.0);
    client.put("other", "v").await.unwrap();
    assert_eq!(hashes(3).await, new);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_alarm_rejects_writes_until_it_is_disarmed() {
    let (nodes, etcd) = single_node().await;
    let key = json!({ "key": b64("a") });
    let alarm = |action, kind| {
        let request = json!({ "action": action, "memberID": 1, "alarm": kind });
        block_in_place(|| etcd.post_ok("maintenance/alarm", request)["alarms"].clone())
    };
    let rejected = |path| block_in_place(|| error(&etcd, path, key.clone()));
    let raised = json!([{ "memberID": "1", "alarm": "NOSPACE" }]);
    assert_eq!(alarm("ACTIVATE", "NOSPACE"), raised);
    assert_eq!(alarm("GET", "NONE"), raised);
    assert_eq!(alarm("GET", "CORRUPT"), Value::Null);
    assert!(rejected("kv/put").ends_with("database space exceeded"));
    assert_eq!(rejected("kv/deleterange"), "no error");
    // Our own clients learn why.
    let client = nodes.client();
    let why = client.put("a", "1").await.unwrap_err().to_string();
    assert!(why.contains("raised the alarm NOSPACE"), "{why}");
    let status = client.status(&etcd.address).await.unwrap();
    assert!(status.problems_text().contains("alarm disarm"));
    // An application can pass the problems on as JSON.
    let problems: Vec<raft_kv_api::Problem> =
        serde_json::from_value(json!(status.problems)).unwrap();
    assert_eq!(problems, status.problems);
    assert!(
        status.problems_text().contains("alarm NOSPACE"),
        "{status:?}"
    );

    alarm("ACTIVATE", "CORRUPT");
    assert!(rejected("kv/deleterange").ends_with("corrupt cluster"));
    for (path, expected) in [
        ("/health", "ALARM CORRUPT"),
        ("/health?exclude=CORRUPT", "ALARM NOSPACE"),
        ("/health?exclude=CORRUPT&exclude=NOSPACE", "true"),
        (
            "/readyz",
            "[-]data_corruption failed: alarm activated: CORRUPT",
        ),
    ] {
        http::wait_until(&etcd.address, path, |response| {
            response.body.contains(expected)
        })
        .await;
    }
    alarm("DEACTIVATE", "CORRUPT");
    assert_eq!(alarm("DEACTIVATE", "NOSPACE"), raised);
    assert_eq!(alarm("DEACTIVATE", "NOSPACE"), Value::Null);
    assert_eq!(rejected("kv/put"), "no error");
}

/// Whether a node is full: by its status, the list of alarms, its health, and etcd's rule for
/// alerts.
fn signs_of_no_space(etcd: &Etcd) -> [bool; 4] {
    // After this, the node has applied everything before.
    etcd.post_ok("cluster/member/list", json!({ "linearizable": true }));
    let status = etcd.post_ok("maintenance/status", json!({}));
    let alarms = etcd.post_ok("maintenance/alarm", json!({}));
    let health = http::get(&etcd.address, "/health").body;

    let metrics = http::get(&etcd.address, "/metrics").body;
    let metric = |name| -> f64 {
        let value = metrics.lines().find_map(|line| line.strip_prefix(name));
        value.expect(name).trim().parse().unwrap()
    };
    let size = metric("etcd_mvcc_db_total_size_in_bytes");

    [
        status["errors"].to_string().contains("alarm:NOSPACE"),
        alarms["alarms"].to_string().contains("NOSPACE"),
        health.contains("ALARM NOSPACE"),
        size / metric("etcd_server_quota_backend_bytes") > 0.95,
    ]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_put_beyond_the_storage_quota_raises_nospace_on_all_nodes() {
    let mut nodes = Nodes::new(2);
    let limited = |mut config: ServerConfig| {
        config.state_max = 100_000;
        config
    };
    nodes.start_all(limited).await;
    let client = nodes.client();
    client.put("a", vec![0; 60_000]).await.unwrap();
    let [etcd, other] = [1, 2].map(|id| Etcd {
        address: nodes.cluster[&id].clone(),
    });
    let put = |bytes| {
        let put = json!({ "key": b64("b"), "value": b64(&"0".repeat(bytes)) });
        block_in_place(|| error(&etcd, "kv/put", put))
    };
    // Metrics are cached for a moment.
    let all_show = async |is_full: bool| {
        for etcd in [&etcd, &other] {
            wait_until(async || block_in_place(|| signs_of_no_space(etcd)) == [is_full; 4]).await;
        }
    };

    assert!(put(60_000).ends_with("database space exceeded"));
    assert!(put(1).ends_with("database space exceeded"));
    all_show(true).await;

    let disarm = json!({ "action": "DEACTIVATE", "memberID": 2, "alarm": "NOSPACE" });
    let disarmed = block_in_place(|| etcd.post_ok("maintenance/alarm", disarm));
    assert_eq!(disarmed["alarms"][0]["alarm"], "NOSPACE");
    assert_eq!(put(1), "no error");
    all_show(false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleting_compacting_and_defragmenting_frees_the_disk() {
    let mut nodes = Nodes::new(1);
    // With data files, and with history files of 1 MiB.
    let small = |mut config: ServerConfig| {
        config.value_memory = 0;
        config.node.snapshot_every = 10;
        config.history_max = 32 << 20;
        config
    };
    nodes.start_all(small).await;
    let client = nodes.client();
    let rng = &mut fastrand::Rng::with_seed(1);
    for number in 0..20 {
        let mut value = vec![0; 100_000];
        rng.fill(&mut value);
        client.put(format!("big/{number}"), value).await.unwrap();
        // Keep a small key between the large ones, so that all data files are still needed.
        client.put(format!("kept/{number}"), "v").await.unwrap();
    }
    let besides_log = || -> u64 {
        let files = std::fs::read_dir(nodes.config(1).node.data_dir)
            .unwrap()
            .flatten();
        let files = files.filter(|file| !file.file_name().to_string_lossy().contains(".seg"));
        files
            .flat_map(|file| file.metadata())
            .map(|metadata| metadata.len())
            .sum()
    };
    let revision = client
        .delete(KeyRange::Prefix("big/".into()))
        .await
        .unwrap()
        .revision;
    wait_until(async || besides_log() > 4_000_000).await;

    let address = nodes.cluster[&1].clone();
    let etcd = Etcd { address };
    block_in_place(|| {
        etcd.post_ok("kv/compaction", json!({ "revision": revision }));
        etcd.post_ok("maintenance/defragment", json!({}));
    });
    assert!(besides_log() < 100_000, "{}", besides_log());

    nodes.start_all(small).await;
    assert_eq!(all_keys(&client).await.len(), 20);
}

/// Starts a cluster of one node from a backup.
async fn restored(backup: &Path) -> (Nodes, Client) {
    let mut nodes = Nodes::new(1);
    restore_node(&nodes.config(1), backup);
    nodes.start_node(1).await;
    let client = nodes.client();
    (nodes, client)
}

async fn all_keys(client: &Client) -> Vec<KeyValue> {
    let all = client.range(KeyRange::Prefix("".into())).await.unwrap();
    assert!(!all.more);
    all.kvs
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcdctl"]
async fn a_snapshot_of_etcdctl_can_be_restored() {
    let (nodes, client) = Nodes::start_with_key(1).await;
    // More than one chunk.
    client.put("large", vec![7; 700_000]).await.unwrap();
    let file = nodes.home.path().join("snapshot.db");
    let mut etcdctl = hermetic_command("etcdctl");
    etcdctl.env("ETCDCTL_API", "3");
    etcdctl.args(["--endpoints", &nodes.cluster[&1], "snapshot", "save"]);
    let saved = block_in_place(|| etcdctl.arg(&file).output().unwrap());
    assert!(saved.status.success(), "{saved:?}");
    let bytes = std::fs::read(&file).unwrap();
    let (content, checksum) = bytes.split_last_chunk::<32>().unwrap();
    assert_eq!(&hmac_sha256::Hash::hash(content), checksum);
    let (_new, new) = restored(&file).await;
    assert_eq!(all_keys(&new).await, all_keys(&client).await);
}

/// Our own nodes stand in for etcd.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn keys_and_leases_migrate_from_etcd_and_back() {
    let (old, etcd) = single_node().await;
    let file = old.home.path().join("moved").display().to_string();
    let from = format!("http://{}", etcd.address);
    block_in_place(|| {
        for (id, ttl) in [(-5, 600), (6, 60)] {
            etcd.post_ok("lease/grant", json!({ "ID": id, "TTL": ttl }));
        }
        // The queue of a lock, whose first key is changed last. The others fill several pages.
        for key in ["lock/z", "lock/a", "lock/z"] {
            etcd.post_ok("kv/put", json!({ "key": b64(key), "lease": -5 }));
        }
        for part in 0..4 {
            let put = |n| json!({ "request_put": { "key": b64(&format!("k{part}/{n}")) } });
            let puts: Vec<Value> = (0..100).map(put).collect();
            etcd.post_ok("kv/txn", json!({ "success": puts }));
        }
        let moved = run(&["from-etcd", &from, "--out", &file]);
        let printed = String::from_utf8_lossy(&moved.stdout);
        assert!(printed.contains("402 keys and 2 leases"), "{moved:?}");
        assert_fails(&["from-etcd", &from, "--out", &file], 2, &["exists"]);
        assert_fails(&["to-etcd", &file, &from], 2, &["402 keys already"]);
        assert_fails(&["to-etcd", &file, "ftp://a:1"], 2, &["not a client URL"]);
        assert_fails(
            &["to-etcd", &file, "127.0.0.1:1"],
            1,
            &["--listen-client-urls"],
        );
    });
    let before = all_keys(&old.client()).await;
    let (_new, new) = restored(file.as_ref()).await;
    assert_eq!(all_keys(&new).await, before);
    new.keep_alive(6).await.unwrap();
    let revision = new.put("next", "v").await.unwrap().revision;
    assert!((1 << 40..10_u64.pow(14)).contains(&revision), "{revision}");

    let (back, etcd) = single_node().await;
    let to = format!("http://{}", etcd.address);
    block_in_place(|| {
        assert_fails(&["to-etcd", &file, &to], 2, &["--bump-revision 8"]);
        let moved = run(&["to-etcd", &file, &to, "--allow-lower-revisions"]);
        assert!(moved.status.success(), "{moved:?}");
    });
    let back = back.client();
    let after = all_keys(&back).await;
    let content = |kv: &KeyValue| (kv.key.clone(), kv.value.clone(), kv.lease);
    assert!(after.iter().map(content).eq(before.iter().map(content)));
    assert!(after[401].create_revision < after[400].create_revision);
    back.keep_alive(6).await.unwrap();
}

/// Copies two keys, of which the second has `value_bytes`, into a backup. Returns its path.
async fn backup_with_a_large_value(value_bytes: usize) -> (Nodes, String) {
    let (old, client) = Nodes::start_with_key(1).await;
    client.put("large", vec![0; value_bytes]).await.unwrap();
    let file = old.home.path().join("moved").display().to_string();
    let copied = block_in_place(|| run(&["from-etcd", &old.cluster[&1], "--out", &file]));
    assert!(copied.status.success(), "{copied:?}");
    (old, file)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn to_etcd_writes_nothing_if_the_backup_exceeds_the_quota() {
    let (_old, file) = backup_with_a_large_value(1_200_000).await;
    let mut new = Nodes::new(1);
    let limited = |mut config: ServerConfig| {
        config.state_max = 100_000;
        config
    };
    new.start_all(limited).await;
    let client = new.client();
    client.confirm_quorum().await.unwrap();

    let arguments = [
        "to-etcd",
        &file,
        &new.cluster[&1],
        "--allow-lower-revisions",
    ];
    block_in_place(|| assert_fails(&arguments, 2, &["--quota-backend-bytes"]));
    assert_eq!(all_keys(&client).await, []);
}

/// The member is a fake, because etcd counts the key towards its limit, and a node does not.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn to_etcd_writes_nothing_if_a_request_is_too_large() {
    let (_old, file) = backup_with_a_large_value(VALUE_BYTES_MAX).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let accepted = Arc::new(Mutex::new(Vec::new()));

    let paths = accepted.clone();
    let respond = service_fn(move |request: Request<Incoming>| {
        let paths = paths.clone();
        async move {
            let path = request.uri().path().to_owned();
            let body = request.collect().await.unwrap().to_bytes();
            let response = if body.len() > VALUE_BYTES_MAX {
                Response::builder().header("grpc-message", "etcdserver: request is too large")
            } else {
                paths.lock().unwrap().push(path);
                Response::builder().header("grpc-status", "0")
            };
            response.body(String::new())
        }
    });
    tokio::spawn(async move {
        let stream = TokioIo::new(listener.accept().await.unwrap().0);
        let server = http2::Builder::new(TokioExecutor::new());
        server.serve_connection(stream, respond).await
    });

    let arguments = ["to-etcd", &file, &address, "--allow-lower-revisions"];
    block_in_place(|| assert_fails(&arguments, 2, &["\"large\"", "--max-request-bytes"]));
    let accepted = accepted.lock().unwrap();
    let is_read = |path: &String| path.ends_with("/Range") || path.ends_with("/Status");
    assert!(accepted.iter().all(is_read), "{accepted:?}");
}

/// Runs as in a container without `/tmp`, with the environment variables of an `etcdctl` user.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn from_etcd_can_be_piped_into_to_etcd() {
    let (old, client) = Nodes::start_with_key(1).await;
    // Large values take the way through a temporary file.
    for (key, byte) in [("large/a", 1), ("large/b", 2)] {
        client.put(key, vec![byte; 5000]).await.unwrap();
    }
    let (new, etcd) = single_node().await;
    let binary_command = |arguments: &[&str], address: &str| {
        let mut binary_command = command();
        binary_command.args(arguments).current_dir(old.home.path());
        binary_command.env("TMPDIR", "/no/such/directory");
        // The first member is down, and authentication is off.
        binary_command.env("ETCDCTL_ENDPOINTS", format!("127.0.0.1:1, {address}"));
        binary_command.env("ETCDCTL_USER", "root:secret");
        binary_command.env("ETCDCTL_DIAL_TIMEOUT", "1m0.5s");
        binary_command
    };

    block_in_place(|| {
        let mut from = binary_command(&["from-etcd", "--out", "-"], &old.cluster[&1])
            .spawn()
            .unwrap();
        let to = binary_command(&["to-etcd", "-", "--allow-lower-revisions"], &etcd.address)
            .stdin(from.stdout.take().unwrap())
            .spawn()
            .unwrap();
        for output in [finish(from), finish(to)] {
            assert!(output.status.success(), "{output:?}");
        }
    });
    let content = |kvs: Vec<KeyValue>| Vec::from_iter(kvs.into_iter().map(|kv| (kv.key, kv.value)));
    assert_eq!(
        content(all_keys(&new.client()).await),
        content(all_keys(&client).await)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn from_etcd_fails_during_concurrent_writes_unless_they_are_allowed() {
    let (nodes, client) = Nodes::start_with_key(1).await;
    let file = nodes.home.path().join("moved");
    let from = format!("http://{}", nodes.cluster[&1]);
    let writer = tokio::spawn(async move { while client.put("k", "w").await.is_ok() {} });
    let copy = |more: &str| {
        let arguments = ["from-etcd", &from, "--out", file.to_str().unwrap(), more];
        block_in_place(|| run(&arguments))
    };
    // The copy is short, so it may happen between two writes.
    wait_until(async || {
        let _ = std::fs::remove_file(&file);
        String::from_utf8_lossy(&copy("--force").stderr).contains("\"k\" was changed")
    })
    .await;
    assert!(!file.exists());
    assert!(copy("--allow-writes").status.success());
    writer.abort();
}
