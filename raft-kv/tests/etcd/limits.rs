//! Goes beyond the limits of the etcd API in `docs/reference/limits.md`, while a bystander keeps
//! working.

use bytes::Bytes;
use http_body_util::channel::Channel;
use tokio::task::{JoinHandle, JoinSet, block_in_place};

use super::compatibility_edge_cases::single_node;
use super::grpc::{Call, Grpc, frame};
use super::many_clients::{
    KEEP_ALIVE, LARGE_BYTES, MINUTE_TIMEOUT_HEADER, PUT, RANGE, SMALL_WINDOW,
    assert_bystander_works, get_request, put_request, wait_for_shortage,
};
use super::proto::etcdserverpb::range_request::SortTarget;
use super::proto::etcdserverpb::{
    LeaseKeepAliveRequest, LeaseKeepAliveResponse, PutResponse, RangeRequest, RangeResponse,
    StatusResponse,
};
use crate::http::get;
use crate::node_harness::{Nodes, wait_until, with_timeout};
use crate::process_harness::Processes;

/// The maximum number of streams on a connection.
const STREAMS_MAX: usize = 1_000;

type Headers = &'static [(&'static str, &'static str)];

/// A request with a field that the node ignores. So no limit of the store applies to its size.
#[derive(prost::Message)]
struct Padded {
    #[prost(int64, tag = "1")]
    lease: i64,
    #[prost(bytes = "bytes", tag = "15")]
    padding: Bytes,
}

fn padded(lease: i64, bytes: usize) -> Padded {
    let padding = vec![0; bytes].into();
    Padded { lease, padding }
}

impl Grpc {
    /// Sends a request of about this size that needs no leader. An error has only its text.
    async fn status(&mut self, headers: Headers, bytes: usize) -> Result<StatusResponse, String> {
        let method = "etcdserverpb.Maintenance/Status";
        let status = self.unary(method, headers, &padded(0, bytes)).await;
        status.map_err(|(_, text)| text)
    }

    fn spawn_put(&self, headers: Headers, bytes: usize) -> JoinHandle<Result<PutResponse, String>> {
        let mut grpc = self.clone();
        tokio::spawn(async move {
            let written = grpc.unary(PUT, headers, &put_request("key", bytes)).await;
            written.map_err(|(_, text)| text)
        })
    }

    /// Opens a stream for renewals, and sends none.
    async fn idle_stream(mut self) -> Call {
        let (requests, body) = Channel::new(1);
        self.send(KEEP_ALIVE, &[], Some(requests), body).await
    }

    async fn open_max_streams(&self) -> Vec<Call> {
        let streams = (0..STREAMS_MAX).map(|_| self.clone().idle_stream());
        with_timeout(streams.collect::<JoinSet<_>>().join_all()).await
    }
}

fn is_rejected(stream: &Call) -> bool {
    stream.headers.contains_key("grpc-status")
}

/// Two connections to node 1, whose writes wait until node 2 starts again.
async fn without_majority() -> (Nodes, Grpc, Grpc) {
    let (mut nodes, _client) = Nodes::start_with_key(2).await;
    let grpc = Grpc::connect(&nodes.cluster[&1]).await;
    let mut bystander = Grpc::connect(&nodes.cluster[&1]).await;
    bystander.assert_works().await;
    nodes.stop(2).await;
    (nodes, grpc, bystander)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_oversized_message_is_rejected_without_affecting_other_clients() {
    const TOO_LARGE: &str = "etcdserver: request is too large";
    let (_nodes, etcd) = single_node().await;
    let mut grpc = Grpc::connect(&etcd.address).await;
    let mut bystander = Grpc::connect(&etcd.address).await;
    let lease = grpc.grant().await;

    let (rejected, served) = tokio::join!(
        grpc.status(&MINUTE_TIMEOUT_HEADER, 3 << 20),
        bystander.status(&MINUTE_TIMEOUT_HEADER, (3 << 20) - 20),
    );
    assert_eq!(rejected.unwrap_err(), TOO_LARGE);
    served.unwrap();

    let fitting = padded(lease, (64 << 10) - 20);
    let mut rejected = grpc.call(KEEP_ALIVE, &[], &padded(lease, 64 << 10)).await;
    let mut served = bystander.call(KEEP_ALIVE, &[], &fitting).await;
    assert!(rejected.next::<LeaseKeepAliveResponse>().await.is_none());
    assert_eq!(
        rejected.headers["grpc-message"],
        format!("{TOO_LARGE}: a message of a stream has at most 64 KiB")
    );
    assert!(served.next::<LeaseKeepAliveResponse>().await.unwrap().ttl > 0);
}

/// The number of requests that the store has served. A node caches its metrics for a second, so
/// only the first call is sure to be up to date.
fn store_requests(cluster: &Processes) -> usize {
    let metrics = block_in_place(|| get(&cluster.address(1), "/metrics")).body;
    (metrics.lines())
        .filter(|line| line.starts_with("raft_kv_requests_total"))
        .map(|line| line.rsplit_once(' ').unwrap().1.parse::<usize>().unwrap())
        .sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn sorted_lists_are_queued_fairly_and_rejected_above_64_mib() {
    const KEYS: usize = 43;
    const LISTS: usize = 40;
    let cluster = Processes::single_node().await;
    let mut grpc = Grpc::connect(&cluster.address(1)).await;
    for number in 0..KEYS {
        grpc.put(&format!("k{number}"), 3 << 19).await;
    }
    let sorted = RangeRequest {
        range_end: "l".into(),
        sort_target: SortTarget::Create.into(),
        ..get_request("k")
    };
    let requests_before = store_requests(&cluster);

    let mut lists = JoinSet::new();
    for _ in 0..LISTS {
        let (mut grpc, sorted) = (grpc.clone(), sorted.clone());
        lists.spawn(async move { grpc.unary::<RangeResponse>(RANGE, &[], &sorted).await.err() });
    }
    let mut bystander = Grpc::connect(&cluster.address(1)).await;
    // When the first list ends, the others wait for their permits.
    let mut rejections = vec![with_timeout(lists.join_next()).await.unwrap().unwrap()];

    // Two keys exceed one reply of the store, so this list needs a permit too.
    let two_keys = RangeRequest {
        range_end: "l".into(),
        ..get_request("k8")
    };
    let mut served = with_timeout(bystander.begin_unary(RANGE, &two_keys)).await;
    while let Some(rejected) = lists.try_join_next() {
        rejections.push(rejected.unwrap());
    }
    // Without fair queueing, only the three lists that run beside the bystander's would be left.
    assert!(lists.len() > 4, "it waited for {} lists", rejections.len());
    assert_eq!(served.next::<RangeResponse>().await.unwrap().kvs.len(), 2);

    while let Some(rejected) = with_timeout(lists.join_next()).await {
        rejections.push(rejected.unwrap());
    }
    for rejected in rejections {
        let (_, text) = rejected.expect("an error");
        assert!(text.contains("at most 64 MiB"), "{text}");
    }

    // A list asks the store to sort, and then reads each key. Only a list that has waited for its
    // permit reads the first key twice. The bystander adds a few requests.
    let without_waiting = requests_before + LISTS * (1 + KEYS);
    wait_until(async || store_requests(&cluster) >= without_waiting + LISTS / 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn streams_beyond_their_budget_are_rejected() {
    let cluster = Processes::single_node().await;

    let mut streams = Vec::new();
    let mut grpc = loop {
        let grpc = Grpc::connect(&cluster.address(1)).await;
        streams.extend(grpc.open_max_streams().await);
        if let Some(rejected) = streams.iter().find(|stream| is_rejected(stream)) {
            assert_eq!(rejected.headers["grpc-status"], "14");
            break grpc;
        }
        assert!(streams.len() < 45_000, "the budget does not pay for these");
    };
    streams.retain(|stream| !is_rejected(stream));
    wait_for_shortage(&cluster, "etcd_streams").await;

    assert_bystander_works(&cluster).await;

    // The rejected client can still send requests, and the open streams work.
    let id = with_timeout(grpc.grant()).await;
    let open = streams.last_mut().unwrap();
    open.send(frame(&LeaseKeepAliveRequest { id })).await;
    assert!(open.next::<LeaseKeepAliveResponse>().await.unwrap().ttl > 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn the_stream_limit_of_a_connection_does_not_block_other_connections() {
    let (_nodes, etcd) = single_node().await;
    let grpc = Grpc::connect(&etcd.address).await;
    let mut streams = grpc.open_max_streams().await;
    assert!(!streams.iter().any(is_rejected));

    let further = tokio::spawn(grpc.idle_stream());
    Grpc::connect(&etcd.address).await.assert_works().await;
    assert!(!further.is_finished());

    streams.pop();
    assert!(!is_rejected(&with_timeout(further).await.unwrap()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn large_requests_wait_only_for_requests_of_the_same_connection() {
    let (mut nodes, mut grpc, mut bystander) = without_majority().await;

    let puts = [(); 5].map(|()| grpc.spawn_put(&MINUTE_TIMEOUT_HEADER, LARGE_BYTES));
    wait_until(async || {
        let status = grpc.status(&[], LARGE_BYTES).await;
        status.is_err_and(|text| text == "etcdserver: too many requests")
    })
    .await;

    bystander
        .status(&MINUTE_TIMEOUT_HEADER, LARGE_BYTES)
        .await
        .unwrap();
    grpc.status(&MINUTE_TIMEOUT_HEADER, 4_000).await.unwrap();

    nodes.start_node(2).await;
    for put in puts {
        put.await.unwrap().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_request_ends_at_its_own_time_limit() {
    let (mut nodes, grpc, bystander) = without_majority().await;
    let put_with_long_timeout = bystander.spawn_put(&MINUTE_TIMEOUT_HEADER, 1);

    let error_of = async |put: JoinHandle<Result<PutResponse, String>>| {
        with_timeout(put).await.unwrap().unwrap_err()
    };

    // With the default limit of 5 s, these puts would together outlast the one with a minute.
    let usual = grpc.spawn_put(&[], 1);
    for _ in 0..15 {
        let text = error_of(grpc.spawn_put(&[("grpc-timeout", "200m")], 1)).await;
        assert_eq!(text, "context deadline exceeded");
    }

    // The error depends on whether node 1 still led when the put arrived.
    let expected = ["etcdserver: request timed out", "etcdserver: no leader"];
    let text = error_of(usual).await;
    assert!(expected.contains(&text.as_str()), "{text}");
    assert!(!put_with_long_timeout.is_finished());

    nodes.start_node(2).await;
    put_with_long_timeout.await.unwrap().unwrap();
}

/// Both limits share a test, because it waits for a minute.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn clients_that_stop_sending_or_reading_time_out() {
    let cluster = Processes::single_node().await;
    let mut bystander = Grpc::connect(&cluster.address(1)).await;
    bystander.put("key", LARGE_BYTES).await;
    let unread_bytes = || cluster.budget_metric(1, "etcd_replies", "used_bytes");

    let mut reader = Grpc::with_window(&cluster.address(1), SMALL_WINDOW).await;
    let _unread = reader.begin_unary(RANGE, &get_request("key")).await;
    assert!(unread_bytes() > 0);

    let mut writer = Grpc::connect(&cluster.address(1)).await;
    let (mut requests, body) = Channel::new(1);
    let beginning = frame(&put_request("key", 100)).slice(..50);
    requests.send_data(beginning).await.unwrap();
    let unfinished = with_timeout(writer.send(PUT, &[], Some(requests), body));
    let (rejected, ()) = tokio::join!(unfinished, bystander.assert_works());
    assert_eq!(
        rejected.headers["grpc-message"],
        "etcdserver: request timed out"
    );

    cluster.wait_for_log_line(1, "it has stopped reading");
    wait_until(async || unread_bytes() == 0).await;
    bystander.assert_works().await;
}
