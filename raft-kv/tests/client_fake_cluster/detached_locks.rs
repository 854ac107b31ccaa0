//! Locks that outlive their process, with a fake cluster.

use std::future::poll_fn;
use std::task::Poll;

use raft_kv::api::LeaseId;
use raft_kv::client::LockError;
use raft_kv::client::raw::lock_queue as queue;

use super::coordination::{contender_count, queue_keys, wait_until};
use super::*;

async fn grant(client: &Client) -> LeaseId {
    let lease = client.grant(Duration::from_secs(3600)).await.unwrap();
    lease.into_id()
}

#[tokio::test]
async fn acquiring_and_releasing_a_detached_lock_are_idempotent() {
    let cluster = FakeCluster::start(1).await;
    let client = client(&cluster);
    for limit in [1, 2] {
        let leases = [grant(&client).await, grant(&client).await];
        let acquire = |lease| client.lock("l").limit(limit).try_once().detached_id(lease);
        for &lease in &leases[..limit] {
            let held = acquire(lease).await.unwrap();
            assert_eq!(acquire(lease).await.unwrap(), held);
        }
        let ordinary = client.lock("l").limit(limit).try_once().await;
        assert!(matches!(ordinary, Err(LockError::Taken { .. })));

        for &lease in &leases[..limit] {
            assert!(client.release_detached("l", lease).await.unwrap());
            assert!(!client.release_detached("l", lease).await.unwrap());
            client.keep_alive(lease).await.unwrap();
        }
        assert_eq!(contender_count(&cluster, "l"), 0);
    }
}

#[tokio::test]
async fn a_failed_acquisition_leaves_the_queue_and_keeps_the_lease() {
    let cluster = FakeCluster::start(1).await;
    let client = client(&cluster);
    let _holder = client.lock("l").await.unwrap();
    let lease = grant(&client).await;

    let tried = client.lock("l").try_once().detached_id(lease).await;
    assert!(matches!(tried, Err(LockError::Taken { .. })));
    assert_eq!(contender_count(&cluster, "l"), 1);

    let waited = client
        .lock("l")
        .wait(BRIEF_TIMEOUT)
        .detached_id(lease)
        .await;
    assert_eq!(waited.unwrap_err(), LockError::TimedOut);
    assert_eq!(contender_count(&cluster, "l"), 1);

    let entered = wait_until(&cluster, |store| queue_keys(store, "l").len() == 2);
    let stopped = client.lock("l").detached_id(lease).acquire_unless(entered);
    assert_eq!(stopped.await.unwrap_err(), LockError::GivenUp);
    assert_eq!(contender_count(&cluster, "l"), 1);
    client.keep_alive(lease).await.unwrap();
}

/// The deletions are those of killed processes, and arrive after another call has acquired.
#[tokio::test]
async fn a_delayed_deletion_spares_the_key_of_a_later_acquisition() {
    let cluster = FakeCluster::start(1).await;
    let client = client(&cluster);
    let holder = client.lock("l").await.unwrap();
    let lease = grant(&client).await;
    let waiter = tokio::spawn(client.lock("l").detached_id(lease).acquire());
    wait_until(&cluster, |store| queue_keys(store, "l").len() == 2).await;
    let own = || cluster.store(|store| queue_keys(store, "l").pop().unwrap());

    let cleanup = queue::delete_unless_rewritten(&own());
    holder.release().await.unwrap();
    let held = with_timeout(waiter).await.unwrap().unwrap();
    assert!(raw::write(&client, cleanup).await.is_err());

    let release = queue::delete_unless_rewritten(&own());
    assert_eq!(client.lock("l").detached_id(lease).await.unwrap(), held);
    assert!(raw::write(&client, release).await.is_err());
}

#[tokio::test]
async fn a_revoked_lease_cannot_acquire_a_lock() {
    let cluster = FakeCluster::start(1).await;
    let client = client(&cluster);
    let lease = grant(&client).await;
    client.revoke(lease).await.unwrap();

    let error = client.lock("l").detached_id(lease).await.unwrap_err();
    assert_eq!(error, LockError::NoSuchLease);
    assert!(!client.release_detached("l", lease).await.unwrap());
}

#[tokio::test]
async fn a_detached_lock_keeps_the_lease_that_it_was_given() {
    let cluster = FakeCluster::start(1).await;
    let client = client(&cluster);
    let lease = client.grant(Duration::from_secs(3600)).await.unwrap();
    let id = lease.id();

    client.lock("l").detached(lease).await.unwrap();
    with_timeout(client.close()).await;

    assert!(client.release_detached("l", id).await.unwrap());
}

#[tokio::test]
async fn only_the_lease_of_a_lock_ends_when_it_is_dropped() {
    let cluster = FakeCluster::start(1).await;
    let client = client(&cluster);
    let grant = || client.grant(Duration::from_secs(3600));

    let lease = grant().await.unwrap();
    let held = client.lock("l").detached_id(lease.id()).await.unwrap();
    assert_eq!(held.lease, lease.id());
    drop(lease);

    let id = grant().await.unwrap().id();
    client.put("put", "").lease_id(id).await.unwrap();

    let lease = grant().await.unwrap();
    let transaction = client
        .transaction()
        .then_put_with_lease_id("transaction", "", lease.id());
    assert!(transaction.await.unwrap().succeeded);
    drop(lease);

    let lease = grant().await.unwrap();
    client.put("scoped", "").lease(&lease).await.unwrap();
    drop(lease);

    let lock = client
        .lock("own")
        .ttl(Duration::from_secs(3600))
        .await
        .unwrap();
    let put = client.put("ends with the lock", "");
    put.lease_id(lock.lease().id()).await.unwrap();
    drop(lock);

    with_timeout(client.close()).await;
    let all = client.range(KeyRange::Prefix(Bytes::new())).await.unwrap();
    let keys: Vec<_> = all.kvs.iter().map(|kv| &kv.key[..]).collect();
    assert_eq!(keys, [&held.key[..], b"put", b"scoped", b"transaction"]);
}

/// The holder leaves, so the acquisition has all its phases. It is dropped at each of its waits.
#[tokio::test]
async fn a_detached_contender_leaves_the_queue_whenever_it_is_dropped() {
    let cluster = FakeCluster::start(1).await;
    let other = client(&cluster);
    for polls_max in 1.. {
        let client = client(&cluster);
        let lease = grant(&client).await;
        let holder = other.lock("l").await.unwrap();
        let release = async {
            wait_until(&cluster, |store| queue_keys(store, "l").len() == 2).await;
            holder.release().await.unwrap();
            std::future::pending::<()>().await;
        };

        // A task of its own is polled only when the acquisition can continue.
        let mut acquire = Box::pin(client.lock("l").detached_id(lease).acquire());
        let mut polls = 0;
        let contender = tokio::spawn(poll_fn(move |context| {
            polls += 1;
            match acquire.as_mut().poll(context) {
                Poll::Pending if polls < polls_max => Poll::Pending,
                Poll::Pending => Poll::Ready(None),
                Poll::Ready(held) => Poll::Ready(Some(held.unwrap())),
            }
        }));
        let held = tokio::select! {
            held = with_timeout(contender) => held.unwrap(),
            () = release => unreachable!(),
        };
        if held.is_some() {
            assert!(polls_max > 4, "it has acquired after {polls_max} polls");
            return;
        }

        with_timeout(client.close()).await;
        let keys = cluster.store(|store| queue_keys(store, "l"));
        let has_left = keys.iter().all(|kv| kv.lease != lease);
        assert!(has_left, "dropped after {polls_max} polls");
        wait_until(&cluster, |store| queue_keys(store, "l").is_empty()).await;
    }
}
