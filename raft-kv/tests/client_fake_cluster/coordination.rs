//! Leases, locks, elections and transactions with a fake cluster.

use std::pin::pin;

use raft_kv::api::{Field, KeyValue, Query, Rejection, Relation, RevisionError, SortBy, StepReply};
use raft_kv::client::raw::lock_queue as queue;
use raft_kv::client::{LeaseError, LockError, Transacted, Transaction, WatchError, WriteRejection};
use raft_kv_state::Store;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

pub(super) async fn wait_until(cluster: &FakeCluster, holds: impl Fn(&Sessions<Store>) -> bool) {
    with_timeout(async {
        while !cluster.store(&holds) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;
}

/// Returns the keys in the queue of a lock. The first one holds the lock.
pub(super) fn queue_keys(store: &Store, lock: &str) -> Vec<KeyValue> {
    let all = Query {
        sort_by: SortBy::CreateRevision,
        ..Query::new(queue::queue_range(lock.as_bytes()))
    };
    store.query(&all, usize::MAX).unwrap().kvs
}

/// Returns the number of clients that hold or wait for a lock.
pub(super) fn contender_count(cluster: &FakeCluster, lock: &str) -> usize {
    cluster.store(|store| queue_keys(store, lock).len())
}

#[tokio::test]
async fn a_transaction_takes_one_branch_at_one_revision() {
    let cluster = FakeCluster::start(1).await;
    let client = client(&cluster);
    client.put("todo", "x").await.unwrap();
    let take = || {
        client
            .transaction()
            .if_exists("todo")
            .if_absent("taken")
            .then_delete(KeyRange::Key("todo".into()))
            .then_put("taken", "me")
            .then_get(KeyRange::Prefix("ta".into()))
            .otherwise_get(KeyRange::Key("taken".into()))
    };
    let taken = take().await.unwrap();
    assert_eq!((taken.succeeded, taken.revision), (true, 3));
    let [
        StepReply::Deleted { count: 1, .. },
        StepReply::Put { previous: None },
        StepReply::Got(found),
    ] = &taken.steps[..]
    else {
        panic!("{:?}", taken.steps);
    };
    assert_eq!((found.count, found.kvs[0].mod_revision), (1, 3));

    let again = take().await.unwrap();
    assert_eq!((again.succeeded, again.revision), (false, 3));
    assert!(matches!(&again.steps[..], [StepReply::Got(found)] if found.kvs[0].value == "me"));

    let compared = client
        .transaction()
        .compare("taken", Relation::Less, Field::Version(2))
        .if_revision("taken", 3)
        .if_value("taken", "me")
        .then_put_with_lease_id("x", "1", 99)
        .await
        .unwrap_err();
    assert_eq!(
        compared,
        WriteError::Rejected(WriteRejection::Store(Rejection::NoSuchLease))
    );
}

#[tokio::test]
async fn a_transaction_without_effect_creates_no_revision() {
    let cluster = FakeCluster::start(1).await;
    let client = client(&cluster);
    client.put("a", "1").await.unwrap();
    let passing = |steps: Transaction| {
        steps
            .then_put("x", "passing")
            .then_get(KeyRange::Prefix("".into()))
            .then_delete(KeyRange::Key("x".into()))
    };
    let revisions = |done: &Transacted| -> Vec<_> {
        let found = done.steps.iter().filter_map(|step| match step {
            StepReply::Got(found) => Some(&found.kvs),
            _ => None,
        });
        found.flatten().map(|kv| kv.mod_revision).collect()
    };
    let nothing = passing(client.transaction()).await.unwrap();
    assert_eq!((nothing.revision, revisions(&nothing)), (2, vec![2, 0]));
    // The rejected write created no revision.
    assert_eq!(client.put("x", "2").await.unwrap().revision, 3);
    client.delete(KeyRange::Key("x".into())).await.unwrap();
    let something = passing(client.transaction().then_put("b", "1"))
        .await
        .unwrap();
    assert_eq!(
        (something.revision, revisions(&something)),
        (5, vec![2, 5, 5])
    );
}

#[tokio::test]
async fn a_transaction_over_its_limits_is_rejected_without_a_request() {
    let cluster = FakeCluster::start(1).await;
    let client = client(&cluster);
    for count in [129, 5000] {
        let mut many = client.transaction();
        for _ in 0..count {
            many = many.otherwise_put("a", "1");
        }
        let message = many.await.unwrap_err().to_string();
        let expected = format!("{count} steps in a branch; at most 128 are allowed");
        assert_eq!(message, expected);
    }
    let mut many = client.put("a", "1");
    for _ in 0..2000 {
        many = many.if_absent();
    }
    let message = many.await.unwrap_err().to_string();
    assert_eq!(message, "2000 conditions; at most 256 are allowed");
    assert_eq!(cluster.connections(), 0);
}

#[tokio::test]
async fn older_revisions_can_be_read_until_they_are_compacted() {
    let cluster = FakeCluster::start(1).await;
    let client = client(&cluster);
    for value in ["1", "2", "3"] {
        client.put("a", value).await.unwrap();
    }
    let at = |revision| client.get("a").at(revision);
    assert_eq!(at(3).await.unwrap().kv.unwrap().value, "2");
    let listed = client.range(KeyRange::Prefix("".into())).at(2).await;
    assert_eq!(listed.unwrap().kvs[0].value, "1");
    assert_eq!(client.compact(3).await.unwrap().oldest, 3);
    let compacted = RevisionError::Compacted { oldest: 3 };
    assert_eq!(at(2).await.unwrap_err(), ReadError::Revision(compacted));
    let future = RevisionError::Future { newest: 4 };
    assert_eq!(at(5).await.unwrap_err(), ReadError::Revision(future));
    let rejected = WriteError::Rejected(WriteRejection::Store(Rejection::FutureRevision));
    assert_eq!(client.compact(9).await.unwrap_err(), rejected);
}

#[tokio::test]
#[ignore = "runs alone; use cargo xtask test"]
async fn a_lease_and_its_keys_last_until_the_client_stops_renewing() {
    let cluster = FakeCluster::start(1).await;
    let client = client(&cluster);
    let lease = client.grant(SECOND).await.unwrap();
    client.put("a", "1").lease(&lease).await.unwrap();
    for _ in 0..4 {
        lease.renewed().await;
    }
    // At least four thirds of its TTL have passed.
    assert!(!lease.is_lost() && lease.remaining() > SECOND / 3);
    let info = client.lease_info(lease.id()).await.unwrap().unwrap();
    assert_eq!(
        (info.ttl_ms, info.keys, info.remaining_ms.is_some()),
        (1000, vec![Bytes::from("a")], true)
    );
    assert_eq!(client.leases().await.unwrap(), [(lease.id(), SECOND)]);
    assert_eq!(client.keep_alive(lease.id()).await, Ok(SECOND));
    drop(lease);
    wait_until(&cluster, |store| {
        (store.lease_count(), store.key_count()) == (0, 0)
    })
    .await;

    let left = client.grant(SECOND).await.unwrap().into_id();
    let revoked = client.revoke(left).await.unwrap();
    assert_eq!(revoked.count, 0);
    assert_eq!(client.keep_alive(left).await, Err(LeaseError::Ended));
    assert_eq!(client.lease_info(left).await.unwrap(), None);
    let rejected = client.grant(Duration::from_millis(10)).await.unwrap_err();
    assert!(matches!(rejected, WriteError::Rejected(_)), "{rejected}");
}

#[tokio::test]
async fn a_lease_expires_if_no_client_renews_it() {
    pause_clock_during_stalls();
    let cluster = FakeCluster::start(1).await;
    let client = client(&cluster);
    let id = client.grant(SECOND).await.unwrap().into_id();
    client.put("a", "1").lease_id(id).await.unwrap();
    wait_until(&cluster, |store| store.key_count() == 0).await;
}

#[tokio::test]
#[ignore = "runs alone; use cargo xtask test"]
async fn a_client_considers_its_lease_lost_before_an_unreachable_cluster_expires_it() {
    let cluster = FakeCluster::start(2).await;
    let client = client(&cluster).timeout(BRIEF_TIMEOUT);
    let lock = client.lock("l").ttl(SECOND).await.unwrap();
    lock.renewed().await;
    cluster.silence(1, true);
    cluster.silence(2, true);
    assert!(!lock.is_lost());
    wait_until(&cluster, |store| store.lease_count() == 0).await;
    assert!(lock.is_lost(), "others may have it already");
    with_timeout(lock.lost()).await;
    assert_eq!(lock.remaining(), Duration::ZERO);
    cluster.silence(1, false);
    tokio::time::sleep(SECOND / 2).await;
    assert!(lock.is_lost(), "and for good");
    let late = client
        .timeout(WAIT_TIMEOUT)
        .put("a", "1")
        .if_lock(&lock)
        .await;
    assert!(
        matches!(late, Err(WriteError::ConditionFailed { .. })),
        "{late:?}"
    );
}

#[tokio::test]
#[ignore = "runs alone; use cargo xtask test"]
async fn a_lease_survives_lost_responses_and_a_new_leader() {
    let cluster = FakeCluster::start(3).await;
    let client = client(&cluster);
    let lease = client.grant(2 * SECOND).await.unwrap();
    lease.renewed().await;
    cluster.set_leader(None);
    tokio::time::sleep(SECOND).await;
    cluster.set_leader(Some(2));
    for _ in 0..3 {
        with_timeout(lease.renewed()).await;
    }
    assert!(!lease.is_lost());
    assert_eq!(cluster.store(|store| store.lease_count()), 1);
}

#[tokio::test]
async fn a_client_notices_that_its_lease_was_revoked() {
    let cluster = FakeCluster::start(1).await;
    let client = client(&cluster);
    let lease = client.grant(5 * SECOND).await.unwrap();
    client.revoke(lease.id()).await.unwrap();
    with_timeout(lease.lost()).await;
    assert!(lease.is_lost());
    assert!(matches!(
        lease.revoke().await,
        Err(WriteError::Rejected(WriteRejection::Store(
            Rejection::NoSuchLease
        )))
    ));
}

#[tokio::test]
async fn clients_get_a_lock_in_order_and_tokens_increase() {
    let cluster = FakeCluster::start(3).await;
    let client = client(&cluster);
    let first = client.lock("l").value("me").await.unwrap();
    let (send, mut got) = tokio::sync::mpsc::unbounded_channel();
    for number in 1..=4 {
        let client = client.clone();
        let send = send.clone();
        tokio::spawn(async move {
            let lock = client.lock("l").await.unwrap();
            send.send((number, lock)).unwrap();
        });
        wait_until(&cluster, |store| queue_keys(store, "l").len() == number + 1).await;
    }
    let taken = client.lock("l").try_once().await.unwrap_err();
    assert!(
        matches!(taken, LockError::Taken { holder } if holder.create_revision == first.token() && holder.value == "me")
    );
    assert!(got.try_recv().is_err(), "it is held");
    client.put("a", "1").if_lock(&first).await.unwrap();
    let mut before = first.token();
    let mut condition = first.condition();
    assert!(first.release().await.unwrap());
    for number in 1..=4 {
        let (who, lock) = with_timeout(got.recv()).await.unwrap();
        assert_eq!(who, number);
        assert!(lock.token() > before && !lock.is_lost());
        before = lock.token();
        condition = lock.condition();
        client.put("a", "2").if_lock(&lock).await.unwrap();
        if number == 1 {
            // A dropped lock is released too.
            drop(lock);
        } else {
            assert!(lock.release().await.unwrap());
        }
    }
    wait_until(&cluster, |store| store.lease_count() == 0).await;
    let late = client.put("a", "3").only_if(condition).await;
    assert!(matches!(late, Err(WriteError::ConditionFailed { .. })));
}

#[tokio::test]
async fn a_waiting_client_sends_no_requests() {
    pause_clock_during_stalls();
    let cluster = FakeCluster::start(1).await;
    let client = client(&cluster);
    let held = client.lock("l").ttl(60 * SECOND).await.unwrap();
    let waits = client.lock("l").ttl(60 * SECOND);
    let waits = tokio::spawn(waits.acquire());
    wait_until(&cluster, |store| queue_keys(store, "l").len() == 2).await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    let before = cluster.requests(1);
    tokio::time::sleep(SECOND).await;
    assert!(cluster.requests(1) <= before + 1);
    held.release().await.unwrap();
    let _ = with_timeout(waits).await.unwrap().unwrap();
}

#[tokio::test]
async fn a_client_that_stops_waiting_leaves_the_queue() {
    pause_clock_during_stalls();
    let cluster = FakeCluster::start(1).await;
    let client = client(&cluster);
    let held = client.lock("l").await.unwrap();
    let begun = Instant::now();
    let wait = Duration::from_millis(300);
    let waited = client.lock("l").wait(wait).await;
    assert!(matches!(waited, Err(LockError::TimedOut)), "{waited:?}");
    assert!(begun.elapsed() >= wait && begun.elapsed() < WAIT_TIMEOUT);
    assert_eq!(
        contender_count(&cluster, "l"),
        1,
        "it is gone when that is said"
    );

    {
        let mut dropped = pin!(client.lock("l").acquire());
        let enqueued = wait_until(&cluster, |store| queue_keys(store, "l").len() == 2);
        tokio::select! {
            _ = &mut dropped => panic!("it is held"),
            () = enqueued => {}
        }
    }
    wait_until(&cluster, |store| queue_keys(store, "l").len() == 1).await;
    held.release().await.unwrap();
    wait_until(&cluster, |store| store.lease_count() == 0).await;
}

/// When the acquisition returns, no cleanup remains to be done in the background.
#[tokio::test]
async fn a_cancelled_acquisition_leaves_no_key_in_the_queue() {
    pause_clock_during_stalls();
    let cluster = FakeCluster::start(1).await;
    let client = client(&cluster);
    let held = client.lock("l").await.unwrap();
    let given_up = wait_until(&cluster, |store| queue_keys(store, "l").len() == 2);
    let error = with_timeout(client.lock("l").ttl(60 * SECOND).acquire_unless(given_up));
    assert_eq!(error.await.unwrap_err(), LockError::GivenUp);
    assert_eq!(contender_count(&cluster, "l"), 1);
    assert!(!held.is_lost());
}

#[tokio::test]
async fn a_client_leaves_the_queue_when_its_lease_is_revoked() {
    let cluster = FakeCluster::start(1).await;
    let client = client(&cluster);
    let held = client.lock("l").await.unwrap();
    let waits = tokio::spawn(client.lock("l").acquire());
    wait_until(&cluster, |store| queue_keys(store, "l").len() == 2).await;
    let waiting = cluster.store(|store| queue_keys(store, "l")[1].lease);
    client.revoke(waiting).await.unwrap();
    assert!(matches!(
        with_timeout(waits).await.unwrap(),
        Err(LockError::Lost)
    ));
    assert!(!held.is_lost());
}

#[tokio::test]
#[ignore = "runs alone; use cargo xtask test"]
async fn a_waiting_client_enters_the_queue_again_after_an_outage() {
    let cluster = FakeCluster::start(1).await;
    let client = client(&cluster).timeout(BRIEF_TIMEOUT);
    let held = client.lock("l").ttl(60 * SECOND).await.unwrap();
    let waits = tokio::spawn(client.lock("l").ttl(SECOND).acquire());
    wait_until(&cluster, |store| queue_keys(store, "l").len() == 2).await;
    cluster.silence(1, true);
    wait_until(&cluster, |store| queue_keys(store, "l").len() == 1).await;
    cluster.silence(1, false);
    wait_until(&cluster, |store| queue_keys(store, "l").len() == 2).await;
    assert!(held.release().await.unwrap());
    let got = with_timeout(waits).await.unwrap().unwrap();
    assert!(!got.is_lost());
}

/// Only the former leader knew when the leases expire. The next one starts them again with their
/// full TTL.
#[tokio::test]
#[ignore = "runs alone; use cargo xtask test"]
async fn a_client_does_not_wait_for_its_own_old_key_after_an_outage() {
    let cluster = FakeCluster::start(1).await;
    let client = client(&cluster).timeout(BRIEF_TIMEOUT);
    let held = client.lock("l").ttl(60 * SECOND).await.unwrap();
    let waits = tokio::spawn(client.lock("l").ttl(2 * SECOND).acquire());
    wait_until(&cluster, |store| queue_keys(store, "l").len() == 2).await;
    let newest = |store: &Sessions<Store>| queue_keys(store, "l").last().unwrap().create_revision;
    let former = cluster.store(newest);
    cluster.set_leader(None);
    // By then, the client has lost the lease and given up renewing it.
    tokio::time::sleep(5 * SECOND).await;
    assert_eq!(cluster.store(newest), former);
    cluster.set_leader(Some(1));
    wait_until(&cluster, |store| newest(store) > former).await;
    assert_eq!(contender_count(&cluster, "l"), 2);
    assert!(held.release().await.unwrap());
    let _ = with_timeout(waits).await.unwrap().unwrap();
}

#[tokio::test]
async fn a_lock_cannot_be_acquired_without_a_leader() {
    pause_clock_during_stalls();
    let cluster = FakeCluster::start(2).await;
    cluster.set_leader(None);
    let client = client(&cluster).timeout(BRIEF_TIMEOUT);
    let error = client.lock("l").await.unwrap_err();
    assert!(matches!(error, LockError::Unavailable(_)), "{error}");
}

#[tokio::test]
async fn an_observer_sees_each_leader_and_its_value() {
    let cluster = FakeCluster::start(1).await;
    let client = client(&cluster);
    let mut observer = client.observe("e");
    assert_eq!(observer.next().await.unwrap(), None);
    let first = client.campaign("e", "first").await.unwrap();
    let leader = with_timeout(observer.next()).await.unwrap().unwrap();
    assert_eq!(
        (leader.create_revision, leader.value),
        (first.token(), Bytes::from("first"))
    );
    let second = tokio::spawn(client.campaign("e", "second").acquire());
    wait_until(&cluster, |store| queue_keys(store, "e").len() == 2).await;
    first.proclaim("changed").await.unwrap();
    let leader = with_timeout(observer.next()).await.unwrap().unwrap();
    assert_eq!(leader.value, "changed");
    assert!(first.release().await.unwrap());
    let second = with_timeout(second).await.unwrap().unwrap();
    let leader = with_timeout(observer.next()).await.unwrap().unwrap();
    assert_eq!(
        (leader.create_revision, leader.value),
        (second.token(), Bytes::from("second"))
    );
    client.revoke(second.lease().id()).await.unwrap();
    assert_eq!(with_timeout(observer.next()).await.unwrap(), None);
    assert_eq!(
        second.proclaim("late").await,
        Err(LockError::Lost),
        "nobody who lost proclaims"
    );
}

/// The keys of waiting clients are older than those of later leaders, so the history has all of
/// them.
#[tokio::test]
async fn a_late_observer_sees_every_leader() {
    let cluster = FakeCluster::start(1).await;
    let client = client(&cluster);
    let mut observer = client.observe("e");
    let mut leader = client.campaign("e", "0").await.unwrap();
    assert_eq!(observer.next().await.unwrap().unwrap().value, "0");
    let mut candidates = Vec::new();
    for number in 1..=3 {
        candidates.push(tokio::spawn(
            client.campaign("e", number.to_string()).acquire(),
        ));
        wait_until(&cluster, |store| queue_keys(store, "e").len() == number + 1).await;
    }
    for candidate in candidates {
        assert!(leader.release().await.unwrap());
        leader = with_timeout(candidate).await.unwrap().unwrap();
    }
    assert!(leader.release().await.unwrap());
    for expected in [Some("1"), Some("2"), Some("3"), None] {
        let told = with_timeout(observer.next()).await.unwrap();
        assert_eq!(told.map(|kv| kv.value), expected.map(Bytes::from));
    }
}

#[tokio::test]
async fn an_observer_does_not_read_the_other_candidates() {
    let cluster = FakeCluster::start(1).await;
    let client = client(&cluster);
    client.put("e/leader", "first").await.unwrap();
    // A copy of this queue would take several pages.
    for number in 0..20 {
        let candidate = client.put(format!("e/{number}"), vec![0; 400_000]);
        candidate.await.unwrap();
    }

    let requests = cluster.requests(1);
    let leader = client.observe("e").next().await.unwrap().unwrap();
    assert_eq!(leader.value, "first");
    assert!(cluster.requests(1) - requests < 4);
}

/// The changes that a slow observer has not received yet are compacted.
#[tokio::test]
async fn an_observer_learns_that_leaders_may_be_missing() {
    let cluster = FakeCluster::start(1).await;
    let leader = client(&cluster);
    let mut slow = options();
    slow.machine.stream_bytes_max = 2000;
    let slow = Client::connect(cluster.endpoints(), slow).unwrap();
    let mut observer = slow.observe("e");
    let leadership = leader.campaign("e", "first").await.unwrap();
    assert_eq!(observer.next().await.unwrap().unwrap().value, "first");
    for number in 0..100 {
        leadership
            .proclaim(format!("{number:0>500}"))
            .await
            .unwrap();
    }
    let newest = leader.put("a", "1").await.unwrap().revision;
    leader.compact(newest).await.unwrap();
    let missing = loop {
        match with_timeout(observer.next()).await {
            Ok(leader) => assert_ne!(leader.unwrap().value, format!("{:0>500}", 99)),
            Err(error) => break error,
        }
    };
    assert!(matches!(missing, WatchError::Compacted { .. }), "{missing}");
    let now = with_timeout(observer.next()).await.unwrap().unwrap();
    assert_eq!(now.value, format!("{:0>500}", 99));
}

#[tokio::test]
async fn a_compaction_between_two_calls_does_not_disturb_an_observer() {
    let cluster = FakeCluster::start(1).await;
    let client = client(&cluster);
    let mut observer = client.observe("e");
    let leadership = client.campaign("e", "first").await.unwrap();
    assert_eq!(observer.next().await.unwrap().unwrap().value, "first");

    client.put("a", "1").await.unwrap();
    let newest = client.put("a", "2").await.unwrap().revision;
    client.compact(newest).await.unwrap();
    leadership.proclaim("second").await.unwrap();

    assert_eq!(observer.next().await.unwrap().unwrap().value, "second");
}

/// The new key has the same name and lease, but it is the last one in the queue.
#[tokio::test]
async fn a_holder_whose_key_is_replaced_in_one_transaction_has_lost_the_lock() {
    let cluster = FakeCluster::start(1).await;
    let client = client(&cluster);
    let acquire = || client.lock("l").ttl(3600 * SECOND).acquire();
    let held = acquire().await.unwrap();
    let first = tokio::spawn(acquire());
    wait_until(&cluster, |store| queue_keys(store, "l").len() == 2).await;
    let second = tokio::spawn(acquire());
    wait_until(&cluster, |store| queue_keys(store, "l").len() == 3).await;
    let replace = |key: Bytes, lease| {
        let steps = client.transaction().then_delete(KeyRange::Key(key.clone()));
        steps.then_put_with_lease_id(key, "again", lease).send()
    };
    // The second client waits for the first one, whose key moves to the end of the queue.
    let waiting = cluster.store(|store| queue_keys(store, "l")[1].clone());
    assert!(replace(waiting.key, waiting.lease).await.unwrap().succeeded);
    assert!(matches!(
        with_timeout(first).await.unwrap(),
        Err(LockError::Lost)
    ));
    assert!(!held.is_lost() && !second.is_finished());

    let replaced = replace(held.key(), held.lease().id()).await;
    assert!(replaced.unwrap().succeeded);
    with_timeout(held.lost()).await;
    let second = with_timeout(second).await.unwrap().unwrap();
    assert!(second.token() > held.token() && !second.is_lost());
}

#[tokio::test]
async fn a_holder_whose_key_is_deleted_or_loses_its_lease_has_lost_the_lock() {
    let cluster = FakeCluster::start(1).await;
    let client = client(&cluster);
    // The lease would last for an hour.
    let acquire = || client.lock("l").ttl(3600 * SECOND).acquire();
    let held = acquire().await.unwrap();
    client
        .put(held.key(), "another value")
        .lease(held.lease())
        .await
        .unwrap();
    let deleted = client.delete(KeyRange::Key(held.key())).await.unwrap();
    assert_eq!(deleted.count, 1);
    with_timeout(held.lost()).await;
    assert!(held.is_lost() && held.remaining().is_zero());
    assert!(!held.release().await.unwrap());

    let held = acquire().await.unwrap();
    client.put(held.key(), "without a lease").await.unwrap();
    with_timeout(held.lost()).await;
    wait_until(&cluster, |store| store.lease_count() == 0).await;
}

#[tokio::test]
async fn a_waiting_client_notices_at_once_that_its_key_was_deleted() {
    let cluster = FakeCluster::start(1).await;
    let client = client(&cluster);
    let held = client.lock("l").await.unwrap();
    let waits = tokio::spawn(client.lock("l").ttl(3600 * SECOND).acquire());
    wait_until(&cluster, |store| queue_keys(store, "l").len() == 2).await;
    let key = cluster.store(|store| queue_keys(store, "l")[1].key.clone());
    client.delete(KeyRange::Key(key)).await.unwrap();
    assert!(matches!(
        with_timeout(waits).await.unwrap(),
        Err(LockError::Lost)
    ));
    assert!(!held.is_lost());
}

#[tokio::test]
async fn the_error_names_a_key_that_blocks_a_lock_forever() {
    let cluster = FakeCluster::start(1).await;
    let client = client(&cluster);
    client.put("l/config", "1").await.unwrap();
    let blocked = LockError::Blocked {
        key: "l/config".into(),
    };
    assert_eq!(client.lock("l").await.unwrap_err(), blocked);
    let tried = client.lock("l").try_once().await.unwrap_err();
    assert_eq!(tried, blocked);
    assert!(tried.to_string().contains("\"l/config\""), "{tried}");
    // Names with the same prefix are free. So is the name without a slash, because the queue has
    // the name followed by a slash.
    client
        .lock("l/config")
        .await
        .unwrap()
        .release()
        .await
        .unwrap();
    client.lock("l2").await.unwrap().release().await.unwrap();
    client
        .delete(KeyRange::Key("l/config".into()))
        .await
        .unwrap();

    // The holder loses the lock, although others wait for it.
    let held = client.lock("l").await.unwrap();
    let waits = tokio::spawn(client.lock("l").acquire());
    wait_until(&cluster, |store| queue_keys(store, "l").len() == 2).await;
    let key = held.key();
    client.put(key.clone(), "mine now").await.unwrap();
    let error = with_timeout(waits).await.unwrap().unwrap_err();
    assert_eq!(error, LockError::Blocked { key });
}

/// A client at the back of the queue sends 10 requests: it grants and revokes a lease, enters the
/// queue, reads it once, and starts and ends three watches. If a client gives up, one other client
/// reads the queue again.
#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn a_thousand_contenders_send_a_bounded_number_of_requests_each() {
    const CONTENDERS: usize = 1000;
    let cluster = FakeCluster::start(1).await;
    let client = client(&cluster);
    // No lease is renewed in this time.
    let acquire = || client.lock("l").ttl(24 * 3600 * SECOND).acquire();
    let first = acquire().await.unwrap();
    let mut arrivals = client.watch(queue::queue_range(b"l")).await.unwrap();
    let (send, mut acquired) = tokio::sync::mpsc::unbounded_channel();
    let before = cluster.requests(1);
    let mut contenders = Vec::new();
    for number in 0..CONTENDERS {
        let acquire = acquire();
        let send = send.clone();
        contenders.push(tokio::spawn(async move {
            let lock = acquire.await.unwrap();
            send.send((number, lock)).unwrap();
        }));
        with_timeout(arrivals.next()).await.unwrap();
    }
    drop(arrivals);
    for given_up in contenders.iter().step_by(4) {
        given_up.abort();
    }
    let left = CONTENDERS - CONTENDERS / 4;
    wait_until(&cluster, |store| queue_keys(store, "l").len() == left + 1).await;
    first.release().await.unwrap();
    for number in (0..CONTENDERS).filter(|number| number % 4 > 0) {
        let (who, lock) = with_timeout(acquired.recv()).await.unwrap();
        assert_eq!(who, number);
        assert!(acquired.try_recv().is_err(), "two hold it");
        assert!(lock.release().await.unwrap());
    }
    let requests = cluster.requests(1) - before;
    println!("{requests} requests of {CONTENDERS} contenders");
    assert!(requests <= 11 * CONTENDERS as u64, "{requests} requests");
}
