//! Fuzzes the etcd API. A complete response must be well-formed.
//!
//! Each part of an input has a line, and then a message:
//!
//! | line | meaning |
//! | --- | --- |
//! | a path | a new request; an `authorization` may follow after a space |
//! | `+` | another message for the last request |
//! | `=` | more bytes for the last request, without the frame of gRPC |
//!
//! In a message, the bytes between two `^^^` are repeated. So a small input makes a large request.

use std::time::Duration;

use bytes::{Buf, Bytes};
use h2::RecvStream;
use hyper::{Request, Response};

use super::etcd_seeds::seeds;
use super::senders::{self, Sender};
use crate::input;
use crate::parser::Parser;
use crate::running_node::{FIXED_BYTES, with_timeout};

pub(super) const GRPC: Parser = Parser {
    name: "grpc",
    check: |input| send(Format::Grpc, input),
    seeds: || senders::seeds(|_| seeds(Format::Grpc)),
    fixed_bytes: FIXED_BYTES,
};

pub(super) const JSON: Parser = Parser {
    name: "json",
    check: |input| send(Format::Json, input),
    seeds: || senders::seeds(|_| seeds(Format::Json)),
    fixed_bytes: FIXED_BYTES,
};

const REPEAT: &[u8] = b"^^^";
/// The size of a repeated section. It is above the sizes at which the node rejects a message of a
/// stream, or decodes on another thread.
const REPEATED_BYTES: usize = 160 << 10;

#[derive(Clone, Copy)]
pub(super) enum Format {
    Grpc,
    Json,
}

/// Sends the requests of an input. Returns `None` unless the last request has succeeded.
fn send(format: Format, input: &[u8]) -> Option<()> {
    let (sender, input) = Sender::split(input)?;
    let requests = requests(format, input)?;

    sender.with_node(async |node| {
        let stream = node.connect_http("h2").await;
        let (mut client, connection) = with_timeout(h2::client::handshake(stream)).await?;
        tokio::spawn(connection);

        // Watches stay open while the later requests change keys.
        let mut open = Vec::new();
        let mut accepted = None;
        for request in requests {
            let (head, chunks) = request.into_parts();
            let (response, mut stream) = client
                .send_request(Request::from_parts(head, ()), false)
                .ok()?;
            for (number, chunk) in (1..).zip(&chunks) {
                if number > 1 {
                    // Lets the node see the earlier chunks without this one.
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
                stream
                    .send_data(chunk.clone(), number == chunks.len())
                    .ok()?;
            }

            let mut response = with_timeout(response).await?;
            accepted = check_response(format, sender, &mut response).await;
            open.push(response);
        }
        accepted
    })
}

fn requests(format: Format, input: &[u8]) -> Option<Vec<Request<Vec<Bytes>>>> {
    let mut requests = Vec::new();
    for part in input::split(input) {
        let (line, message) = input::split_once(part, b"\n")?;
        if line != b"+" && line != b"=" {
            requests.push(empty_request(format, line)?);
        }

        let mut chunk = expand(message).unwrap_or_else(|| message.to_vec());
        if matches!(format, Format::Grpc) && line != b"=" {
            let length = (chunk.len() as u32).to_be_bytes();
            chunk = [&[0], &length[..], &chunk].concat();
        }
        requests.last_mut()?.body_mut().push(chunk.into());
    }
    Some(requests)
}

fn empty_request(format: Format, line: &[u8]) -> Option<Request<Vec<Bytes>>> {
    let mut words = line.splitn(2, |&byte| byte == b' ');
    let mut head = Request::post([b"http://localhost/", words.next()?].concat());
    if let Some(token) = words.next() {
        head = head.header("authorization", token);
    }

    let content_type = match format {
        Format::Grpc => "application/grpc",
        Format::Json => "application/json",
    };
    head.header("content-type", content_type)
        .body(Vec::new())
        .ok()
}

/// Repeats the bytes between two `^^^`. `None` if the message has nothing to repeat.
fn expand(message: &[u8]) -> Option<Vec<u8>> {
    let (before, rest) = input::split_once(message, REPEAT)?;
    let (unit, after) = input::split_once(rest, REPEAT)?;
    let repeated = unit.repeat(REPEATED_BYTES.checked_div(unit.len())?);
    Some([before, &repeated, after].concat())
}

async fn check_response(
    format: Format,
    sender: Sender,
    response: &mut Response<RecvStream>,
) -> Option<()> {
    let mut body = Vec::new();
    while let Some(chunk) =
        with_timeout(async { response.body_mut().data().await.transpose() }).await?
    {
        let window = response.body_mut().flow_control();
        window.release_capacity(chunk.len()).ok()?;
        body.extend(chunk);
        sender.check_may_read(&body);
    }
    if !response.status().is_success() || body.is_empty() {
        return None;
    }

    // The path may be that of a page.
    match (format, response.headers().get("content-type")?.as_bytes()) {
        (Format::Grpc, b"application/grpc") => {
            let mut rest = &body[..];
            while !rest.is_empty() {
                assert_eq!(rest.get_u8(), 0, "a message is compressed");
                let length = rest.get_u32() as usize;
                <() as prost::Message>::decode(rest.split_off(..length).unwrap()).unwrap();
            }
        }
        (Format::Json, b"application/json") => {
            for document in serde_json::Deserializer::from_slice(&body).into_iter() {
                let _: serde::de::IgnoredAny = document.unwrap();
            }
        }
        _ => return None,
    }
    Some(())
}
