//! Requests of the etcd API, in the form that [`super::etcd`] describes.

use base64::prelude::{BASE64_STANDARD, Engine};
use prost::encoding;
use prost_reflect::{DescriptorPool, FieldDescriptor, Kind, MessageDescriptor, ServiceDescriptor};
use serde_json::{Value, json};

use super::etcd::Format;
use super::senders::TOKEN;
use crate::input;

/// A paragraph for each seed. A line has the path for JSON, the method of gRPC and the message.
const SEEDS: &str = include_str!("../../seeds/etcd.txt");
const DESCRIPTORS: &[u8] = include_bytes!("../../../../raft-kv/etcd/src/proto/descriptors.bin");

/// Large requests, and messages that arrive in chunks.
const RAW_GRPC: &[&str] = &[
    "etcdserverpb.KV/Put\n\n\x01a^^^\x12\x0e0123456789abcd^^^",
    "etcdserverpb.KV/Txn\n^^^\x12\x05\n\x03\n\x01a^^^",
    "etcdserverpb.Watch/Watch\n^^^\n\x03\n\x01a^^^",
    "etcdserverpb.Lease/LeaseKeepAlive\n\x08\x01~~~=\n\0\0\0~~~=\n\0\x02\x08~~~=\n\x02",
];
const RAW_JSON: &[&str] = &[
    "v3/kv/put\n{\"key\":\"YQ==\",\"value\":\"^^^AAAA^^^\"}",
    "v3/kv/txn\n^^^{\"success\":[{\"request_txn\":^^^",
    "v3/watch\n{\"create_request\":{\"key\":\"^^^AAAA^^^\"}}",
    "v3/lease/keepalive\n{\"ID\":1}{\"I~~~=\nD\":2}",
];

pub(super) fn seeds(format: Format) -> Vec<Vec<u8>> {
    let descriptors = DescriptorPool::decode(DESCRIPTORS).unwrap();
    let request = |path: &str, name: &str, json: Value| {
        let named =
            |service: ServiceDescriptor| service.methods().find(|method| method.name() == name);
        let method = descriptors.services().find_map(named).expect(name);
        let line = match format {
            _ if path == "+" => path.to_owned(),
            Format::Grpc => format!("{}/{name}", method.parent_service().full_name()),
            Format::Json => format!("v3/{path}"),
        };
        let message = match format {
            Format::Grpc => encode(&method.input(), &json),
            Format::Json => json.to_string().into_bytes(),
        };
        [line.as_bytes(), b"\n", &message].concat()
    };
    let of_line = |line: &str| {
        let (path, rest) = line.split_once(' ').unwrap();
        let (name, json) = rest.split_once(' ').unwrap();
        request(path, name, json.replace("TOKEN", TOKEN).parse().unwrap())
    };

    let (raw, range, key) = match format {
        Format::Grpc => (RAW_GRPC, "etcdserverpb.KV/Range", "\n\x01a"),
        Format::Json => (RAW_JSON, "v3/kv/range", r#"{"key":"YQ=="}"#),
    };
    let mut seeds = input::texts(raw);
    seeds.push(format!("{range} Bearer {TOKEN}\n{key}").into_bytes());
    // Below our limit, above it, and above those of the decoders.
    seeds.extend([7, 12, 110].map(|depth| request("kv/txn", "Txn", nested(depth))));
    seeds.extend(
        SEEDS
            .split("\n\n")
            .map(|seed| input::join(seed.lines().map(of_line))),
    );
    seeds
}

fn nested(depth: usize) -> Value {
    (0..depth).fold(
        json!({}),
        |inner, _| json!({"success": [{"request_txn": inner}]}),
    )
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
        (_, Value::Array(list)) => list
            .iter()
            .for_each(|element| encode_field(field, element, out)),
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
