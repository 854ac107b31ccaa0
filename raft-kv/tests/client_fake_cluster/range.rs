//! Ranges that do not fit into one reply.

use raft_kv::api::{KeyRange, Refusal, SortBy};
use raft_kv::client::{Client, Listed, ReadError, WriteError, WriteRefusal};
use raft_kv::fake::FakeCluster;

/// Has the keys `a` to `e`, of which two fit into a reply. Their values are in the order `caebd`.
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
