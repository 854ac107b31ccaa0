//! Hostile input on an open port: garbage, wrong lengths, and many connections. The cluster must
//! continue, and need little memory.

use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

use fastrand::Rng;

use crate::harness::{TestCluster, WAIT_TIMEOUT, started};

/// How much the peak memory of a node may grow: resident and virtual. This is much less than the 4
/// GiB that the frames claim. Virtual memory can include an arena of the allocator.
const GROWTH_BYTES: [u64; 2] = [64 << 20, 1 << 30];

/// The peak memory of a node: resident and virtual.
pub(crate) fn peak_memory_bytes(cluster: &mut TestCluster, id: u8) -> [u64; 2] {
    let pid = cluster.node(id).unwrap().pid().unwrap();
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    ["VmHWM:", "VmPeak:"].map(|field| {
        let line = status.lines().find(|line| line.starts_with(field)).unwrap();
        let kib: u64 = line.split_whitespace().nth(1).unwrap().parse().unwrap();
        kib << 10
    })
}

/// Sends bytes to a node, and waits until it closes the connection.
fn send_and_wait_for_close(endpoint: &str, what: &str, bytes: &[u8]) {
    let mut stream = TcpStream::connect(endpoint).unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    // This fails if the node closes the connection early.
    let _ = stream.write_all(bytes);
    assert!(
        closes(&stream),
        "{what}: the node does not close the connection"
    );
}

/// Whether the other side closes the connection before the read timeout.
fn closes(mut stream: &TcpStream) -> bool {
    let end = stream.read_to_end(&mut Vec::new());
    !end.is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
}

/// The first bytes of a client, which the tests truncate and corrupt.
fn valid_beginning(cluster: &TestCluster) -> Vec<u8> {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = listener.local_addr().unwrap().to_string();
    let client = cluster
        .client()
        .with_endpoints(vec![endpoint])
        .with_timeout(Duration::from_secs(4));
    let asking = thread::spawn(move || client.run(&["get", "a"]));
    let (mut stream, _) = listener.accept().unwrap();
    let mut bytes = vec![0; 4096];
    let length = stream.read(&mut bytes).unwrap();
    drop((stream, listener));
    let response = asking.join().unwrap().unwrap();
    assert_eq!(response.status, Some(6), "{response:?}");
    bytes.truncate(length);
    assert!(length > 8, "a handshake is longer than {length} bytes");
    bytes
}

/// The hostile inputs, each with a description.
fn invalid_inputs(valid: &[u8], random: &mut Rng) -> Vec<(String, Vec<u8>)> {
    let mut sent = vec![
        (
            "HTTP".to_owned(),
            b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n".to_vec(),
        ),
        (
            "a truncated frame".to_owned(),
            valid[..valid.len() / 2].to_vec(),
        ),
    ];
    for length in [u32::MAX.to_le_bytes(), [0xff, 0xff, 0xff, 0xf0]] {
        // Put the length at every possible position of a valid message.
        for at in 0..valid.len().min(16) - 4 {
            let mut bytes = valid.to_vec();
            bytes[at..at + 4].copy_from_slice(&length);
            sent.push((format!("a claim of {length:x?} at byte {at}"), bytes));
        }
    }
    let mut wrong = valid.to_vec();
    *wrong.last_mut().unwrap() ^= 1;
    sent.push(("a wrong checksum".to_owned(), wrong));
    for _ in 0..5 {
        let mut noise = vec![0; random.usize(1..=100_000)];
        random.fill(&mut noise);
        let length = noise.len();
        let after = [valid, &noise].concat();
        sent.push((
            format!("{length} bytes of garbage after a valid beginning"),
            after,
        ));
        sent.push((format!("{length} bytes of garbage"), noise));
    }
    sent
}

#[test]
fn invalid_input_closes_the_connection_and_takes_little_memory() {
    let mut cluster = started(3);
    let seed = xtask_testing::seed();
    let sent = invalid_inputs(&valid_beginning(&cluster), &mut Rng::with_seed(seed));
    let ids = cluster.ids();
    let before: Vec<_> = ids
        .iter()
        .map(|id| peak_memory_bytes(&mut cluster, *id))
        .collect();
    thread::scope(|scope| {
        for endpoint in cluster.endpoints() {
            for (what, bytes) in &sent {
                let endpoint = endpoint.clone();
                scope.spawn(move || send_and_wait_for_close(&endpoint, what, bytes));
            }
        }
    });
    cluster.assert_works("after invalid input");
    for (id, before) in ids.into_iter().zip(before) {
        let after = peak_memory_bytes(&mut cluster, id);
        println!(
            "n{id}: largest memory {before:?} bytes before, {after:?} after {} strangers",
            sent.len()
        );
        for ((before, after), growth) in before.into_iter().zip(after).zip(GROWTH_BYTES) {
            assert!(
                after - before < growth,
                "n{id} grew by {} bytes",
                after - before
            );
        }
    }
}

#[test]
#[ignore = "runs alone; use cargo xtask test"]
fn idle_connections_do_not_block_the_cluster() {
    let mut cluster = started(3);
    let endpoint = cluster.endpoint(cluster.leader());
    let idle: Vec<TcpStream> = (0..1000)
        .map(|_| TcpStream::connect(&endpoint).unwrap())
        .collect();
    cluster.assert_works("beside a thousand idle connections");

    // The nodes must reconnect although the idle connections are still open, because peers have
    // their own quota.
    let leader = cluster.leader();
    let follower = cluster.ids().into_iter().find(|id| *id != leader).unwrap();
    cluster.kill(follower);
    cluster.start(follower).unwrap();
    cluster.kill(6 - leader - follower);
    cluster.assert_works("with a follower that had to come back through the crowd");

    // The idle connections are closed after a time limit.
    for stream in &idle {
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        assert!(closes(stream), "an idle connection was kept");
    }
}
