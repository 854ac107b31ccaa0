//! Locks that share a lease, and handoffs without a read, with a fake cluster.

use raft_kv::client::raw::lock_queue as queue;
use raft_kv::client::{Lease, Lock, LockError};
use tokio::task::JoinHandle;

use super::coordination::{contender_count, queue_keys, wait_until};
use super::*;

/// A cluster, a client, and a lease that needs no renewal during a test.
async fn start() -> (FakeCluster, Client, Lease) {
    let cluster = FakeCluster::start(1).await;
    let client = client(&cluster);
    let lease = client.grant(Duration::from_secs(3600)).await.unwrap();
    (cluster, client, lease)
}

/// Lets one more client wait for the lock `l`.
async fn queue_up(
    cluster: &FakeCluster,
    client: &Client,
    lease: &Lease,
) -> JoinHandle<Result<Lock, LockError>> {
    let before = contender_count(cluster, "l");
    let waiter = tokio::spawn(client.lock("l").lease(lease).acquire());
    wait_until(cluster, |store| queue_keys(store, "l").len() > before).await;
    waiter
}

#[tokio::test]
async fn acquisitions_with_one_lease_exclude_each_other_in_their_order() {
    let (cluster, client, lease) = start().await;
    let mut holder = client.lock("l").lease(&lease).await.unwrap();
    let mut waiters = Vec::new();
    for _ in 0..8 {
        waiters.push(queue_up(&cluster, &client, &lease).await);
    }

    let tried = client.lock("l").lease(&lease).try_once().await;
    assert!(matches!(tried, Err(LockError::Taken { holder: kv }) if kv.key == holder.key()));

    for waiter in waiters {
        assert!(!waiter.is_finished());
        let token = holder.token();
        assert!(holder.release().await.unwrap());
        holder = with_timeout(waiter).await.unwrap().unwrap();
        assert!(holder.token() > token);
    }
    assert!(!lease.is_lost());
}

/// The runtime has one thread, so no release has run when `close` is called.
#[tokio::test]
async fn closing_a_client_waits_for_the_releases_of_dropped_locks() {
    let (cluster, client, lease) = start().await;
    let name = String::from("l");

    drop(client.lock(&name).await.unwrap());
    with_timeout(client.close()).await;
    assert_eq!(contender_count(&cluster, &name), 0);

    drop(client.lock(&name).lease(&lease).await.unwrap());
    with_timeout(client.timeout(Duration::MAX).close()).await;
    assert_eq!(contender_count(&cluster, &name), 0);
}

#[tokio::test]
async fn closing_a_client_returns_even_if_a_release_cannot_complete() {
    let (cluster, client, lease) = start().await;
    let lock = client.lock("l").lease(&lease).await.unwrap();

    drop(cluster);
    drop(lock);
    with_timeout(client.timeout(BRIEF_TIMEOUT).close()).await;
}

#[tokio::test]
async fn a_lock_handoff_needs_no_read() {
    let (cluster, client, lease) = start().await;
    cluster.reject_queries();
    let holder = client.lock("l").lease(&lease).await.unwrap();
    let waiter = queue_up(&cluster, &client, &lease).await;

    drop(holder);
    let _ = with_timeout(waiter).await.unwrap().unwrap();
}

#[tokio::test]
async fn a_waiter_that_is_deleted_with_the_holder_does_not_acquire() {
    let (cluster, client, lease) = start().await;
    let holder = client.lock("l").lease(&lease).await.unwrap();
    let other = client.lock("other").lease(&lease).await.unwrap();
    let waiter = queue_up(&cluster, &client, &lease).await;

    client.delete(queue::queue_range(b"l")).await.unwrap();
    assert_eq!(
        with_timeout(waiter).await.unwrap().unwrap_err(),
        LockError::Lost
    );
    with_timeout(holder.lost()).await;
    assert!(holder.is_lost() && !other.is_lost() && !lease.is_lost());
}

#[tokio::test]
async fn a_release_does_not_delete_a_recreated_key() {
    let (cluster, client, lease) = start().await;
    let holder = client.lock("l").lease(&lease).await.unwrap();
    client.delete(KeyRange::Key(holder.key())).await.unwrap();
    client.put(holder.key(), "").lease(&lease).await.unwrap();

    assert!(!holder.release().await.unwrap());
    assert_eq!(contender_count(&cluster, "l"), 1);
}

#[tokio::test]
async fn a_release_is_retried_after_an_outage() {
    let (cluster, client, lease) = start().await;
    let mut brief_options = options();
    brief_options.timeout = BRIEF_TIMEOUT;
    let with_short_timeout = Client::connect(cluster.endpoints(), brief_options).unwrap();
    let deadline = Instant::now() + WAIT_TIMEOUT;
    let holder = with_short_timeout
        .until(deadline)
        .lock("l")
        .lease(&lease)
        .await
        .unwrap();
    let waiter = queue_up(&cluster, &client, &lease).await;

    cluster.set_leader(None);
    assert!(holder.release().await.unwrap_err().maybe_applied());
    cluster.set_leader(Some(1));
    let _ = with_timeout(waiter).await.unwrap().unwrap();
}

#[tokio::test]
async fn a_release_that_has_failed_is_repeated() {
    let (cluster, client, lease) = start().await;
    let holder = client.lock("l").lease(&lease).await.unwrap();
    let waiter = queue_up(&cluster, &client, &lease).await;

    cluster.inject_faults([Fault::LostAndUnknown, Fault::EndSession]);
    assert!(holder.release().await.unwrap_err().maybe_applied());
    let _ = with_timeout(waiter).await.unwrap().unwrap();
}

/// The shared lease stays alive, so a key that is never deleted would block the lock.
#[tokio::test]
async fn a_lock_key_written_after_its_caller_has_gone_is_deleted() {
    let (cluster, client, lease) = start().await;
    let revision = cluster.store(|store| store.revision());

    cluster.set_leader(None);
    let acquired = client.timeout(BRIEF_TIMEOUT).lock("l").lease(&lease).await;
    assert!(matches!(acquired, Err(LockError::Unavailable(_))));
    cluster.set_leader(Some(1));

    wait_until(&cluster, |store| store.revision() == revision + 2).await;
    assert_eq!(contender_count(&cluster, "l"), 0);
}

#[tokio::test]
async fn a_lost_lock_is_released_even_if_its_lease_is_renewed_by_hand() {
    let (cluster, client, _) = start().await;
    let lease = client.grant(Duration::from_secs(3)).await.unwrap();
    let holder = client.lock("l").lease(&lease).await.unwrap();
    let id = lease.into_id();

    with_timeout(async {
        while contender_count(&cluster, "l") > 0 {
            // On a very slow machine, the lease may expire.
            let _ = client.keep_alive(id).await;
            sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
    assert!(holder.is_lost());
}

#[tokio::test]
async fn all_locks_are_lost_before_their_lease_is_revoked() {
    let (cluster, client, lease) = start().await;
    let holder = client.lock("l").lease(&lease).await.unwrap();
    let waiter = queue_up(&cluster, &client, &lease).await;

    // The revocation cannot be applied.
    cluster.set_leader(None);
    let _revocation = tokio::spawn(lease.revoke());
    with_timeout(holder.lost()).await;
    assert_eq!(
        with_timeout(waiter).await.unwrap().unwrap_err(),
        LockError::Lost
    );
    assert_eq!(contender_count(&cluster, "l"), 2);
}
