//! Streams of bytes that are split anywhere, corrupt or arbitrary, on connections without sockets.

use proptest::prelude::*;
use raft_net_tcp::advanced::{Connection, Event};
use raft_net_tcp::{Body, CloseReason, Frame};

use crate::sans_io_connection::{
    START, acceptor, dialer, encode_frame, local, ms, open_pair, take_events, take_output,
};

/// Each range takes another path: empty, small enough to copy, larger than the read buffer, huge.
fn body_bytes() -> impl Strategy<Value = usize> {
    prop_oneof![4 => 0..600usize, 2 => 4000..20_000usize, 1 => 60_000..300_000usize]
}

fn frames() -> impl Strategy<Value = Vec<(u8, u64, usize)>> {
    prop::collection::vec(
        (0..=raft_net_tcp::KIND_MAX, any::<u64>(), body_bytes()),
        1..12,
    )
}

fn generate_body(seed: u64, bytes: usize) -> Vec<u8> {
    (0..bytes as u64)
        .map(|i| (seed.wrapping_mul(31).wrapping_add(i * 7) >> 3) as u8)
        .collect()
}

fn take_frames(connection: &mut Connection) -> Vec<Frame> {
    let frame = |event| match event {
        Event::Frame(frame) => frame,
        other => panic!("not a frame: {other:?}"),
    };
    take_events(connection).into_iter().map(frame).collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    /// The frames are the same however the stream is split. A body in several chunks equals the
    /// body in one.
    #[test]
    #[ignore = "slow; use cargo xtask test"]
    fn any_split_of_the_stream_gives_the_same_frames(
        frames in frames(),
        splits in prop::collection::vec(prop_oneof![1..40usize, 1..100_000usize], 1..40),
    ) {
        let (mut sender, mut receiver) = open_pair();
        for &(kind, id, bytes) in &frames {
            let whole = bytes::Bytes::from(generate_body(id, bytes));
            let a = whole.slice(..bytes / 3);
            let b = whole.slice(bytes / 3..);
            sender.send(kind, id, &Body::from([a, b])).unwrap();
        }
        let stream = take_output(&mut sender, START);
        let mut rest = &stream[..];
        for size in splits.iter().cycle() {
            let (now, later) = rest.split_at(rest.len().min(*size));
            receiver.receive(now, START);
            rest = later;
            if rest.is_empty() {
                break;
            }
        }
        let received = take_frames(&mut receiver);
        prop_assert_eq!(received.len(), frames.len());
        for (got, &(kind, id, bytes)) in received.iter().zip(&frames) {
            prop_assert_eq!((got.kind, got.request_id), (kind, id));
            prop_assert!(got.body == generate_body(id, bytes));
        }
    }

    /// After a partial write, sending continues where it stopped.
    #[test]
    #[ignore = "slow; use cargo xtask test"]
    fn partial_socket_writes_lose_no_bytes(frames in frames(), writes in prop::collection::vec(1..50_000usize, 1..20)) {
        let (mut sender, mut receiver) = open_pair();
        let mut writes = writes.iter().cycle();
        for &(kind, id, bytes) in &frames {
            sender.send(kind, id, &generate_body(id, bytes).into()).unwrap();
            partial_write(&mut sender, &mut receiver, *writes.next().unwrap());
        }
        while sender.transmit_bytes() > 0 {
            partial_write(&mut sender, &mut receiver, *writes.next().unwrap());
        }
        let received = take_frames(&mut receiver);
        prop_assert_eq!(received.len(), frames.len());
        for (got, &(_, id, bytes)) in received.iter().zip(&frames) {
            prop_assert!(got.body == generate_body(id, bytes));
        }
    }

    /// One flipped bit never yields a wrong frame. Either a checksum fails, or the receiver waits
    /// for more bytes and reports a truncated frame at the end of the stream.
    #[test]
    fn a_flipped_bit_never_yields_a_wrong_frame(
        frames in frames(),
        position in any::<prop::sample::Index>(),
        bit in 0..8u8,
    ) {
        let (mut sender, mut receiver) = open_pair();
        for &(kind, id, bytes) in &frames {
            sender.send(kind, id, &generate_body(id, bytes).into()).unwrap();
        }
        let mut stream = take_output(&mut sender, START);
        let position = position.index(stream.len());
        stream[position] ^= 1 << bit;
        receiver.receive(&stream, START);
        receiver.handle_end();
        let mut events = take_events(&mut receiver);
        let last = events.pop();
        let noticed = matches!(
            last,
            Some(Event::Closed(CloseReason::HeaderChecksum | CloseReason::BodyChecksum { .. }))
        );
        prop_assert!(noticed, "{last:?}");
        prop_assert!(events.len() < frames.len());
        for (event, &(kind, id, bytes)) in events.iter().zip(&frames) {
            let Event::Frame(frame) = event else { panic!("not a frame: {event:?}") };
            prop_assert_eq!((frame.kind, frame.request_id), (kind, id));
            prop_assert!(frame.body == generate_body(id, bytes));
        }
    }

    /// A flipped bit in the hello is always noticed.
    #[test]
    fn a_flipped_bit_in_the_hello_is_noticed(
        position in any::<prop::sample::Index>(),
        bit in 0..8u8,
    ) {
        let mut stream = take_output(&mut dialer(), START);
        let position = position.index(stream.len());
        stream[position] ^= 1 << bit;
        let mut connection = acceptor();
        connection.receive(&stream, START);
        connection.handle_end();
        prop_assert!(!matches!(connection.next_event(), Some(Event::Hello(_))));
    }

    /// Arbitrary bytes never cause a panic, in any state.
    #[test]
    fn decoding_random_bytes_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..5000), prefix in 0..3usize) {
        let (mut open_dialer, mut open_acceptor) = open_pair();
        open_dialer.receive(&bytes, START);
        open_acceptor.receive(&bytes, START);
        let hello = take_output(&mut dialer(), START);
        let start = [&[][..], &hello[..8], &hello[..]][prefix];
        for mut connection in [acceptor(), dialer(), open_dialer] {
            connection.receive(start, START);
            connection.receive(&bytes, START);
            connection.admit(&local(2), |_| Ok(()), START);
            connection.receive(&bytes, START);
            connection.handle_timeout(START + ms(100_000));
            connection.handle_end();
            while connection.next_event().is_some() {}
            prop_assert!(connection.close_reason().is_some());
        }
    }

    /// Valid frames of the protocol's own kinds, with arbitrary bodies, never cause a panic.
    #[test]
    fn arbitrary_control_frames_never_panic(
        kind in prop_oneof![Just(0xF0u8), Just(0xF1), 0xE0..=0xFFu8],
        body in prop::collection::vec(any::<u8>(), 0..200),
    ) {
        let stream = [&raft_net_tcp::advanced::PREAMBLE[..], &encode_frame(kind, &body)].concat();
        let (mut open, _) = open_pair();
        open.receive(&stream[8..], START);
        for mut connection in [acceptor(), dialer()] {
            connection.receive(&stream, START);
            connection.admit(&local(2), |_| Ok(()), START);
            while connection.next_event().is_some() {}
        }
    }
}

/// Every write takes a single byte.
#[test]
fn frame_arrives_intact_with_single_byte_writes() {
    let (mut sender, mut receiver) = open_pair();
    let chunks = [5000, 3, 0, 4097].map(|bytes| bytes::Bytes::from(vec![bytes as u8; bytes]));
    sender.send(1, 1, &Body::from(chunks)).unwrap();
    while sender.transmit_bytes() > 0 {
        partial_write(&mut sender, &mut receiver, 1);
    }
    let received = take_frames(&mut receiver);
    assert_eq!((received.len(), received[0].body.len()), (1, 9100));
}

fn partial_write(sender: &mut Connection, receiver: &mut Connection, bytes: usize) {
    let mut slices = [std::io::IoSlice::new(&[]); 8];
    let count = sender.transmit_slices(&mut slices);
    let front: Vec<u8> = slices
        .iter()
        .take(count)
        .flat_map(|slice| slice.iter().copied())
        .take(bytes)
        .collect();
    receiver.receive(&front, START);
    sender.handle_written(front.len(), START);
}
