//! The JSON gateway: maps its paths to gRPC methods, and converts requests and responses.

use std::sync::LazyLock;

use bytes::Bytes;
use prost_reflect::{DescriptorPool, MethodDescriptor};
use serde::de::{DeserializeSeed, IgnoredAny};
use serde_json::{Deserializer, json};

use crate::error::Status;
use crate::json_request::MessageEncoder;
use crate::json_response::JsonDocument;

/// The protobuf descriptors of all messages and methods.
static DESCRIPTORS: LazyLock<DescriptorPool> = LazyLock::new(|| {
    let descriptors = include_bytes!("proto/descriptors.bin");
    DescriptorPool::decode(&descriptors[..]).expect("the generated descriptors are valid")
});

/// The gRPC method for a JSON path. None if there is no such path.
pub(crate) fn grpc_method_for_path(path: &str) -> Option<&'static str> {
    // etcd 3.3 uses the prefix `/v3beta/`.
    let path = path
        .strip_prefix("/v3/")
        .or_else(|| path.strip_prefix("/v3beta/"))?;

    Some(match path {
        "kv/range" => "etcdserverpb.KV/Range",
        "kv/put" => "etcdserverpb.KV/Put",
        "kv/deleterange" => "etcdserverpb.KV/DeleteRange",
        "kv/txn" => "etcdserverpb.KV/Txn",
        "kv/compaction" => "etcdserverpb.KV/Compact",
        "watch" => "etcdserverpb.Watch/Watch",
        "lease/grant" => "etcdserverpb.Lease/LeaseGrant",
        "lease/revoke" | "kv/lease/revoke" => "etcdserverpb.Lease/LeaseRevoke",
        "lease/keepalive" => "etcdserverpb.Lease/LeaseKeepAlive",
        "lease/timetolive" | "kv/lease/timetolive" => "etcdserverpb.Lease/LeaseTimeToLive",
        "lease/leases" | "kv/lease/leases" => "etcdserverpb.Lease/LeaseLeases",
        "cluster/member/list" => "etcdserverpb.Cluster/MemberList",
        "cluster/member/add" => "etcdserverpb.Cluster/MemberAdd",
        "cluster/member/remove" => "etcdserverpb.Cluster/MemberRemove",
        "cluster/member/update" => "etcdserverpb.Cluster/MemberUpdate",
        "cluster/member/promote" => "etcdserverpb.Cluster/MemberPromote",
        "maintenance/status" => "etcdserverpb.Maintenance/Status",
        "maintenance/alarm" => "etcdserverpb.Maintenance/Alarm",
        "maintenance/defragment" => "etcdserverpb.Maintenance/Defragment",
        "maintenance/hash" => "etcdserverpb.Maintenance/Hash",
        "maintenance/hashkv" => "etcdserverpb.Maintenance/HashKV",
        "maintenance/downgrade" => "etcdserverpb.Maintenance/Downgrade",
        "maintenance/snapshot" => "etcdserverpb.Maintenance/Snapshot",
        "maintenance/transfer-leadership" => "etcdserverpb.Maintenance/MoveLeader",
        "auth/authenticate" => "etcdserverpb.Auth/Authenticate",
        "auth/status" => "etcdserverpb.Auth/AuthStatus",
        "auth/enable" => "etcdserverpb.Auth/AuthEnable",
        "auth/disable" => "etcdserverpb.Auth/AuthDisable",
        "auth/user/add" => "etcdserverpb.Auth/UserAdd",
        "auth/user/get" => "etcdserverpb.Auth/UserGet",
        "auth/user/list" => "etcdserverpb.Auth/UserList",
        "auth/user/delete" => "etcdserverpb.Auth/UserDelete",
        "auth/user/changepw" => "etcdserverpb.Auth/UserChangePassword",
        "auth/user/grant" => "etcdserverpb.Auth/UserGrantRole",
        "auth/user/revoke" => "etcdserverpb.Auth/UserRevokeRole",
        "auth/role/add" => "etcdserverpb.Auth/RoleAdd",
        "auth/role/get" => "etcdserverpb.Auth/RoleGet",
        "auth/role/list" => "etcdserverpb.Auth/RoleList",
        "auth/role/delete" => "etcdserverpb.Auth/RoleDelete",
        "auth/role/grant" => "etcdserverpb.Auth/RoleGrantPermission",
        "auth/role/revoke" => "etcdserverpb.Auth/RoleRevokePermission",
        "lock/lock" => "v3lockpb.Lock/Lock",
        "lock/unlock" => "v3lockpb.Lock/Unlock",
        "election/campaign" => "v3electionpb.Election/Campaign",
        "election/proclaim" => "v3electionpb.Election/Proclaim",
        "election/leader" => "v3electionpb.Election/Leader",
        "election/observe" => "v3electionpb.Election/Observe",
        "election/resign" => "v3electionpb.Election/Resign",
        _ => return None,
    })
}

/// Returns the descriptor of a gRPC method, such as `etcdserverpb.KV/Range`.
pub(crate) fn method_descriptor(name: &str) -> Option<MethodDescriptor> {
    let (service, name) = name.split_once('/')?;
    let service = DESCRIPTORS.get_service_by_name(service)?;
    service.methods().find(|method| method.name() == name)
}

/// Returns the offset at which the first JSON document ends. None if it has not fully arrived.
pub(crate) fn first_document_end(received: &[u8], is_ended: bool) -> Result<Option<usize>, Status> {
    let mut documents = Deserializer::from_slice(received).into_iter::<IgnoredAny>();
    match documents.next() {
        None => Ok(None),
        Some(Ok(_)) => Ok(Some(documents.byte_offset())),
        // An incomplete document is only an error if nothing follows.
        Some(Err(error)) if error.is_eof() && !is_ended => Ok(None),
        Some(Err(error)) => Err(Status::invalid_argument(error)),
    }
}

/// Encodes the first JSON document as the protobuf request of a method. Without a document, all
/// fields have their default.
pub(crate) fn to_protobuf(
    method: Option<&MethodDescriptor>,
    document: &[u8],
) -> Result<Bytes, Status> {
    let Some(method) = method else {
        return Ok(Bytes::new());
    };
    if document.trim_ascii().is_empty() {
        return Ok(Bytes::new());
    }

    let mut out = Vec::new();
    let object = MessageEncoder {
        descriptor: &method.input(),
        out: &mut out,
    };
    object
        .deserialize(&mut Deserializer::from_slice(document))
        .map_err(Status::invalid_argument)?;
    Ok(out.into())
}

/// Converts the protobuf response of a method to a JSON document. An unsupported method has no
/// descriptor, and yields an empty document.
pub(crate) fn response_document(method: Option<&MethodDescriptor>, message: Bytes) -> JsonDocument {
    let document = method.map(|method| JsonDocument::new(method.output(), message));
    document.unwrap_or_default()
}

/// Encodes a message of a stream as one line of JSON: `{"result":...}`.
pub(crate) fn encode_stream_message(method: Option<&MethodDescriptor>, message: Bytes) -> Bytes {
    let mut line = b"{\"result\":".to_vec();
    response_document(method, message).write(&mut line, usize::MAX);
    line.extend_from_slice(b"}\n");
    line.into()
}

/// Encodes the JSON response to a failed request.
pub(crate) fn encode_error(error: &Status) -> Bytes {
    let Status { code, text, .. } = error;
    let document = json!({ "error": text, "code": *code as u16, "message": text });
    document.to_string().into()
}

/// Encodes the last JSON line of a failed stream.
pub(crate) fn encode_stream_error(error: &Status) -> Bytes {
    let Status { code, text, .. } = error;
    let http = code.http_status();
    let error = json!({
        "grpc_code": *code as u16,
        "http_code": http.as_u16(),
        "http_status": http.canonical_reason(),
        "message": text,
    });
    format!("{}\n", json!({ "error": error })).into()
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::super::proto::etcdserverpb::compare::TargetUnion;
    use super::super::proto::etcdserverpb::request_op::Request;
    use super::super::proto::etcdserverpb::{
        Compare, KeyValue, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest,
    };
    use super::*;

    fn decode<R: Message + Default>(name: &str, document: &str) -> Result<R, Status> {
        let message = to_protobuf(method_descriptor(name).as_ref(), document.as_bytes())?;
        R::decode(message).map_err(Status::invalid_argument)
    }

    #[test]
    fn json_request_converts_to_protobuf() {
        let put = Request::RequestPut(PutRequest {
            key: "a".into(),
            value: "xx".into(),
            lease: -1,
            prev_kv: true,
            ..PutRequest::default()
        });
        let expected = TxnRequest {
            compare: vec![Compare {
                result: 3,
                key: "a".into(),
                target_union: Some(TargetUnion::Version(0)),
                ..Compare::default()
            }],
            success: vec![
                RequestOp { request: None },
                RequestOp { request: Some(put) },
            ],
            failure: Vec::new(),
        };
        let document = r#" {
            "compare": [{"result": "NOT_EQUAL", "key": "YQ==", "version": 0, "target": null}],
            "new": [{"": [1]}],
            "success": [{}, {"requestPut": {"key": "YQ==", "value": "eHg=", "lease": "-1", "prev_kv": true}}]
        } rest"#;
        assert_eq!(decode("etcdserverpb.KV/Txn", document), Ok(expected));
        for key in ["/+8=", "_-8", "_-8="] {
            let document = format!(r#"{{"key": "{key}"}}"#);
            let range: RangeRequest = decode("etcdserverpb.KV/Range", &document).unwrap();
            assert_eq!(range.key, &[0xff, 0xef][..]);
        }
        let limit = |text| {
            let document = format!(r#"{{"limit": {text}}}"#);
            let range: Result<RangeRequest, _> = decode("etcdserverpb.KV/Range", &document);
            range.ok().map(|range| range.limit)
        };
        assert_eq!(limit("1e3"), Some(1000));
        assert_eq!(limit(r#""9223372036854775807""#), Some(i64::MAX));
        for invalid in [
            "9223372036854775808",
            "1.5",
            "true",
            "[1]",
            "{}",
            r#""""#,
            "1e300",
        ] {
            assert_eq!(limit(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn invalid_json_requests_are_rejected() {
        for invalid in [
            "[]",
            "null",
            r#"{"compare": {}}"#,
            r#"{"compare": [[]]}"#,
            r#"{"success": [null]}"#,
            r#"{"compare": [{"result": "SIMILAR"}]}"#,
            r#"{"compare": [{"key": "Y*Q="}]}"#,
            r#"{"compare": [{"version": 1, "lease": 2}]}"#,
            r#"{"success": [{"request_put": {"#,
        ] {
            let request: Result<TxnRequest, _> = decode("etcdserverpb.KV/Txn", invalid);
            assert!(request.is_err(), "{invalid}");
        }
    }

    #[test]
    fn error_does_not_quote_a_text_that_is_in_the_wrong_place() {
        let text = format!(r#""{}""#, "secret!".repeat(10_000));
        for document in [
            text.clone(),
            format!(r#"{{"success": {text}}}"#),
            format!(r#"{{"success": [{text}]}}"#),
            format!(r#"{{"compare": [{{"result": {text}}}]}}"#),
            format!(r#"{{"compare": [{{"version": {text}}}]}}"#),
            format!(r#"{{"compare": [{{"key": {text}}}]}}"#),
        ] {
            let error = decode::<TxnRequest>("etcdserverpb.KV/Txn", &document).unwrap_err();
            assert!(!error.text.contains("secret"), "{:.200}", error.text);
        }
    }

    #[test]
    fn error_stays_short_whatever_its_reason_quotes() {
        let name = "\u{7f}".repeat(1 << 20);
        let reason = raft_node_protocol::access::check_name(&name).unwrap_err();
        assert!(reason.len() < 1000, "{}", reason.len());

        let bytes = encode_error(&Status::invalid_argument(name)).len();
        assert!(bytes < 4096, "{bytes}");
    }

    /// The chunk size does not change the JSON, so every response can be written in chunks.
    #[test]
    fn protobuf_response_converts_to_the_same_json_for_any_chunk_size() {
        let range = method_descriptor("etcdserverpb.KV/Range");
        let kv = |key: &'static str| KeyValue {
            key: key.into(),
            lease: -1,
            version: 1 << 60,
            ..KeyValue::default()
        };
        let message = RangeResponse {
            kvs: vec![kv("a"), KeyValue::default(), kv("b")],
            more: true,
            ..RangeResponse::default()
        };
        let kv = |key| {
            format!(
                r#"{{"key":"{key}","version":"{}","lease":"-1"}}"#,
                1_u64 << 60
            )
        };
        let expected = format!(
            r#"{{"kvs":[{},{{}},{}],"more":true}}"#,
            kv("YQ=="),
            kv("Yg==")
        );
        for chunk_bytes in [1, 30, usize::MAX] {
            let mut document = response_document(range.as_ref(), message.encode_to_vec().into());
            let mut whole = String::new();
            while !document.is_complete() {
                let mut chunk = Vec::new();
                document.write(&mut chunk, chunk_bytes);
                whole += str::from_utf8(&chunk).unwrap();
            }
            assert_eq!(whole, expected);
        }
        let empty = encode_stream_message(range.as_ref(), Bytes::new());
        assert_eq!(empty, "{\"result\":{}}\n");
    }
}
