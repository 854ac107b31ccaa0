//! The etcd API. An input has several requests, each a path, a newline and a message. A complete
//! response must be well-formed.

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::{Buf, Bytes};
use h2::RecvStream;
use hyper::{Request, Response};
use prost::encoding;
use prost_reflect::{DescriptorPool, FieldDescriptor, Kind, MessageDescriptor};
use serde_json::Value;

use super::{SERVER, connect};
use crate::input;
use crate::parser::Parser;
use crate::running::{FIXED_BYTES, Running, soon};

pub(super) const GRPC: Parser = Parser {
    name: "grpc",
    check: |input| send(Format::Grpc, input),
    seeds: || seeds(Format::Grpc),
    fixed_bytes: FIXED_BYTES,
};

pub(super) const JSON: Parser = Parser {
    name: "json",
    check: |input| send(Format::Json, input),
    seeds: || seeds(Format::Json),
    fixed_bytes: FIXED_BYTES,
};

/// A paragraph for each seed. A line has the path for JSON, the method of gRPC and the message.
const SEEDS: &str = include_str!("../../seeds/etcd.txt");
const DESCRIPTORS: &[u8] = include_bytes!("../../../../raft-kv/etcd/src/proto/descriptors.bin");

#[derive(Clone, Copy)]
enum Format {
    Grpc,
    Json,
}

/// Returns none unless the last request has succeeded.
fn send(format: Format, input: &[u8]) -> Option<()> {
    let requests = input::split(input)
        .into_iter()
        .map(|it| request(format, it));
    let requests: Vec<_> = requests.collect::<Option<_>>()?;

    Running::with(&SERVER, async |server| {
        let (mut client, connection) = soon(h2::client::handshake(connect(server).await)).await?;
        tokio::spawn(connection);

        // Watches stay open while the later requests change keys.
        let mut open = Vec::new();
        let mut accepted = None;
        for (head, body) in requests {
            let (response, mut stream) = client.send_request(head, false).ok()?;
            stream.send_data(body, true).ok()?;

            let mut response = soon(response).await?;
            accepted = check_response(format, &mut response).await;
            open.push(response);
        }
        accepted
    })
}

fn request(format: Format, input: &[u8]) -> Option<(Request<()>, Bytes)> {
    let mut lines = input.splitn(2, |&byte| byte == b'\n');
    let head = Request::post([b"http://localhost/", lines.next()?].concat());
    let message = lines.next()?;

    let (content_type, body) = match format {
        Format::Grpc => {
            let length = (message.len() as u32).to_be_bytes();
            ("application/grpc", [&[0], &length[..], message].concat())
        }
        Format::Json => ("application/json", message.to_vec()),
    };
    Some((
        head.header("content-type", content_type).body(()).ok()?,
        body.into(),
    ))
}

async fn check_response(format: Format, response: &mut Response<RecvStream>) -> Option<()> {
    let mut body = Vec::new();
    while let Some(chunk) = soon(async { response.body_mut().data().await.transpose() }).await? {
        body.extend(chunk);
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

fn seeds(format: Format) -> Vec<Vec<u8>> {
    let descriptors = DescriptorPool::decode(DESCRIPTORS).unwrap();
    let request = |line: &str| {
        let (path, rest) = line.split_once(' ').unwrap();
        let (name, json) = rest.split_once(' ').unwrap();
        if let Format::Json = format {
            return format!("v3/{path}\n{json}").into_bytes();
        }

        let named = |service: prost_reflect::ServiceDescriptor| {
            service.methods().find(|it| it.name() == name)
        };
        let method = descriptors.services().find_map(named).expect(name);
        let path = format!("{}/{name}\n", method.parent_service().full_name());
        [
            path.into_bytes(),
            encode(&method.input(), &json.parse().unwrap()),
        ]
        .concat()
    };
    SEEDS
        .split("\n\n")
        .map(|seed| input::join(seed.lines().map(request)))
        .collect()
}

fn encode(message: &MessageDescriptor, json: &Value) -> Vec<u8> {
    let mut out = Vec::new();
    for (name, value) in json.as_object().unwrap() {
        encode_field(
            &message.get_field_by_name(name).expect(name),
            value,
            &mut out,
        );
    }
    out
}

fn encode_field(field: &FieldDescriptor, value: &Value, out: &mut Vec<u8>) {
    let tag = field.number();
    match (field.kind(), value) {
        (_, Value::Array(list)) => list.iter().for_each(|it| encode_field(field, it, out)),
        (Kind::Message(inner), _) => encoding::bytes::encode(tag, &encode(&inner, value), out),
        (Kind::Bytes, Value::String(text)) => {
            encoding::bytes::encode(tag, &BASE64_STANDARD.decode(text).unwrap(), out);
        }
        (Kind::Enum(values), Value::String(name)) => {
            encoding::int32::encode(tag, &values.get_value_by_name(name).unwrap().number(), out);
        }
        (_, Value::String(text)) => encoding::string::encode(tag, text, out),
        (_, Value::Bool(flag)) => encoding::bool::encode(tag, flag, out),
        _ => encoding::int64::encode(tag, &value.as_i64().unwrap(), out),
    }
}
