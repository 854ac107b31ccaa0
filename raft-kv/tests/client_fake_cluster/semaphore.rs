//! Semaphores (locks with a limit above 1), with a fake cluster.

use std::collections::VecDeque;

use raft_kv::client::raw::lock_queue as queue;
use raft_kv::client::{Lock, LockError};
use tokio::task::JoinHandle;

use super::coordination::{contender_count, queue_keys, wait_until};
use super::*;

/// A time to live that needs no renewal during a test.
const LONG_TTL: Duration = Duration::from_secs(3600);

/// Lets one more client join the queue of the semaphore `s`.
async fn queue_up(
    cluster: &FakeCluster,
    client: &Client,
    limit: usize,
) -> JoinHandle<Result<Lock, LockError>> {
    let before = contender_count(cluster, "s");
    let waiter = tokio::spawn(client.lock("s").limit(limit).ttl(LONG_TTL).acquire());
    wait_until(cluster, |store| queue_keys(store, "s").len() > before).await;
    waiter
}

#[tokio::test]
async fn waiters_acquire_in_order_whichever_holder_releases_its_slot() {
    // With the highest limit, the clients have one filtered watch.
    for limit in [2, 3, 9] {
        let cluster = FakeCluster::start(1).await;
        let client = client(&cluster);
        let mut waiters = VecDeque::new();
        for _ in 0..limit + 24 {
            waiters.push_back(queue_up(&cluster, &client, limit).await);
        }
        let mut holders = Vec::new();
        for holder in waiters.drain(..limit) {
            holders.push(with_timeout(holder).await.unwrap().unwrap());
        }

        // The oldest holder stays, so a client that watched only that key would never wake.
        while let Some(next) = waiters.pop_front() {
            assert!(!next.is_finished() && !waiters.iter().any(JoinHandle::is_finished));
            let leaving = 1 + waiters.len() % (limit - 1);
            assert!(holders.remove(leaving).release().await.unwrap());
            holders.push(with_timeout(next).await.unwrap().unwrap());
        }
        assert!(!holders.iter().any(Lock::is_lost));
    }
}

#[tokio::test]
async fn a_semaphore_handoff_needs_no_read_with_64_waiters() {
    let cluster = FakeCluster::start(1).await;
    let client = client(&cluster);
    let mut clients = VecDeque::new();
    for _ in 0..2 + 64 {
        clients.push_back(queue_up(&cluster, &client, 2).await);
    }
    let _first = with_timeout(clients.pop_front().unwrap())
        .await
        .unwrap()
        .unwrap();
    let second = with_timeout(clients.pop_front().unwrap())
        .await
        .unwrap()
        .unwrap();

    cluster.reject_queries();
    second.release().await.unwrap();
    let _ = with_timeout(clients.pop_front().unwrap())
        .await
        .unwrap()
        .unwrap();
}

#[tokio::test]
async fn a_client_with_another_limit_gets_an_error_and_no_key() {
    let cluster = FakeCluster::start(1).await;
    let client = client(&cluster);
    let lease = client.grant(LONG_TTL).await.unwrap();

    for (limit, other) in [(2, 1), (1, 2), (2, 3), (3, 2), (2, 20)] {
        let holder = client.lock("s").limit(limit).await.unwrap();
        let acquire = || client.lock("s").limit(other);
        let expected = LockError::OtherLimit { limit };

        assert_eq!(acquire().await.unwrap_err(), expected);
        assert_eq!(acquire().try_once().await.unwrap_err(), expected);
        assert_eq!(acquire().lease(&lease).await.unwrap_err(), expected);
        assert_eq!(
            acquire().detached_id(lease.id()).await.unwrap_err(),
            expected
        );
        assert_eq!(contender_count(&cluster, "s"), 1);
        holder.release().await.unwrap();
    }
}

#[tokio::test]
async fn a_semaphore_client_does_not_overtake_a_waiting_etcd_lock_client() {
    let cluster = FakeCluster::start(1).await;
    let client = client(&cluster);
    let _holder = client.lock("s").limit(3).await.unwrap();
    let lease = client.grant(LONG_TTL).await.unwrap();
    let unmarked = queue::key(b"s", 1, lease.id());
    client.put(unmarked, "").lease(&lease).await.unwrap();

    let error = client.lock("s").limit(3).await.unwrap_err();
    assert_eq!(error, LockError::OtherLimit { limit: 1 });
}

#[tokio::test]
async fn try_once_takes_a_free_slot_or_leaves_no_key() {
    let cluster = FakeCluster::start(1).await;
    let client = client(&cluster);
    let lease = client.grant(LONG_TTL).await.unwrap();
    let attempt = || client.lock("s").limit(2).try_once();
    let first = attempt().await.unwrap();
    let _second = attempt().lease(&lease).await.unwrap();

    for tried in [attempt().await, attempt().lease(&lease).await] {
        assert!(matches!(tried, Err(LockError::Taken { holder }) if holder.key == first.key()));
    }
    assert_eq!(contender_count(&cluster, "s"), 2);
}

#[tokio::test]
#[ignore = "runs alone; use cargo xtask test"]
async fn try_once_reports_an_outage_that_outlasts_its_lease_as_unavailable() {
    let cluster = FakeCluster::start(1).await;
    let client = client(&cluster);
    let ttl = Duration::from_secs(1);

    // The lease is granted and the key is queued, but the reply comes only after the outage.
    cluster.inject_faults([Fault::Nothing, Fault::NoResponse]);
    let trying = tokio::spawn(client.lock("s").limit(2).ttl(ttl).try_once().acquire());
    wait_until(&cluster, |store| queue_keys(store, "s").len() == 1).await;
    cluster.set_leader(None);
    tokio::time::sleep(2 * ttl).await;
    cluster.set_leader(Some(1));

    let error = with_timeout(trying).await.unwrap().unwrap_err();
    assert!(matches!(error, LockError::Unavailable(_)), "{error:?}");
    assert_eq!(contender_count(&cluster, "s"), 0);
}

#[tokio::test]
#[ignore = "runs alone; use cargo xtask test"]
async fn a_lease_that_ends_before_its_grant_is_answered_is_an_outage() {
    let cluster = FakeCluster::start(1).await;
    let other = client(&cluster);
    let ttl = Duration::from_secs(1);

    cluster.inject_faults([Fault::NoResponse]);
    let trying = tokio::spawn(client(&cluster).lock("s").limit(2).ttl(ttl).acquire());
    wait_until(&cluster, |store| store.leases(0).next().is_some()).await;
    let (lease, _) = cluster.store(|store| store.leases(0).next().unwrap());
    other.revoke(lease).await.unwrap();
    cluster.set_leader(None);
    tokio::time::sleep(2 * ttl).await;
    cluster.set_leader(Some(1));

    let error = with_timeout(trying).await.unwrap().unwrap_err();
    assert!(matches!(error, LockError::Unavailable(_)), "{error:?}");
}

#[tokio::test]
#[ignore = "runs alone; use cargo xtask test"]
async fn a_client_whose_lease_expires_before_it_is_queued_tries_again() {
    let mut cluster = FakeCluster::start(1).await;
    let client = client(&cluster);
    let ttl = Duration::from_secs(1);

    // The lease is granted, but the node is too busy for the key, and then the outage begins.
    cluster.inject_faults([Fault::Nothing]);
    cluster.inject_faults([Fault::Busy; 5]);
    let acquiring = tokio::spawn(client.lock("s").limit(2).ttl(ttl).acquire());
    wait_until(&cluster, |store| store.lease_count() == 1).await;
    cluster.stop(1);
    wait_until(&cluster, |store| store.lease_count() == 0).await;
    cluster.restart(1).await;

    let _lock = with_timeout(acquiring).await.unwrap().unwrap();
    assert_eq!(contender_count(&cluster, "s"), 1);
}

#[tokio::test]
async fn a_holder_notices_only_the_loss_of_its_own_slot() {
    let cluster = FakeCluster::start(1).await;
    let client = client(&cluster);
    let first = client.lock("s").limit(2).ttl(LONG_TTL).await.unwrap();
    let second = client.lock("s").limit(2).ttl(LONG_TTL).await.unwrap();

    client.delete(second.key()).await.unwrap();
    with_timeout(second.lost()).await;
    assert!(client.put("a", "1").if_lock(&second).await.is_err());
    client.put("a", "1").if_lock(&first).await.unwrap();
    assert!(!first.is_lost());
}

#[tokio::test]
async fn a_limit_of_zero_or_above_the_maximum_is_rejected() {
    let cluster = FakeCluster::start(1).await;
    let client = client(&cluster);
    for limit in [0, queue::LIMIT_MAX + 1] {
        let error = client.lock("s").limit(limit).await.unwrap_err();
        assert_eq!(error, LockError::InvalidLimit);
    }
    let _slot = client.lock("s").limit(queue::LIMIT_MAX).await.unwrap();
}
