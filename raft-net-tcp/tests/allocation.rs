//! Memory that connections and frames need.

use std::sync::Arc;
use std::time::Duration;

use allocation_counter::measure;
use bytes::{Bytes, BytesMut};
use raft_net_tcp::advanced::{Connection, Event, PREAMBLE};
use raft_net_tcp::{CloseReason, Local, NetworkConfig, ProcessIdentity, Role, Versions};

const NOW: Duration = Duration::ZERO;

fn local() -> Local {
    Local::new(Versions::only(1), ProcessIdentity::default())
}

fn frame_header(kind: u8, body_bytes: u32) -> Vec<u8> {
    let mut header = [&body_bytes.to_le_bytes()[..], &[kind, 0, 0, 0], &[0; 12]].concat();
    header.extend(crc32c::crc32c(&header).to_le_bytes());
    header
}

fn open_acceptor() -> Connection {
    let mut dialer = Connection::dial(Arc::default(), Role::Peer, &local(), None, NOW);
    let mut acceptor = Connection::accept(Arc::default(), NOW);
    acceptor.receive(&dialer.take_transmit(NOW).concat(), NOW);
    acceptor.admit(&local(), |_| Ok(()), NOW);
    while acceptor.next_event().is_some() {}
    acceptor
}

/// A length field of 0xFFFFFFFF makes the receiver allocate less than 64 KiB, before and after the
/// handshake.
#[test]
fn claimed_length_of_4_gib_is_rejected_without_allocation() {
    let before = [&PREAMBLE[..], &frame_header(0xF0, u32::MAX)].concat();
    let after = frame_header(1, u32::MAX);
    let spent = measure(|| {
        let mut connection = Connection::accept(Arc::default(), NOW);
        connection.receive(&before, NOW);
        assert!(matches!(
            connection.close_reason(),
            Some(CloseReason::FrameTooLarge {
                body_bytes: u32::MAX,
                ..
            })
        ));

        let mut connection = open_acceptor();
        connection.receive(&after, NOW);
        let reason = connection.close_reason().unwrap();
        assert_eq!(
            reason.to_string(),
            "a frame of kind 0x01 claims 4294967295 bytes, and at most 8388608 are allowed"
        );
    });
    assert!(spent.bytes_max < 64 * 1024, "{spent:?}");
}

/// For a length within the limit, the receiver allocates according to what has arrived.
#[test]
fn body_buffer_grows_only_as_data_arrives() {
    let claimed = frame_header(1, 8 << 20);
    let spent = measure(|| {
        let mut connection = open_acceptor();
        connection.receive(&claimed, NOW);
        connection.receive(&[0; 1000], NOW);
    });
    assert!(spent.bytes_max < 100 * 1024, "{spent:?}");

    let spent = measure(|| {
        let mut connection = open_acceptor();
        connection.receive(&claimed, NOW);
        for _ in 0..1024 {
            connection.receive(&[0; 1024], NOW);
        }
    });
    // While the buffer grows, the old and the new allocation exist together.
    assert!(spent.bytes_max < (3 << 20) + 200 * 1024, "{spent:?}");
}

/// 10 000 idle connections need less than 100 MiB.
#[test]
fn idle_connection_needs_less_than_10_kib() {
    let spent = measure(|| {
        let connection = open_acceptor();
        std::mem::forget(connection);
    });
    assert!(spent.bytes_current < 10 * 1024, "{spent:?}");
}

/// Small frames share the buffer they were read into, so there are far fewer allocations than
/// frames.
#[test]
fn small_frames_are_not_copied_one_by_one() {
    let mut dialer = Connection::dial(
        Arc::new(NetworkConfig::default()),
        Role::Peer,
        &local(),
        None,
        NOW,
    );
    let mut acceptor = Connection::accept(Arc::default(), NOW);
    acceptor.receive(&dialer.take_transmit(NOW).concat(), NOW);
    acceptor.admit(&local(), |_| Ok(()), NOW);
    dialer.receive(&acceptor.take_transmit(NOW).concat(), NOW);
    let body = Bytes::from(vec![1; 300]).into();
    let mut stream = BytesMut::new();
    for id in 0..10_000 {
        dialer.send(1, id, &body).unwrap();
    }
    stream.extend(dialer.take_transmit(NOW));
    while acceptor.next_event().is_some() {}

    let spent = measure(|| {
        let mut frames = 0;
        for chunk in stream.chunks(48 * 1024) {
            acceptor.receive(chunk, NOW);
            while let Some(event) = acceptor.next_event() {
                frames += usize::from(matches!(event, Event::Frame(_)));
            }
        }
        assert_eq!(frames, 10_000);
    });
    assert!(spent.count_total < 1000, "{spent:?}");
}
