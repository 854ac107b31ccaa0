//! Upgrades each row of the table of types from an old application to a new one, without a new
//! `VERSION`. If the new application rejects the data, the old one must still read it.

use std::fmt::Display;
use std::slice;

use futures_util::{StreamExt, stream};
use raft_node::testing::{Cluster, ClusterError};
use raft_node::{LogId, Machine, NodeId, StateMachine, restore_checked};

use super::compatibility_table::{New, Old, Row, rows};
use super::sample_types::{DefaultZ, Point};
use super::{Node, Values, assert_fails, values};
use crate::helpers::{new_cluster, with_timeout};

/// The number of concurrent test clusters. They mostly wait for timers and disks.
const CLUSTERS_MAX: usize = 4;

async fn for_each_row(test: impl AsyncFn(Row)) {
    let rows = stream::iter(rows());
    rows.for_each_concurrent(CLUSTERS_MAX, |row| test(row))
        .await;
}

impl Row {
    #[track_caller]
    fn check(&self, read: Result<Vec<New>, impl Display>) {
        let read = read.map_err(|error| error.to_string());
        match &self.expected {
            Ok(value) => assert_eq!(read, Ok(vec![value.clone()])),
            Err(why) => assert_fails(read, why),
        }
    }

    async fn store(&self, node: &Node<Old>) {
        assert_eq!(node.apply(self.stored.clone()).await.unwrap(), self.stored);
    }

    /// Starts a stopped node with the new application.
    async fn check_upgrade(&self, cluster: &mut Cluster, id: u64) {
        match cluster.start(id, Node::<New>::start).await {
            Ok(node) => self.check(node.read(|values| values.0.clone()).await),
            Err(error) => {
                self.check(Err(error));
                self.check_downgrade(cluster, id).await;
            }
        }
    }

    async fn check_downgrade(&self, cluster: &mut Cluster, id: u64) {
        let node = cluster.start(id, Node::<Old>::start).await.unwrap();
        assert_eq!(values(&node).await, slice::from_ref(&self.stored));
    }
}

#[test]
fn each_type_edit_is_accepted_or_rejected_as_listed_in_commands_and_outputs() {
    for row in rows() {
        let command = Machine::<Values<Old>>::encode_command(&row.stored).unwrap();
        let mut old = Machine::<Values<Old>>::default();
        let output = old.apply(LogId::new(1, 1), &command).unwrap();
        assert_eq!(old.state().0, slice::from_ref(&row.stored));

        let mut new = Machine::<Values<New>>::default();
        let applied = new.apply(LogId::new(1, 1), &command);
        row.check(applied.map(|_| new.state().0.clone()));

        // An output may come from a leader with another application, or from a session.
        let output = Machine::<Values<New>>::decode_output(&output.whole());
        row.check(output.map(|value| vec![value]));
    }
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn each_type_edit_is_accepted_or_rejected_as_listed_in_a_log_replay() {
    for_each_row(async |row| {
        let mut cluster = new_cluster(1).without_snapshots();
        let node = cluster.start(1, Node::<Old>::start).await.unwrap();
        row.store(&node).await;
        cluster.stop_all().await;

        row.check_upgrade(&mut cluster, 1).await;
    })
    .await;
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn each_type_edit_is_accepted_or_rejected_as_listed_in_a_snapshot() {
    for_each_row(async |row| {
        let mut cluster = new_cluster(1);
        let node = cluster.start(1, Node::<Old>::start).await.unwrap();
        row.store(&node).await;
        cluster.snapshot().await.unwrap();
        cluster.stop_all().await;

        row.check_upgrade(&mut cluster, 1).await;
    })
    .await;
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn each_type_edit_is_accepted_or_rejected_as_listed_in_a_backup() {
    for_each_row(async |row| {
        let mut cluster = new_cluster(1);
        let node = cluster.start(1, Node::<Old>::start).await.unwrap();
        row.store(&node).await;
        let backup = cluster.path().join("backup");
        node.backup(&backup).await.unwrap();

        let mut restored = new_cluster(1);
        let machine = Machine::<Values<New>>::default();
        let checked = restore_checked(restored.config(1), &backup, machine);
        if let Err(why) = row.expected {
            assert_fails(checked, why);
            // Without the check during the restore, the start rejects the backup.
            raft_node::restore(restored.config(1), &backup).unwrap();
        }

        row.check_upgrade(&mut restored, 1).await;
    })
    .await;
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn each_type_edit_is_accepted_or_rejected_as_listed_in_a_rolling_upgrade() {
    for_each_row(async |row| {
        let mut cluster = new_cluster(3).without_snapshots();
        let old = cluster.start_all(Node::<Old>::start).await.unwrap();
        let new = cluster.restart(3, Node::<New>::start).await.unwrap();
        new.control()
            .transfer_leadership(Some(NodeId(1)))
            .await
            .unwrap();

        row.store(&old[0]).await;

        if row.expected.is_ok() {
            row.check(new.read(|values| values.0.clone()).await);
            let compared = cluster.compare().await;
            let is_no_alarm = matches!(compared, Ok(()) | Err(ClusterError::NotCompared(_)));
            assert!(is_no_alarm, "{compared:?}");
            for id in [2, 1] {
                cluster.stop(id).await;
                row.check_upgrade(&mut cluster, id).await;
            }
        } else {
            row.check(Err(with_timeout(new.ended()).await));
            cluster.stop(3).await;
            row.check_downgrade(&mut cluster, 3).await;
        }
        cluster.compare().await.unwrap();
    })
    .await;
}

const WITH_Z: DefaultZ = DefaultZ { x: 1, y: 2, z: 3 };
const LOSES_Z: &str = "z`: this program does not keep this field";

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn an_old_leader_rejects_a_command_with_a_new_field() {
    let mut cluster = new_cluster(3);
    let old = cluster.start_all(Node::<Point>::start).await.unwrap();
    let new = cluster.restart(3, Node::<DefaultZ>::start).await.unwrap();
    new.control()
        .transfer_leadership(Some(NodeId(1)))
        .await
        .unwrap();

    assert_fails(new.apply(WITH_Z).await, LOSES_Z);

    assert_eq!(values(&old[1]).await, []);
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn an_old_node_stops_instead_of_installing_a_snapshot_with_a_new_field() {
    let mut cluster = new_cluster(3);
    let new = cluster.start_all(Node::<DefaultZ>::start).await.unwrap();
    cluster.stop(3).await;
    new[0].apply(WITH_Z).await.unwrap();
    cluster.snapshot().await.unwrap();

    let old = cluster.start(3, Node::<Point>::start).await;
    assert_fails(old.as_ref(), "stops before the snapshot");
    assert_fails(old, LOSES_Z);

    let upgraded = cluster.start(3, Node::<DefaultZ>::start).await.unwrap();
    assert_eq!(values(&upgraded).await, [WITH_Z]);
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn old_followers_stop_before_a_new_field_and_continue_after_their_upgrade() {
    let mut cluster = new_cluster(3).without_snapshots();
    let old = cluster.start_all(Node::<Point>::start).await.unwrap();
    let new = cluster.restart(3, Node::<DefaultZ>::start).await.unwrap();
    new.control()
        .transfer_leadership(Some(NodeId(3)))
        .await
        .unwrap();

    new.apply(WITH_Z).await.unwrap();

    for (id, follower) in (1..=2).zip(&old) {
        let exit = with_timeout(follower.ended()).await.to_string();
        assert!(exit.contains(LOSES_Z), "{exit}");
        assert!(exit.contains("the one that wrote it"), "{exit}");
        cluster.stop(id).await;
    }
    for id in 1..=2 {
        let upgraded = cluster.start(id, Node::<DefaultZ>::start).await.unwrap();
        assert_eq!(values(&upgraded).await, [WITH_Z]);
    }
    cluster.compare().await.unwrap();
}
