//! The data directories and backups of all releases stay readable.
//!
//! `fixtures` has a folder for each release, and in it one for each kind of state. A fixture has a
//! data directory with a snapshot and later entries, a backup, and that release's replies to reads
//! of their content. This commit must give the same replies. If it does not, change the code, and
//! never the fixture. `CONTRIBUTING.md` says how to add the fixtures of a new release.

mod database;
mod fixture;
mod state;
mod store;

use std::path::{Path, PathBuf};

use self::fixture::{Fixture, copy_tree, files_in};

/// The environment variable that saves the newly written fixtures as this version's fixtures.
const KEEP_FIXTURES_VARIABLE: &str = "KEEP_FIXTURES";

fn fixtures_folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/releases/fixtures")
}

/// Returns a copy of the fixture with this name from each release.
fn released_fixtures(name: &str) -> Vec<Fixture> {
    let releases = files_in(&fixtures_folder());
    for version in ["0.1.0", env!("CARGO_PKG_VERSION")] {
        let has_fixtures = releases.contains(&fixtures_folder().join(version));
        assert!(
            has_fixtures,
            "add the fixtures of {version}: see CONTRIBUTING.md"
        );
    }

    let copy = |release: &PathBuf| Fixture::copy_of(&release.join(name));
    releases.iter().map(copy).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_in_memory_store_of_each_release_stays_readable() {
    for fixture in released_fixtures("store") {
        store::check_fixture(&fixture).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_with_data_files_and_history_files_stays_readable() {
    for fixture in released_fixtures("store-files") {
        store::check_fixture(&fixture).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_custom_state_of_each_release_stays_readable() {
    for fixture in released_fixtures("state") {
        state::check_fixture(&fixture).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_database_of_each_release_stays_readable() {
    for fixture in released_fixtures("database") {
        database::check_fixture(&fixture).await;
    }
}

/// Writes the fixtures of this version. The test also runs between releases, so that it works when
/// it is needed.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; use cargo xtask test"]
async fn this_version_writes_fixtures() {
    let release_folder = fixtures_folder().join(env!("CARGO_PKG_VERSION"));
    let should_keep = std::env::var_os(KEEP_FIXTURES_VARIABLE).is_some();
    assert!(
        !(should_keep && release_folder.exists()),
        "{} exists, and the fixtures of a release never change; raise the version first",
        release_folder.display()
    );

    let home = tempfile::tempdir().unwrap();
    let new = |name| home.path().join(name);
    let in_memory = store::write_in_memory().await;
    in_memory.save(&new("store"));
    store::write_with_files(&in_memory.backup_path())
        .await
        .save(&new("store-files"));
    state::write_fixture().await.save(&new("state"));
    database::write_fixture().await.save(&new("database"));

    store::check_fixture(&Fixture::copy_of(&new("store"))).await;
    store::check_fixture(&Fixture::copy_of(&new("store-files"))).await;
    state::check_fixture(&Fixture::copy_of(&new("state"))).await;
    database::check_fixture(&Fixture::copy_of(&new("database"))).await;

    if should_keep {
        copy_tree(home.path(), &release_folder);
    }
}
