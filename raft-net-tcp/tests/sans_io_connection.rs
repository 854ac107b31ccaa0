//! The state machine of a connection, without sockets: bytes and time in, events and bytes out.

use std::sync::Arc;
use std::time::Duration;

use raft_net_tcp::advanced::{Connection, Event};
use raft_net_tcp::{
    AdmitAll, BadHello, CloseReason, Hello, Local, NetworkConfig, OtherProtocol, Policy,
    ProcessIdentity, Refusal, Role, SendError, Versions,
};
use xtask_testing::hex;

pub(crate) const START: Duration = Duration::from_secs(100);

pub(crate) fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

pub(crate) fn local(node: u64) -> Local {
    let cluster = std::array::from_fn(|i| i as u8);
    let identity = ProcessIdentity {
        cluster,
        node,
        incarnation: 0xA0 + node,
        boot: 7,
    };
    Local {
        versions: Versions { min: 1, max: 3 },
        identity,
        application: "addr".into(),
    }
}

/// The settings of these tests. The golden bytes contain some of them.
fn config() -> NetworkConfig {
    let mut config = NetworkConfig::default();
    config.peer.silence_timeout = ms(500);
    config.peer.ping_interval = ms(150);
    config.peer.stall_timeout = ms(5000);
    config
}

pub(crate) fn dialer() -> Connection {
    Connection::dial(Arc::new(config()), Role::Peer, &local(1), Some(2), START)
}

pub(crate) fn acceptor() -> Connection {
    Connection::accept(Arc::new(config()), START)
}

pub(crate) fn take_output(connection: &mut Connection, now: Duration) -> Vec<u8> {
    connection.take_transmit(now).concat()
}

pub(crate) fn take_events(connection: &mut Connection) -> Vec<Event> {
    std::iter::from_fn(|| connection.next_event()).collect()
}

fn expect_close_reason(connection: &mut Connection) -> CloseReason {
    match take_events(connection).pop() {
        Some(Event::Closed(reason)) => reason,
        other => panic!("not closed: {other:?}"),
    }
}

/// Sends everything that waits in `from` to `to`.
fn transfer_bytes(from: &mut Connection, to: &mut Connection) {
    to.receive(&take_output(from, START), START);
}

/// A dialer and an acceptor with these settings after the handshake. No event is taken.
fn handshake(
    config: NetworkConfig,
    local: &Local,
    policy: impl FnOnce(&Hello) -> Result<(), Refusal>,
) -> (Connection, Connection) {
    let mut dialer = dialer();
    let mut acceptor = Connection::accept(Arc::new(config), START);
    transfer_bytes(&mut dialer, &mut acceptor);
    acceptor.admit(local, policy, START);
    transfer_bytes(&mut acceptor, &mut dialer);
    (dialer, acceptor)
}

/// Two open connections. All events are already taken.
pub(crate) fn open_pair() -> (Connection, Connection) {
    let (mut dialer, mut acceptor) = handshake(config(), &local(2), |hello| AdmitAll.admit(hello));
    for side in [&mut dialer, &mut acceptor] {
        assert!(matches!(side.next_event(), Some(Event::Hello(_))));
        assert_eq!(side.version(), Some(3));
    }
    (dialer, acceptor)
}

/// An acceptor that has received the preamble and this frame.
fn acceptor_after(frame: &[u8]) -> Connection {
    let mut connection = acceptor();
    connection.receive(
        &[&raft_net_tcp::advanced::PREAMBLE[..], frame].concat(),
        START,
    );
    connection
}

/// The bytes of the handshake and the first frames, as in `frame_format.rs`. An independent
/// implementation computed them. If this test fails, the protocol changed.
#[test]
fn handshake_and_frames_match_golden_bytes() {
    let mut dialer = dialer();
    let mut acceptor = acceptor();
    let hello = take_output(&mut dialer, START);
    assert_eq!(
        hex(&hello),
        concat!(
            "7261667474637001",
            "48000000f00000000000000000000000268d58e43c44d3df",
            "0100030001010400000102030405060708090a0b0c0d0e0f",
            "0100000000000000a10000000000000007000000000000000200000000000000",
            "00008000f40100000000000061646472",
        )
    );
    acceptor.receive(&hello, START);
    acceptor.admit(
        &Local {
            versions: Versions { min: 4, max: 5 },
            ..local(2)
        },
        |hello| AdmitAll.admit(hello),
        START,
    );
    assert_eq!(
        hex(&take_output(&mut acceptor, START)),
        "726166747463700106000000f10000000000000000000000cbdf109e81eab632010004000500"
    );

    let (mut dialer, _) = open_pair();
    dialer
        .send(7, 0x0102_0304_0506_0708, &"a body".into())
        .unwrap();
    assert_eq!(
        hex(&take_output(&mut dialer, START)),
        "06000000070000000807060504030201356d1a46824d6c016120626f6479"
    );
    dialer.handle_timeout(START + ms(150));
    assert_eq!(
        hex(&take_output(&mut dialer, START)),
        "00000000f2000000000000000000000000000000f6a5f28e"
    );
}

#[test]
fn handshake_exchanges_the_identities_of_both_sides() {
    let mut dialer = dialer();
    let mut acceptor = acceptor();
    transfer_bytes(&mut dialer, &mut acceptor);
    let Some(Event::Hello(hello)) = acceptor.next_event() else {
        panic!("no hello")
    };
    assert_eq!(hello.identity, local(1).identity);
    assert_eq!(
        (hello.role, hello.expected_node, &hello.application[..]),
        (Role::Peer, Some(2), &b"addr"[..])
    );

    acceptor.admit(&local(2), |_| Ok(()), START);
    transfer_bytes(&mut acceptor, &mut dialer);
    let Some(Event::Hello(hello)) = dialer.next_event() else {
        panic!("no hello")
    };
    assert_eq!(hello.identity, local(2).identity);
}

#[test]
fn version_mismatch_is_reported_to_both_sides() {
    let ours = Versions { min: 4, max: 9 };
    let newer = Local {
        versions: ours,
        ..local(2)
    };
    let (mut dialer, mut acceptor) = handshake(config(), &newer, |_| Ok(()));
    assert_eq!(
        expect_close_reason(&mut acceptor),
        CloseReason::Refused(Refusal::Version { ours })
    );
    let reason = expect_close_reason(&mut dialer);
    assert_eq!(reason, CloseReason::Remote(Refusal::Version { ours }));
    assert_eq!(
        reason.to_string(),
        "closed by the other side: no common protocol version: the side that refuses speaks 4 to 9; upgrade the older side"
    );
}

/// Another node responds at a reused address. Whichever side notices tells the other.
#[test]
fn the_wrong_node_is_refused_by_either_side() {
    let wrong = Refusal::WrongNode {
        expected: 2,
        actual: 3,
    };
    let policy = |_: &Hello| panic!("the policy is asked after the built-in checks");
    let (mut one, mut three) = handshake(config(), &local(3), policy);
    assert_eq!(
        expect_close_reason(&mut three),
        CloseReason::Refused(wrong.clone())
    );
    assert_eq!(
        expect_close_reason(&mut one),
        CloseReason::Remote(wrong.clone())
    );

    // The acceptor responds although it is the wrong node, because it was not told which one is
    // expected.
    let mut blind = dialer();
    let mut three = acceptor();
    let mut anyone = Connection::dial(Arc::default(), Role::Peer, &local(1), None, START);
    transfer_bytes(&mut anyone, &mut three);
    three.admit(&local(3), |_| Ok(()), START);
    transfer_bytes(&mut three, &mut blind);
    assert_eq!(
        expect_close_reason(&mut blind),
        CloseReason::Refused(wrong.clone())
    );
    let close_bytes = take_output(&mut blind, START);
    // The acceptor's hello comes first. Skip it.
    three.receive(&close_bytes[8 + 24 + 72..], START);
    assert_eq!(expect_close_reason(&mut three), CloseReason::Remote(wrong));
}

#[test]
fn policy_refusal_is_sent_to_the_dialer() {
    let (mut dialer, _) = handshake(config(), &local(2), |hello| {
        let seen = hello.identity.boot + 1;
        Err(Refusal::StaleBoot { seen })
    });
    assert_eq!(
        expect_close_reason(&mut dialer),
        CloseReason::Remote(Refusal::StaleBoot { seen: 8 })
    );
}

#[test]
fn close_reason_names_the_foreign_protocol() {
    let cases: [(&[u8], OtherProtocol); 6] = [
        (b"GET / HTTP/1.1\r\nHost: a\r\n\r\n", OtherProtocol::Http),
        (b"HTTP/1.1 400 Bad Request\r\n", OtherProtocol::Http),
        (
            b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",
            OtherProtocol::Tls,
        ),
        (b"SSH-2.0-OpenSSH_9.9\r\n", OtherProtocol::Ssh),
        (
            b"rafttcp\x02and more",
            OtherProtocol::OtherFraming { version: 2 },
        ),
        (b"\xff\xff\xff\xff\xff\xff\xff\xff", OtherProtocol::Unknown),
    ];
    for (bytes, protocol) in cases {
        let mut connection = acceptor();
        connection.receive(bytes, START);
        assert_eq!(
            expect_close_reason(&mut connection),
            CloseReason::WrongProtocol(protocol)
        );
        assert!(
            take_output(&mut connection, START).is_empty(),
            "nothing is said to who does not speak this"
        );
    }
}

#[test]
fn connection_closes_if_the_first_frame_is_not_a_hello() {
    let (mut sender, _) = open_pair();
    sender.send(5, 1, &"early".into()).unwrap();
    let mut connection = acceptor_after(&take_output(&mut sender, START));
    assert_eq!(
        expect_close_reason(&mut connection),
        CloseReason::NoHello { kind: 5 }
    );
}

#[test]
fn unfinished_handshake_times_out() {
    let mut connection = acceptor();
    connection.receive(b"raft", START + ms(9_999));
    assert_eq!(connection.deadline(), Some(START + ms(10_000)));
    connection.handle_timeout(START + ms(9_999));
    assert!(connection.close_reason().is_none());
    connection.handle_timeout(START + ms(10_000));
    assert_eq!(
        expect_close_reason(&mut connection),
        CloseReason::HandshakeTimeout { after: ms(10_000) }
    );
}

/// If the other side disappears, the silence timeout closes the connection.
#[test]
fn pings_keep_an_idle_connection_open_and_silence_closes_it() {
    let (mut dialer, mut acceptor) = open_pair();
    let mut now = START;
    // On an idle connection that works, pings keep both sides open.
    while now < START + ms(10_000) {
        now = dialer.deadline().unwrap().min(acceptor.deadline().unwrap());
        dialer.handle_timeout(now);
        acceptor.handle_timeout(now);
        acceptor.receive(&take_output(&mut dialer, now), now);
        dialer.receive(&take_output(&mut acceptor, now), now);
    }
    assert!(take_events(&mut dialer).is_empty() && take_events(&mut acceptor).is_empty());

    // Nothing arrives any more. Both sides notice within the timeout.
    let stopped = now;
    while acceptor.close_reason().is_none() {
        now = acceptor.deadline().unwrap();
        acceptor.handle_timeout(now);
        take_output(&mut acceptor, now);
    }
    assert_eq!(
        expect_close_reason(&mut acceptor),
        CloseReason::Silence { after: ms(500) }
    );
    assert!(now <= stopped + ms(500));
}

/// A driver checks its timer only when it has nothing to read. That may never happen to a receiver
/// that is slower than its sender.
#[test]
fn a_receiver_that_is_too_busy_for_its_timer_still_sends_pings() {
    let (mut sender, mut receiver) = open_pair();
    for now in (0..100).map(|step| START + ms(step * 100)) {
        sender.send(1, 1, &"stream".into()).unwrap();
        receiver.receive(&take_output(&mut sender, now), now);

        for chunk in receiver.take_transmit(now) {
            sender.receive(&chunk, now);
        }
        sender.handle_timeout(now);
        assert_eq!(sender.close_reason(), None, "after {:?}", now - START);
    }
}

/// The side with the longer timeout sends pings often enough for the other side. But there is a
/// limit, because otherwise many clients together could keep a node busy.
#[test]
fn ping_interval_adapts_to_the_remote_timeout_down_to_a_minimum() {
    for (silence_timeout, ping_interval, next_ping) in [(90, 40, 30), (2, 1, 15)] {
        let mut short_timeouts = config();
        short_timeouts.peer.silence_timeout = ms(silence_timeout);
        short_timeouts.peer.ping_interval = ms(ping_interval);
        let (dialer, _) = handshake(short_timeouts, &local(2), |_| Ok(()));
        assert_eq!(dialer.deadline(), Some(START + ms(next_ping)));
    }
}

/// A ping costs the sender nothing, and no quota of the caller counts it.
#[test]
fn a_client_that_sends_a_flood_of_pings_is_closed() {
    let ping = encode_frame(0xF2, &[]);
    let open = |role| {
        let mut dialer = Connection::dial(Arc::default(), role, &local(1), None, START);
        let mut acceptor = acceptor();
        transfer_bytes(&mut dialer, &mut acceptor);
        acceptor.admit(&local(2), |_| Ok(()), START);
        acceptor
    };
    for (per_second, is_allowed) in [(9, true), (20, false)] {
        let mut client = open(Role::Client);
        for second in 0..600 {
            client.receive(&ping.repeat(per_second), START + ms(second * 1000));
        }
        let reason = (!is_allowed).then_some(&CloseReason::TooManyPings);
        assert_eq!(client.close_reason(), reason);
    }
    // Pings arrive together if this side could not read for long.
    let mut client = open(Role::Client);
    client.receive(&ping.repeat(600), START);
    assert_eq!(client.close_reason(), None);
    client.receive(&ping, START);
    assert_eq!(client.close_reason(), Some(&CloseReason::TooManyPings));
    // Nodes may have short timeouts, and they trust each other.
    let mut peer = open(Role::Peer);
    peer.receive(&ping.repeat(10_000), START);
    assert_eq!(peer.close_reason(), None);
}

#[test]
fn silence_does_not_count_while_this_side_does_not_read() {
    let (mut connection, _other) = open_pair();
    connection.set_reading(false, START);
    connection.handle_timeout(START + ms(5000));
    assert!(connection.close_reason().is_none());
    take_output(&mut connection, START + ms(5000));
    connection.set_reading(true, START + ms(5000));
    connection.handle_timeout(START + ms(5499));
    assert!(connection.close_reason().is_none());
    connection.handle_timeout(START + ms(5500));
    assert_eq!(
        expect_close_reason(&mut connection),
        CloseReason::Silence { after: ms(500) }
    );
}

#[test]
fn a_connection_that_never_reads_is_closed() {
    let (mut connection, _other) = open_pair();
    connection.send(1, 1, &"stuck".into()).unwrap();
    for now in (0..).map(|tick| START + ms(tick * 100)) {
        connection.set_reading(false, now);
        connection.handle_timeout(now);
        if connection.close_reason().is_some() {
            assert_eq!(now, START + ms(5000));
            break;
        }
    }
    assert_eq!(
        expect_close_reason(&mut connection),
        CloseReason::Stalled { after: ms(5000) }
    );
}

#[test]
fn end_of_file_within_a_frame_is_reported_as_truncated() {
    let (mut sender, _) = open_pair();
    sender.send(1, 1, &vec![7; 1000].into()).unwrap();
    let bytes = take_output(&mut sender, START);
    for (have, need) in [(10, 24), (24, 1024), (1023, 1024)] {
        let (_, mut receiver) = open_pair();
        receiver.receive(&bytes[..have as usize], START);
        receiver.handle_end();
        assert_eq!(
            expect_close_reason(&mut receiver),
            CloseReason::Truncated { have, need }
        );
    }
    let (_, mut receiver) = open_pair();
    receiver.receive(&bytes, START);
    receiver.handle_end();
    assert_eq!(expect_close_reason(&mut receiver), CloseReason::Ended);
}

#[test]
fn close_reason_arrives_after_the_queued_frames() {
    let (mut dialer, mut acceptor) = open_pair();
    dialer.send(1, 1, &"before".into()).unwrap();
    dialer.close();
    assert_eq!(dialer.send(1, 2, &"after".into()), Err(SendError::Closed));
    transfer_bytes(&mut dialer, &mut acceptor);
    let events = take_events(&mut acceptor);
    assert!(
        matches!(
            &events[..],
            [
                Event::Frame(_),
                Event::Closed(CloseReason::Remote(Refusal::Finished))
            ]
        ),
        "{events:?}"
    );
    assert_eq!(acceptor.deadline(), None);
}

/// Each side knows the other's frame limit and never sends a larger frame.
#[test]
fn sender_obeys_the_lower_frame_limit_of_both_sides() {
    let mut small = config();
    small.peer.frame_bytes_max = 100;
    let (mut dialer, _) = handshake(small, &local(2), |_| Ok(()));
    assert_eq!(dialer.send_bytes_max(), Some(100));
    assert_eq!(
        dialer.send(1, 1, &vec![0; 101].into()),
        Err(SendError::TooLarge {
            body_bytes: 101,
            max: 100
        })
    );
    assert_eq!(
        dialer.send(0xF0, 1, &"".into()),
        Err(SendError::ReservedKind { kind: 0xF0 })
    );
}

/// The receiver enforces its limit even if the sender ignores it.
#[test]
fn oversized_frame_is_rejected_before_the_body_arrives() {
    let (mut sender, _) = open_pair();
    sender.send(1, 1, &vec![0; 3000].into()).unwrap();
    let mut small = config();
    small.peer.frame_bytes_max = 100;
    let (_, mut receiver) = handshake(small, &local(2), |_| Ok(()));
    receiver.receive(&take_output(&mut sender, START)[..24], START);
    assert_eq!(
        expect_close_reason(&mut receiver),
        CloseReason::FrameTooLarge {
            kind: 1,
            body_bytes: 3000,
            max: 100
        }
    );
    let told = take_output(&mut receiver, START);
    assert!(
        told.ends_with(&[9, 0, 100, 0, 0, 0]),
        "the sender is told the limit"
    );
}

/// A frame with valid checksums, built from the description in the document instead of the crate's
/// code.
pub(crate) fn encode_frame(kind: u8, body: &[u8]) -> Vec<u8> {
    let mut frame = [
        &(body.len() as u32).to_le_bytes()[..],
        &[kind, 0, 0, 0],
        &[0; 8],
    ]
    .concat();
    frame.extend(crc32c::crc32c(body).to_le_bytes());
    frame.extend(crc32c::crc32c(&frame).to_le_bytes());
    frame.extend(body);
    frame
}

/// Each malformed hello gives a typed error, and the other side is told the reason.
#[test]
fn malformed_hello_closes_the_connection_with_a_typed_error() {
    let hello = take_output(&mut dialer(), START)[8 + 24..].to_vec();
    let with = |offset: usize, bytes: &[u8]| {
        let mut hello = hello.clone();
        hello[offset..offset + bytes.len()].copy_from_slice(bytes);
        hello
    };
    let mut bad = vec![
        (
            with(0, &[9, 0, 8, 0]),
            BadHello::Versions(Versions { min: 9, max: 8 }),
        ),
        (with(4, &[77]), BadHello::Role { code: 77 }),
        (
            with(6, &[5, 0]),
            BadHello::Application {
                application_bytes: 5,
            },
        ),
        (
            with(6, &[0xFF, 0xFF]),
            BadHello::Application {
                application_bytes: 0xFFFF,
            },
        ),
    ];
    bad.extend((0..68).map(|len| (hello[..len].to_vec(), BadHello::Short { body_bytes: len })));
    for (body, reason) in bad {
        let mut connection = acceptor_after(&encode_frame(0xF0, &body));
        assert_eq!(
            expect_close_reason(&mut connection),
            CloseReason::BadHello(reason)
        );
        assert_eq!(
            take_output(&mut connection, START)[8..],
            encode_frame(0xF1, &[6, 0])
        );
    }

    let longer = [&hello[..], b"from a later version"].concat();
    let mut connection = acceptor_after(&encode_frame(0xF0, &longer));
    assert!(
        matches!(connection.next_event(), Some(Event::Hello(_))),
        "what is appended later is ignored"
    );
}

/// Frames that are only valid during the handshake, or in a later version.
#[test]
fn unexpected_control_frames_close_the_connection() {
    for kind in [0xF0, 0xF3, 0xFF] {
        let (mut connection, _) = open_pair();
        connection.receive(&encode_frame(kind, &[]), START);
        assert_eq!(
            expect_close_reason(&mut connection),
            CloseReason::UnexpectedKind { kind }
        );
    }
    let (mut connection, _) = open_pair();
    connection.receive(&encode_frame(0xF1, &[0x34, 0x12, 1, 2, 3]), START);
    assert_eq!(
        expect_close_reason(&mut connection),
        CloseReason::Remote(Refusal::Unknown { code: 0x1234 })
    );
}
