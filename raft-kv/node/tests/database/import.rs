//! New clusters from the files of a database, as after quorum loss.

use std::fs::{self, File};
use std::path::Path;
use std::sync::Arc;

use raft_node::database::{Database, Fault, Image, Import, ImportSource, last_applied, unpack};
use raft_node::{DirectoryError, LogId, NodeConfig, NodeInfo, ProblemKind, RestoreError, Summary};

use super::cluster::{Cluster, count};
use super::example::{self, COUNTS, FILE};
use super::faulty_database::ApplyFault;
use crate::helpers::{SHORT_TIMEOUT, with_timeout};

/// Imports the database in `dir`, without a log.
fn import(config: &NodeConfig, dir: &Path) -> Summary {
    try_import(config, dir, ImportSource::FilesOnly).unwrap()
}

/// Imports the database of the first node of `old`, together with its log.
fn import_node(config: &NodeConfig, old: &Cluster) -> Result<Summary, RestoreError> {
    let source = ImportSource::DataDir(&old.config(0).data_dir);
    try_import(config, &old.database_dir(0), source)
}

#[track_caller]
fn assert_lacks_commands(imported: Result<Summary, RestoreError>) {
    let is_rejected = matches!(imported, Err(RestoreError::UnappliedCommands { .. }));
    assert!(is_rejected, "{imported:?}");
}

/// Imports the database in `dir`, in the way that `docs/guide/databases.md` describes.
fn try_import(
    config: &NodeConfig,
    dir: &Path,
    source: ImportSource<'_>,
) -> Result<Summary, RestoreError> {
    let copy = tempfile::tempdir().unwrap();
    fs::copy(dir.join(FILE), copy.path().join(FILE)).unwrap();
    let last = last_applied(example::open(copy.path()).unwrap().records().unwrap()).unwrap();

    let file = File::open(dir.join(FILE)).unwrap();
    let bytes = file.metadata().unwrap().len();
    let image = Image::new().with_file(FILE, Arc::new(file), bytes);
    Import::begin(config, source)?.finish(image, last)
}

/// Creates a database that no node has used, in which the counter has this value.
fn create_plain_database(value: u64) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let db = redb::Database::create(dir.path().join(FILE)).unwrap();
    let transaction = db.begin_write().unwrap();
    let mut counts = transaction.open_table(COUNTS).unwrap();
    counts.insert(&b"n"[..], value).unwrap();
    drop(counts);
    transaction.commit().unwrap();
    dir
}

#[tokio::test]
async fn the_database_of_a_node_that_a_command_has_stopped_starts_a_new_cluster() {
    let mut old = Cluster::new(1).started().await;
    let applied = old.status(0).await.applied;
    old.faults[0].set_apply_fault(Some(ApplyFault::Fails(Fault::Other)));
    old.node(0).propose("n").await.unwrap_err();
    old.wait_for_exit(0).await;

    // The fatal command is only in the old log.
    let mut new = Cluster::new(3);
    new.expected_count = old.expected_count;
    assert_lacks_commands(import_node(new.config(0), &old));
    for node in 0..3 {
        let summary = import(new.config(node), &old.database_dir(0));
        assert!(summary.last.index.0 >= applied, "{summary:?}");
    }

    new.started().await.assert_replicas_equal().await;
}

#[tokio::test]
async fn an_import_after_a_power_cut_is_rejected_until_the_old_node_has_replayed_its_log() {
    for size in [1, 2] {
        let mut old = Cluster::new(size).without_compaction().started().await;
        old.cut_power(0).await;
        old.stop_all().await;
        let mut new = Cluster::new(1);
        new.expected_count = old.expected_count;

        let imported = import_node(new.config(0), &old);

        let Err(RestoreError::UnappliedCommands { committed, .. }) = imported else {
            panic!("{size} voters: {imported:?}");
        };
        // Follow the advice. One of two voters has no quorum.
        old.start(0).await;
        old.wait_until(0, |status| status.applied >= committed)
            .await;
        old.stop(0).await;
        import_node(new.config(0), &old).unwrap();
        new.started().await;
    }
}

#[tokio::test]
async fn an_import_rejects_a_source_that_runs_or_is_no_data_directory() {
    let old = Cluster::new(1).started().await;
    let new = Cluster::new(1);

    for (dir, reason) in [
        (old.config(0).data_dir.clone(), "in use"),
        (old.database_dir(0), "holds no log"),
        (old.nodes.path().join("missing"), "there is no directory"),
    ] {
        let error = Import::begin(new.config(0), ImportSource::DataDir(&dir)).unwrap_err();
        assert!(error.to_string().contains(reason), "{error}");
    }
}

#[tokio::test]
async fn an_unpacked_backup_can_be_imported() {
    let old = Cluster::new(1).started().await;
    let backup = old.nodes.path().join("backup");
    old.node(0).backup(&backup).await.unwrap();
    let unpacked = tempfile::tempdir().unwrap();

    unpack(&backup, unpacked.path()).unwrap();

    let mut new = Cluster::new(1);
    new.expected_count = old.expected_count;
    import(new.config(0), unpacked.path());
    new.started().await;
}

#[tokio::test]
async fn a_database_that_no_node_has_created_is_imported_only_into_an_empty_directory() {
    let plain = create_plain_database(7);
    let mut cluster = Cluster::new(1);
    cluster.expected_count = 7;

    let summary = import(cluster.config(0), plain.path());

    assert_eq!(summary.last, LogId::ZERO);
    let again = Import::begin(cluster.config(0), ImportSource::FilesOnly);
    let is_rejected = matches!(
        again,
        Err(RestoreError::Directory(DirectoryError::NotNew { .. }))
    );
    assert!(is_rejected, "{again:?}");
    cluster.started().await;
}

#[tokio::test]
async fn nodes_that_imported_different_files_form_no_cluster() {
    let mut cluster = Cluster::new(2);
    for node in 0..2 {
        let plain = create_plain_database(node as u64);
        import(cluster.config(node), plain.path());
    }

    cluster.start_all().await;

    let reports_difference = |status: &NodeInfo| {
        let mut problems = status.problems.iter();
        problems.any(|problem| problem.kind == ProblemKind::RestoredDifferently)
    };
    for node in 0..2 {
        cluster.wait_until(node, reports_difference).await;
        assert_eq!(cluster.node(node).watch_cluster().borrow().leader, None);
    }
}

/// Both clusters have the same file and addresses, and so the same log indexes and ids of sessions.
#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn an_imported_cluster_rejects_an_old_member_and_its_pending_command() {
    let plain = create_plain_database(0);
    let cluster = Cluster::new(3);
    for node in 0..3 {
        import(cluster.config(node), plain.path());
    }
    let mut cluster = cluster.started().await;
    cluster.increment(2).await;

    cluster.nodes.isolate(3);
    let old = cluster.node(2).clone();
    let pending = tokio::spawn(async move { old.propose("n").await });
    for node in 0..2 {
        cluster.stop(node).await;
        let config = cluster.nodes.config_mut(node as u64 + 1);
        config.data_dir.set_extension("new");
        config.cluster.remove(&3);
        import(config, plain.path());
    }
    cluster.start(0).await;
    cluster.start(1).await;
    cluster.expected_count = 0;
    cluster.increment(1).await;

    assert!(!pending.is_finished());
    cluster.nodes.heal();
    let old = cluster.node(2).timeout(SHORT_TIMEOUT);
    old.propose("n").await.unwrap_err();
    cluster.stop(2).await;

    with_timeout(pending).await.unwrap().unwrap_err();
    assert_eq!(cluster.node(1).read(count).await.unwrap(), 1);
}
