//! A hand-written protobuf encoder for `RangeResponse`. Lists are most of the work for Kubernetes,
//! and the general code of `prost` needs three times as long for each key.

use bytes::Bytes;
use prost::Message;
use prost::encoding::WireType;

use crate::proto::etcdserverpb::{KeyValue, RangeResponse};
use crate::response_body::{GRPC_PREFIX_BYTES, put_grpc_message};

/// The field number of `RangeResponse::kvs` in etcd's protobuf definition.
const KVS_FIELD: u8 = 2;

/// Encodes a `RangeResponse` for gRPC. `length` must be its encoded length.
pub(crate) fn encode_range_response(mut response: RangeResponse, length: usize) -> Bytes {
    // Protobuf allows fields in any order, so the key-values go last.
    let kvs = std::mem::take(&mut response.kvs);
    let mut out = Vec::with_capacity(GRPC_PREFIX_BYTES + length);
    put_grpc_message(&mut out, &response, length);

    for kv in &kvs {
        put_tag_and_varint(
            &mut out,
            KVS_FIELD,
            WireType::LengthDelimited,
            kv.encoded_len() as u64,
        );
        put_key_value(&mut out, kv);
    }
    assert_eq!(
        out.len(),
        GRPC_PREFIX_BYTES + length,
        "the length in the gRPC prefix differs from the encoded length"
    );
    out.into()
}

fn put_key_value(out: &mut Vec<u8>, kv: &KeyValue) {
    put_bytes(out, 1, &kv.key);
    put_number(out, 2, kv.create_revision);
    put_number(out, 3, kv.mod_revision);
    put_number(out, 4, kv.version);
    put_bytes(out, 5, &kv.value);
    put_number(out, 6, kv.lease);
}

#[inline]
fn put_bytes(out: &mut Vec<u8>, field: u8, bytes: &[u8]) {
    if !bytes.is_empty() {
        put_tag_and_varint(out, field, WireType::LengthDelimited, bytes.len() as u64);
        out.extend_from_slice(bytes);
    }
}

fn put_number(out: &mut Vec<u8>, field: u8, number: i64) {
    if number != 0 {
        put_tag_and_varint(out, field, WireType::Varint, number.cast_unsigned());
    }
}

/// Appends the tag of a field whose number is below 16, and a varint: its value or its length.
#[inline]
fn put_tag_and_varint(out: &mut Vec<u8>, field: u8, wire_type: WireType, mut number: u64) {
    out.push(field << 3 | wire_type as u8);
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::etcdserverpb::ResponseHeader;

    #[test]
    fn hand_encoded_range_response_decodes_with_prost() {
        let kv = |(number, bytes): (i64, usize)| KeyValue {
            key: vec![b'k'; bytes / 2].into(),
            create_revision: number,
            mod_revision: number / 2,
            version: number / 3,
            value: vec![b'v'; bytes].into(),
            lease: -number,
        };
        let cases = [(0, 0), (1, 1), (127, 127), (128, 128), (i64::MAX, 70_000)];
        let response = RangeResponse {
            header: Some(ResponseHeader::default()),
            kvs: cases.map(kv).into(),
            more: true,
            count: 9,
        };

        let encoded = encode_range_response(response.clone(), response.encoded_len());

        let decoded = RangeResponse::decode(encoded.slice(GRPC_PREFIX_BYTES..));
        assert_eq!(decoded, Ok(response));
    }
}
