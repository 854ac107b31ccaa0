//! Load from many etcd clients, on real processes with default settings. `docs/reference/limits.md`
//! has the rules that these tests check.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::channel::Channel;
use tokio::task::JoinSet;

use super::grpc::{Call, Grpc, frame};
use super::proto::etcdserverpb::watch_request::RequestUnion;
use super::proto::etcdserverpb::{
    AlarmRequest, AlarmResponse, EmptyRequest, LeaseGrantRequest, LeaseGrantResponse,
    LeaseKeepAliveRequest, LeaseKeepAliveResponse, PutRequest, PutResponse, RangeRequest,
    RangeResponse, SnapshotResponse, WatchCancelRequest, WatchCreateRequest, WatchRequest,
    WatchResponse,
};
use crate::node_harness::{wait_until, with_timeout};
use crate::process_harness::{Processes, ROUND_TRIP_MAX};

pub(super) const PUT: &str = "etcdserverpb.KV/Put";
pub(super) const RANGE: &str = "etcdserverpb.KV/Range";
const WATCH: &str = "etcdserverpb.Watch/Watch";
pub(super) const KEEP_ALIVE: &str = "etcdserverpb.Lease/LeaseKeepAlive";
pub(super) const MINUTE_TIMEOUT_HEADER: [(&str, &str); 1] = [("grpc-timeout", "60S")];

pub(super) const LARGE_BYTES: usize = 1_000_000;
/// The HTTP/2 flow-control window of a client that reads slowly, in bytes.
pub(super) const SMALL_WINDOW: u32 = 4096;

pub(super) fn put_request(key: &str, bytes: usize) -> PutRequest {
    PutRequest {
        key: key.to_owned().into(),
        value: vec![b'v'; bytes].into(),
        ..PutRequest::default()
    }
}

pub(super) fn get_request(key: &str) -> RangeRequest {
    RangeRequest {
        key: key.to_owned().into(),
        ..RangeRequest::default()
    }
}

fn watch_request(request: RequestUnion) -> WatchRequest {
    WatchRequest {
        request_union: Some(request),
    }
}

fn create_watch_request(key: &str) -> WatchRequest {
    watch_request(RequestUnion::CreateRequest(WatchCreateRequest {
        key: key.to_owned().into(),
        ..WatchCreateRequest::default()
    }))
}

impl Grpc {
    pub(super) async fn put(&mut self, key: &str, bytes: usize) {
        let request = put_request(key, bytes);
        let _: PutResponse = self
            .unary(PUT, &MINUTE_TIMEOUT_HEADER, &request)
            .await
            .unwrap();
    }

    pub(super) async fn grant(&mut self) -> i64 {
        let method = "etcdserverpb.Lease/LeaseGrant";
        let request = LeaseGrantRequest { id: 0, ttl: 600 };
        let granted: LeaseGrantResponse = self
            .unary(method, &MINUTE_TIMEOUT_HEADER, &request)
            .await
            .unwrap();
        granted.id
    }

    /// Opens a stream with one watch.
    async fn watch(&mut self, key: &str) -> Call {
        let mut stream = self.call(WATCH, &[], &create_watch_request(key)).await;
        let created: WatchResponse = stream.next().await.unwrap();
        assert!(created.created && !created.canceled, "{created:?}");
        stream
    }

    /// Checks that a watch, a put and a get work, all with messages that need memory.
    pub(super) async fn assert_works(&mut self) {
        const BYTES: usize = 200_000;
        let mut watch = self.watch("bystander").await;
        self.put("bystander", BYTES).await;

        let request = get_request("bystander");
        let found: RangeResponse = self
            .unary(RANGE, &MINUTE_TIMEOUT_HEADER, &request)
            .await
            .unwrap();
        assert_eq!(found.kvs[0].value.len(), BYTES);
        let changed: WatchResponse = watch.next().await.unwrap();
        assert_eq!(changed.events[0].kv.as_ref(), Some(&found.kvs[0]));
    }
}

impl Call {
    pub(super) async fn send(&mut self, message: Bytes) {
        let requests = self.requests.as_mut().unwrap();
        requests.send_data(message).await.unwrap();
    }
}

pub(super) async fn assert_bystander_works(cluster: &Processes) {
    Grpc::connect(&cluster.address(1))
        .await
        .assert_works()
        .await;
}

/// Waits until the metrics and the log show that a memory budget is exhausted.
pub(super) async fn wait_for_shortage(cluster: &Processes, budget: &str) {
    wait_until(async || cluster.budget_metric(1, budget, "shortages_total") > 0).await;
    cluster.wait_for_log_line(1, budget);
}

/// HTTP/2 closes a connection on which about 8,000 small messages wait.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_backlog_of_lease_renewals_does_not_close_the_connection() {
    const RENEWALS: usize = 50_000;
    let mut cluster = Processes::single_node().await;
    let mut grpc = Grpc::connect(&cluster.address(1)).await;
    let id = grpc.grant().await;
    let renewal = LeaseKeepAliveRequest { id };
    let mut stream = grpc.call(KEEP_ALIVE, &[], &renewal).await;
    // A renewal that is open during the pause could reach its time limit.
    stream.next::<LeaseKeepAliveResponse>().await.unwrap();

    // The renewals wait in the socket, so the node finds all of them at once.
    let node = cluster.local.node(1).unwrap();
    node.pause().unwrap();
    for _ in 0..RENEWALS {
        with_timeout(stream.send(frame(&renewal))).await;
    }
    node.resume().unwrap();

    for count in 0..RENEWALS {
        let Some(renewed) = stream.next::<LeaseKeepAliveResponse>().await else {
            panic!("ended after {count} answers: {:?}", stream.headers);
        };
        assert!(renewed.ttl > 0);
    }
}

/// Go's client renews all its leases after a new connection, each with a message of its own.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn ten_thousand_renewals_on_one_stream_get_responses_in_order() {
    let cluster = Processes::multi_region(ROUND_TRIP_MAX).await;

    for node in cluster.leader_and_follower().await {
        // The renewals need five round trips of 2,048, and the bystander's needs one. The network between
        // the nodes runs in this process, so it pauses if the test does.
        let ahead = renewals_ahead_of_bystander(&cluster.address(node)).await;
        assert!(
            ahead <= 4 * 2048,
            "the bystander waited for {ahead} renewals"
        );
    }
}

/// Sends 10,000 renewals, and one of a bystander when they wait at the node. Checks all responses,
/// and returns how many arrived before the bystander's.
async fn renewals_ahead_of_bystander(address: &str) -> usize {
    let mut grpc = Grpc::connect(address).await;
    let mut bystander = Grpc::connect(address).await;
    let live = grpc.grant().await;
    let ids = (0..10_000).map(move |nth| if nth % 100 == 0 { live + 1 } else { live });
    let mut renewals = ids.clone().map(|id| LeaseKeepAliveRequest { id });
    let mut stream = grpc.call(KEEP_ALIVE, &[], &renewals.next().unwrap()).await;
    let mut requests = stream.requests.take().unwrap();

    let response_count = Cell::new(0);
    let receiving = async {
        for id in ids {
            let renewed: LeaseKeepAliveResponse = stream.next().await.expect("an answer");
            assert_eq!((renewed.id, renewed.ttl > 0), (id, id == live));
            response_count.set(response_count.get() + 1);
        }
    };
    let sending = async {
        for renewal in renewals {
            requests.send_data(frame(&renewal)).await.unwrap();
        }
    };
    let bystanding = async {
        wait_until(async || response_count.get() > 0).await;
        let renewal = LeaseKeepAliveRequest { id: live };
        let mut stream = bystander.call(KEEP_ALIVE, &[], &renewal).await;
        assert!(stream.next::<LeaseKeepAliveResponse>().await.unwrap().ttl > 0);
        response_count.get()
    };
    let ((), (), ahead) = tokio::join!(with_timeout(receiving), sending, bystanding);
    ahead
}

/// If a follower bypassed the forwarder, the multi-region tests would have no latency between it
/// and the leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn forwarded_writes_go_through_the_simulated_network() {
    let cluster = Processes::multi_region(Duration::ZERO).await;
    let [leader, follower] = cluster.leader_and_follower().await;
    let mut grpc = Grpc::connect(&cluster.address(follower)).await;

    grpc.put("key", LARGE_BYTES).await;

    assert!(cluster.local.network().bytes_forwarded_to(leader) >= LARGE_BYTES as u64);
}

/// If only a few range reads shared each round trip, this test would take minutes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn concurrent_range_reads_share_round_trips() {
    let cluster = Processes::multi_region(ROUND_TRIP_MAX).await;
    let all = RangeRequest {
        range_end: "t".into(),
        ..get_request("s")
    };

    let mut crowd = JoinSet::new();
    for node in cluster.leader_and_follower().await {
        let grpc = Grpc::connect(&cluster.address(node)).await;
        for _ in 0..3_000 {
            let (mut grpc, all) = (grpc.clone(), all.clone());
            crowd.spawn(async move {
                let found: RangeResponse = grpc
                    .unary(RANGE, &MINUTE_TIMEOUT_HEADER, &all)
                    .await
                    .unwrap();
                assert_eq!(found.kvs[0].key, "started");
            });
        }
    }
    with_timeout(crowd.join_all()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn watches_alarms_and_backups_work_while_a_follower_is_partitioned() {
    const WATCHES: i64 = 100;
    let cluster = Processes::multi_region(Duration::ZERO).await;
    let [leader, follower] = cluster.leader_and_follower().await;
    let mut grpc = Grpc::connect(&cluster.address(follower)).await;
    grpc.assert_works().await;
    cluster.local.network().isolate(follower);

    let mut stream = grpc.watch("key").await;
    for watch_id in 1..=WATCHES {
        stream.send(frame(&create_watch_request("other"))).await;
        assert!(stream.next::<WatchResponse>().await.unwrap().created);

        let cancel = RequestUnion::CancelRequest(WatchCancelRequest { watch_id });
        stream.send(frame(&watch_request(cancel))).await;
        assert!(stream.next::<WatchResponse>().await.unwrap().canceled);
    }

    let method = "etcdserverpb.Maintenance/Snapshot";
    let mut backup = grpc.begin_unary(method, &EmptyRequest::default()).await;
    let mut bytes = 0;
    while let Some(part) = backup.next::<SnapshotResponse>().await {
        bytes += part.blob.len();
    }
    assert!(backup.headers["grpc-status"] == "0" && bytes > 0);
    cluster.wait_for_log_line(follower, "may be old");
    assert_eq!(cluster.metric(follower, "raft_kv_last_backup_seconds"), 0);

    // The other nodes do not wait for the isolated node either.
    let mut other = Grpc::connect(&cluster.address(leader)).await;
    let method = "etcdserverpb.Maintenance/Alarm";
    let listed: AlarmResponse = (other.unary(method, &[], &AlarmRequest::default()).await).unwrap();
    assert_eq!(listed.alarms, []);

    other.put("key", 1).await;
    cluster.local.network().heal();
    let changed: WatchResponse = stream.next().await.unwrap();
    assert_eq!(changed.events[0].kv.as_ref().unwrap().key, "key");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn sixteen_thousand_streams_do_not_block_the_requests_of_their_clients() {
    let cluster = Processes::single_node().await;
    let memory_before = cluster.resident_mib(1);

    let mut clients = JoinSet::new();
    for _ in 0..40 {
        let mut grpc = Grpc::connect(&cluster.address(1)).await;
        clients.spawn(async move {
            let mut streams = Vec::new();
            for _ in 0..400 {
                streams.push(grpc.watch("key").await);
            }
            (grpc, streams)
        });
    }
    let mut clients = clients.join_all().await;

    // The budget must account for the memory that the streams really use.
    let taken_mib = cluster.resident_mib(1) - memory_before;
    let paid_mib = cluster.budget_metric(1, "etcd_streams", "used_bytes") >> 20;
    assert!(
        taken_mib <= paid_mib + 30,
        "{taken_mib} MiB, {paid_mib} MiB"
    );

    for (grpc, _) in &mut clients {
        grpc.put("other", 1).await;
    }
    assert_bystander_works(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn slow_watchers_share_the_memory_of_their_events_and_miss_none() {
    const PUTS: i64 = 3;
    let cluster = Processes::single_node().await;
    let mut watchers = Vec::new();
    for _ in 0..300 {
        let mut grpc = Grpc::with_window(&cluster.address(1), SMALL_WINDOW).await;
        watchers.push(grpc.watch("key").await);
    }
    let memory_before = cluster.resident_mib(1);

    let mut writer = Grpc::connect(&cluster.address(1)).await;
    for _ in 0..PUTS {
        writer.put("key", LARGE_BYTES).await;
    }
    assert_bystander_works(&cluster).await;

    let mut versions = Vec::new();
    while versions.last() != Some(&PUTS) {
        let changed: WatchResponse = watchers[0].next().await.unwrap();
        versions.extend(
            changed
                .events
                .into_iter()
                .map(|event| event.kv.unwrap().version),
        );
    }
    assert!(versions.into_iter().eq(1..=PUTS));

    // One copy for each watcher would take three times as much.
    let taken_mib = cluster.resident_mib(1).saturating_sub(memory_before);
    assert!(taken_mib < 100, "{taken_mib} MiB");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn unread_responses_delay_only_their_client() {
    let cluster = Processes::single_node().await;
    let mut grpc = Grpc::with_window(&cluster.address(1), 4 * SMALL_WINDOW).await;
    grpc.put("key", LARGE_BYTES).await;

    let (may_read, _) = tokio::sync::watch::channel(false);
    let mut gets = JoinSet::new();
    for _ in 0..150 {
        let (mut grpc, mut may_read) = (grpc.clone(), may_read.subscribe());
        gets.spawn(async move {
            let mut get = grpc.begin_unary(RANGE, &get_request("key")).await;
            may_read.wait_for(|may| *may).await.unwrap();
            let found: RangeResponse = get.next().await.expect("a response");
            assert_eq!(found.kvs[0].value.len(), LARGE_BYTES);
        });
    }
    wait_for_shortage(&cluster, "etcd_replies").await;
    assert_bystander_works(&cluster).await;

    may_read.send_replace(true);
    with_timeout(gets.join_all()).await;
    wait_until(async || cluster.budget_metric(1, "etcd_replies", "used_bytes") == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn unfinished_requests_are_rejected_beyond_the_share_of_their_client() {
    let cluster = Processes::single_node().await;
    let grpc = Grpc::connect(&cluster.address(1)).await;
    let beginning = frame(&put_request("key", 3 * LARGE_BYTES)).slice(..LARGE_BYTES);

    let mut puts = JoinSet::new();
    for _ in 0..300 {
        let (mut grpc, beginning) = (grpc.clone(), beginning.clone());
        puts.spawn(async move {
            let (mut requests, body) = Channel::new(1);
            requests.send_data(beginning).await.unwrap();
            grpc.send(PUT, &[], Some(requests), body).await
        });
    }

    let rejected = with_timeout(puts.join_next()).await.unwrap().unwrap();
    assert_eq!(
        rejected.headers["grpc-message"],
        "etcdserver: too many requests"
    );
    wait_for_shortage(&cluster, "etcd_requests").await;
    assert_bystander_works(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_client_that_sends_far_ahead_of_its_responses_loses_only_that_stream() {
    let cluster = Processes::single_node().await;
    let mut grpc = Grpc::with_window(&cluster.address(1), SMALL_WINDOW).await;
    let renewal = LeaseKeepAliveRequest {
        id: grpc.grant().await,
    };

    // Send more than the node's window, so that it must read most of the renewals.
    let mut stream = grpc.call(KEEP_ALIVE, &[], &renewal).await;
    let renewals = Bytes::from(frame(&renewal).repeat(10_000));
    for _ in 0..(12 << 20) / renewals.len() {
        with_timeout(stream.send(renewals.clone())).await;
    }
    grpc.assert_works().await;
    assert_bystander_works(&cluster).await;

    let responses = async { while stream.next::<LeaseKeepAliveResponse>().await.is_some() {} };
    with_timeout(responses).await;
    assert_eq!(stream.headers["grpc-status"], "14");
}
