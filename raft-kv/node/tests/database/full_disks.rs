//! The example's database, without injected faults, on disks that are really full.

use raft_node::NodeError;
use raft_node::database::DatabaseHandle;
use raft_node::testing::Cluster;
use xtask_testing::small_disk::SmallDisk;

use super::example::{self, Counters};
use crate::helpers::{SHORT_TIMEOUT, with_timeout};

const DISK_BYTES: u64 = 64 << 20;

/// A name so long that a few counters use up the free pages of the database.
fn counter_name(number: usize) -> String {
    format!("{number:032000}")
}

/// Whether a node has noticed its full disk. It waits for space if its log notices that first, and
/// stops if redb does.
async fn has_noticed_full_disk(node: &DatabaseHandle<Counters>) -> bool {
    match node.status().await {
        Ok(status) => status.has_no_space,
        Err(NodeError::Stopped(exit)) => {
            assert!(exit.to_string().contains("No space left"), "{exit}");
            true
        }
        Err(_) => false,
    }
}

#[tokio::test]
#[ignore = "needs mounts"]
async fn acknowledged_commands_survive_full_disks_of_all_nodes() {
    xtask_process::raise_soft_limits();
    let home = tempfile::tempdir().unwrap();
    let disks = ["1", "2", "3"].map(|id| SmallDisk::mount(&home.path().join(id), DISK_BYTES));
    let mut cluster = Cluster::new(3);
    cluster.configure(|config| config.data_dir = disks[config.id as usize - 1].data_dir());

    let start = |config| DatabaseHandle::start(config, example::open);
    let nodes = cluster.start_all(start).await.unwrap();

    // After the snapshot, only the databases have the first counter.
    nodes[0].propose(counter_name(0)).await.unwrap();
    cluster.snapshot().await.unwrap();
    let mut acknowledged = vec![0];

    // Write until the full disks leave no quorum.
    disks.iter().for_each(SmallDisk::fill);
    with_timeout(async {
        for number in 1.. {
            let mut writable = Vec::new();
            for node in &nodes {
                if !has_noticed_full_disk(node).await {
                    writable.push(node.timeout(SHORT_TIMEOUT));
                }
            }
            if writable.len() < 2 {
                return;
            }

            if writable[0].propose(counter_name(number)).await.is_ok() {
                acknowledged.push(number);
            }
        }
    })
    .await;

    disks.iter().for_each(SmallDisk::free);
    cluster.stop_all().await;
    let nodes = cluster.start_all(start).await.unwrap();

    for number in acknowledged {
        let output = nodes[0].propose(counter_name(number)).await.unwrap();
        assert_eq!(output, "2", "counter {number}");
    }
    cluster.compare().await.unwrap();
}
