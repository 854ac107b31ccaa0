//! The etcd API over gRPC: messages, trailers, streams and headers.

use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use http_body_util::BodyExt;
use http_body_util::channel::{Channel, Sender};
use hyper::body::Incoming;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper::{HeaderMap, Request};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use raft_kv_api::KvStatus;
use raft_kv_client::raw;
use serde_json::json;
use tokio::net::TcpStream;
use tokio::task::{JoinSet, block_in_place};
use tokio::time::{sleep, timeout};

use super::compatibility_edge_cases::single_node;
use super::json_client::b64;
use super::proto::etcdserverpb::range_request::SortTarget;
use super::proto::etcdserverpb::watch_request::RequestUnion;
use super::proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    PutRequest, PutResponse, RangeRequest, RangeResponse, RangeStreamResponse, StatusRequest,
    StatusResponse, WatchCancelRequest, WatchCreateRequest, WatchRequest, WatchResponse,
};
use crate::binary_harness::WAIT_TIMEOUT;

#[derive(Clone)]
pub(super) struct Grpc(SendRequest<Channel<Bytes>>);

/// An open gRPC call, on which the client sends messages and receives responses.
pub(super) struct Call {
    /// None if the client has ended its request.
    pub(super) requests: Option<Sender<Bytes>>,
    response_body: Incoming,
    received: BytesMut,
    /// The headers of the response, and then its trailers.
    pub(super) headers: HeaderMap,
}

impl Grpc {
    pub(super) async fn connect(address: &str) -> Self {
        Self::with_window(address, 2 << 20).await
    }

    /// Connects with a flow-control window: the node can send `bytes` on each stream before the
    /// client reads them.
    pub(super) async fn with_window(address: &str, bytes: u32) -> Self {
        let stream = TcpStream::connect(address).await.unwrap();
        stream.set_nodelay(true).unwrap();

        let mut settings = Builder::new(TokioExecutor::new());
        settings.initial_stream_window_size(bytes);
        let (requests, connection) = settings.handshake(TokioIo::new(stream)).await.unwrap();
        tokio::spawn(connection);
        Self(requests)
    }

    /// Starts a call, and sends its first message.
    pub(super) async fn call(
        &mut self,
        method: &str,
        headers: &[(&str, &str)],
        first: &impl Message,
    ) -> Call {
        let (mut requests, body) = Channel::new(8);
        requests.send_data(frame(first)).await.unwrap();
        self.send(method, headers, Some(requests), body).await
    }

    pub(super) async fn send(
        &mut self,
        method: &str,
        headers: &[(&str, &str)],
        requests: Option<Sender<Bytes>>,
        body: Channel<Bytes>,
    ) -> Call {
        let mut request = Request::post(format!("http://localhost/{method}"))
            .header("content-type", "application/grpc")
            .header("te", "trailers");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let response = self
            .0
            .send_request(request.body(body).unwrap())
            .await
            .unwrap();
        let headers = response.headers().clone();
        Call {
            requests,
            response_body: response.into_body(),
            received: BytesMut::new(),
            headers,
        }
    }

    /// Sends a request with one message, and waits for the beginning of the response.
    pub(super) async fn begin_unary(&mut self, method: &str, request: &impl Message) -> Call {
        let (mut requests, body) = Channel::new(1);
        requests.send_data(frame(request)).await.unwrap();
        drop(requests);
        self.send(method, &[], None, body).await
    }

    /// Sends a request with one message. Returns the response, or the code and the text of the
    /// error.
    pub(super) async fn unary<A: Message + Default>(
        &mut self,
        method: &str,
        headers: &[(&str, &str)],
        request: &impl Message,
    ) -> Result<A, (String, String)> {
        let (mut requests, body) = Channel::new(1);
        requests.send_data(frame(request)).await.unwrap();
        drop(requests);
        let mut call = self.send(method, headers, None, body).await;
        let response = call.next().await;
        assert!(call.next::<A>().await.is_none());
        let text = |name| {
            String::from_utf8_lossy(call.headers.get(name).map_or(b"", |v| v.as_bytes()))
                .into_owned()
        };
        match text("grpc-status").as_str() {
            "0" => Ok(response.expect("an answer")),
            code => Err((code.to_owned(), text("grpc-message"))),
        }
    }
}

impl Call {
    /// The next message; none at the end of the response.
    pub(super) async fn next<A: Message + Default>(&mut self) -> Option<A> {
        loop {
            if let Some((&[0, a, b, c, d], rest)) = self.received.split_first_chunk() {
                let length = u32::from_be_bytes([a, b, c, d]) as usize;
                if rest.len() >= length {
                    self.received.advance(5);
                    return Some(A::decode(self.received.split_to(length)).unwrap());
                }
            }
            let frame = timeout(WAIT_TIMEOUT, self.response_body.frame())
                .await
                .expect("a frame in time");
            match frame?.unwrap().into_data() {
                Ok(data) => self.received.extend_from_slice(&data),
                Err(frame) => self.headers.extend(frame.into_trailers().unwrap()),
            }
        }
    }
}

pub(super) fn frame(message: &impl Message) -> Bytes {
    let mut frame = BytesMut::new();
    frame.put_u8(0);
    frame.put_u32(u32::try_from(message.encoded_len()).unwrap());
    message.encode(&mut frame).unwrap();
    frame.freeze()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_streams_and_errors_work_over_grpc() {
    let (_nodes, etcd) = single_node().await;
    let mut grpc = Grpc::connect(&etcd.address).await;
    let kv = "etcdserverpb.KV";
    let key = Bytes::from_static(b"a");
    let create = WatchCreateRequest {
        key: key.clone(),
        ..WatchCreateRequest::default()
    };
    let request_union = Some(RequestUnion::CreateRequest(create));
    let mut watch = grpc
        .call(
            "etcdserverpb.Watch/Watch",
            &[],
            &WatchRequest { request_union },
        )
        .await;
    let created: WatchResponse = watch.next().await.unwrap();
    assert!(created.created);

    let put = PutRequest {
        key: key.clone(),
        // More than one frame of HTTP/2, and more than its first window.
        value: vec![b'x'; 200_000].into(),
        ..PutRequest::default()
    };
    let leader = [("hasleader", "true"), ("grpc-timeout", "5S")];
    let written: PutResponse = grpc
        .unary(&format!("{kv}/Put"), &leader, &put)
        .await
        .unwrap();
    assert_eq!(written.header.unwrap().revision, 2);
    let range = RangeRequest {
        key,
        ..RangeRequest::default()
    };
    let found: RangeResponse = grpc
        .unary(&format!("{kv}/Range"), &[], &range)
        .await
        .unwrap();
    assert_eq!(found.kvs[0].value, put.value);
    // The client can end its requests, and the watch goes on.
    watch.requests = None;
    let changed: WatchResponse = watch.next().await.unwrap();
    assert_eq!(changed.events[0].kv.as_ref().unwrap().value, put.value);

    let mut rejected = async |method: &str, headers: &[(&str, &str)]| {
        let rejected = grpc
            .unary::<RangeResponse>(method, headers, &RangeRequest::default())
            .await;
        let (code, text) = rejected.unwrap_err();
        format!("{code} {text}")
    };
    assert_eq!(
        rejected("etcdserverpb.KV/Range", &[]).await,
        "3 etcdserver: key is not provided"
    );
    let token = [("token", "x")];
    assert_eq!(
        rejected("etcdserverpb.KV/Range", &token).await,
        "16 etcdserver: invalid auth token"
    );
    assert_eq!(
        rejected("no.Such/Method", &[]).await,
        "12 etcdserver: not supported"
    );
}

/// The API server of Kubernetes fills its caches with such reads. Together, they exceed the memory
/// budget for responses.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn lists_of_any_size_show_one_revision() {
    const KEYS: usize = 50;
    let nodes = crate::node_harness::Nodes::start(2).await;
    let client = nodes.client();
    let follower = usize::from(nodes.leader(&client).await == 1);
    // The longest keys, after which a part has to continue.
    let key = |number| Bytes::from(format!("k{number:02}{:4093}", ""));
    let value = Bytes::from(vec![b'x'; 3 << 19]);
    for number in 0..KEYS {
        client.put(key(number), value.clone()).await.unwrap();
    }
    let mut grpc = Grpc::connect(&client.endpoints()[follower]).await;
    let all = RangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        ..RangeRequest::default()
    };
    let mut begin = async |method: &str, request: &RangeRequest| {
        grpc.begin_unary(&format!("etcdserverpb.KV/{method}"), request)
            .await
    };
    let mut stream = begin("RangeStream", &all).await;
    let mut calls = Vec::new();
    for _ in 0..4 {
        let mut grpc = Grpc::connect(&client.endpoints()[follower]).await;
        calls.push(grpc.begin_unary("etcdserverpb.KV/Range", &all).await);
    }
    // The responses have begun, and most of their parts are not read yet.
    client.put(key(KEYS - 1), "changed").await.unwrap();
    let check = |found: RangeResponse| {
        assert_eq!(found.header.unwrap().revision, KEYS as i64 + 1);
        assert_eq!((found.count, found.more), (KEYS as i64, false));
        let keys = found.kvs.iter().map(|kv| kv.key.clone());
        assert!(keys.eq((0..KEYS).map(key)));
        assert!(found.kvs.iter().all(|kv| kv.value == value));
    };
    for mut call in calls {
        check(call.next().await.unwrap());
        assert!(call.next::<RangeResponse>().await.is_none());
        assert_eq!(call.headers["grpc-status"], "0");
    }
    let mut merged = RangeResponse::default();
    while let Some(RangeStreamResponse { range_response }) = stream.next().await {
        assert_eq!(merged.header, None, "only the last message has a header");
        let mut part = range_response.unwrap();
        merged.kvs.append(&mut part.kvs);
        merged.header = part.header;
        merged.count = part.count;
        merged.more = part.more;
    }
    check(merged);

    // The limit counts after the filter, and the keys are in the order of the request.
    let some = RangeRequest {
        limit: 8,
        max_mod_revision: 11,
        sort_order: 2,
        ..all.clone()
    };
    let found: RangeResponse = begin("Range", &some).await.next().await.unwrap();
    let keys = found.kvs.iter().map(|kv| kv.key.clone());
    assert!(keys.eq((2..10).rev().map(key)) && found.more);
    assert_eq!(
        begin("RangeStream", &some).await.headers["grpc-status"],
        "12"
    );

    let etcd = super::json_client::Etcd {
        address: client.endpoints()[follower].clone(),
    };
    let page = json!({ "key": b64("k"), "range_end": b64("l"), "limit": 6 });
    let found = block_in_place(|| etcd.post_ok("kv/range", page));
    assert_eq!(found["kvs"].as_array().map(Vec::len), Some(6));
    assert_eq!(found["kvs"][5]["key"], BASE64_STANDARD.encode(key(5)));
    assert_eq!(
        (&found["more"], &found["count"]),
        (&json!(true), &json!("50"))
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_small_range_is_streamed_as_in_etcd() {
    let (nodes, etcd) = single_node().await;
    let client = nodes.client();
    for number in (10..35).rev() {
        client.put(format!("k{number}"), "").await.unwrap();
    }
    let all = RangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        ..RangeRequest::default()
    };
    let limited = RangeRequest {
        limit: 10,
        ..all.clone()
    };
    let without_order = RangeRequest {
        sort_target: SortTarget::Create.into(),
        ..all.clone()
    };

    let mut grpc = Grpc::connect(&etcd.address).await;
    for (request, first, lengths) in [
        (all, "k10", &[10, 15][..]),
        (limited, "k10", &[10]),
        (without_order, "k34", &[10, 15]),
    ] {
        let mut stream = grpc
            .begin_unary("etcdserverpb.KV/RangeStream", &request)
            .await;
        let mut parts = Vec::new();
        while let Some(RangeStreamResponse { range_response }) = stream.next().await {
            parts.push(range_response.unwrap());
        }

        assert_eq!(stream.headers["grpc-status"], "0");
        assert!(
            parts
                .iter()
                .map(|part| part.kvs.len())
                .eq(lengths.iter().copied())
        );
        assert_eq!(parts[0].kvs[0].key, first);
        let last = parts.pop().unwrap();
        assert_eq!((last.count, last.more), (25, request.limit > 0));
        assert!(last.header.is_some() && parts.iter().all(|part| part.header.is_none()));
    }
}

/// Without fragments, a client that loses its connection would resume after a part of the revision.
/// Go's client drops messages of other watches between fragments.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_revision_that_exceeds_a_message_comes_in_fragments() {
    const KEYS: usize = 12;
    let (nodes, etcd) = single_node().await;
    let client = nodes.client();
    for number in 0..KEYS {
        let put = client.put(format!("k{number}"), vec![0; 3 << 19]);
        put.await.unwrap();
    }

    let create = WatchCreateRequest {
        key: "k".into(),
        range_end: "l".into(),
        prev_kv: true,
        ..WatchCreateRequest::default()
    };
    let request_union = Some(RequestUnion::CreateRequest(create));
    let request = WatchRequest { request_union };
    let mut grpc = Grpc::connect(&etcd.address).await;
    let mut stream = grpc.call("etcdserverpb.Watch/Watch", &[], &request).await;
    let requests = stream.requests.as_mut().unwrap();
    requests.send_data(frame(&request)).await.unwrap();
    for _ in 0..2 {
        assert!(stream.next::<WatchResponse>().await.unwrap().created);
    }

    let keys = raft_kv::api::KeyRange::Prefix("k".into());
    client.delete(keys).await.unwrap();
    for _ in 0..2 {
        let first: WatchResponse = stream.next().await.unwrap();
        let last: WatchResponse = stream.next().await.unwrap();
        assert_eq!((first.fragment, last.fragment), (true, false));
        assert_eq!(first.watch_id, last.watch_id);
        assert_eq!(first.events.len() + last.events.len(), KEYS);
    }
}

/// Begins lists of these sizes in MiB, in this order, and compacts their revision before it reads the
/// responses.
async fn lists_beside_a_compaction<const N: usize>(
    mibs: [i64; N],
) -> (crate::node_harness::Nodes, [Call; N]) {
    let (nodes, etcd) = single_node().await;
    let client = nodes.client();
    for number in 0..mibs.into_iter().max().unwrap() {
        let put = client.put(format!("k{number}"), vec![0; 1 << 20]);
        put.await.unwrap();
    }
    let mut grpc = Grpc::connect(&etcd.address).await;
    let mut calls = Vec::new();
    for limit in mibs {
        let list = RangeRequest {
            key: "k".into(),
            range_end: "l".into(),
            limit,
            ..RangeRequest::default()
        };
        calls.push(grpc.begin_unary("etcdserverpb.KV/Range", &list).await);
    }

    let revision = client.put("k0", "new").await.unwrap().revision;
    client.compact(revision).await.unwrap();
    (nodes, calls.try_into().ok().unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_list_that_fits_into_memory_is_read_only_once() {
    let (_nodes, [mut call]) = lists_beside_a_compaction([16]).await;
    let found: RangeResponse = call.next().await.unwrap();
    assert_eq!(found.kvs.len(), 16);
    assert!(found.kvs.iter().all(|kv| kv.value.len() == 1 << 20));
}

/// Clients ignore a status in the middle of a message, but they retry after HTTP/2's
/// `REFUSED_STREAM`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_list_that_a_compaction_interrupts_ends_with_refused_stream() {
    let (_nodes, [mut call]) = lists_beside_a_compaction([70]).await;
    let error = (&mut call.response_body).collect().await.unwrap_err();
    assert!(format!("{error:?}").contains("REFUSED_STREAM"), "{error:?}");
}

/// The long list takes all memory that its connection may have for the pages of lists.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_compaction_never_interrupts_a_short_list() {
    let (_nodes, [_long, mut short]) = lists_beside_a_compaction([70, 7]).await;
    let found: RangeResponse = short.next().await.unwrap();
    assert_eq!(found.kvs.len(), 7);
}

/// The HTTP/2 library of this client closes its connection after a hundred empty frames.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn pages_that_a_filter_empties_are_not_sent() {
    let (nodes, etcd) = single_node().await;
    let client = nodes.client();
    for number in 0..120 {
        let put = client.put(format!("k{number:03}"), vec![0; 600 << 10]);
        put.await.unwrap();
    }
    let oldest = RangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        max_mod_revision: 4,
        ..RangeRequest::default()
    };

    let mut grpc = Grpc::connect(&etcd.address).await;
    for _ in 0..2 {
        let mut call = grpc.begin_unary("etcdserverpb.KV/Range", &oldest).await;
        let found: RangeResponse = call.next().await.unwrap();
        assert_eq!(found.kvs.len(), 3);
        assert!(call.next::<RangeResponse>().await.is_none());
        assert_eq!(call.headers["grpc-status"], "0");
    }
}

/// The unread responses exhaust the memory budget for responses. Further lists that wait for it
/// must not block writes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn unread_lists_block_no_write() {
    let (nodes, etcd) = single_node().await;
    let client = nodes.client();
    for number in 0..10 {
        let put = client.put(format!("k{number}"), vec![0; 1 << 20]);
        put.await.unwrap();
    }
    let all = RangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        ..RangeRequest::default()
    };
    let reader = Grpc::connect(&etcd.address).await;
    let mut lists = JoinSet::new();
    for _ in 0..500 {
        let mut reader = reader.clone();
        let all = all.clone();
        lists.spawn(async move { reader.begin_unary("etcdserverpb.KV/Range", &all).await });
    }
    let unread = crate::node_harness::with_timeout(lists.join_all()).await;
    let has_failed = |list: &Call| list.headers.contains_key("grpc-status");
    assert!(!unread.iter().any(has_failed));
    block_in_place(|| etcd.put("a", "1"));
}

/// The messages of many watches share chunks, and their revisions share messages.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn identical_watches_share_one_store_watch_and_each_gets_all_events() {
    const WATCHES: usize = 50;
    const PUTS: usize = 40;
    let (nodes, etcd) = single_node().await;
    let client = nodes.client();
    let mut grpc = Grpc::connect(&etcd.address).await;

    let create = WatchCreateRequest {
        key: "k".into(),
        ..WatchCreateRequest::default()
    };
    let request_union = Some(RequestUnion::CreateRequest(create));
    let request = WatchRequest { request_union };
    let mut stream = grpc.call("etcdserverpb.Watch/Watch", &[], &request).await;
    for _ in 1..WATCHES {
        let requests = stream.requests.as_mut().unwrap();
        requests.send_data(frame(&request)).await.unwrap();
    }
    for _ in 0..WATCHES {
        assert!(stream.next::<WatchResponse>().await.unwrap().created);
    }

    for _ in 0..PUTS {
        client.put("k", vec![0; 1000]).await.unwrap();
    }
    let mut versions = vec![Vec::new(); WATCHES];
    while versions.iter().any(|versions| versions.len() < PUTS) {
        let message: WatchResponse = stream.next().await.unwrap();
        let kvs = message.events.into_iter().map(|event| event.kv.unwrap());
        versions[message.watch_id as usize].extend(kvs.map(|kv| kv.version));
    }

    assert_eq!(versions, vec![Vec::from_iter(1..=PUTS as i64); WATCHES]);
    assert_eq!(
        raw::status(&client, &etcd.address).await.unwrap().watches(),
        1
    );
}

/// If the streams of closed watches stayed open, they would take all slots.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_without_watches_ends_when_the_client_half_closes_it() {
    let (_nodes, etcd) = single_node().await;
    let mut grpc = Grpc::connect(&etcd.address).await;
    let message = |request| WatchRequest {
        request_union: Some(request),
    };
    let create = RequestUnion::CreateRequest(WatchCreateRequest::default());
    let mut watch = grpc
        .call("etcdserverpb.Watch/Watch", &[], &message(create))
        .await;
    let created: WatchResponse = watch.next().await.unwrap();
    let cancel = RequestUnion::CancelRequest(WatchCancelRequest {
        watch_id: created.watch_id,
    });
    let mut requests = watch.requests.take().unwrap();
    requests.send_data(frame(&message(cancel))).await.unwrap();
    drop(requests);
    assert!(watch.next::<WatchResponse>().await.unwrap().canceled);
    assert!(watch.next::<WatchResponse>().await.is_none());
    assert_eq!(watch.headers["grpc-status"], "0");
}

/// Go's client renews each lease with a message of its own, and all at the same moment. All tasks
/// share a thread, as in `raft-kv serve`.
#[tokio::test]
async fn thousands_of_leases_can_be_renewed_at_once() {
    let (_nodes, etcd) = single_node().await;
    let mut grpc = Grpc::connect(&etcd.address).await;
    let lease = grpc
        .unary::<LeaseGrantResponse>(
            "etcdserverpb.Lease/LeaseGrant",
            &[],
            &LeaseGrantRequest { id: 0, ttl: 60 },
        )
        .await
        .unwrap();
    let renew = LeaseKeepAliveRequest { id: lease.id };
    let mut stream = grpc
        .call("etcdserverpb.Lease/LeaseKeepAlive", &[], &renew)
        .await;
    let mut requests = stream.requests.take().unwrap();
    let sending = tokio::spawn(async move {
        for _ in 1..3000 {
            requests.send_data(frame(&renew)).await.unwrap();
        }
    });
    for _ in 0..3000 {
        let renewed: LeaseKeepAliveResponse = stream.next().await.expect("an answer");
        assert_eq!(renewed.ttl, 60);
    }
    sending.await.unwrap();
    assert!(stream.next::<LeaseKeepAliveResponse>().await.is_none());
}

/// A stream whose client asks for a leader must not wait for one without a limit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_that_requires_a_leader_ends_when_the_leader_is_lost() {
    let mut nodes = crate::node_harness::Nodes::start(2).await;
    let client = nodes.client();
    client.confirm_quorum().await.unwrap();
    let mut grpc = Grpc::connect(&client.endpoints()[0]).await;
    let request_union = Some(RequestUnion::CreateRequest(WatchCreateRequest::default()));
    let request = WatchRequest { request_union };
    let headers = [("hasleader", "true")];
    let mut watch = grpc
        .call("etcdserverpb.Watch/Watch", &headers, &request)
        .await;
    assert!(watch.next::<WatchResponse>().await.is_some());
    nodes.stop(2).await;
    while watch.next::<WatchResponse>().await.is_some() {}
    assert_eq!(watch.headers["grpc-status"], "14");
    assert_eq!(watch.headers["grpc-message"], "etcdserver: no leader");
}

/// Applications ask a node for its status just when the cluster does not work.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_waiting_for_a_leader_do_not_block_status_or_serializable_reads() {
    let mut nodes = crate::node_harness::Nodes::start(2).await;
    let client = nodes.client();
    client.confirm_quorum().await.unwrap();
    let mut grpc = Grpc::connect(&client.endpoints()[0]).await;
    nodes.stop(2).await;
    let put = |time: &'static str| {
        let mut grpc = grpc.clone();
        async move {
            let put = PutRequest {
                key: Bytes::from_static(b"a"),
                ..PutRequest::default()
            };
            let headers = [("grpc-timeout", time)];
            let written = grpc.unary::<PutResponse>("etcdserverpb.KV/Put", &headers, &put);
            written.await.unwrap_err()
        }
    };
    let mut waiting = JoinSet::new();
    for _ in 0..300 {
        waiting.spawn(put("60S"));
    }
    // When this put has failed, the others have arrived too.
    put("500m").await;
    assert!(waiting.try_join_next().is_none());

    let headers = [("grpc-timeout", "30S")];
    let method = "etcdserverpb.Maintenance/Status";
    let request = StatusRequest::default();
    let status: StatusResponse = grpc.unary(method, &headers, &request).await.unwrap();
    assert!(status.raft_term > 0);
    let range = RangeRequest {
        key: Bytes::from_static(b"a"),
        serializable: true,
        ..RangeRequest::default()
    };
    let method = "etcdserverpb.KV/Range";
    let found: RangeResponse = grpc.unary(method, &headers, &range).await.unwrap();
    assert_eq!(found.count, 0);
}

/// Without events, only the connection tells a node that its client has gone.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_ends_with_its_connection() {
    let (nodes, etcd) = single_node().await;
    let client = nodes.client();
    let open = async |count: u64| {
        let reached = async {
            while raw::status(&client, &etcd.address).await.unwrap().watches() != count {
                sleep(Duration::from_millis(5)).await;
            }
        };
        let reached = timeout(WAIT_TIMEOUT, reached).await;
        reached.unwrap_or_else(|_| panic!("there are not {count} watches"));
    };
    // A client may end its request, or keep it open for further messages.
    let json = [false, true].map(|ends| {
        block_in_place(|| {
            let mut watch = etcd.watch(json!({ "key": b64("a") }));
            watch.next();
            if ends {
                watch.end_request();
            }
            watch
        })
    });
    let mut grpc = Grpc::connect(&etcd.address).await;
    let request_union = Some(RequestUnion::CreateRequest(WatchCreateRequest::default()));
    let request = WatchRequest { request_union };
    let method = "etcdserverpb.Watch/Watch";
    let mut watch = grpc.call(method, &[], &request).await;
    assert!(watch.next::<WatchResponse>().await.unwrap().created);
    open(3).await;
    // A machine without power closes no connection, so the kernel has to send keep-alive probes.
    for watch in &json {
        assert!(has_keep_alive_timer(watch.port()));
    }
    drop((json, watch, grpc));
    open(0).await;
}

/// Whether the kernel checks from time to time that the client at this port still exists.
fn has_keep_alive_timer(port: u16) -> bool {
    let sockets = std::fs::read_to_string("/proc/net/tcp").unwrap();
    let remote = format!(":{port:04X}");
    let mut sockets = sockets.lines().map(|line| line.split_whitespace());
    // The third field is the other side, and the sixth one is the timer: 2 is that of SO_KEEPALIVE.
    sockets.any(|mut socket| {
        socket.nth(2).is_some_and(|other| other.ends_with(&remote))
            && socket.nth(2).is_some_and(|timer| timer.starts_with("02:"))
    })
}
