//! The client follows Rust's conventions: streams implement `Stream`, and no argument panics.

use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt};
use raft_kv::client::{AdminError, Client, MemberChange, Options, ReadFrom, WatchError};
use raft_kv_state::backup::Backup;

use crate::node_harness::{Nodes, with_timeout};

/// The test's only thread blocks for longer than the TTL, and than the silence that ends a
/// connection between nodes.
#[tokio::test]
#[ignore = "runs alone; use cargo xtask test"]
async fn a_program_that_blocks_keeps_its_lock_and_its_leader() {
    let (_nodes, client) = Nodes::start_with_key(3).await;
    let lock = client.lock("l").ttl(Duration::from_secs(2)).await.unwrap();
    let term = client.get("k").await.unwrap().header.term;

    std::thread::sleep(Duration::from_secs(5));

    assert!(!lock.is_lost());
    client.put("k", "mine").if_lock(&lock).await.unwrap();
    assert_eq!(client.get("k").await.unwrap().header.term, term);
}

#[test]
fn a_client_can_be_created_outside_of_a_runtime() {
    Client::connect(["127.0.0.1:1"], Options::default()).unwrap();
}

#[tokio::test]
async fn a_watch_is_a_stream_that_ends_after_its_error() {
    let nodes = Nodes::start(1).await;
    let client = nodes.client();
    let first = client.put("k", "1").await.unwrap().revision;
    let second = client.put("k", "2").await.unwrap().revision;

    let watch = client.watch("k").from(first).await.unwrap();
    let revisions = watch.map_ok(|update| update.revision).take(2);
    assert_eq!(
        with_timeout(revisions.try_collect::<Vec<_>>()).await,
        Ok(vec![first, second])
    );

    client.compact(second).await.unwrap();
    let watch = client.watch("k").from(first).await.unwrap();
    let all: Vec<_> = with_timeout(watch.collect()).await;
    assert_eq!(all, [Err(WatchError::Compacted { oldest: second })]);
}

#[tokio::test]
async fn observers_and_backups_are_streams() {
    let nodes = Nodes::start(1).await;
    let client = nodes.client();

    let mut leaders = client
        .observe("e")
        .map_ok(|leader| leader.map(|kv| kv.value));
    assert_eq!(with_timeout(leaders.next()).await, Some(Ok(None)));
    let _leadership = client.campaign("e", "me").await.unwrap();
    assert_eq!(
        with_timeout(leaders.next()).await,
        Some(Ok(Some("me".into())))
    );

    let chunks: Vec<_> = client.backup().await.unwrap().try_collect().await.unwrap();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, chunks.concat()).unwrap();
    assert_eq!(Backup::read(file.path()).unwrap().summary().keys, Some(1));
}

#[tokio::test]
async fn maximum_durations_and_limits_work_or_are_rejected_without_a_panic() {
    let nodes = Nodes::start(1).await;
    nodes.client().put("k", "1").await.unwrap();
    let mut options = Options::default()
        .timeout(Duration::MAX)
        .read_from(ReadFrom::AllNodes);
    options.connect_timeout = Duration::MAX;
    options.machine.suspect_after = Duration::MAX;
    options.machine.stale_retry_after = Duration::MAX;
    options.machine.pass_on_after = Duration::MAX;
    options.machine.reconnect_wait = (Duration::MAX, Duration::MAX);
    options.machine.stream_check = Duration::MAX;
    options.machine.stream_silence = Duration::MAX;
    options.machine.requests_max = usize::MAX;
    options.machine.in_flight_max = usize::MAX;
    options.machine.stream_bytes_max = usize::MAX;
    let client = Client::connect(nodes.client().endpoints(), options).unwrap();

    let mut watch = with_timeout(client.watch("k")).await.unwrap();
    with_timeout(client.put("k", "2")).await.unwrap();
    with_timeout(watch.next()).await.unwrap();
    with_timeout(client.get("k").stale()).await.unwrap();
    let _ = with_timeout(client.lock("l").wait(Duration::MAX))
        .await
        .unwrap();

    assert!(with_timeout(client.grant(Duration::MAX)).await.is_err());
    assert!(
        with_timeout(client.lock("m").ttl(Duration::MAX))
            .await
            .is_err()
    );
    let paused = client.change_members(MemberChange::pause_replacements(Duration::MAX));
    assert!(matches!(
        with_timeout(paused).await,
        Err(AdminError::Rejected(_))
    ));
}
