//! The gRPC codes of requests that are malformed, that run out of time, or that fail after they
//! were applied. Clients decide by the code whether to send a request again.

use bytes::Bytes;
use http_body_util::channel::Channel;
use hyper::HeaderMap;
use serde_json::json;
use tokio::task::block_in_place;

use super::compatibility_edge_cases::single_node;
use super::grpc::{Call, Grpc, frame};
use super::json_client::b64;
use super::proto::etcdserverpb::request_op::Request;
use super::proto::etcdserverpb::{
    LeaseKeepAliveRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchRequest,
};
use super::proto::v3lockpb::{LockRequest, LockResponse};

const TXN: &str = "etcdserverpb.KV/Txn";
const LOCK: &str = "v3lockpb.Lock/Lock";
const KEEP_ALIVE: &str = "etcdserverpb.Lease/LeaseKeepAlive";
const WATCH: &str = "etcdserverpb.Watch/Watch";

const DEADLINE_EXCEEDED: &str = "4";
const UNIMPLEMENTED: &str = "12";
const INTERNAL: &str = "13";

/// Reads a response to its end, and returns its headers and trailers.
async fn finish(mut call: Call) -> HeaderMap {
    while call.next::<()>().await.is_some() {}
    call.headers
}

/// Sends `body` as a complete request.
async fn send(grpc: &mut Grpc, method: &str, headers: &[(&str, &str)], body: Bytes) -> HeaderMap {
    let (mut requests, channel) = Channel::new(1);
    requests.send_data(body).await.unwrap();
    drop(requests);
    finish(grpc.send(method, headers, None, channel).await).await
}

fn put_transaction() -> Bytes {
    let put = PutRequest {
        key: "key".into(),
        value: "value".into(),
        ..PutRequest::default()
    };
    let request = Some(Request::RequestPut(put));
    frame(&TxnRequest {
        success: vec![RequestOp { request }],
        ..TxnRequest::default()
    })
}

fn lock_request() -> LockRequest {
    LockRequest {
        name: "lock".into(),
        lease: 0,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_without_exactly_one_whole_message_fails_and_changes_nothing() {
    let (nodes, etcd) = single_node().await;
    let mut grpc = Grpc::connect(&etcd.address).await;

    for (method, whole) in [(TXN, put_transaction()), (LOCK, frame(&lock_request()))] {
        let truncated = (0..whole.len()).map(|length| whole.slice(..length));
        for body in truncated.chain([whole.repeat(2).into()]) {
            let response = send(&mut grpc, method, &[], body.clone()).await;
            assert_eq!(response["grpc-status"], INTERNAL, "{method} {body:?}");
        }
    }

    let all_keys = nodes.client().range(raft_kv_api::KeyRange::prefix(""));
    assert_eq!(all_keys.await.unwrap().count, 0);
    let response = send(&mut grpc, TXN, &[], put_transaction()).await;
    assert_eq!(response["grpc-status"], "0");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_that_ends_within_a_message_fails() {
    let (_nodes, etcd) = single_node().await;
    let mut grpc = Grpc::connect(&etcd.address).await;
    let whole = frame(&LeaseKeepAliveRequest { id: 7 });

    for rest in [&whole[..whole.len() - 1], &whole[..2], b"\n"] {
        let body = Bytes::from([&whole, rest].concat());
        let response = send(&mut grpc, KEEP_ALIVE, &[], body).await;
        assert_eq!(response["grpc-status"], INTERNAL, "{rest:?}");

        let response = send(&mut grpc, WATCH, &[], Bytes::copy_from_slice(rest)).await;
        assert_eq!(response["grpc-status"], INTERNAL, "{rest:?}");
    }
    let response = send(&mut grpc, KEEP_ALIVE, &[], whole).await;
    assert_eq!(response["grpc-status"], "0");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compressed_requests_are_unimplemented() {
    let (_nodes, etcd) = single_node().await;
    let mut grpc = Grpc::connect(&etcd.address).await;

    for method in [TXN, LOCK, WATCH] {
        let body = Bytes::from_static(&[1, 0, 0, 0, 1, 0]);
        let response = send(&mut grpc, method, &[("grpc-encoding", "gzip")], body).await;
        assert_eq!(response["grpc-status"], UNIMPLEMENTED, "{method}");
        assert_eq!(response["grpc-accept-encoding"], "identity", "{method}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_waits_and_streams_end_at_the_deadline_of_their_caller() {
    let (_nodes, etcd) = single_node().await;
    let mut grpc = Grpc::connect(&etcd.address).await;
    let holder = grpc.unary::<LockResponse>(LOCK, &[], &lock_request()).await;
    holder.unwrap();
    let range = frame(&RangeRequest {
        key: "key".into(),
        ..RangeRequest::default()
    });

    for (method, time, body) in [
        (TXN, "1n", put_transaction()),
        ("etcdserverpb.KV/Range", "1n", range),
        (LOCK, "200m", frame(&lock_request())),
    ] {
        let response = send(&mut grpc, method, &[("grpc-timeout", time)], body).await;
        assert_eq!(response["grpc-status"], DEADLINE_EXCEEDED, "{method}");
    }

    // The client leaves these requests open.
    for method in [TXN, WATCH, KEEP_ALIVE] {
        let headers = [("grpc-timeout", "200m")];
        let call = grpc.call(method, &headers, &WatchRequest::default()).await;
        let response = finish(call).await;
        assert_eq!(response["grpc-status"], DEADLINE_EXCEEDED, "{method}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn an_applied_transaction_whose_reads_fail_has_no_code_of_a_rejection() {
    let (nodes, etcd) = single_node().await;
    let client = nodes.client();
    client.put("large", vec![0; 1 << 20]).await.unwrap();
    let reads = vec![json!({ "request_range": { "key": b64("large") } }); 65];
    let put = json!({ "request_put": { "key": b64("done") } });

    let only_reads = json!({ "success": reads }).to_string();
    let (status, response) = block_in_place(|| etcd.post("kv/txn", &only_reads));
    assert_eq!((status, &response["code"]), (429, &json!(8)), "{response}");

    let steps = [reads, vec![put]].concat();
    let with_put = json!({ "success": steps }).to_string();
    let (status, response) = block_in_place(|| etcd.post("kv/txn", &with_put));
    assert_eq!((status, &response["code"]), (500, &json!(2)), "{response}");
    assert!(client.get("done").await.unwrap().kv.is_some());
}
