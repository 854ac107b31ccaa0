//! Edge cases of the etcd API that have broken other servers or their clients.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine};
use raft_kv::client::raw::write;
use raft_kv_api::{Operation, Put, STEPS_MAX, Step, Transaction};
use serde_json::{Value, json};
use tokio::task::{block_in_place, spawn_blocking};
use tokio::time::sleep;

use super::json_client::{Etcd, b64, number};
use crate::node_harness::{Nodes, wait_for_some};

/// Starts a cluster of one node, and returns it with an etcd client.
pub(crate) async fn single_node() -> (Nodes, Etcd) {
    let nodes = Nodes::start(1).await;
    let client = nodes.client();
    client.confirm_quorum().await.unwrap();
    let address = client.endpoints()[0].clone();
    (nodes, Etcd { address })
}

fn key(name: &str) -> Value {
    json!({ "key": b64(name) })
}

fn put_step(name: &str) -> Value {
    json!({ "request_put": key(name) })
}

/// JSON leaves out a revision of 0, and Patroni starts its watch at the revision of its first read.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_from_the_first_revision_gets_the_first_write() {
    let (_nodes, etcd) = single_node().await;
    block_in_place(|| {
        let read = etcd.post_ok("kv/range", key("a"));
        assert_eq!(read["header"]["revision"], "1");
        etcd.post_ok("kv/compaction", json!({ "revision": 1 }));
        let mut watch = etcd.watch(json!({ "key": b64("a"), "start_revision": "1" }));
        watch.next();
        etcd.put("a", "1");
        assert_eq!(watch.events(1)[0]["kv"]["mod_revision"], "2");
    });
}

/// Clients read, then watch from the revision of that read. In etcd, a deletion at a compacted
/// revision can get lost. A server that rejects such a watch makes Patroni read again without a
/// pause.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_can_start_at_the_compacted_revision() {
    let (_nodes, etcd) = single_node().await;
    block_in_place(|| {
        etcd.put("a", "1");
        let deleted = etcd.post_ok("kv/deleterange", key("a"));
        let revision = &deleted["header"]["revision"];
        etcd.post_ok("kv/compaction", json!({ "revision": revision }));
        let request = json!({ "key": b64("a"), "start_revision": revision, "prev_kv": true });
        let mut watch = etcd.watch(request);
        watch.next();
        let event = watch.events(1).remove(0);
        assert_eq!(event["type"], "DELETE");
        // Kubernetes would try to decode an empty value.
        assert_eq!(event.get("prev_kv"), None);

        let read = etcd.post_ok("kv/range", key("a"));
        let mut watch = etcd.watch(json!({
            "key": b64("b"),
            "start_revision": read["header"]["revision"],
        }));
        watch.next();
        etcd.put("b", "1");
        assert_eq!(watch.events(1)[0]["kv"]["version"], "1");
    });
}

/// A deletion blocks every node while it is applied, so one revision has a limited number of keys.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_huge_deletion_takes_one_revision_or_is_rejected() {
    let (nodes, etcd) = single_node().await;
    let client = nodes.client();
    let transaction = |then| Transaction {
        then,
        ..Transaction::default()
    };
    let put = |number| Step::Put(Put::new(format!("p{number}"), ""));
    let puts: Vec<Step> = (0..=raft_kv_api::DELETED_MAX).map(put).collect();
    for puts in puts.chunks(30 * STEPS_MAX) {
        let nested = puts
            .chunks(STEPS_MAX)
            .map(|puts| Step::Transaction(transaction(puts.to_vec())));
        let operation = Operation::Transaction(transaction(nested.collect()));
        write(&client, operation).await.unwrap();
    }

    block_in_place(|| {
        let all = json!({ "key": b64("p"), "range_end": b64("q") });
        let transaction = json!({ "success": [{ "request_delete_range": all }] });
        for (path, request) in [("kv/txn", &transaction), ("kv/deleterange", &all)] {
            let (status, response) = etcd.post(path, &request.to_string());
            assert_eq!(status, 400);
            let error = response["error"].as_str().unwrap();
            assert!(error.contains("nothing was deleted"), "{error}");
        }

        let revision_of = |response: &serde_json::Value| -> u64 {
            let revision = response["header"]["revision"].as_str().unwrap();
            revision.parse().unwrap()
        };
        let first = etcd.post_ok("kv/deleterange", json!({ "key": b64("p0") }));
        let rest = etcd.post_ok("kv/deleterange", all.clone());
        assert_eq!(rest["deleted"], raft_kv_api::DELETED_MAX.to_string());
        assert_eq!(revision_of(&rest), revision_of(&first) + 1);
        assert_eq!(etcd.post_ok("kv/range", all).get("count"), None);
    });
}

/// JSON leaves out a hash of 0, and scripts expect the field.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_store_has_the_hash_of_an_empty_etcd() {
    let (_nodes, etcd) = single_node().await;
    block_in_place(|| {
        assert_eq!(
            etcd.post_ok("maintenance/hashkv", json!({}))["hash"],
            1_084_519_789
        );
        assert!(etcd.post_ok("maintenance/hash", json!({}))["hash"].is_number());
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn time_to_live_is_always_below_the_granted_ttl() {
    let (_nodes, etcd) = single_node().await;
    block_in_place(|| {
        // The clock of the store may tick between the two requests.
        for _ in 0..10 {
            let lease = etcd.post_ok("lease/grant", json!({ "TTL": 90 }));
            let found = etcd.post_ok("lease/timetolive", json!({ "ID": lease["ID"] }));
            assert!((1..90).contains(&number(&found["TTL"])), "{found}");
        }
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_lease_lists_more_keys_than_fit_into_one_reply() {
    let (_nodes, etcd) = single_node().await;
    block_in_place(|| {
        let lease = etcd.post_ok("lease/grant", json!({ "TTL": 600 }));
        // As base64, these digits are keys of 3,000 bytes.
        for nth in 0..800 {
            let put = json!({ "key": format!("{nth:04000}"), "lease": lease["ID"] });
            etcd.post_ok("kv/put", put);
        }

        let request = json!({ "ID": lease["ID"], "keys": true });
        let found = etcd.post_ok("lease/timetolive", request);
        assert_eq!(found["keys"].as_array().unwrap().len(), 800);
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_election_request_without_the_leader_field_names_the_field() {
    let (_nodes, etcd) = single_node().await;
    block_in_place(|| {
        for path in ["election/proclaim", "election/resign"] {
            let (status, response) = etcd.post(path, "{}");
            assert_eq!(status, 500);
            assert_eq!(response["error"], r#""leader" field must be provided"#);
        }
    });
}

/// The first request ends etcd's process, and the second one would end ours if it had no limit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hostile_requests_are_rejected() {
    let (_nodes, etcd) = single_node().await;
    block_in_place(|| {
        let (status, response) = etcd.post("kv/range", r#"{"key":"YQ==","sort_target":7}"#);
        assert_eq!(
            (status, &response["error"]),
            (400, &json!("etcdserver: invalid sort option"))
        );

        let open = r#"{"success":[{"request_txn":"#;
        let deep = open.repeat((1 << 20) / open.len());
        assert_eq!(etcd.post("kv/txn", &deep).0, 400);
        let mut nested = put_step("a");
        for _ in 0..8 {
            nested = json!({ "request_txn": { "success": [nested] } });
        }
        let (status, response) = etcd.post("kv/txn", &json!({ "success": [nested] }).to_string());
        assert_eq!(status, 400, "{response}");

        let put = |name, value| {
            let node = etcd.http().with_header(name, value);
            node.post("/v3/kv/put", r#"{"key":"YQ=="}"#).unwrap().status
        };
        // Web pages, and another site's name that resolves to this node (CVE-2018-1099 in etcd).
        assert_eq!(put("Origin", "http://localhost"), 403);
        assert_eq!(put("Sec-Fetch-Site", "cross-site"), 403);
        assert_eq!(put("Host", "evil.example"), 421);
        assert_eq!(etcd.post_ok("kv/range", key("a")).get("kvs"), None);
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refusal_names_a_limit_that_etcd_lacks() {
    let (_nodes, etcd) = single_node().await;
    let nest = |inner, _| json!({ "success": [{ "request_txn": inner }] });
    let wide = json!({ "request_txn": { "success": vec![json!({ "request_txn": {} }); 64] } });
    let cases = [
        (
            "kv/put",
            key(&"k".repeat(5000)),
            "the key is 5000 bytes; at most 4096",
        ),
        ("kv/txn", (0..10).fold(json!({}), nest), "at most 8 levels"),
        (
            "kv/txn",
            json!({ "success": vec![wide; 64] }),
            "at most 4,096",
        ),
    ];

    block_in_place(|| {
        for (method, request, limit) in cases {
            let (status, response) = etcd.post(method, &request.to_string());
            assert_eq!(status, 400, "{response}");
            assert!(response["error"].to_string().contains(limit), "{response}");
        }
    });
}

/// Each rule about transactions also holds one level deeper, in the branch that is not executed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nested_transactions_are_validated_even_in_the_untaken_branch() {
    let (_nodes, etcd) = single_node().await;
    let bad = [
        (json!([{}]), "key not found"),
        (json!([{ "request_put": {} }]), "key is not provided"),
        (json!([{ "request_range": {} }]), "key is not provided"),
        (
            json!([{ "request_delete_range": {} }]),
            "key is not provided",
        ),
        (
            json!([put_step("a"), put_step("a")]),
            "duplicate key given in txn request",
        ),
        (
            json!([put_step("a"), { "request_delete_range": { "key": b64("a"), "range_end": b64("b") } }]),
            "duplicate key given in txn request",
        ),
        (
            (0..128).map(|i| put_step(&i.to_string())).collect(),
            "too many operations in txn request",
        ),
    ];
    block_in_place(|| {
        for (steps, error) in bad {
            let nested = json!({ "failure": [{ "request_txn": { "failure": steps } }] });
            let (status, response) = etcd.post("kv/txn", &nested.to_string());
            assert_eq!(status, 400, "{response}");
            assert_eq!(response["error"], format!("etcdserver: {error}"));
        }
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn progress_notifications_do_not_overtake_events() {
    let (_nodes, etcd) = single_node().await;
    block_in_place(|| {
        let mut watch = etcd.watch(key("a"));
        watch.next();
        let mut progress = 0;
        let mut events = 0;
        for _ in 0..1000 {
            etcd.put("a", "1");
            watch.send(&json!({ "progress_request": {} }));
        }
        while events < 1000 {
            let message = watch.next();
            let result = &message["result"];
            for event in result["events"].as_array().unwrap_or(&Vec::new()) {
                assert!(number(&event["kv"]["mod_revision"]) > progress, "{message}");
                events += 1;
            }
            if result["watch_id"] == "-1" {
                progress = number(&result["header"]["revision"]);
            }
        }
        assert!(progress > 1, "some progress was reported");
    });
}

/// Kubernetes waits for a progress notification before it serves a consistent list from its cache.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_progress_notification_covers_all_writes_before_its_request() {
    let nodes = Nodes::start(3).await;
    let client = nodes.client();
    client.confirm_quorum().await.unwrap();
    block_in_place(|| {
        for address in client.endpoints() {
            let address = address.clone();
            let etcd = Etcd { address };
            let mut watch = etcd.watch(key("quiet"));
            watch.next();
            let create = json!({ "key": b64("busy"), "watch_id": 7 });
            watch.send(&json!({ "create_request": create }));
            watch.next();
            for round in 0..10 {
                let name = ["busy", "other"][round % 2];
                let written = etcd.post_ok("kv/put", key(name));
                let written = number(&written["header"]["revision"]);
                watch.send(&json!({ "progress_request": {} }));
                if name == "busy" {
                    assert_eq!(
                        watch.events(1)[0]["kv"]["mod_revision"],
                        written.to_string()
                    );
                }
                let progress = watch.next();
                assert_eq!(progress["result"]["watch_id"], "-1");
                let revision = number(&progress["result"]["header"]["revision"]);
                assert_eq!(revision, written, "{progress}");
            }
        }
    });
}

/// The store limits the size of its replies, and etcd does not.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn responses_larger_than_one_store_reply_are_complete() {
    let (_nodes, etcd) = single_node().await;
    block_in_place(|| {
        let all = json!({ "key": b64("k"), "range_end": b64("l") });
        let mut watch = etcd.watch(all.clone());
        watch.next();
        for part in 0..30 {
            let value = b64(&"x".repeat(1024));
            let put =
                |i| json!({ "request_put": { "key": b64(&format!("k{i:04}")), "value": value } });
            let puts: Vec<Value> = (part * 100..part * 100 + 100).map(put).collect();
            etcd.post_ok("kv/txn", json!({ "success": puts }));
            // All events of a revision come in one message.
            assert_eq!(
                watch.next()["result"]["events"].as_array().map(Vec::len),
                Some(100)
            );
        }
        let read = etcd.post_ok("kv/range", all.clone());
        assert_eq!(read["kvs"].as_array().map(Vec::len), Some(3000));
        let mut sorted = all.clone();
        sorted["sort_target"] = "MOD".into();
        sorted["sort_order"] = "DESCEND".into();
        sorted["limit"] = 2500.into();
        let sorted = etcd.post_ok("kv/range", sorted);
        assert_eq!(sorted["kvs"].as_array().map(Vec::len), Some(2500));
        assert_eq!(sorted["kvs"][0]["key"], b64("k2900"));
        assert_eq!(
            (&sorted["more"], &sorted["count"]),
            (&json!(true), &json!("3000"))
        );

        let steps = json!([{ "request_range": all }, put_step("other")]);
        let read = etcd.post_ok("kv/txn", json!({ "success": steps }));
        let found = &read["responses"][0]["response_range"];
        assert_eq!(found["kvs"].as_array().map(Vec::len), Some(3000));

        // Only one branch is executed, so its read does not follow the write of the other one.
        let absent = json!({ "key": b64("k0000"), "target": "VERSION", "version": 0 });
        let read_or_put = json!({
            "compare": [absent],
            "success": [put_step("k0000")],
            "failure": [{ "request_range": all }],
        });
        let read = etcd.post_ok("kv/txn", read_or_put);
        let found = &read["responses"][0]["response_range"];
        assert_eq!(found["kvs"].as_array().map(Vec::len), Some(3000));
    });
}

/// Go's software transactional memory reads several revisions in one transaction.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_can_read_several_revisions() {
    let (_nodes, etcd) = single_node().await;
    block_in_place(|| {
        etcd.put("a", "1");
        etcd.put("a", "2");
        let read =
            |revision: u64| json!({ "request_range": { "key": b64("a"), "revision": revision } });
        let reads = json!({ "success": [read(2), read(3), read(0)] });
        let response = etcd.post_ok("kv/txn", reads);
        assert_eq!(response["succeeded"], true);
        let found = response["responses"].as_array().unwrap().iter();
        let values: Vec<&Value> = found
            .map(|found| &found["response_range"]["kvs"][0]["value"])
            .collect();
        assert_eq!(values, [&b64("1"), &b64("2"), &b64("2")]);
        let (status, response) = etcd.post("kv/txn", &json!({ "success": [read(9)] }).to_string());
        assert_eq!(status, 400, "{response}");

        let everything =
            json!({ "request_delete_range": { "key": b64("\0"), "range_end": b64("\0") } });
        let replace = json!({ "success": [everything, put_step("b")] });
        assert_eq!(etcd.post_ok("kv/txn", replace)["succeeded"], true);
    });
}

/// Patroni sends the head and the body of a request separately.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_body_of_a_request_may_arrive_a_second_after_its_head() {
    let (_nodes, etcd) = single_node().await;
    let response = spawn_blocking(move || {
        let mut stream = TcpStream::connect(&etcd.address).unwrap();
        let head = "POST /v3/kv/put HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: 14\r\n\r\n";
        stream.write_all(head.as_bytes()).unwrap();
        std::thread::sleep(Duration::from_secs(1));
        stream.write_all(br#"{"key":"YQ=="}"#).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        response
    });
    let response = response.await.unwrap();
    assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
}

/// A leader stops while a client writes and renews a lease through another node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs alone; use cargo xtask test"]
async fn a_change_of_the_leader_repeats_no_write_and_ends_no_lease() {
    let mut nodes = Nodes::start(3).await;
    let client = nodes.client();
    let leader = nodes.leader(&client).await;
    let follower = usize::from(leader == 1);
    let address = client.endpoints()[follower].clone();
    let etcd = Etcd { address };
    let ttl = Duration::from_secs(3);
    let lease = block_in_place(|| etcd.post_ok("lease/grant", json!({ "TTL": ttl.as_secs() })));
    let lease = lease["ID"].clone();
    let started = Instant::now();
    let mut version = 0;
    let mut stopped = false;
    let mut renewed = started;
    while version < 500 || started.elapsed() < 2 * ttl {
        block_in_place(|| {
            let put = json!({ "key": b64("a"), "lease": lease, "prev_kv": true });
            let previous = etcd.post_ok("kv/put", put);
            assert_eq!(number(&previous["prev_kv"]["version"]), version);
            version += 1;
            // Renew by time and not by the number of writes, which take long on a busy machine.
            if renewed.elapsed() > ttl / 10 {
                renewed = Instant::now();
                let kept = etcd.post_ok("lease/keepalive", json!({ "ID": lease }));
                assert_eq!(kept["result"]["TTL"], "3", "{kept}");
            }
        });
        if version == 200 {
            nodes.stop(leader).await;
            stopped = true;
        }
        // Go on until the lease would have ended without its renewals.
        if version > 500 {
            sleep(Duration::from_millis(5)).await;
        }
    }
    assert!(stopped);
}

/// etcd's lock service, this crate's clients, `etcdctl` and `raft-cli` use the same keys.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_exclude_clients_of_all_kinds() {
    let (nodes, etcd) = single_node().await;
    let client = nodes.client();
    let held = client.lock("demo").await.unwrap();
    let address = etcd.address.clone();
    let lock = |address: String| {
        spawn_blocking(move || {
            Etcd { address }.post_ok("lock/lock", json!({ "name": b64("demo") }))
        })
    };
    let until_queued = async |count| {
        let queue = || client.range(raft_kv::api::KeyRange::Prefix("demo/".into()));
        wait_for_some(async || (queue().await.unwrap().count == count).then_some(())).await;
    };
    // This client leaves while it waits, so its key is deleted.
    {
        let mut stream = TcpStream::connect(&address).unwrap();
        let request = "POST /v3/lock/lock HTTP/1.1\r\nHost: localhost\r\nContent-Length: 19\r\n\r\n{\"name\":\"ZGVtbw==\"}";
        stream.write_all(request.as_bytes()).unwrap();
        until_queued(2).await;
    }
    until_queued(1).await;
    let waiting = lock(address);
    until_queued(2).await;
    assert!(!waiting.is_finished());
    held.release().await.unwrap();
    let key = waiting.await.unwrap()["key"].clone();
    assert!(client.lock("demo").try_once().await.is_err());
    block_in_place(|| etcd.post_ok("lock/unlock", json!({ "key": key })));
    let _ = client.lock("demo").try_once().await.unwrap();
}

/// A client that holds a lock may ask for it again, and leave before the response comes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_abandoned_second_lock_request_does_not_release_the_lock() {
    let (nodes, etcd) = single_node().await;
    let client = nodes.client();
    let (key, revision) = block_in_place(|| {
        let lease = etcd.post_ok("lease/grant", json!({ "TTL": "60" }))["ID"].clone();
        let lock = json!({ "name": b64("demo"), "lease": lease });
        let locked = etcd.post_ok("lock/lock", lock.clone());
        let body = lock.to_string();
        let host = "Host: localhost\r\nContent-Length";
        let request = format!(
            "POST /v3/lock/lock HTTP/1.1\r\n{host}: {}\r\n\r\n{body}",
            body.len()
        );
        for _ in 0..50 {
            let mut stream = TcpStream::connect(&etcd.address).unwrap();
            stream.write_all(request.as_bytes()).unwrap();
            std::thread::sleep(Duration::from_millis(2));
        }
        (locked["key"].clone(), number(&locked["header"]["revision"]))
    });
    sleep(Duration::from_millis(200)).await;
    let held = client.get(BASE64_STANDARD.decode(key.as_str().unwrap()).unwrap());
    let created = held.await.unwrap().kv.map(|kv| kv.create_revision);
    assert_eq!(created, Some(revision));
}

/// Scripts stop the old leader as soon as they get the response.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_leadership_transfer_is_complete_when_its_response_arrives() {
    let (nodes, client) = Nodes::start_with_stable_leader(3).await;
    for _ in 0..5 {
        let leader = nodes.leader(&client).await;
        let address = client.endpoints()[usize::try_from(leader).unwrap() - 1].clone();
        let etcd = Etcd { address };
        block_in_place(|| {
            let transfer = |to: u64| {
                let to = json!({ "targetID": to.to_string() });
                etcd.post_ok("maintenance/transfer-leadership", to);
                etcd.post_ok("maintenance/status", json!({}))["leader"].clone()
            };
            assert_eq!(number(&transfer(leader)), leader);
            let next = leader % 3 + 1;
            assert_eq!(number(&transfer(next)), next);
        });
    }
}

/// The size limit applies to each message, and not to all messages that arrive together.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_size_limit_of_a_stream_applies_to_each_message() {
    let (_nodes, etcd) = single_node().await;
    let padding = "x".repeat(1000);
    let body = format!("{{\"ID\":\"123456\",\"padding\":\"{padding}\"}}\n").repeat(100);

    let response = block_in_place(|| etcd.http().post("/v3/lease/keepalive", &body)).unwrap();
    assert_eq!(response.text().matches("{\"result\":").count(), 100);
}

/// The request timeout does not apply to a campaign, which may wait for days.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_campaign_may_wait_longer_than_the_request_timeout() {
    let (nodes, etcd) = single_node().await;
    let leadership = nodes.client().campaign("vote", "1").await.unwrap();
    let campaign = json!({ "name": b64("vote"), "value": b64("2") });
    let waiting = spawn_blocking(move || etcd.post_ok("election/campaign", campaign));
    sleep(Duration::from_millis(5500)).await;
    leadership.release().await.unwrap();
    let won = waiting.await.unwrap();
    assert_eq!(won["leader"]["name"], b64("vote"), "{won}");
}
