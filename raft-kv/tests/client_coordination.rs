//! Leases, locks, watches and request options of the client, against real nodes in this process
//! that stop and restart.

use std::time::Duration;

use raft_kv::api::{Event, KeyRange};
use raft_kv::client::{Client, LockError, Range, Watch, WatchError, WriteError};
use tokio::time::sleep;

use crate::node_harness::{Nodes, SHORT_TIMEOUT, wait_for_some, wait_until, with_timeout};

/// Returns the revision and the value of the next event, which must be a put.
async fn next_put(watch: &mut Watch) -> (u64, String) {
    let update = with_timeout(watch.next()).await.unwrap();
    let [Event::Put { kv, .. }] = &update.events[..] else {
        panic!("{update:?}");
    };
    assert!(update.complete);
    let value = String::from_utf8(kv.value.to_vec()).unwrap();
    (update.revision, value)
}

/// Waits until this number of clients hold or wait for a lock.
async fn wait_for_contenders(client: &Client, lock: &str, count: u64) {
    let keys = KeyRange::Prefix(format!("{lock}/").into());
    wait_until(async || client.range(keys.clone()).count_only().await.unwrap().count >= count)
        .await;
}

/// The watch receives each change once, even if its node or the leader stops.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_watch_continues_while_nodes_restart() {
    let mut nodes = Nodes::start(3).await;
    let client = nodes.client();
    let mut watch = client.watch(KeyRange::Prefix("w/".into())).await.unwrap();
    let mut written = Vec::new();
    for round in 0..4 {
        let leader = nodes.leader(&client).await;
        let stopped = match round % 2 {
            0 => leader,
            // A follower.
            _ => leader % 3 + 1,
        };
        nodes.stop(stopped).await;
        for number in 0..15 {
            let value = format!("{round}/{number}");
            let key = format!("w/{number}");
            let revision = client.put(key, value.clone()).await.unwrap().revision;
            written.push((revision, value));
        }
        nodes.start_node(stopped).await;
        for expected in written.drain(..) {
            assert_eq!(next_put(&mut watch).await, expected);
        }
    }
}

/// A new leader gives every lease its full time. So the client keeps the lock, and the next client
/// gets it only after the release.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_lock_survives_a_change_of_leader_and_is_granted_in_order() {
    let mut nodes = Nodes::start(3).await;
    let client = nodes.client();
    let other = nodes.client();
    let held = client.lock("l").ttl(Duration::from_secs(20)).value("first");
    let held = with_timeout(held.acquire()).await.unwrap();
    let waits = tokio::spawn(other.lock("l").ttl(Duration::from_secs(20)).acquire());
    wait_for_contenders(&client, "l", 2).await;

    let leader = nodes.leader(&client).await;
    nodes.stop(leader).await;
    with_timeout(held.renewed()).await;
    assert!(!held.is_lost());
    client.put("k", "1").if_lock(&held).await.unwrap();
    let taken = client.lock("l").try_once().await.unwrap_err();
    assert!(matches!(taken, LockError::Taken { holder } if holder.value == "first"));
    assert!(!waits.is_finished());

    let token = held.token();
    assert!(held.release().await.unwrap());
    let next = with_timeout(waits).await.unwrap().unwrap();
    assert!(next.token() > token);
    other.put("k", "2").if_lock(&next).await.unwrap();
}

/// The holder knows that the lock is lost before another client can get it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partitioned_holder_loses_its_lock_by_its_own_clock() {
    let mut nodes = Nodes::start(3).await;
    let client = nodes.client();
    let held = client.lock("l").ttl(Duration::from_secs(3));
    let held = with_timeout(held.acquire()).await.unwrap();
    for id in 1..=3 {
        nodes.stop(id).await;
    }
    let left = held.remaining();
    assert!(left <= Duration::from_secs(3));
    with_timeout(held.lost()).await;
    assert!(held.is_lost());
    for id in 1..=3 {
        nodes.start_node(id).await;
    }
    let next = with_timeout(nodes.client().lock("l").acquire())
        .await
        .unwrap();
    assert!(next.token() > held.token() && held.is_lost());
    let late = client.put("k", "late").if_lock(&held).await;
    assert!(
        matches!(late, Err(WriteError::ConditionFailed { .. })),
        "{late:?}"
    );
    assert_eq!(client.get("k").await.unwrap().kv, None);
    client.put("k", "1").if_lock(&next).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_times_out_leaves_the_queue_of_a_lock() {
    let nodes = Nodes::start(1).await;
    let client = nodes.client();
    let held = with_timeout(client.lock("l").acquire()).await.unwrap();
    let waited = client.lock("l").wait(SHORT_TIMEOUT).await;
    assert!(matches!(waited, Err(LockError::TimedOut)), "{waited:?}");
    // Only the holder's lease is left.
    assert_eq!(client.leases().await.unwrap().len(), 1);
    held.release().await.unwrap();

    // Nothing renews this lease, so it expires and its key is deleted. On a busy machine, it may
    // expire before it has a key.
    let (lease, written) = wait_for_some(async || {
        let lease = client
            .grant(Duration::from_secs(1))
            .await
            .unwrap()
            .into_id();
        Some((lease, client.put("k", "1").lease_id(lease).await.ok()?))
    })
    .await;
    let mut watch = client
        .watch(KeyRange::Key("k".into()))
        .from(written.revision + 1)
        .await
        .unwrap();
    let gone = with_timeout(watch.next()).await.unwrap();
    assert!(matches!(&gone.events[..], [Event::Deleted { .. }]));
    assert_eq!(client.lease_info(lease).await.unwrap(), None);
}

/// The watch must not continue silently with a gap.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_from_a_compacted_revision_fails_and_names_the_oldest_revision() {
    let nodes = Nodes::start(1).await;
    let client = nodes.client();
    for value in ["1", "2", "3", "4"] {
        client.put("k", value).await.unwrap();
    }
    assert_eq!(client.compact(3).await.unwrap().oldest, 3);
    let keys = KeyRange::Key("k".into());
    let mut watch = client.watch(keys.clone()).from(2).await.unwrap();
    let result = with_timeout(watch.next()).await;
    assert_eq!(result, Err(WatchError::Compacted { oldest: 3 }));
    let mut watch = client.watch(keys).from(3).await.unwrap();
    assert_eq!(next_put(&mut watch).await, (3, "2".to_owned()));
}

/// Changes that a slow watcher has not taken stay in the store. They do not delay writes on the
/// same connection.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_slow_watch_delays_no_request_and_misses_no_change() {
    let nodes = Nodes::start(1).await;
    let client = nodes.client();
    let keys = KeyRange::Prefix("s/".into());
    let mut watch = client.watch(keys).await.unwrap();
    const COUNT: usize = 150;
    let value = |number: usize| format!("{number:0>60000}");
    for number in 0..COUNT {
        client
            .put(format!("s/{number}"), value(number))
            .await
            .unwrap();
    }
    for number in 0..COUNT {
        assert_eq!(next_put(&mut watch).await.1, value(number));
        if number % 50 == 0 {
            sleep(Duration::from_millis(20)).await;
        }
    }
}

#[tokio::test]
async fn a_put_keeps_the_lease_or_the_value_of_its_key() {
    let (_nodes, client) = Nodes::start_with_key(1).await;
    let lease = client
        .grant(Duration::from_secs(600))
        .await
        .unwrap()
        .into_id();
    let stored = async || {
        let kv = client.get("k").await.unwrap().kv.unwrap();
        (kv.value, kv.lease)
    };
    let bound = client.put("k", "ignored").lease_id(lease).keep_value();
    bound.await.unwrap();
    assert_eq!(stored().await, ("v".into(), lease));
    client.put("k", "new").keep_lease().await.unwrap();
    assert_eq!(stored().await, ("new".into(), lease));
}

#[tokio::test]
async fn a_range_filters_by_the_revisions_of_creation_and_change() {
    let nodes = Nodes::start(1).await;
    let client = nodes.client();
    // These are the revisions 2 to 5.
    for key in ["a", "b", "c", "a"] {
        client.put(key, "").await.unwrap();
    }
    let all = || client.range(KeyRange::Prefix("".into()));
    let keys = async |range: Range| -> Vec<_> {
        let kvs = range.await.unwrap().kvs;
        kvs.into_iter().map(|kv| kv.key).collect()
    };
    assert_eq!(keys(all().created(3, 0)).await, ["b", "c"]);
    assert_eq!(keys(all().created(0, 3)).await, ["a", "b"]);
    assert_eq!(keys(all().modified(4, 0)).await, ["a", "c"]);
    assert_eq!(keys(all().modified(0, 4)).await, ["b", "c"]);
}

#[tokio::test]
async fn otherwise_delete_runs_only_if_a_condition_is_false() {
    let (_nodes, client) = Nodes::start_with_key(1).await;
    for (value, holds) in [("v", true), ("other", false)] {
        let transaction = client.transaction().if_value("k", value);
        let done = transaction.otherwise_delete("k").await.unwrap();
        assert_eq!(done.succeeded, holds);
        assert_eq!(client.get("k").await.unwrap().kv.is_some(), holds);
    }
}
