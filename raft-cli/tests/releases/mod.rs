//! The data directories and backups of all releases stay readable.
//!
//! `fixtures` has a folder for each release, and in it one for each kind of state. A fixture has a
//! data directory with a snapshot and later entries, a backup, and that release's replies to reads
//! of their content. This commit must give the same replies. If it does not, change the code, and
//! never the fixture. `docs/compatibility.md` says how to add the fixtures of a new release.

mod fixture;
mod sqlite;
mod state;
mod store;

use std::path::{Path, PathBuf};

use self::fixture::{Fixture, copy_tree, files_in};

/// The environment variable that saves the newly written fixtures as this version's fixtures.
const KEEP: &str = "KEEP_FIXTURES";

fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/releases/fixtures")
}

/// Returns a copy of the fixture with this name from each release.
fn released(name: &str) -> Vec<Fixture> {
    let releases = files_in(&folder());
    for version in ["0.1.0", env!("CARGO_PKG_VERSION")] {
        let has_fixtures = releases.contains(&folder().join(version));
        assert!(
            has_fixtures,
            "add the fixtures of {version}: see docs/compatibility.md"
        );
    }

    let copy = |release: &PathBuf| Fixture::copy_of(&release.join(name));
    releases.iter().map(copy).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_in_memory_stays_readable() {
    for fixture in released("store") {
        store::check(&fixture).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_with_data_files_and_history_files_stays_readable() {
    for fixture in released("store-files") {
        store::check(&fixture).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_state_stays_readable() {
    for fixture in released("state") {
        state::check(&fixture).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_sqlite_database_stays_readable() {
    for fixture in released("sqlite") {
        sqlite::check(&fixture).await;
    }
}

/// Writes the fixtures of this version. The test also runs between releases, so that it works when
/// it is needed.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; use cargo xtask test"]
async fn this_version_writes_fixtures() {
    let kept = folder().join(env!("CARGO_PKG_VERSION"));
    let keeps = std::env::var_os(KEEP).is_some();
    assert!(
        !(keeps && kept.exists()),
        "{} exists, and the fixtures of a release never change; raise the version first",
        kept.display()
    );

    let home = tempfile::tempdir().unwrap();
    let new = |name| home.path().join(name);
    let in_memory = store::write_in_memory().await;
    in_memory.save(&new("store"));
    store::write_with_files(&in_memory.backup())
        .await
        .save(&new("store-files"));
    state::write().await.save(&new("state"));
    sqlite::write().await.save(&new("sqlite"));

    store::check(&Fixture::copy_of(&new("store"))).await;
    store::check(&Fixture::copy_of(&new("store-files"))).await;
    state::check(&Fixture::copy_of(&new("state"))).await;
    sqlite::check(&Fixture::copy_of(&new("sqlite"))).await;

    if keeps {
        copy_tree(home.path(), &kept);
    }
}
