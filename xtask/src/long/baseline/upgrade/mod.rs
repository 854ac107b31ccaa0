//! Rolling upgrades from the baseline: of the store, of a `State` and of a `Database`.
//!
//! The cluster and its clients come from [`crate::soak`]. So the nodes use TLS, and the check fails
//! if a node raises an alarm, repairs a file or logs an error. `schedule` has the steps of an
//! upgrade, and `transcript` runs the commands of raft-cli.

mod load;
mod schedule;
mod transcript;

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use fastrand::Rng;

use self::load::Load;
use crate::cargo::{self, Binaries};
use crate::soak::app;
use crate::soak::cluster::Cluster;
use crate::soak::store::{clients, users};
use crate::soak::with_temporary_folder;
use crate::writers::Writers;

/// The arguments of the build. Naming a test gives the binaries all features, and the same
/// libraries as `cargo test`.
const BUILD: [&str; 5] = [
    "build",
    "--locked",
    "--profile=test",
    "--bin=raft-kv",
    "--test=raft-cli",
];

/// The binary of `xtask/soak-app`.
const APP: &str = "xtask-soak-app";

/// With these limits, the store soon has checkpoints, data files and history files.
const STORE_SETTINGS: [&str; 4] = [
    "--snapshot-bytes=256KiB",
    "--segment-bytes=256KiB",
    "--value-memory=0",
    "--history-max=63MiB",
];

/// The release of `xtask/soak-app` on both sides of the upgrade. Only our libraries change.
const APP_RELEASE: u8 = 4;

/// The binaries of one commit. Each server comes with raft-cli.
struct Build {
    store: Binaries,
    app: Binaries,
}

impl Build {
    /// Runs cargo, and keeps the binaries in a folder with this name.
    fn run(command: &mut Command, name: &str) -> Result<Build> {
        command.args(["--bin", APP]);
        let [server, client, built_app] =
            cargo::executables(command, ["raft-kv", "raft-cli", APP])?;

        let folder = crate::long::folder().join("programs").join(name);
        let store = Binaries { server, client }.kept_in(&folder)?;
        let app = Binaries {
            server: folder.join(APP),
            client: store.client.clone(),
        };
        cargo::keep_binary(&built_app, &app.server)?;
        Ok(Build { store, app })
    }
}

pub(crate) fn check(seed: u64) -> Result<()> {
    // The baseline comes first, so that cargo's folder has the binaries of this source in the end.
    let mut baseline = super::cargo_command(&BUILD, &cargo::workspace_root().join("target"));
    let old = Build::run(baseline.env("CARGO_INCREMENTAL", "0"), "old")?;
    let new = Build::run(&mut cargo::command(&BUILD), "new")?;
    transcript::check_complete(&old.store.client)?;

    println!("\nUpgrade the store");
    with_temporary_folder(seed, |folder| {
        upgrade_store(&old.store, &new.store, folder, seed)
    })
    .context("the store")?;

    println!("\nUpgrade the store without authentication");
    with_temporary_folder(seed, |folder| {
        upgrade_open_store(&old.store, &new.store, folder, seed)
    })
    .context("the store without authentication")?;

    for (name, flag) in [("a State", None), ("a Database", Some("--database"))] {
        println!("\nUpgrade {name}");
        with_temporary_folder(seed, |folder| {
            upgrade_app(flag, &old.app, &new.app, folder, seed)
        })
        .context(name)?;
    }
    Ok(())
}

fn upgrade_store(old: &Binaries, new: &Binaries, folder: &Path, seed: u64) -> Result<()> {
    let settings = STORE_SETTINGS.map(str::to_owned).to_vec();
    let mut cluster = Cluster::bootstrap(
        old.clone(),
        settings,
        &users::WITH_CERTIFICATES,
        folder,
        seed,
    )?;
    users::define(&cluster)?;

    // The leases of the clients are too short to last through the upgrade.
    cluster.admin("put leased value --ttl=1d")?;
    let before = cluster.admin("range leased")?;

    clients::run_beside(&mut cluster, |cluster, clients| {
        // Those clients tolerate failed requests, and use only the old raft-cli.
        let old_writers = Writers::start(&cluster.client("admin"), "old/", 1)?;
        cluster.binaries = new.clone();
        let new_writers = Writers::start(&cluster.client("admin"), "new/", 1)?;

        schedule::run(cluster, Load::Store(clients), old, new)?;

        for writers in [old_writers, new_writers] {
            let verdict = writers.check(&cluster.client("admin"))?;
            ensure!(
                verdict.unknown + verdict.rejected == 0,
                "writes have failed: {verdict:?}"
            );
        }
        Ok(())
    })?;

    let after = cluster.admin("range leased")?;
    ensure!(
        after.get("kvs") == before.get("kvs"),
        "a key with a lease has changed from {before} to {after}"
    );
    cluster.finish()
}

/// Upgrades a store without users, in which every certificate must keep its full access.
fn upgrade_open_store(old: &Binaries, new: &Binaries, folder: &Path, seed: u64) -> Result<()> {
    let mut cluster = Cluster::bootstrap(old.clone(), Vec::new(), &["web"], folder, seed)?;
    let old_client = cluster.client("web");
    cluster.binaries = new.clone();

    // The store is still unused while the first new node leads, as that of a new cluster would be.
    upgrade_and_lead(&mut cluster, 1)?;
    let writers = Writers::start(&old_client, "old/", 1)?;
    upgrade_and_lead(&mut cluster, 2)?;
    upgrade_and_lead(&mut cluster, 3)?;

    let verdict = writers.check(&cluster.client("web"))?;
    ensure!(
        verdict.unknown + verdict.rejected == 0,
        "writes have failed: {verdict:?}"
    );
    let access = cluster.admin("access show")?;
    ensure!(
        access.get("version") == Some(&0.into()),
        "the upgrade has changed the users: {access}"
    );
    cluster.finish()
}

fn upgrade_and_lead(cluster: &mut Cluster, id: u8) -> Result<()> {
    cluster.announce(&format!("upgrade n{id}"));
    cluster.stop(id)?;
    cluster.start(id)?;
    cluster.wait_healthy()?;
    cluster.make_leader(id)?;
    cluster.observe()
}

/// Upgrades the application. `flag` selects where it keeps its data.
fn upgrade_app(
    flag: Option<&str>,
    old: &Binaries,
    new: &Binaries,
    folder: &Path,
    seed: u64,
) -> Result<()> {
    let mut settings = app::release_arguments(APP_RELEASE);
    settings.extend(flag.map(str::to_owned));
    let mut cluster = Cluster::bootstrap(old.clone(), settings, &[], folder, seed)?;
    let writers = app::writers::Writers::new(&cluster);
    let load = Load::App(&writers);

    writers.during(Rng::with_seed(seed), || {
        schedule::run(&mut cluster, load, old, new)
    })?;

    load.inspect(&cluster)?;
    writers.check_complete()?;
    cluster.finish()
}
