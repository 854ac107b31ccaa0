//! Clients of etcd at real nodes, next to our own clients.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::Value;
use xtask_process::{Process, hermetic_command};
use xtask_testing::http::Http;

use crate::harness::{
    ELECTION_TIMEOUT, TestCluster, WAIT_TIMEOUT, eventually, started, started_with,
};
use crate::hostile_network::peak_memory_bytes;

/// Runs under the lock. Reports if another holder is running, too.
const CRITICAL_SECTION: &str = "mkdir inside || echo both >> log; echo $1 >> log
while [ ! -e $1.done ]; do sleep 0.02; done; rmdir inside";

/// The lock service over JSON, as an application without a library would use it.
const JSON: &str = "key=$(curl -s $URL/v3/lock/lock -d '{\"name\": \"am9i\"}' | sed 's/.*\"key\":\"\\([^\"]*\\)\".*/\\1/')
sh section json; curl -s $URL/v3/lock/unlock -d \"{\\\"key\\\": \\\"$key\\\"}\"";

/// Starts a process that waits for the lock `job`, and then runs the section.
fn start(cluster: &TestCluster, kind: &str) -> Process {
    let endpoint = cluster.endpoint(2);
    let mut command = match kind {
        "raft-cli" => {
            let mut command = cluster.client().command();
            command.args(["lock", "job", "--", "sh", "section", kind]);
            command
        }
        "etcdctl" => {
            let mut command = hermetic_command("etcdctl");
            command.args([
                "--endpoints",
                &endpoint,
                "lock",
                "job",
                "sh",
                "section",
                kind,
            ]);
            command
        }
        _ => {
            let mut command = hermetic_command("sh");
            command.args(["-c", JSON]);
            command
        }
    };
    command
        .env("ETCDCTL_API", "3")
        .env("URL", format!("http://{endpoint}"))
        .current_dir(cluster.path(""))
        .stdin(Stdio::null())
        .stdout(Stdio::null());
    Process::start(&mut command).unwrap()
}

#[test]
#[ignore = "runs alone; needs curl, etcdctl"]
fn lock_is_exclusive_across_raft_cli_etcdctl_and_json_clients() {
    let cluster = started(3);
    fs::write(cluster.path("section"), CRITICAL_SECTION).unwrap();
    let log = || fs::read_to_string(cluster.path("log")).unwrap_or_default();
    let client = cluster.client().with_timeout(WAIT_TIMEOUT);
    let wait_for_queue = |length: usize| {
        eventually("the queue", || {
            let listed = client.json(&["range", "--prefix", "job/", "--keys-only"])?;
            let found = listed["kvs"].as_array().context("no keys")?.len();
            ensure!(
                found == length,
                "{found} of {length} programs; log: {}",
                log()
            );
            Ok(())
        });
    };
    // Each kind waits for another one, and another one waits for it. The last process finds that it
    // is done already.
    let kinds = ["raft-cli", "etcdctl", "json", "raft-cli"];
    let mut running = Vec::new();
    for (before, kind) in kinds.iter().enumerate() {
        running.push(start(&cluster, kind));
        wait_for_queue(before + 1);
    }
    let mut expected = String::new();
    for (kind, mut process) in kinds.iter().zip(running) {
        expected += &format!("{kind}\n");
        eventually("the next program", || {
            ensure!(log() == expected, "{:?}, not {expected:?}", log());
            Ok(())
        });
        fs::write(cluster.path(&format!("{kind}.done")), "").unwrap();
        assert!(process.wait(WAIT_TIMEOUT).unwrap().success());
    }
    wait_for_queue(0);
}

/// The connections of a flood, and the requests that each has open at the same time.
const FLOOD: (u32, usize) = (30, 150);
/// How much the memory of a node may grow. The clients request twice as much without reading it.
const GROWTH_BYTES: u64 = 1 << 30;

/// A frame of HTTP/2.
fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    let head = [&length[1..], &[kind, flags], &stream.to_be_bytes()].concat();
    [&head, payload].concat()
}

/// A gRPC request, as headers and a message.
fn call(stream: u32, method: &str, message: &[u8]) -> Vec<u8> {
    let text = |text: &str| [&[u8::try_from(text.len()).unwrap()], text.as_bytes()].concat();
    let headers = [
        // POST, http, and the path.
        &[0x83, 0x86, 0x04][..],
        &text(&format!("/etcdserverpb.{method}")),
        &[0],
        &text("content-type"),
        &text("application/grpc"),
    ]
    .concat();
    let length = u32::try_from(message.len()).unwrap().to_be_bytes();
    let data = [&[0][..], &length, message].concat();
    [frame(1, 4, stream, &headers), frame(0, 1, stream, &data)].concat()
}

/// Ends a flood, also if the test fails.
struct EndsWhenDropped<'a>(&'a AtomicBool);

impl Drop for EndsWhenDropped<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Sends many requests at once. Every other client reads all responses and sends the next requests.
/// The others request a large value many times, and read nothing.
fn flood(endpoint: &str, number: u32, ends: &AtomicBool) {
    let reads = number.is_multiple_of(2);
    let calls = if reads {
        [
            ("KV/Range", &b"\x0a\x05flood"[..]),
            ("KV/Put", b"\x0a\x05flood\x12\x01x"),
            ("Watch/Watch", b"\x0a\x07\x0a\x05flood"),
        ]
    } else {
        [("KV/Range", &b"\x0a\x05large"[..]); 3]
    };
    let mut socket = TcpStream::connect(endpoint).unwrap();
    let time = Some(Duration::from_millis(200));
    socket.set_read_timeout(time).unwrap();
    // The client takes any amount of data in a stream and in all of them.
    let all = 0x7fff_ffff_u32;
    let settings = [&[0, 4][..], &all.to_be_bytes()].concat();
    let window = (all - 0xffff).to_be_bytes();
    let start = [
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        &frame(4, 0, 0, &settings)[..],
        &frame(8, 0, 0, &window),
    ];
    socket.write_all(&start.concat()).unwrap();
    let mut streams = (1..all).step_by(2).zip(calls.iter().cycle());
    let mut received = vec![0; 1 << 20];
    let mut is_sending = true;
    while !ends.load(Ordering::Relaxed) {
        if is_sending {
            let requests = streams.by_ref().take(FLOOD.1);
            let requests: Vec<u8> = requests
                .flat_map(|(stream, (method, message))| call(stream, method, message))
                .collect();
            // The node may close the connection.
            if socket.write_all(&requests).is_err() {
                return;
            }
        }
        is_sending = reads;
        if is_sending {
            while socket.read(&mut received).is_ok_and(|count| count > 0) {}
        } else {
            thread::sleep(Duration::from_millis(50));
        }
    }
}

/// Puts a key through the etcd API. The node may take its time.
fn put(endpoint: &str, body: &str) {
    let node = Http::plain(endpoint).with_header("grpc-timeout", "60S");
    node.post("/v3/kv/put", body).unwrap().success().unwrap();
}

/// Requests of etcd's clients must neither delay heartbeats nor take all memory.
#[test]
#[ignore = "runs alone; use cargo xtask test"]
fn a_flood_of_requests_causes_no_election() {
    // The clients of the flood take most of the CPU time from the nodes.
    let mut cluster = started_with(3, 4 * ELECTION_TIMEOUT, &[]);
    let leader = cluster.leader();
    let endpoint = cluster.endpoint(leader);
    // The key `large` with a value of 990,000 bytes, in base64.
    let large = "eHh4".repeat(330_000);
    put(
        &endpoint,
        &format!(r#"{{"key":"bGFyZ2U=","value":"{large}"}}"#),
    );
    let terms = |cluster: &TestCluster| -> Vec<Value> {
        let members = cluster
            .client()
            .with_timeout(WAIT_TIMEOUT)
            .members()
            .unwrap();
        members
            .iter()
            .map(|member| member["term"].clone())
            .collect()
    };
    for id in cluster.ids() {
        cluster.wait_for_row(id, "it to catch up", |row| row["lag"] == 0);
    }
    let term = terms(&cluster);
    let [memory, _] = peak_memory_bytes(&mut cluster, leader);
    let ends = AtomicBool::new(false);
    thread::scope(|scope| {
        for number in 0..FLOOD.0 {
            let endpoint = &endpoint;
            let ends = &ends;
            scope.spawn(move || flood(endpoint, number, ends));
        }
        let _flood = EndsWhenDropped(&ends);
        for turn in 0..3 {
            cluster.put("beside", &turn.to_string());
            put(&endpoint, r#"{"key":"YQ=="}"#);
        }
    });
    assert_eq!(terms(&cluster), term, "there was an election");
    let [after, _] = peak_memory_bytes(&mut cluster, leader);
    println!("largest memory: {memory} bytes before, {after} after");
    assert!(
        after - memory < GROWTH_BYTES,
        "the node grew by {} bytes",
        after - memory
    );
    cluster.assert_works("after a flood");
}
