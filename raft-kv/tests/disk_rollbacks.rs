//! Real processes whose data directories are rolled back. See `docs/reference/guarantees.md`.

use tokio::task::block_in_place;
use xtask_testing::directory_copy::DirectoryCopy;

use crate::binary_harness::{self, WAIT_TIMEOUT};
use crate::node_harness::{Nodes, client_of, restore_node, wait_until};
use crate::process_harness::Processes;

/// Stops a node, copies its directory, and starts it again.
fn take_copy(cluster: &mut Processes, id: u8) -> DirectoryCopy {
    block_in_place(|| cluster.local.node(id).unwrap().stop(WAIT_TIMEOUT)).unwrap();
    let copy = DirectoryCopy::take(&cluster.local.data_dir(id));
    cluster.local.start(id).unwrap();
    copy
}

/// Sets the key `k`, and waits until the node `id` has acknowledged and applied that.
async fn replicate(cluster: &Processes, id: u8, value: &'static str) {
    let client = cluster.client();
    client.put("k", value).await.unwrap();

    wait_until(async || {
        let overview = raft_kv::client::raw::overview(&client).await;
        let member = overview
            .members
            .iter()
            .find(|member| member.id == Some(id.into()));
        member.is_some_and(|member| overview.lag(member) == Some(0))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_follower_that_was_rolled_back_is_repaired() {
    for restarts in [0, 3] {
        let mut cluster = Processes::new(3).started().await;
        let [_, follower] = cluster.leader_and_follower().await;
        replicate(&cluster, follower, "old").await;
        let copy = take_copy(&mut cluster, follower);
        for _ in 0..restarts {
            replicate(&cluster, follower, "between").await;
            cluster.kill(follower);
            cluster.local.start(follower).unwrap();
        }
        replicate(&cluster, follower, "new").await;

        cluster.kill(follower);
        copy.roll_back();
        cluster.local.start(follower).unwrap();

        replicate(&cluster, follower, "newest").await;
        let repairs = r#"raft_kv_repairs_total{kind="segment"}"#;
        wait_until(async || cluster.metric(follower, repairs) == 1).await;
        assert!(cluster.client().compare_states().await.unwrap().is_equal());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_node_with_proof_of_a_fork_halts_and_keeps_its_writes() {
    let mut cluster = Processes::new(3).started().await;
    let [intact, copied] = cluster.leader_and_follower().await;
    let behind = 6 - intact - copied;
    replicate(&cluster, copied, "old").await;
    let copy = take_copy(&mut cluster, copied);
    replicate(&cluster, copied, "old").await;
    replicate(&cluster, behind, "old").await;

    // One of the two nodes with this write forgets it, while the other is silent.
    cluster.kill(behind);
    replicate(&cluster, intact, "first").await;
    cluster.local.node(intact).unwrap().pause().unwrap();
    cluster.kill(copied);
    copy.roll_back();
    cluster.local.start(copied).unwrap();
    cluster.local.start(behind).unwrap();
    let client = client_of(&cluster.address(behind));
    client.put("k", "second").await.unwrap();

    let node = cluster.local.node(intact).unwrap();
    node.resume().unwrap();
    let status = block_in_place(|| node.wait(WAIT_TIMEOUT)).unwrap();
    assert_eq!(status.code(), Some(3));
    cluster.wait_for_log_line(intact, "only copy of acknowledged writes");
    assert_eq!(client.get("k").await.unwrap().kv.unwrap().value, "second");

    let halted = DirectoryCopy::take(&cluster.local.data_dir(intact));
    let serve = cluster.local.serve_arguments(intact);
    binary_harness::assert_fails_with(&serve, 3, &["has halted", "split brain", "only copy"]);
    assert!(halted.is_current());

    let mut saved = follow_hint(&cluster.wait_for_log_line(intact, "hint: ")).await;
    let read = saved.client().get("k").await.unwrap();
    assert_eq!(read.kv.unwrap().value, "first");
    saved.stop_all().await;
}

/// Runs the command in the hint of a halted node, and starts a cluster from the backup.
async fn follow_hint(hint: &str) -> Nodes {
    let mut nodes = Nodes::new(1);
    let line = hint.split('`').nth(1).unwrap();
    let mut shell = xtask_process::hermetic_command("sh");
    shell.arg("-c").arg(line.replacen("raft-kv", r#""$0""#, 1));
    shell.arg(env!("CARGO_BIN_EXE_raft-kv"));
    let output = shell.current_dir(nodes.home.path()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(report.contains("another history exists"), "{report}");

    restore_node(&nodes.config(1), &nodes.home.path().join("halted.snap"));
    nodes.start_node(1).await;
    nodes
}
