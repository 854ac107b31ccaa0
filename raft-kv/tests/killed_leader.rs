//! Three processes of the server, whose leader is killed or frozen.

use raft_kv::api::KeyRange;

use crate::node_harness::wait_for_some;
use crate::process_harness::Processes;

/// In the second round, the majority needs the node that was killed in the first.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_a_killed_leader() {
    let mut cluster = Processes::new(3);
    cluster.local.start_all().unwrap();
    let client = cluster.client();
    for id in 1..=3 {
        cluster.wait_for_log_line(id, "membership committed");
    }

    let mut acknowledged = Vec::new();
    for round in 0..2 {
        for number in 0..10 {
            let key = format!("{round}/{number}");
            let value = format!("value of {key}");
            let written = client.put(key.clone(), value.clone()).await.unwrap();
            acknowledged.push((key.into(), value.into(), written.revision));
        }

        let leader = wait_for_some(async || client.leader().await).await.node as u8;
        cluster.local.ensure_no_unexpected_exit().unwrap();
        cluster.kill(leader);

        let kvs = client.range(KeyRange::Prefix("".into())).await.unwrap().kvs;
        let stored = kvs
            .into_iter()
            .map(|kv| (kv.key, kv.value, kv.mod_revision));
        assert_eq!(stored.collect::<Vec<_>>(), acknowledged);

        cluster.local.start(leader).unwrap();
    }
}

/// With this election timeout, even a busy machine does not blur the early election.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn frozen_leader_is_presumed_dead_before_the_election_timeout() {
    let mut cluster = Processes::new(3);
    cluster.local.customize(|_, command| {
        command.env("RAFT_KV_ELECTION_TIMEOUT", "5s");
    });
    let mut cluster = cluster.started().await;
    let [leader, follower] = cluster.leader_and_follower().await;
    let client = cluster.client();
    client.put("before", "").await.unwrap();

    cluster.local.node(leader).unwrap().pause().unwrap();

    client.put("after", "").await.unwrap();
    let line = cluster.wait_for_log_line(follower, "presuming that it is dead");
    assert!(line.contains(&format!("node {leader}")), "{line}");
}
