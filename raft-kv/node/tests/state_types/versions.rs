//! Upgrades with a new `VERSION`.

use raft_node::testing::Cluster;
use raft_node::{OldState, Replicated, State, StateError, assert_convertible};
use serde::{Deserialize, Serialize};

use super::sample_types::{DefaultZ, Point};
use super::{Values, assert_fails};
use crate::helpers::{SHORT_TIMEOUT, new_cluster, wait_for_some};

/// A sum whose versions each convert only the previous version.
#[derive(Default, Serialize, Deserialize)]
struct Sum<const VERSION: u16>(u64);

type Version<const VERSION: u16> = Replicated<Sum<VERSION>>;

impl<const VERSION: u16> State for Sum<VERSION> {
    type Command = u64;
    type Output = u64;
    const VERSION: u16 = VERSION;

    fn apply(&mut self, add: u64) -> u64 {
        self.0 += add;
        self.0
    }

    fn convert(old: &OldState<'_>) -> Result<Self, StateError> {
        if old.version + 1 < VERSION {
            return Err(StateError::new("it is too old"));
        }
        old.decode()
    }
}

#[tokio::test]
async fn an_upgrade_takes_a_snapshot_that_the_next_version_can_convert() {
    let mut cluster = new_cluster(1);
    let first = cluster.start(1, Version::<1>::start).await.unwrap();
    first.apply(1).await.unwrap();
    cluster.snapshot().await.unwrap();
    cluster.stop_all().await;
    assert_fails(cluster.start(1, Version::<3>::start).await, "it is too old");

    let mut cluster = cluster.without_snapshots();
    let second = cluster.start(1, Version::<2>::start).await.unwrap();
    second.apply(1).await.unwrap();
    cluster.stop_all().await;

    let third = cluster.start(1, Version::<3>::start).await.unwrap();
    assert_eq!(third.apply(1).await, Ok(3));
}

/// If the old commands stayed, a new member with version 3 would get commands of version 1.
#[tokio::test]
async fn a_new_version_removes_the_old_commands_from_the_log() {
    let mut cluster = new_cluster(1).without_snapshots();
    cluster.configure(|config| config.snapshot_tail = 1000);
    let old = cluster.start(1, Version::<1>::start).await.unwrap();
    old.apply(1).await.unwrap();
    let last = old.status().await.unwrap().last;

    let new = cluster.start(1, Version::<2>::start).await.unwrap();
    wait_for_some(async || (new.status().await.unwrap().first > last).then_some(())).await;

    let restarted = cluster.start(1, Version::<2>::start).await.unwrap();
    assert!(restarted.status().await.unwrap().first > last);
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn each_rolling_upgrade_removes_the_old_commands_on_all_members() {
    async fn upgrade<const VERSION: u16>(cluster: &mut Cluster) {
        let mut nodes = Vec::new();
        for id in 1..=2 {
            nodes.push(
                cluster
                    .restart(id, Version::<VERSION>::start)
                    .await
                    .unwrap(),
            );
        }
        let old = nodes[0].status().await.unwrap().applied;
        nodes.push(cluster.restart(3, Version::<VERSION>::start).await.unwrap());

        assert_eq!(nodes[0].apply(1).await, Ok(VERSION.into()));
        for node in nodes {
            wait_for_some(async || (node.status().await.unwrap().first > old).then_some(())).await;
        }
    }

    let mut cluster = new_cluster(3).without_snapshots();
    cluster.configure(|config| config.snapshot_tail = 1000);
    let first = cluster.start_all(Version::<1>::start).await.unwrap();
    first[0].apply(1).await.unwrap();

    upgrade::<2>(&mut cluster).await;
    upgrade::<3>(&mut cluster).await;
}

#[tokio::test]
async fn the_next_version_restores_a_backup() {
    let mut cluster = new_cluster(1);
    let old = cluster.start(1, Version::<1>::start).await.unwrap();
    old.apply(1).await.unwrap();
    let backup = cluster.path().join("backup");
    old.backup(&backup).await.unwrap();

    let mut restored = new_cluster(1);
    restored.restore(&backup).unwrap();

    let new = restored.start(1, Version::<2>::start).await.unwrap();
    assert_eq!(new.apply(1).await, Ok(2));
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn a_partial_rolling_upgrade_reports_no_disk_fault_and_can_be_rolled_back() {
    let mut cluster = new_cluster(3);
    let old = cluster.start_all(Version::<1>::start).await.unwrap();
    let new = cluster.restart(3, Version::<2>::start).await.unwrap();
    new.control()
        .transfer_leadership(Some(3.into()))
        .await
        .unwrap();

    // Several snapshots become due.
    let count = 3 * cluster.config(3).snapshot_every;
    for _ in 0..count {
        old[0].apply(1).await.unwrap();
    }

    assert_fails(new.timeout(SHORT_TIMEOUT).apply(1).await, "`State::needs`");
    let status = new.status().await.unwrap();
    let mut problems = status.problems.iter();
    assert!(problems.all(|problem| problem.kind.disk_fault().is_none()));
    assert!(status.problems_text().contains("snapshots wait"));
    new.backup(cluster.path().join("backup")).await.unwrap();

    cluster.stop(3).await;
    let undone = cluster.start(3, Version::<1>::start).await.unwrap();
    assert_eq!(undone.read(|sum| sum.0).await, Ok(count));
}

/// The version after `Values<Point>`. Its command has a new field, and it has no `convert`.
#[derive(Default, Serialize, Deserialize)]
struct Points<const NEEDS: u16>(Vec<Point>);

impl<const NEEDS: u16> State for Points<NEEDS> {
    type Command = DefaultZ;
    type Output = Point;
    const VERSION: u16 = 2;

    fn apply(&mut self, DefaultZ { x, y, .. }: DefaultZ) -> Point {
        self.0.push(Point { x, y });
        Point { x, y }
    }

    fn needs(_: &DefaultZ) -> u16 {
        NEEDS
    }
}

#[test]
fn an_upgrade_with_an_unchanged_state_type_needs_no_conversion() {
    assert_convertible::<Values<Point>, Points<2>>([Point { x: 1, y: 2 }]);
}

#[test]
#[should_panic(expected = "`needs` lets command 1 reach the old version")]
fn assert_convertible_detects_a_command_that_would_stop_old_nodes() {
    assert_convertible::<Values<Point>, Points<1>>([Point { x: 1, y: 2 }]);
}
