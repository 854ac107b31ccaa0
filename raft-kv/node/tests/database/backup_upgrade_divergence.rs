//! Backups, upgrades and divergence checks of nodes with a database.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raft_node::database::{Database, DatabaseHandle, Image, Import, ImportSource, last_applied};
use raft_node::{COMMAND_BYTES_MAX, Divergence, LogId, NodeError, RestoreError, StateKind};
use raft_node_replica::wire::decode_identity;

use super::cluster::{Cluster, count};
use super::example;
use super::faulty_database::FaultyDatabase;
use crate::helpers::{SHORT_TIMEOUT, full_divergence_check, wait_for_some, with_timeout};
use crate::toolkit_version::check_upgrade;

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn a_database_backup_is_restored_as_a_new_cluster() {
    let mut old = Cluster::new(3).started().await;
    old.compact(0).await;
    let backup = old.nodes.path().join("backup.snap");
    old.node(1).backup(&backup).await.unwrap();

    let mut new = Cluster::new(3);
    new.expected_count = old.expected_count;
    old.increment(0).await;
    old.stop_all().await;

    new.nodes.restore(&backup).unwrap();
    for config in (0..3).flat_map(|node| [old.config(node), new.config(node)]) {
        let identity = raft_log::advanced::peek_identity(&config.data_dir)
            .unwrap()
            .unwrap();
        assert_eq!(
            decode_identity(identity.into()).unwrap().kind,
            StateKind::Database
        );
    }
    let mut new = new.started().await;
    new.assert_replicas_equal().await;

    // A restart does not restore it again.
    new.stop_all().await;
    new.start_all().await;
    new.increment(1).await;
    new.assert_replicas_equal().await;
    assert_eq!(new.images_made(), 0);
}

#[tokio::test]
async fn each_restore_has_higher_fencing_tokens() {
    let old = Cluster::new(1).started().await;
    let backup = old.nodes.path().join("backup");
    old.node(0).backup(&backup).await.unwrap();
    let mut before = old.node(0).leadership().await.unwrap().fencing_token();

    for _ in 0..2 {
        let mut new = Cluster::new(1);
        new.nodes.restore(&backup).unwrap();
        new.start(0).await;

        let token = new.node(0).leadership().await.unwrap().fencing_token();
        assert!(token > before, "{token} after {before}");
        before = token;
    }
}

#[tokio::test]
async fn a_backup_fails_if_the_scan_of_its_copy_finds_corruption() {
    let cluster = Cluster::new(1).started().await;
    let backup = cluster.nodes.path().join("backup");
    let faults = &cluster.faults[0];
    faults
        .all_scans_find_corruption
        .store(true, Ordering::Relaxed);

    let error = cluster.node(0).backup(&backup).await.unwrap_err();

    assert!(error.to_string().contains("would not restore"), "{error}");
    assert!(!backup.exists());
}

/// Stops a cluster of one node, and starts a new cluster from its database.
async fn import_as_new_cluster(mut old: Cluster) -> Cluster {
    old.stop_all().await;
    let mut database = example::open(&old.database_dir(0)).unwrap();
    let last = last_applied(database.records().unwrap()).unwrap();
    let image = database.image().unwrap();

    let mut new = Cluster::new(1);
    new.expected_count = old.expected_count;
    let import = Import::begin(
        new.config(0),
        ImportSource::DataDir(&old.config(0).data_dir),
    )
    .unwrap();
    import.finish(image, last).unwrap();
    new.started().await
}

#[tokio::test]
async fn each_import_keeps_the_data_and_skips_the_log_indexes_of_the_old_cluster() {
    let mut cluster = Cluster::new(1).started().await;
    for imports in 1..=2 {
        cluster = import_as_new_cluster(cluster).await;

        cluster.assert_counts().await;
        let applied = cluster.status(0).await.applied;
        assert!(applied > imports << 40, "{applied} after {imports} imports");
    }
}

#[tokio::test]
async fn import_is_rejected_if_it_leaves_too_few_log_indexes() {
    let cluster = Cluster::new(1);
    let import = Import::begin(cluster.config(0), ImportSource::FilesOnly).unwrap();

    let result = import.finish(Image::new(), Some(LogId::new(u64::MAX, 1)));

    assert!(matches!(result, Err(RestoreError::Jump(_))), "{result:?}");
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn the_cluster_version_rises_after_the_last_node_is_upgraded() {
    let mut cluster = Cluster::new(2).started().await;
    cluster.stop(0).await;
    let first = cluster.try_start::<2>(0).await.unwrap();
    assert_eq!(first.propose("n").await.unwrap(), "2");

    let with_short_timeout = first.timeout(SHORT_TIMEOUT);
    let rejected = with_short_timeout
        .propose_for(2, "n".into())
        .await
        .unwrap_err();
    assert!(matches!(rejected, NodeError::NotApplied(_)), "{rejected}");

    cluster.stop(1).await;
    let second = cluster.try_start::<2>(1).await.unwrap();
    assert_eq!(second.propose_for(2, "n".into()).await.unwrap(), "3");
    assert_eq!(first.read(count).await.unwrap(), 3);
    assert_eq!(first.status().await.unwrap().cluster_version, 2);

    first.stop();
    with_timeout(first.ended()).await;
    let rejected = cluster.try_start::<1>(0).await.unwrap_err().to_string();
    assert!(rejected.contains("start that release"), "{rejected}");
}

#[tokio::test]
async fn the_end_of_a_rolling_upgrade_triggers_a_divergence_check() {
    let mut cluster = Cluster::new(3);
    let nodes = &mut cluster.nodes;
    nodes.configure(|config| config.compare_interval = Duration::from_hours(24));
    let mut cluster = cluster.started().await;
    cluster.stop(0).await;
    let first = cluster.try_start::<2>(0).await.unwrap();
    cluster.stop(1).await;
    let _second = cluster.try_start::<2>(1).await.unwrap();
    first.propose("n").await.unwrap();

    // After this, no restart is a reason for a scan.
    cluster.nodes.compare().await.unwrap();
    let mixed_until = first.status().await.unwrap().applied;
    cluster.stop(2).await;
    let _third = cluster.try_start::<2>(2).await.unwrap();

    let hashed = async || first.status().await.unwrap().hashed;
    wait_for_some(async || hashed().await.filter(|index| *index > mixed_until)).await;
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn verifying_backups_may_take_longer_than_the_timeout() {
    let cluster = Cluster::new(1).started().await;
    let with_short_timeout = cluster.node(0).timeout(SHORT_TIMEOUT);
    let scans_never_end = &cluster.faults[0].scans_never_end;
    scans_never_end.store(true, Ordering::Relaxed);

    let end_scan = async {
        tokio::time::sleep(2 * SHORT_TIMEOUT).await;
        scans_never_end.store(false, Ordering::Relaxed);
    };
    let save = |name| with_short_timeout.backup(cluster.nodes.path().join(name));
    // One backup waits for the other.
    let (first, second, ()) = tokio::join!(save("first"), save("second"), end_scan);

    first.unwrap();
    second.unwrap();
}

#[tokio::test]
async fn a_start_removes_temporary_backup_copies_left_by_a_crash() {
    let mut cluster = Cluster::new(1).started().await;
    cluster.stop(0).await;
    let identity = raft_log::advanced::peek_identity(&cluster.config(0).data_dir).unwrap();
    let identity = decode_identity(identity.unwrap().into()).unwrap();
    let temporary = format!("raft-backup.{:016x}/database", identity.incarnation.0);
    let dirs = [
        std::env::temp_dir().join(temporary),
        cluster.database_dir(0).with_extension("trial"),
    ];
    for dir in &dirs {
        std::fs::create_dir_all(dir).unwrap();
        std::fs::write(dir.join("copy"), "all data").unwrap();
    }

    cluster.start(0).await;

    assert!(dirs.iter().all(|dir| !dir.join("copy").exists()));
}

#[tokio::test]
async fn a_backup_fails_if_its_image_lacks_applied_entries() {
    let mut cluster = Cluster::new(1).started().await;
    let home = tempfile::tempdir().unwrap();
    let backup = home.path().join("backup.snap");
    let last_backup = |status: &raft_node::NodeInfo| status.last_backup;

    // An image without its journal is intact, but old.
    let old = cluster.faults[0].synced_content.lock().unwrap().clone();
    cluster.increment(0).await;
    *cluster.faults[0].image.lock().unwrap() = Some(old);
    let error = cluster.node(0).backup(&backup).await.unwrap_err();
    assert!(error.to_string().contains("ends with entry"), "{error}");
    assert!(!backup.exists());
    assert_eq!(last_backup(&cluster.status(0).await), None);

    cluster.node(0).backup(&backup).await.unwrap();
    cluster
        .wait_until(0, |status| last_backup(status).is_some())
        .await;
    let trial = cluster.database_dir(0).with_extension("trial");
    assert_eq!(trial.read_dir().unwrap().count(), 0);
}

#[tokio::test]
async fn a_divergence_check_detects_different_database_content() {
    let mut cluster = Cluster::new(2).started().await;
    cluster.stop(1).await;

    add_stray_count(&cluster, 1);

    cluster.start(1).await;
    cluster.assert_counts().await;
    let compared = full_divergence_check(cluster.node(0).control()).await;
    assert!(!compared.has_equal_states(), "{compared:?}");

    // With two members, neither has a majority.
    let divergence = with_timeout(cluster.node(0).control().diverged())
        .await
        .unwrap();
    assert!(!divergence.has_different_outputs && !divergence.is_outvoted);
}

#[tokio::test]
async fn oversized_commands_and_unknown_versions_are_rejected_also_with_as_leader() {
    let mut cluster = Cluster::new(1).started().await;
    let node = cluster.node(0).timeout(Duration::MAX);
    let term = node.leadership().await.unwrap().term();

    for node in [node.as_leader(term), node] {
        let rejected = node.propose(vec![0; COMMAND_BYTES_MAX + 1]).await;
        assert!(
            matches!(rejected, Err(NodeError::Rejected(_))),
            "{rejected:?}"
        );
        let with_short_timeout = node.timeout(Duration::ZERO);
        with_short_timeout
            .propose_for(u16::MAX, "n".into())
            .await
            .unwrap_err();

        node.propose_for(0, "n".into()).await.unwrap();
        cluster.expected_count += 1;
        assert_eq!(node.read(count).await.unwrap(), cluster.expected_count);
    }
}

/// Adds a row to the database of a stopped node, so that its replica diverges.
fn add_stray_count(cluster: &Cluster, node: usize) {
    let db = redb::Database::open(cluster.database_file(node)).unwrap();
    let transaction = db.begin_write().unwrap();
    let mut counts = transaction.open_table(example::COUNTS).unwrap();
    counts.insert(&b"stray"[..], 1).unwrap();
    drop(counts);
    transaction.commit().unwrap();
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn a_diverged_database_and_its_copy_do_not_outvote_the_last_good_database() {
    let mut cluster = Cluster::new(3).started().await;
    cluster.stop(2).await;
    cluster.compact(0).await;
    cluster.assert_counts().await;
    cluster.stop_all().await;

    // The good database must catch up by the log later.
    cluster = cluster.without_compaction();
    add_stray_count(&cluster, 0);
    cluster.start(0).await;
    cluster.start(2).await;
    cluster.increment(2).await;
    cluster.assert_counts().await;

    cluster.stop_all().await;
    cluster.start_all().await;
    cluster.assert_counts().await;
    let hashes = full_divergence_check(cluster.node(0).control())
        .await
        .hashes;
    assert!(hashes[0].1 == hashes[2].1 && hashes[0].1 != hashes[1].1);

    let copy = with_timeout(cluster.node(2).control().diverged())
        .await
        .unwrap();
    assert!(copy.copied_at.is_some(), "{copy}");

    // The reports about this command's output would also carry the verdict about the states.
    cluster.node(0).propose("stray").await.unwrap();
    let mut view = cluster.node(1).watch_cluster();
    let has_all =
        |divergence: &Divergence| divergence.has_different_outputs && divergence.members.len() == 2;
    with_timeout(view.wait_for(|view| view.divergence.as_ref().is_some_and(has_all)))
        .await
        .unwrap();
    let good = cluster.node(1).control().diverged().await.unwrap();
    assert!(!good.is_outvoted, "{good}");
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn an_outvoted_database_is_not_used_as_the_source_of_an_image() {
    let mut cluster = Cluster::new(3).started().await;
    cluster.stop(1).await;
    add_stray_count(&cluster, 1);
    cluster.start(1).await;
    cluster.assert_counts().await;

    cluster.node(0).propose("stray").await.unwrap();
    let mut view = cluster.node(1).watch_cluster();
    with_timeout(view.wait_for(|view| {
        !view.is_leader
            && view.divergence.as_ref().is_some_and(|divergence| {
                divergence.is_outvoted && divergence.has_different_outputs
            })
    }))
    .await
    .unwrap();

    // The other follower would ask the diverged node for an image first.
    let leader = cluster.leader().await;
    let follower = 2 - leader;
    cluster.stop(follower).await;
    std::fs::remove_dir_all(cluster.database_file(follower).parent().unwrap()).unwrap();
    for _ in 0..30 {
        cluster.increment(leader).await;
    }
    cluster.start(follower).await;
    let found = cluster.node(follower).read(count).await.unwrap();
    assert_eq!(found, cluster.expected_count);

    let hashes = full_divergence_check(cluster.node(0).control())
        .await
        .hashes;
    assert_eq!(hashes[0].1, hashes[2].1);
    assert_ne!(hashes[0].1, hashes[1].1);
}

#[tokio::test]
async fn database_nodes_upgrade_the_toolkit_version_after_the_last_node() {
    let open_old = |dir: &Path| FaultyDatabase::<1>::open(dir, &Arc::default());
    let open_new = |dir: &Path| FaultyDatabase::<1, true>::open(dir, &Arc::default());
    check_upgrade(
        |config| DatabaseHandle::start_without_waiting(config, open_old),
        |config| DatabaseHandle::start_without_waiting(config, open_new),
        async |node, file| node.backup(file).await,
    )
    .await;
}
