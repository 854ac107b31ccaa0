//! A client of etcd's API, with as little of gRPC and HTTP/2 (RFC 9113) as the loads need.
//!
//! All requests of a connection must have the same method, and a batch must fit the node's windows.

use std::collections::HashMap;
use std::mem;
use std::ops::Range;

use anyhow::{Result, bail, ensure};

use super::{Client, Connection, Nodes, Operation, Request, with_length};

const RANGE: &str = "/etcdserverpb.KV/Range";
const PUT: &str = "/etcdserverpb.KV/Put";

// Types of frames.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;

// Flags.
const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

const FRAME_BYTES_MAX: usize = 16 << 10;
const INITIAL_WINDOW_SIZE: [u8; 2] = [0, 4];
/// The flow-control window: more than all responses of a load.
const WINDOW: [u8; 4] = (1_u32 << 30).to_be_bytes();

pub(crate) struct EtcdClient {
    connection: Connection,
    /// Frames for the next write.
    unsent: Vec<u8>,
    next_stream: u32,
}

struct Frame {
    kind: u8,
    flags: u8,
    stream: u32,
    bytes: usize,
}

impl EtcdClient {
    pub(crate) fn connect(nodes: &Nodes, address: &str) -> Result<EtcdClient> {
        let mut client = EtcdClient {
            connection: Connection::open(address)?,
            unsent: b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
            next_stream: 1,
        };

        client.queue(
            SETTINGS,
            0,
            0,
            &[&INITIAL_WINDOW_SIZE[..], &WINDOW].concat(),
        );
        client.queue(WINDOW_UPDATE, 0, 0, &WINDOW);
        client.flush()?;

        while client.receive(nodes)?.kind != SETTINGS {}
        Ok(client)
    }

    fn queue(&mut self, kind: u8, flags: u8, stream: u32, body: &[u8]) {
        let [_, length @ ..] = (body.len() as u32).to_be_bytes();
        self.unsent.extend(length);
        self.unsent.extend([kind, flags]);
        self.unsent.extend(stream.to_be_bytes());
        self.unsent.extend(body);
    }

    fn queue_request(&mut self, request: &Request) {
        let (method, message) = match request {
            Request::Get { key } => (RANGE, field(1, key)),
            Request::Range { from, to } => (RANGE, [field(1, from), field(2, to)].concat()),
            Request::Put { key, value } => (PUT, [field(1, key), field(2, value)].concat()),
            Request::Page { .. } | Request::Watch { .. } => unreachable!("no load has them"),
        };
        self.queue_call(method, &message);
    }

    /// Sends one request, and lets the nodes work on it.
    pub(super) fn call(&mut self, nodes: &Nodes, method: &str, message: &[u8]) -> Result<()> {
        self.queue_call(method, message);
        self.flush()?;
        nodes.settle()
    }

    /// Waits for the next response, which must be a success.
    pub(super) fn expect_success(&mut self, nodes: &Nodes) -> Result<()> {
        let mut has_message = false;
        loop {
            let frame = self.receive(nodes)?;
            has_message |= frame.kind == DATA;
            if frame.kind == HEADERS && frame.flags & END_STREAM != 0 {
                ensure!(has_message, "a request has failed");
                return Ok(());
            }
        }
    }

    fn queue_call(&mut self, method: &str, message: &[u8]) {
        let stream = self.next_stream;
        self.next_stream += 2;
        self.queue(HEADERS, END_HEADERS, stream, &headers(method, stream == 1));

        let length = (message.len() as u32).to_be_bytes();
        let body = [&[0][..], &length, message].concat();
        let mut chunks = body.chunks(FRAME_BYTES_MAX);
        while let Some(chunk) = chunks.next() {
            let flags = if chunks.len() == 0 { END_STREAM } else { 0 };
            self.queue(DATA, flags, stream, chunk);
        }
    }

    fn flush(&mut self) -> Result<()> {
        self.connection.send(&mem::take(&mut self.unsent))
    }

    fn receive(&mut self, nodes: &Nodes) -> Result<Frame> {
        let [high, middle, low, kind, flags] = self.connection.receive_array(nodes)?;
        let stream = u32::from_be_bytes(self.connection.receive_array(nodes)?);
        let bytes = u32::from_be_bytes([0, high, middle, low]) as usize;
        let body = self.connection.receive(nodes, bytes)?;

        match kind {
            RST_STREAM | GOAWAY => bail!("the node has refused a request: {}", body.escape_ascii()),
            SETTINGS if flags != ACK => self.queue(SETTINGS, ACK, 0, &[]),
            PING if flags != ACK => self.queue(PING, ACK, 0, &body),
            _ => {}
        }
        Ok(Frame {
            kind,
            flags,
            stream,
            bytes,
        })
    }
}

impl Client for EtcdClient {
    fn batch(&mut self, nodes: &Nodes, operation: Operation, numbers: Range<u64>) -> Result<()> {
        let mut reply_bytes = HashMap::new();
        for number in numbers {
            reply_bytes.insert(self.next_stream, 0);
            self.queue_request(&operation.request(number));
        }
        self.flush()?;

        while !reply_bytes.is_empty() {
            let frame = self.receive(nodes)?;
            let Some(bytes) = reply_bytes.get_mut(&frame.stream) else {
                continue;
            };

            if frame.kind == DATA {
                *bytes += frame.bytes;
            } else if frame.kind == HEADERS && frame.flags & END_STREAM != 0 {
                operation.check_reply(*bytes)?;
                reply_bytes.remove(&frame.stream);
            }
        }
        Ok(())
    }
}

/// A field of a protobuf message with bytes.
pub(super) fn field(number: u8, bytes: &[u8]) -> Vec<u8> {
    [vec![number << 3 | 2], with_length(bytes)].concat()
}

/// The first request adds its headers to the table of HPACK (RFC 7541). Later ones refer to them.
fn headers(method: &str, is_first: bool) -> Vec<u8> {
    const POST_OVER_HTTP: [u8; 2] = [0x83, 0x86];
    const ADD_TO_TABLE: u8 = 0x40;
    const NEWEST_IN_TABLE: u8 = 0x80 + 62;

    let headers = [
        (":path", method),
        (":authority", "localhost"),
        ("content-type", "application/grpc"),
        ("user-agent", "lockstep"),
        ("te", "trailers"),
        ("grpc-timeout", "100S"),
    ];

    let mut block = POST_OVER_HTTP.to_vec();
    for (age, (name, value)) in (0..headers.len() as u8).rev().zip(headers) {
        if is_first {
            block.push(ADD_TO_TABLE);
            block.extend(with_length(name.as_bytes()));
            block.extend(with_length(value.as_bytes()));
        } else {
            block.push(NEWEST_IN_TABLE + age);
        }
    }
    block
}
