//! Ranges that do not fit into one reply.

use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt;
use raft_kv::api::{KeyRange, Rejection, SortBy};
use raft_kv::client::{Client, Listed, ReadError, WriteError, WriteRejection};
use raft_kv::fake::FakeCluster;
use tokio::time::sleep;
use xtask_testing::clock::pause_clock_during_stalls;

use super::BRIEF_TIMEOUT;

/// Starts a cluster with the keys `a` to `e`, of which two fit into a reply. Their values are in
/// the order `caebd`.
async fn cluster_with_large_values() -> (FakeCluster, Client) {
    let cluster = FakeCluster::start(1).await;
    let client = super::client(&cluster);
    for (byte, key) in (0_u8..).zip(["c", "a", "e", "b", "d"]) {
        client.put(key, vec![byte; 400_000]).await.unwrap();
    }
    (cluster, client)
}

fn all_keys() -> KeyRange {
    KeyRange::Prefix("".into())
}

fn names(listed: &Listed) -> String {
    listed.kvs.iter().map(|kv| char::from(kv.key[0])).collect()
}

#[tokio::test]
async fn a_range_has_all_keys_up_to_its_limit() {
    let (_cluster, client) = cluster_with_large_values().await;
    let range = || client.range(all_keys());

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
async fn later_pages_use_the_revision_of_the_first_page_or_fail_after_a_compaction() {
    let (_cluster, client) = cluster_with_large_values().await;
    let (first, rest) = client.range(all_keys()).first_page().await.unwrap();
    let revision = client.delete("c").await.unwrap().revision;

    let (second, rest) = rest.unwrap().first_page().await.unwrap();
    assert_eq!([names(&first), names(&second)], ["ab", "cd"]);

    client.compact(revision).await.unwrap();
    assert!(matches!(rest.unwrap().await, Err(ReadError::Revision(_))));
}

/// Polls a read until the cluster has received one more request. Returns its result if it ends.
async fn poll_until_next_request<F: Future + Unpin>(
    cluster: &FakeCluster,
    read: &mut F,
) -> Option<F::Output> {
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
async fn put_and_compact(client: &Client) -> u64 {
    let revision = client.put("a", vec![9; 400_000]).await.unwrap().revision;
    client.compact(revision).await.unwrap();
    revision
}

#[tokio::test]
async fn a_range_starts_again_after_a_compaction() {
    let (cluster, client) = cluster_with_large_values().await;
    let mut read = pin!(client.range(all_keys()).send());
    assert!(poll_until_next_request(&cluster, &mut read).await.is_none());

    let revision = put_and_compact(&client).await;

    let listed = read.await.unwrap();
    assert_eq!(names(&listed), "abcde");
    assert_eq!(listed.header.revision, revision);
    assert_eq!(listed.kvs[0].mod_revision, revision);
}

#[tokio::test]
async fn a_paged_range_fails_if_every_attempt_hits_a_compaction() {
    let (cluster, client) = cluster_with_large_values().await;
    let mut read = pin!(client.range(all_keys()).send());

    for _ in 0..100 {
        if let Some(result) = poll_until_next_request(&cluster, &mut read).await {
            assert!(matches!(result, Err(ReadError::Revision(_))));
            return;
        }
        put_and_compact(&client).await;
    }
    panic!("the read does not end");
}

#[tokio::test]
async fn each_page_has_the_whole_timeout_also_after_a_cancelled_call() {
    pause_clock_during_stalls();
    let cluster = FakeCluster::start(1).await;
    let client = super::client(&cluster);
    for key in ["job/c", "job/b", "job/a"] {
        client.put(key, vec![0; 400_000]).await.unwrap();
    }
    let with_short_timeout = client.timeout(BRIEF_TIMEOUT);
    let mut read = pin!(with_short_timeout.range(all_keys()).send());
    let mut observer = with_short_timeout.observe("job");
    assert!(poll_until_next_request(&cluster, &mut read).await.is_none());
    assert!(observer.next().now_or_never().is_none());

    sleep(2 * BRIEF_TIMEOUT).await;

    assert_eq!(read.await.unwrap().kvs.len(), 3);
    assert_eq!(observer.next().await.unwrap().unwrap().key, "job/c");
}

#[tokio::test]
async fn an_oversized_transaction_or_delete_reply_fails_instead_of_being_truncated() {
    let (_cluster, client) = cluster_with_large_values().await;
    let too_large = WriteError::Rejected(WriteRejection::Store(Rejection::ReplyTooLarge));
    let get = || client.transaction().then_get(all_keys());

    assert_eq!(get().await.unwrap_err(), too_large);
    assert_eq!(get().then_put("f", "").await.unwrap_err(), too_large);
    assert_eq!(
        client.delete(all_keys()).previous().await.unwrap_err(),
        too_large
    );
}
