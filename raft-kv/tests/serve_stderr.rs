//! A node whose log output is not read: the terminal is paused with Ctrl-S, or the reader of a pipe
//! hangs.

use std::io::{BufRead, BufReader, PipeWriter, Write};
use std::net::{TcpListener, TcpStream};

use xtask_process::Signal;
use xtask_testing::free_ports::port;
use xtask_testing::full_pipe::full_pipe;

use crate::binary_harness::{Node, command, single_node_arguments};
use crate::node_harness::client_of;

fn start(arguments: &[String], stderr: PipeWriter) -> Node {
    let mut command = command();
    command.args(arguments).env("RUST_LOG", "debug");
    Node::spawn(command.stderr(stderr))
}

/// Waits until the node has acknowledged a write.
fn write(port: u16) {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let client = client_of(&format!("127.0.0.1:{port}"));
        client.put("a", "1").await.unwrap();
    });
}

#[test]
fn a_node_works_and_stops_when_its_log_output_is_not_read() {
    let home = tempfile::tempdir().unwrap();
    for reader_is_there in [true, false] {
        let port = port();
        let (reader, stderr) = full_pipe();
        let reader = reader_is_there.then_some(reader);
        let name = format!("reader-{reader_is_there}");
        let node = start(
            &single_node_arguments(&home.path().join(name), port),
            stderr,
        );
        write(port);
        node.signal(Signal::TERM);
        assert_eq!(node.wait_for_exit(), Some(0));
        drop(reader);
    }
}

/// The HTTP/2 library warns of each frame that it does not expect.
#[cfg(feature = "etcd")]
#[test]
fn unexpected_http2_frames_do_not_flood_the_log_output() {
    use std::io::Read;

    let home = tempfile::tempdir().unwrap();
    let port = port();
    let node = crate::binary_harness::start(&single_node_arguments(&home.path().join("n1"), port));
    write(port);
    // A ping has 8 bytes of data. The flag says whether it is a response.
    let ping = |flag| [&[0, 0, 8, 6, flag, 0, 0, 0, 0][..], b"whatever"].concat();
    let mut frames = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0".to_vec();
    frames.extend(ping(1).repeat(1000));
    frames.extend(ping(0));
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.write_all(&frames).unwrap();
    let mut response = Vec::new();
    while !response.ends_with(&ping(1)) {
        let mut byte = [0];
        stream.read_exact(&mut byte).unwrap();
        response.extend(byte);
    }
    node.signal(Signal::TERM);
    let lines = node.remaining_log_lines().len();
    assert!(lines < 50, "{lines} lines");
}

#[test]
fn a_node_exits_with_its_error_when_its_log_output_is_not_read() {
    let home = tempfile::tempdir().unwrap();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port();
    let (_reader, stderr) = full_pipe();
    let node = start(
        &single_node_arguments(&home.path().join("n1"), port),
        stderr,
    );
    assert_eq!(node.wait_for_exit(), Some(1));
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn dropped_log_lines_are_counted_and_the_last_ones_are_kept() {
    let home = tempfile::tempdir().unwrap();
    let port = port();
    let (reader, stderr) = full_pipe();
    let node = start(
        &single_node_arguments(&home.path().join("n1"), port),
        stderr,
    );
    write(port);
    // Each of these connections causes a log line.
    for _ in 0..5000 {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
        let _ = stream.write_all(&[b'?'; 64]);
    }
    let mut lines = BufReader::new(reader).lines().map(Result::unwrap);
    let drop_notice = lines
        .find(|line| line.contains("log lines were dropped"))
        .unwrap();
    assert!(
        drop_notice.contains("dropped=") && drop_notice.contains("ERROR"),
        "{drop_notice}"
    );
    node.signal(Signal::TERM);
    let last = lines.last().unwrap();
    assert!(last.ends_with("stopped"), "{last}");
    assert_eq!(node.wait_for_exit(), Some(0));
}
