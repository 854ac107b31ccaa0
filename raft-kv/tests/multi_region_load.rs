//! Many concurrent requests of the native client to a multi-region cluster. If the requests did not
//! share round trips, these tests would take minutes.

use std::time::Duration;

use raft_kv::api::KeyRange;
use tokio::task::JoinSet;

use crate::node_harness::with_timeout;
use crate::process_harness::{Processes, ROUND_TRIP_MAX};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn grants_puts_ranges_and_renewals_share_their_round_trips() {
    let cluster = Processes::multi_region(ROUND_TRIP_MAX).await;
    let client = cluster.client();

    let mut crowd = JoinSet::new();
    for number in 0..5_000 {
        let client = client.clone();
        crowd.spawn(async move {
            let ttl = Duration::from_mins(10);
            let lease = client.grant(ttl).await.unwrap().into_id();
            let prefix = format!("{number}/");
            client.put(format!("{prefix}key"), "").await.unwrap();

            let found = client.range(KeyRange::Prefix(prefix.into())).await;
            assert_eq!(found.unwrap().kvs.len(), 1);
            client.keep_alive(lease).await.unwrap();
        });
    }
    with_timeout(crowd.join_all()).await;
}
