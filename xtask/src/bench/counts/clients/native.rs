//! A client of our own protocol.
//!
//! The bytes are specified in `raft-net-tcp/src/frame_format.rs`,
//! `raft-kv/node/protocol/src/wire_format.rs` and `raft-kv/store/api/src/wire_format.rs`.

use std::ops::Range;

use anyhow::{Context, Result, ensure};
use crc32c::crc32c;

use super::{Client, Connection, KEYS, Nodes, Operation, PAGE_KEYS, Request, varint, with_length};

const PREAMBLE: &[u8] = b"rafttcp\x01";

// Kinds of frames.
const REQUEST: u8 = 16;
const RESPONSE: u8 = 17;
const HELLO: u8 = 0xf0;

// How requests start.
const COMMAND: &[u8] = &[1, 0, 1, 1, 1, 0];
const CONFIRM_LEADERSHIP: &[u8] = &[1, 1, 1, 0, 0, 0];
const READ: &[u8] = &[1, 2, 1, 0];
const WATCH: &[u8] = &[1, 2, 1, 2];
const UNWATCH: &[u8] = &[1, 2, 1, 3];

// How responses start, without their version and header.
const WAS_PUT: &[u8] = &[0, 3];
const REGISTERED: &[u8] = &[1, 0, 0, 0];
const CONFIRMED: &[u8] = &[1, 0, 1];
const WAS_READ: &[u8] = &[1, 0, 6, 0];
const CHANGES: &[u8] = &[1, 0, 6, 2, 0];
const WATCH_ENDED: &[u8] = &[1, 0, 6, 2, 2];
const WATCH_STARTED: &[u8] = &[1, 0, 6, 2, 3];

pub(crate) struct NativeClient {
    connection: Connection,
    last_id: u64,
    /// The encoded session id. Empty until the first write.
    session: Vec<u8>,
}

impl NativeClient {
    pub(crate) fn connect(nodes: &Nodes, address: &str) -> Result<NativeClient> {
        let mut connection = Connection::open(address)?;
        connection.send(&[PREAMBLE, &frame(HELLO, 0, &hello())].concat())?;
        connection.receive(nodes, PREAMBLE.len())?;

        Ok(NativeClient {
            connection,
            last_id: 0,
            session: Vec::new(),
        })
    }

    /// Whether the node is the leader. This works with every state machine.
    pub(crate) fn is_at_leader(&mut self, nodes: &Nodes) -> Result<bool> {
        self.send([CONFIRM_LEADERSHIP.to_vec()])?;
        Ok(self.receive(nodes)? == CONFIRMED)
    }

    /// Starts watches of keys that never change.
    pub(crate) fn watch_idle_keys(&mut self, nodes: &Nodes, count: u64) -> Result<()> {
        self.send((0..count).map(|number| watch(format!("idle/{number:08}").as_bytes(), 0)))?;
        (0..count).try_for_each(|_| self.expect(nodes, WATCH_STARTED).map(drop))
    }

    /// Receives a response that must start with these bytes, and returns its length.
    fn expect(&mut self, nodes: &Nodes, start: &[u8]) -> Result<usize> {
        let response = self.receive(nodes)?;
        ensure!(
            response.starts_with(start),
            "a request has failed: {}",
            response.escape_ascii()
        );
        Ok(response.len())
    }

    /// Receives the event of the last watch, and ends the watch. Returns the length of the event.
    fn finish_watch(&mut self, nodes: &Nodes) -> Result<usize> {
        self.expect(nodes, WATCH_STARTED)?;
        let bytes = self.expect(nodes, CHANGES)?;

        self.send([[UNWATCH, &varint(self.last_id)].concat()])?;
        self.expect(nodes, WATCH_ENDED)?;
        Ok(bytes)
    }

    fn open_session(&mut self, nodes: &Nodes) -> Result<()> {
        // No numbers, no user and no operation.
        self.send([[COMMAND, &[0; 5]].concat()])?;

        let response = self.receive(nodes)?;
        let session = response.strip_prefix(REGISTERED);
        self.session = session.context("the node has refused a session")?.to_vec();
        Ok(())
    }

    fn send(&mut self, requests: impl IntoIterator<Item = Vec<u8>>) -> Result<()> {
        let mut frames = Vec::new();
        for request in requests {
            self.last_id += 1;
            frames.extend(frame(REQUEST, self.last_id, &request));
        }
        self.connection.send(&frames)
    }

    /// The next response to a request, without its version and header.
    fn receive(&mut self, nodes: &Nodes) -> Result<Vec<u8>> {
        loop {
            let length = u32::from_le_bytes(self.connection.receive_array(nodes)?);
            let [kind, _, _, _] = self.connection.receive_array(nodes)?;
            let id = u64::from_le_bytes(self.connection.receive_array(nodes)?);
            let _checksums = self.connection.receive(nodes, 8)?;
            let body = self.connection.receive(nodes, length as usize)?;

            if kind == RESPONSE && id != 0 {
                return without_header(&body).context("a response is too short");
            }
        }
    }

    fn encode(&self, request: &Request, sequence: u64, first_outstanding: u64) -> Vec<u8> {
        let range = |from, to| [&[2][..], &with_length(from), &[1], &with_length(to)].concat();

        match request {
            Request::Get { key } => read(&one_key(key), 0, 0),
            Request::Range { from, to } => read(&range(from, to), 0, 0),
            // The first key has the revision 2.
            Request::Page { from, to } => read(&range(from, to), PAGE_KEYS, KEYS),
            Request::Watch { key } => watch(key, 1),
            Request::Put { key, value } => [
                COMMAND,
                &self.session,
                &varint(sequence),
                &varint(first_outstanding),
                // No user, and an operation: put.
                &[0, 1, 0],
                &with_length(key),
                &with_length(value),
                // No lease, options or conditions.
                &[0; 5],
            ]
            .concat(),
        }
    }
}

impl Client for NativeClient {
    fn batch(&mut self, nodes: &Nodes, operation: Operation, numbers: Range<u64>) -> Result<()> {
        if operation.is_write() && self.session.is_empty() {
            self.open_session(nodes)?;
        }

        let encode =
            |number| self.encode(&operation.request(number), number + 1, numbers.start + 1);
        let requests: Vec<_> = numbers.clone().map(encode).collect();
        self.send(requests)?;

        for _ in numbers {
            let bytes = match operation {
                Operation::Watch => self.finish_watch(nodes)?,
                _ if operation.is_write() => self.expect(nodes, WAS_PUT)?,
                _ => self.expect(nodes, WAS_READ)?,
            };
            operation.check_reply(bytes)?;
        }
        Ok(())
    }
}

fn one_key(key: &[u8]) -> Vec<u8> {
    [&[0][..], &with_length(key)].concat()
}

/// A query without other options, which is linearizable at any node.
fn read(keys: &[u8], limit: u64, revision: u64) -> Vec<u8> {
    [
        READ,
        keys,
        &varint(limit),
        &[0; 8],
        &varint(revision),
        &[3, 0],
    ]
    .concat()
}

fn watch(key: &[u8], from: u64) -> Vec<u8> {
    [WATCH, &one_key(key), &varint(from), &[0]].concat()
}

fn hello() -> Vec<u8> {
    let body_bytes_max: u32 = 8 << 20;
    let silence_millis: u32 = 60_000;

    // A client that speaks the versions 1 to 3, and knows no cluster and no node.
    let mut hello = vec![1, 0, 3, 0, 3];
    hello.resize(56, 0);
    hello.extend(body_bytes_max.to_le_bytes());
    hello.extend(silence_millis.to_le_bytes());
    hello.extend([0; 4]);
    hello
}

fn frame(kind: u8, id: u64, body: &[u8]) -> Vec<u8> {
    let mut frame = (body.len() as u32).to_le_bytes().to_vec();
    frame.extend([kind, 0, 0, 0]);
    frame.extend(id.to_le_bytes());
    frame.extend(crc32c(body).to_le_bytes());
    frame.extend(crc32c(&frame).to_le_bytes());
    frame.extend(body);
    frame
}

fn without_header(response: &[u8]) -> Option<Vec<u8>> {
    let ([_version, kind], rest) = response.split_first_chunk()?;
    let (_cluster, rest) = rest.split_first_chunk::<16>()?;

    // Four varints follow. Each ends with a byte below 0x80.
    let content = rest.splitn(5, |&byte| byte < 0x80).nth(4)?;
    Some([&[*kind], content].concat())
}
