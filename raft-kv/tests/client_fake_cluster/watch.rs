//! Watches with a fake cluster.

use raft_kv::api::{Event, KeyRange};
use raft_kv::client::raw::machine;
use raft_kv::client::{Update, Watch, WatchError};

use super::*;

fn values(update: &Update) -> Vec<&[u8]> {
    let value = |event: &'_ Event| match event {
        Event::Put { kv, .. } => Some(kv.value.clone()),
        _ => None,
    };
    assert!(update.events.iter().all(|event| value(event).is_some()));
    update
        .events
        .iter()
        .filter_map(|event| match event {
            Event::Put { kv, .. } => Some(&kv.value[..]),
            _ => None,
        })
        .collect()
}

async fn next_update(watch: &mut Watch) -> Result<Update, WatchError> {
    let next = tokio::time::timeout(WAIT_TIMEOUT, watch.next());
    next.await.expect("nothing is told")
}

fn all_keys() -> KeyRange {
    KeyRange::Prefix(Bytes::new())
}

#[tokio::test]
async fn a_watch_receives_changes_from_its_start_revision_on() {
    let cluster = FakeCluster::start(3).await;
    let client = client(&cluster);
    client.put("a", "0").await.unwrap();
    let mut watch = client
        .watch(KeyRange::Key("a".into()))
        .previous()
        .await
        .unwrap();
    client.put("a", "1").await.unwrap();
    client.put("b", "1").await.unwrap();
    client.delete(KeyRange::Key("a".into())).await.unwrap();
    let update = next_update(&mut watch).await.unwrap();
    assert_eq!((update.revision, update.complete), (3, true));
    let Event::Put {
        kv,
        previous: Some(previous),
    } = &update.events[0]
    else {
        panic!("{update:?}");
    };
    assert_eq!((&kv.value[..], &previous.value[..]), (&b"1"[..], &b"0"[..]));
    let update = next_update(&mut watch).await.unwrap();
    assert_eq!((update.revision, watch.seen()), (5, 5));
    assert!(matches!(&update.events[..], [Event::Deleted { previous }] if previous.value == "1"));

    let mut past = client.watch(all_keys()).from(1).await.unwrap();
    for revision in 2..=5 {
        assert_eq!(next_update(&mut past).await.unwrap().revision, revision);
    }
}

#[tokio::test]
async fn a_watch_continues_while_nodes_stop_and_restart() {
    let mut cluster = FakeCluster::start(3).await;
    let client = client(&cluster);
    let mut watch = client.watch(all_keys()).await.unwrap();
    for round in 0..6_u64 {
        let down = 1 + round % 3;
        cluster.set_leader(Some(1 + (round + 1) % 3));
        cluster.stop(down);
        for number in 0..20 {
            client.put("k", format!("{round}/{number}")).await.unwrap();
        }
        cluster.restart(down).await;
        for number in 0..20 {
            let update = next_update(&mut watch).await.unwrap();
            assert_eq!(update.revision, 2 + round * 20 + number);
            let value = format!("{round}/{number}");
            assert_eq!(values(&update), [value.as_bytes()]);
        }
    }
}

#[tokio::test]
async fn a_slow_watcher_delays_no_write_and_misses_no_event() {
    let cluster = FakeCluster::start(1).await;
    let mut machine = machine::Config::default();
    machine.stream_bytes_max = 20_000;
    let mut options = options();
    options.machine = machine;
    let client = Client::connect(cluster.endpoints(), options).unwrap();
    let mut watch = client.watch(all_keys()).await.unwrap();
    for number in 0..300_u32 {
        let value = vec![u8::try_from(number % 251).unwrap(); 2000];
        client.put(format!("k{number}"), value).await.unwrap();
    }
    for number in 0..300_u32 {
        let update = next_update(&mut watch).await.unwrap();
        assert_eq!(update.revision, u64::from(number) + 2);
        assert_eq!(values(&update)[0].len(), 2000);
        assert_eq!(values(&update)[0][0], u8::try_from(number % 251).unwrap());
    }
}

#[tokio::test]
async fn a_watch_moves_away_from_unresponsive_nodes() {
    // Any single node is enough.
    for speaks in 1..=3 {
        let cluster = FakeCluster::start(3).await;
        let mut machine = machine::Config::default();
        machine.stream_check = Duration::from_millis(100);
        let mut options = options();
        options.machine = machine;
        let client = Client::connect(cluster.endpoints(), options).unwrap();
        let mut watch = client.watch(all_keys()).from(1).await.unwrap();
        client.put("k", "0").await.unwrap();
        assert_eq!(next_update(&mut watch).await.unwrap().revision, 2);
        cluster.set_leader(Some(speaks));
        for node in (1..=3).filter(|node| *node != speaks) {
            cluster.silence(node, true);
        }
        client.put("k", "1").await.unwrap();
        assert_eq!(next_update(&mut watch).await.unwrap().revision, 3);
    }
}

#[tokio::test]
async fn a_watch_of_a_compacted_revision_fails_and_names_the_oldest_revision() {
    let cluster = FakeCluster::start(1).await;
    let client = client(&cluster);
    for value in ["1", "2", "3"] {
        client.put("a", value).await.unwrap();
    }
    client.compact(3).await.unwrap();
    let mut watch = client.watch(all_keys()).from(2).await.unwrap();
    let compacted = Err(WatchError::Compacted { oldest: 3 });
    assert_eq!(next_update(&mut watch).await, compacted);
    assert_eq!(
        next_update(&mut watch).await,
        compacted,
        "and that is all of it"
    );
    let mut watch = client.watch(all_keys()).from(3).await.unwrap();
    assert_eq!(next_update(&mut watch).await.unwrap().revision, 3);
    let rejected = client.watch(KeyRange::Key(Bytes::new())).await;
    assert!(
        matches!(rejected, Err(WatchError::Rejected(_))),
        "{rejected:?}"
    );
}

#[tokio::test]
async fn dropping_a_watch_ends_it_at_the_node() {
    pause_clock_during_stalls();
    let cluster = FakeCluster::start(1).await;
    let client = client(&cluster);
    let watches = [
        client.watch(all_keys()).await,
        client.watch(all_keys()).await,
    ];
    let mut last = client.watch(all_keys()).from(1).await.unwrap();
    client.put("a", "1").await.unwrap();
    next_update(&mut last).await.unwrap();
    assert_eq!(cluster.watches(), 3);
    drop(watches);
    let ended = async {
        while cluster.watches() > 1 {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, ended)
        .await
        .expect("they go on for nobody");
    client.put("a", "2").await.unwrap();
    assert_eq!(next_update(&mut last).await.unwrap().revision, 3);
}

#[tokio::test]
async fn without_a_leader_only_watches_with_a_start_revision_begin() {
    pause_clock_during_stalls();
    let cluster = FakeCluster::start(2).await;
    let client = client(&cluster).timeout(BRIEF_TIMEOUT);
    client.put("a", "1").await.unwrap();
    cluster.set_leader(None);
    let error = client.watch(all_keys()).await.unwrap_err();
    assert!(matches!(error, WatchError::Unavailable(_)), "{error}");
    let mut watch = client.watch(all_keys()).from(1).await.unwrap();
    assert_eq!(next_update(&mut watch).await.unwrap().revision, 2);
}
