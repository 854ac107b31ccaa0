//! A node continues from what its database has applied.

use super::cluster::Cluster;

#[tokio::test]
async fn a_restart_continues_and_applies_nothing_twice() {
    let mut cluster = Cluster::started(3).await;
    for node in 0..2 {
        cluster.compact(node).await;
        cluster.stop_all().await;

        cluster.start_all().await;
        cluster.increment(node).await;
        cluster.assert_equal().await;
    }
}
