//! Malicious JSON needs little memory.
//!
//! This test has a process of its own, because it measures the memory of all threads.

#![cfg(feature = "etcd")]
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a test says so by panicking"
)]

use std::io::{Read, Write};

use peak_alloc::PeakAlloc;
use raft_kv::{Server, ServerConfig};
use xtask_testing::free_ports;

#[global_allocator]
static MEMORY: PeakAlloc = PeakAlloc;

/// How much memory a request may need for each of its bytes.
const BYTES_FOR_A_BYTE: usize = 10;

/// Sends a transaction, and returns the whole response.
fn post(address: &str, body: &str) -> String {
    let length = body.len();
    let head = format!(
        "POST /v3/kv/txn HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n"
    );

    let mut stream = std::net::TcpStream::connect(address).unwrap();
    stream.write_all(head.as_bytes()).unwrap();
    stream.write_all(body.as_bytes()).unwrap();

    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

/// Every user of the etcd API can send such requests.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn json_requests_need_memory_in_proportion_to_their_length() {
    let home = tempfile::tempdir().unwrap();
    let cluster = free_ports::addresses(1);
    let address = cluster[&1].clone();
    let mut config = ServerConfig::new(1, home.path(), cluster);
    config.node.segment_bytes = 1 << 20;

    let runtime = tokio::runtime::Runtime::new().unwrap();
    let server = runtime.block_on(Server::start(config)).unwrap();
    runtime.block_on(server.ready()).unwrap();
    post(&address, "{}");

    // Only a parser that has read the list can give these responses.
    for (list, element, expected) in [
        ("new", r#"{"":0}"#, r#""succeeded":true"#),
        ("success", r#"{"":0}"#, "too many operations"),
        ("compare", "{}", "too many operations"),
    ] {
        let elements = vec![element; (3 << 20) / (element.len() + 1) - 10].join(",");
        let body = format!(r#"{{"{list}":[{elements}]}}"#);

        let before = MEMORY.current_usage();
        MEMORY.reset_peak_usage();
        let response = post(&address, &body);
        let taken = MEMORY.peak_usage().saturating_sub(before);

        assert!(response.contains(expected), "{list}: {response}");
        assert!(
            taken <= BYTES_FOR_A_BYTE * body.len(),
            "{taken} bytes were allocated for {} of {list}",
            body.len()
        );
    }

    server.stop();
    runtime.block_on(server.ended());
}
