//! Ranges that do not fit into one reply.

use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt;
use raft_kv::api::{KeyRange, Refusal, SortBy};
use raft_kv::client::{Client, Listed, ReadError, WriteError, WriteRefusal};
use raft_kv::fake::FakeCluster;
use tokio::time::sleep;
use xtask_fixtures::clock::ignore_stalls;

use super::HASTY;

/// Starts a cluster with the keys `a` to `e`, of which two fit into a reply. Their values are in
/// the order `caebd`.
async fn filled() -> (FakeCluster, Client) {
    let cluster = FakeCluster::start(1).await;
    let client = super::client(&cluster);
    for (byte, key) in (0_u8..).zip(["c", "a", "e", "b", "d"]) {
        client.put(key, vec![byte; 400_000]).await.unwrap();
    }
    (cluster, client)
}

fn all() -> KeyRange {
    KeyRange::Prefix("".into())
}

fn names(listed: &Listed) -> String {
    listed.kvs.iter().map(|kv| char::from(kv.key[0])).collect()
}

#[tokio::test]
async fn a_range_has_all_keys_up_to_its_limit() {
    let (_cluster, client) = filled().await;
    let range = || client.range(all());

    for (range, expected, more) in [
        (range(), "abcde", false),
        (range().stale().reverse(), "edcba", false),
        (range().limit(3), "abc", true),
        (range().limit(5), "abcde", false),
        (range().modified(3, 0), "abde", false),
        (range().sort_by(SortBy::Value), "caebd", false),
        (
            range().sort_by(SortBy::ModRevision).reverse().limit(3),
            "dbe",
            true,
        ),
    ] {
        let listed = range.await.unwrap();
        assert_eq!(
            (&*names(&listed), listed.count, listed.more),
            (expected, 5, more)
        );
    }
}

#[tokio::test]
async fn later_pages_have_the_revision_of_the_first_or_fail() {
    let (_cluster, client) = filled().await;
    let (first, rest) = client.range(all()).first_page().await.unwrap();
    let revision = client.delete("c").await.unwrap().revision;

    let (second, rest) = rest.unwrap().first_page().await.unwrap();
    assert_eq!([names(&first), names(&second)], ["ab", "cd"]);

    client.compact(revision).await.unwrap();
    assert!(matches!(rest.unwrap().await, Err(ReadError::Revision(_))));
}

/// Polls a read until the cluster has received one more request. Returns its result if it ends.
async fn advance<F: Future + Unpin>(cluster: &FakeCluster, read: &mut F) -> Option<F::Output> {
    let before = cluster.requests(1);
    while cluster.requests(1) == before {
        if let Some(result) = (&mut *read).now_or_never() {
            return Some(result);
        }
        sleep(Duration::from_millis(1)).await;
    }
    None
}

/// Changes the key `a`, and discards all older revisions. Returns the new one.
async fn overtake(client: &Client) -> u64 {
    let revision = client.put("a", vec![9; 400_000]).await.unwrap().revision;
    client.compact(revision).await.unwrap();
    revision
}

#[tokio::test]
async fn a_range_starts_again_after_a_compaction() {
    let (cluster, client) = filled().await;
    let mut read = pin!(client.range(all()).send());
    assert!(advance(&cluster, &mut read).await.is_none());

    let revision = overtake(&client).await;

    let listed = read.await.unwrap();
    assert_eq!(names(&listed), "abcde");
    assert_eq!(listed.header.revision, revision);
    assert_eq!(listed.kvs[0].mod_revision, revision);
}

#[tokio::test]
async fn a_range_fails_if_compactions_always_overtake_it() {
    let (cluster, client) = filled().await;
    let mut read = pin!(client.range(all()).send());

    for _ in 0..100 {
        if let Some(result) = advance(&cluster, &mut read).await {
            assert!(matches!(result, Err(ReadError::Revision(_))));
            return;
        }
        overtake(&client).await;
    }
    panic!("the read does not end");
}

#[tokio::test]
async fn each_page_has_the_whole_timeout_also_after_a_cancelled_call() {
    ignore_stalls();
    let cluster = FakeCluster::start(1).await;
    let client = super::client(&cluster);
    for key in ["job/c", "job/b", "job/a"] {
        client.put(key, vec![0; 400_000]).await.unwrap();
    }
    let hasty = client.timeout(HASTY);
    let mut read = pin!(hasty.range(all()).send());
    let mut observer = hasty.observe("job");
    assert!(advance(&cluster, &mut read).await.is_none());
    assert!(observer.next().now_or_never().is_none());

    sleep(2 * HASTY).await;

    assert_eq!(read.await.unwrap().kvs.len(), 3);
    assert_eq!(observer.next().await.unwrap().unwrap().key, "job/c");
}

#[tokio::test]
async fn a_step_or_a_deletion_never_returns_a_part() {
    let (_cluster, client) = filled().await;
    let too_large = WriteError::Refused(WriteRefusal::Store(Refusal::ReplyTooLarge));
    let get = || client.transaction().then_get(all());

    assert_eq!(get().await.unwrap_err(), too_large);
    assert_eq!(get().then_put("f", "").await.unwrap_err(), too_large);
    assert_eq!(
        client.delete(all()).previous().await.unwrap_err(),
        too_large
    );
}
