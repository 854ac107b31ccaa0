//! The client library against a fake cluster, with real sockets and scripted faults.

mod coordination;
mod detached_locks;
mod paged_ranges;
mod semaphore;
mod shared_lease;
mod watch;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use raft_kv::api::KeyRange;
use raft_kv::client::{Cause, Client, EndpointState, Options, ReadError, WriteError, raw};
use raft_kv::fake::{FakeCluster, Fault};
use raft_node_machine::Sessions;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep};
use xtask_testing::clock::pause_clock_during_stalls;

use crate::node_harness::{WAIT_TIMEOUT, long_timeout_options, with_timeout};

/// A timeout that a test waits for. Such a test ignores stalls, or runs alone.
const BRIEF_TIMEOUT: Duration = Duration::from_millis(300);

fn options() -> Options {
    let mut options = long_timeout_options();
    options.seed = Some(1);
    options
}

fn client(cluster: &FakeCluster) -> Client {
    Client::connect(cluster.endpoints(), options()).unwrap()
}

#[tokio::test]
async fn writes_are_read_back_and_conditions_are_checked() {
    let cluster = FakeCluster::start(3).await;
    let client = client(&cluster);
    let first = client.put("a", "1").if_absent().await.unwrap();
    assert_eq!(first.revision, 2);
    let WriteError::ConditionFailed {
        current: Some(current),
        revision: 2,
    } = client.put("a", "2").if_absent().await.unwrap_err()
    else {
        panic!("the condition held");
    };
    assert_eq!(current.value, "1");
    let second = client
        .compare_and_swap("a", "1", "2")
        .previous()
        .await
        .unwrap();
    assert_eq!(
        (second.revision, second.previous.unwrap().value),
        (3, Bytes::from("1"))
    );

    let found = client.get("a").await.unwrap();
    assert_eq!(
        (found.kv.unwrap().value, found.header.revision),
        (Bytes::from("2"), 3)
    );
    assert_eq!(client.get("b").await.unwrap().kv, None);
    client.put("b", "3").await.unwrap();
    let listed = client
        .range(KeyRange::Prefix(Bytes::new()))
        .reverse()
        .limit(1)
        .await
        .unwrap();
    assert_eq!(
        (listed.kvs[0].key.clone(), listed.count, listed.more),
        (Bytes::from("b"), 2, true)
    );
    let deleted = client
        .delete(KeyRange::Prefix(Bytes::new()))
        .previous()
        .await
        .unwrap();
    assert_eq!((deleted.count, deleted.previous.len()), (2, 2));
    client.close().await;
    assert_eq!(cluster.store(Sessions::session_count), 0);
}

#[tokio::test]
async fn one_follower_is_enough_to_find_the_leader() {
    let cluster = FakeCluster::start(3).await;
    cluster.set_leader(Some(3));
    let client = Client::connect([cluster.endpoints()[1].clone()], options()).unwrap();
    client.put("a", "1").await.unwrap();
    assert_eq!(client.leader().await.unwrap().node, 3);
}

/// Starts a proxy for the first node. It holds each connection back for the time that `delay` gives
/// for its number. Returns the proxy's address.
async fn delaying_proxy(cluster: &FakeCluster, delay: fn(usize) -> Duration) -> String {
    let node = cluster.endpoints()[0].clone();
    let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = proxy.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        for number in 0..usize::MAX {
            let (mut near, _) = proxy.accept().await.unwrap();
            let node = node.clone();
            tokio::spawn(async move {
                sleep(delay(number)).await;
                let mut node = TcpStream::connect(&node).await.unwrap();
                let _ = copy_bidirectional(&mut near, &mut node).await;
            });
        }
    });
    address
}

async fn assert_connects_through_proxy(delay: fn(usize) -> Duration) {
    let cluster = FakeCluster::start(1).await;
    let mut options = options();
    options.connect_timeout = Duration::from_millis(200);
    let client = Client::connect([delaying_proxy(&cluster, delay).await], options).unwrap();
    client.put("a", "1").await.unwrap();
}

/// In the queue of a busy node, each further attempt waits longer than the first.
#[tokio::test]
async fn the_client_keeps_a_handshake_that_exceeds_the_connect_timeout() {
    assert_connects_through_proxy(|number| match number {
        0 => Duration::from_secs(1),
        _ => 2 * WAIT_TIMEOUT,
    })
    .await;
}

#[tokio::test]
async fn the_client_tries_again_while_a_load_balancer_leads_to_a_frozen_node() {
    assert_connects_through_proxy(|number| match number {
        0 | 1 => 2 * WAIT_TIMEOUT,
        _ => Duration::ZERO,
    })
    .await;
}

/// When a fleet starts, all nodes are slow, and further handshakes would make them slower.
#[tokio::test]
async fn the_client_needs_one_handshake_at_each_of_several_busy_endpoints() {
    static CONNECTIONS: AtomicUsize = AtomicUsize::new(0);
    let cluster = FakeCluster::start(1).await;
    let mut endpoints = Vec::new();
    for _ in 0..3 {
        let count_and_delay = |_| {
            CONNECTIONS.fetch_add(1, Ordering::Relaxed);
            Duration::from_secs(1)
        };
        endpoints.push(delaying_proxy(&cluster, count_and_delay).await);
    }

    let mut options = options();
    options.connect_timeout = Duration::from_millis(200);
    options.machine.forwarding = false;
    let client = Client::connect(endpoints, options).unwrap();
    client.put("a", "1").await.unwrap();
    assert_eq!(CONNECTIONS.load(Ordering::Relaxed), 3);
}

#[tokio::test]
async fn values_can_be_borrowed() {
    let cluster = FakeCluster::start(1).await;
    let client = client(&cluster);
    let (text, bytes) = (String::from("1"), vec![b'2']);

    client.put("a", &text).await.unwrap();
    let swap = client.compare_and_swap("a", text.as_str(), &bytes[..]);
    swap.await.unwrap();
    let transaction = client
        .transaction()
        .if_value("a", &bytes)
        .then_put("b", &text);
    assert!(transaction.await.unwrap().succeeded);
}

#[tokio::test]
async fn a_write_is_applied_once_despite_lost_requests_and_responses() {
    pause_clock_during_stalls();
    let mut cluster = FakeCluster::start(3).await;
    let client = client(&cluster);
    client.put("n", "0").await.unwrap();
    let faults = [
        Fault::LoseResponse,
        Fault::LoseRequest,
        Fault::AppliedButUnknown,
        Fault::LostAndUnknown,
        Fault::Busy,
        Fault::EndSession,
    ];
    for (number, fault) in (1..).zip(faults) {
        cluster.inject_faults([fault]);
        let written = client.put("n", number.to_string()).await.unwrap();
        assert_eq!(written.revision, number + 2, "{fault:?}");
    }
    cluster.inject_faults([Fault::NoResponse]);
    let late = tokio::spawn({
        let client = client.clone();
        async move { client.put("n", "last").await }
    });
    let all_asked = async {
        while cluster.store(|store| store.revision()) < 9 {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    all_asked.await;
    cluster.set_leader(Some(2));
    cluster.stop(1);
    assert_eq!(
        late.await.unwrap().unwrap().revision,
        9,
        "it was applied again by the next leader"
    );
    cluster.restart(1).await;
    cluster.set_leader(Some(1));
    assert_eq!(client.put("n", "end").await.unwrap().revision, 10);
}

#[tokio::test]
async fn a_timed_out_write_is_unknown_without_a_response_and_not_applied_without_a_leader() {
    pause_clock_during_stalls();
    let cluster = FakeCluster::start(2).await;
    let client = client(&cluster).timeout(BRIEF_TIMEOUT);
    client.put("a", "1").await.unwrap();
    cluster.inject_faults([Fault::NoResponse]);
    let error = client.put("a", "2").await.unwrap_err();
    assert!(
        matches!(&error, WriteError::Unknown(failure) if failure.cause == Cause::Deadline),
        "{error}"
    );
    cluster.set_leader(None);
    // The old leader rejects the write, so it is certainly not applied.
    let error = client.put("a", "3").await.unwrap_err();
    assert!(
        matches!(&error, WriteError::NotApplied(failure) if failure.cause == Cause::Deadline),
        "{error}"
    );
    assert!(
        error.to_string().contains(&cluster.endpoints()[1]),
        "{error}"
    );
    let ReadError::Unavailable(_) = client.get("a").await.unwrap_err() else {
        panic!("refused")
    };
    assert_eq!(
        client.get("a").stale().await.unwrap().kv.unwrap().value,
        "2"
    );
}

#[tokio::test]
async fn the_outcome_is_unknown_if_the_session_ends_between_two_attempts() {
    pause_clock_during_stalls();
    let cluster = FakeCluster::start(1).await;
    let client = client(&cluster);
    client.put("a", "1").await.unwrap();
    cluster.inject_faults([Fault::AppliedButUnknown, Fault::EndSession]);
    let error = client.put("a", "2").await.unwrap_err();
    assert!(
        matches!(&error, WriteError::Unknown(failure) if failure.cause == Cause::SessionExpired),
        "{error}"
    );
    assert_eq!(
        client.put("a", "3").await.unwrap().revision,
        4,
        "the next one is as good as ever"
    );
}

#[tokio::test]
async fn many_requests_share_the_connections_and_all_writes_are_applied_once() {
    pause_clock_during_stalls();
    let cluster = FakeCluster::start(3).await;
    let client = client(&cluster);
    let writes = (0..2000).map(|number| {
        let client = client.clone();
        tokio::spawn(async move { client.put(format!("k{number}"), "v").await })
    });
    let writes: Vec<_> = writes.collect();
    for write in writes {
        write.await.unwrap().unwrap();
    }
    assert_eq!(
        cluster.store(|store| (store.revision(), store.key_count())),
        (2001, 2000)
    );
    assert!(
        cluster.connections() <= 3,
        "{} connections",
        cluster.connections()
    );
}

#[tokio::test]
async fn the_overview_has_all_members_even_if_one_is_down() {
    pause_clock_during_stalls();
    let mut cluster = FakeCluster::start(3).await;
    let endpoints = cluster.endpoints();
    cluster.stop(2);
    cluster.silence(3, true);
    let client = Client::connect([endpoints[0].clone()], options().timeout(BRIEF_TIMEOUT)).unwrap();
    let overview = tokio::time::timeout(WAIT_TIMEOUT, raw::overview(&client));
    let overview = overview
        .await
        .expect("it waits for a node that says nothing");
    let rows: Vec<_> = overview
        .members
        .iter()
        .map(|m| (m.id, m.address.clone(), m.status.is_ok()))
        .collect();
    assert_eq!(
        rows,
        [
            (Some(1), endpoints[0].clone(), true),
            (Some(2), endpoints[1].clone(), false),
            (Some(3), endpoints[2].clone(), false)
        ]
    );
    assert_eq!(overview.voter_counts(), Some((3, 1)));
    assert_eq!(overview.members[2].status, Err(EndpointState::Silent));
}

#[tokio::test]
async fn writes_over_a_limit_are_rejected_and_not_retried() {
    pause_clock_during_stalls();
    let cluster = FakeCluster::start(1).await;
    let client = client(&cluster);
    client.put("a", "1").await.unwrap();
    let before = cluster.requests(1);
    let error = client.put(vec![b'k'; 5000], "v").await.unwrap_err();
    assert!(matches!(error, WriteError::Rejected(_)), "{error}");
    let error = client.put("a", vec![0; (3 << 19) + 1]).await.unwrap_err();
    assert!(matches!(error, WriteError::Rejected(_)), "{error}");
    let error = client.put("a", vec![0; 5 << 20]).await.unwrap_err();
    assert!(
        matches!(error, WriteError::Rejected(_)),
        "larger than a frame: {error}"
    );
    assert!(cluster.requests(1) <= before + 3);
}

#[tokio::test]
async fn dropping_the_last_client_closes_its_connections() {
    let cluster = FakeCluster::start(1).await;
    let client = Client::connect(cluster.endpoints(), options()).unwrap();
    client.put("a", "1").await.unwrap();
    let clone = client.clone();
    drop(client);
    clone.put("a", "2").await.unwrap();
    assert_eq!((cluster.connections(), cluster.connections_open()), (1, 1));
    drop(clone);
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while cluster.connections_open() > 0 {
        assert!(Instant::now() < deadline, "the connection is still open");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

/// The fake cluster rejects every backup. The client gets that error only if it retries.
#[tokio::test]
async fn the_request_for_a_backup_is_repeated_after_a_lost_connection() {
    let cluster = FakeCluster::start(1).await;
    cluster.inject_faults([Fault::LoseRequest]);

    let error = client(&cluster).backup().await.unwrap_err();
    assert!(error.to_string().contains("no operator here"), "{error}");
}

/// Tests run side by side, and a client must not take the cluster of another test for its own.
#[tokio::test]
async fn two_fake_clusters_have_different_ids() {
    let mut ids = Vec::new();
    for cluster in [FakeCluster::start(1).await, FakeCluster::start(1).await] {
        let status = raw::status_with_header(&client(&cluster), &cluster.endpoints()[0]).await;
        let (header, _) = status.unwrap();
        ids.push(header.cluster);
    }
    assert_ne!(ids[0], ids[1]);
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_stopped_fake_node_refuses_connections_but_keeps_its_port() {
    let mut cluster = FakeCluster::start(1).await;
    let address: std::net::SocketAddr = cluster.endpoints()[0].parse().unwrap();
    cluster.stop(1);
    // Let the listener end first. An accepted connection would also keep the port in use, and so
    // hide a missing reservation.
    sleep(BRIEF_TIMEOUT).await;
    crate::node_harness::wait_until(async || TcpStream::connect(address).await.is_err()).await;

    let bound = tokio::net::TcpSocket::new_v4().unwrap().bind(address);
    assert_eq!(bound.unwrap_err().kind(), std::io::ErrorKind::AddrInUse);

    cluster.restart(1).await;
    client(&cluster).put("a", "1").await.unwrap();
}
