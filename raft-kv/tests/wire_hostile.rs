//! Malicious input: no decoder panics or uses much memory, and accepted values can be encoded
//! again.
//!
//! This test has a process of its own, because it measures memory.

#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a test says so by panicking"
)]

mod damage;
#[cfg(feature = "etcd")]
mod free_ports;
mod wire_samples;

use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use damage::{apply, damage};
use peak_alloc::PeakAlloc;
use proptest::prelude::*;
use proptest::sample::Index;
use raft_kv::api::*;
use raft_kv::wire::KEY_VALUES_MAX;
use wire_samples::{Value, join, samples};

#[global_allocator]
static MEMORY: PeakAlloc = PeakAlloc;

/// Each test needs the memory for itself.
fn alone() -> MutexGuard<'static, ()> {
    static ALONE: Mutex<()> = Mutex::new(());
    ALONE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Two bytes can encode a list element of a hundred bytes in memory. A growing list uses up to
/// three times the size of its elements.
const BYTES_FOR_A_BYTE: usize = 160;

/// The memory of the test harness.
const OTHER_BYTES: usize = 16 << 10;

fn number() -> impl Strategy<Value = (u64, usize)> {
    let extreme = prop_oneof![
        Just(u32::MAX),
        Just(0x7fff_ffff),
        Just(1 << 17),
        Just((1 << 17) + 1),
        any::<u32>()
    ];
    extreme.prop_map(|number| (number.into(), 4))
}

/// Decodes the bytes, checks the memory and the result, and returns whether they are valid.
fn decode(alike: &Value, bytes: &[u8]) -> bool {
    let bytes = Bytes::copy_from_slice(bytes);
    let length = bytes.len();
    let before = MEMORY.current_usage();
    MEMORY.reset_peak_usage();
    let decoded = alike.decode_alike(bytes);
    let taken = MEMORY.peak_usage().saturating_sub(before);
    assert!(
        taken <= OTHER_BYTES + BYTES_FOR_A_BYTE * length,
        "{taken} bytes were allocated to decode {length}"
    );
    let Ok(value) = decoded else {
        return false;
    };
    // postcard accepts several encodings of a number, so compare the values and not the bytes.
    let again = value
        .decode_alike(join(&value.encode()))
        .expect("what was encoded decodes");
    assert_eq!(again, value);
    true
}

/// The worst known inputs: lists with the shortest elements, and wrong counts. Each has the index
/// of a sample of the same type, and whether it is valid.
fn crafted() -> Vec<(usize, Vec<u8>, bool)> {
    let samples = samples();
    let at = |name| {
        samples
            .iter()
            .position(|(found, ..)| *found == name)
            .expect("a sample")
    };
    let bytes = |name| join(&samples[at(name)].1.encode()).to_vec();
    let mut all = Vec::new();
    for count in [1 << 17, (1 << 17) + 1, u32::MAX] {
        let mut append = bytes("append request");
        append[108..112].copy_from_slice(&count.to_le_bytes());
        all.push((at("append request"), append, false));
    }
    // 100,000 no-ops of 21 bytes each.
    let mut noops = bytes("append request")[..108].to_vec();
    noops.extend(100_000_u32.to_le_bytes());
    for _ in 0..100_000 {
        noops.extend([0; 16]);
        noops.extend([1, 0, 0, 0, 0]);
    }
    all.push((at("append request"), noops, true));
    // The most elements that a response may have, and one more: key-values of six bytes, and steps
    // of two.
    for (count, good) in [(KEY_VALUES_MAX, true), (KEY_VALUES_MAX + 1, false)] {
        let empty = KeyValue {
            key: Bytes::new(),
            value: Bytes::new(),
            create_revision: 0,
            mod_revision: 0,
            version: 0,
            lease: 0,
        };
        let found = QueryReply {
            kvs: vec![empty; count],
            count: 0,
            more: false,
        };
        let done = TransactionReply {
            succeeded: true,
            revision: 0,
            steps: vec![StepReply::Put { previous: None }; count],
        };
        for reply in [
            Reply::Query(found),
            Reply::Command(CommandReply::Transaction(done)),
        ] {
            let at = at("query reply");
            let Value::Response(response) = &samples[at].1 else {
                panic!("it is a response");
            };
            let response = Response {
                body: Ok(reply),
                ..response.clone()
            };
            let bytes = join(&Value::Response(response).encode());
            all.push((at, bytes.to_vec(), good));
        }
    }
    // A list with a claimed length of 2^63.
    let mut hello = bytes("hello")[..7].to_vec();
    hello.extend([0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 1]);
    all.push((at("hello"), hello, false));
    all
}

#[test]
fn malicious_bytes_cause_no_panic_and_little_memory() {
    let _alone = alone();
    let samples = samples();
    for (alike, bytes, good) in crafted() {
        let (name, value, _) = &samples[alike];
        assert_eq!(
            decode(value, &bytes),
            good,
            "{name} of {} bytes",
            bytes.len()
        );
    }
    let any_bytes = prop::collection::vec(any::<u8>(), 0..300);
    let damages = prop::collection::vec(damage(number()), 1..4);
    let cases = (any::<Index>(), any_bytes, damages, any::<bool>());
    let config = ProptestConfig {
        cases: 5000,
        failure_persistence: None,
        ..Default::default()
    };
    proptest!(config, |((sample, mut noise, damages, versioned) in cases)| {
        let value = &sample.get(&samples).1;
        let mut bytes = join(&value.encode()).to_vec();
        for damage in &damages {
            apply(damage, &mut bytes);
        }
        decode(value, &bytes);
        // Random bytes with a wrong version would be refused at once.
        if versioned && let Some(first) = noise.first_mut() {
            *first = 1;
        }
        decode(value, &noise);
    });
}

/// Every user of the etcd API can send such requests.
#[cfg(feature = "etcd")]
#[test]
fn json_requests_need_memory_in_proportion_to_their_length() {
    use std::io::{Read, Write};

    use raft_kv::node::NodeConfig;
    use raft_kv::node::Server;

    const BYTES_FOR_A_BYTE: usize = 10;
    let _alone = alone();
    let home = tempfile::tempdir().unwrap();
    let cluster = free_ports::addresses(1);
    let address = cluster[&1].clone();
    let config = NodeConfig {
        segment_bytes: 1 << 20,
        ..NodeConfig::new(1, home.path(), cluster)
    };
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let server = runtime.block_on(Server::start(config)).unwrap();
    runtime.block_on(server.ready()).unwrap();
    let post = |body: &str| {
        let mut stream = std::net::TcpStream::connect(&address).unwrap();
        let length = body.len();
        let head = format!(
            "POST /v3/kv/txn HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n"
        );
        stream.write_all(head.as_bytes()).unwrap();
        stream.write_all(body.as_bytes()).unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        answer
    };
    post("{}");
    for (list, element) in [
        ("new", r#"{"":0}"#),
        ("success", r#"{"":0}"#),
        ("compare", "{}"),
    ] {
        let elements = vec![element; (3 << 20) / (element.len() + 1) - 10].join(",");
        let body = format!(r#"{{"{list}":[{elements}]}}"#);
        let before = MEMORY.current_usage();
        MEMORY.reset_peak_usage();
        let answer = post(&body);
        let taken = MEMORY.peak_usage().saturating_sub(before);
        assert!(answer.starts_with("HTTP/1.1 "), "{answer}");
        assert!(!answer.contains("too large"), "{answer}");
        assert!(
            taken <= BYTES_FOR_A_BYTE * body.len(),
            "{taken} bytes were allocated for {} of {list}",
            body.len()
        );
    }
    server.stop();
    runtime.block_on(server.ended());
}
