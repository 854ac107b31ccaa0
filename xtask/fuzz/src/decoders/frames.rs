//! The handshake and the frames, at both ends of a connection. What arrives must not depend on how
//! the network has divided the bytes.

use std::sync::Arc;
use std::time::Duration;

use crc32c::crc32c;
use raft_net_tcp::advanced::{Connection, Event, PREAMBLE};
use raft_net_tcp::{Frame, HEADER_BYTES, Local, ProcessIdentity, Refusal, Role, Versions};

use super::FIXED_BYTES;
use crate::input::{numbered, split_number};
use crate::parser::Parser;

const NOW: Duration = Duration::ZERO;

/// An input is the size of a packet, and all that the other side sends.
pub(super) const FRAMES: Parser = Parser {
    name: "frames",
    check,
    seeds,
    fixed_bytes: FIXED_BYTES,
};

fn check(input: &[u8]) -> Option<()> {
    let (packet_bytes, stream) = split_number(input)?;
    let mut stream = stream.to_vec();
    repair_checksums(&mut stream);

    let mut frames = Vec::new();
    for end in [dialer, acceptor] {
        frames = receive(&mut end(), &stream, usize::MAX);
        assert_eq!(frames, receive(&mut end(), &stream, packet_bytes.max(1)));
    }
    frames.pop().map(drop)
}

/// Corrects the checksums of the frames in `stream`, up to its end.
fn repair_checksums(stream: &mut [u8]) -> Option<()> {
    let mut rest = stream.get_mut(PREAMBLE.len()..)?;
    loop {
        let header = rest.split_off_mut(..HEADER_BYTES)?;
        let length = u32::from_le_bytes(*header.first_chunk()?) as usize;
        let body = rest.split_off_mut(..length.min(rest.len()))?;

        header[16..20].copy_from_slice(&crc32c(body).to_le_bytes());
        let checksum = crc32c(&header[..20]);
        header[20..].copy_from_slice(&checksum.to_le_bytes());
    }
}

fn receive(connection: &mut Connection, stream: &[u8], packet_bytes: usize) -> Vec<Frame> {
    let mut frames = Vec::new();
    for packet in stream.chunks(packet_bytes) {
        connection.receive(packet, NOW);
        while let Some(event) = connection.next_event() {
            match event {
                Event::Hello(_) => connection.admit(&local(), |_| Ok(()), NOW),
                Event::Frame(frame) => frames.push(frame),
                Event::Closed(reason) => {
                    let text = reason.to_string();
                    assert!(!text.contains(char::is_control), "{text:?}");
                }
            }
        }
    }

    // The deadline depends on the hello.
    if let Some(deadline) = connection.deadline() {
        connection.handle_timeout(deadline);
    }
    connection.handle_end();
    frames
}

fn local() -> Local {
    Local::new(Versions::only(1), ProcessIdentity::default())
}

fn dialer() -> Connection {
    Connection::dial(Arc::default(), Role::Peer, &local(), Some(0), NOW)
}

fn acceptor() -> Connection {
    Connection::accept(Arc::default(), NOW)
}

fn seeds() -> Vec<Vec<u8>> {
    let mut connection = acceptor();
    connection.receive(&dialer().take_transmit(NOW).concat(), NOW);
    connection.admit(&local(), |_| Ok(()), NOW);
    connection
        .send(
            7,
            1,
            &"a body that is as long as the longest refusal".into(),
        )
        .unwrap();
    connection.refuse(Refusal::Silence);

    vec![numbered(9, &connection.take_transmit(NOW).concat())]
}
