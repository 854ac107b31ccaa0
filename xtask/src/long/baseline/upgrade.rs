//! A rolling upgrade of the store from the programs of the baseline, while old and new clients
//! write. No write may fail, and no node may find damage or a difference.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::cargo::{self, Binaries};
use crate::local::{Client, Echo, LocalCluster, Settings, free_ports, wait_for};
use crate::writers::Writers;

/// How long something may take that must happen, on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// With these, the nodes soon have checkpoints, data files and history files.
const SERVE_ARGUMENTS: [&str; 4] = [
    "--snapshot-bytes=256KiB",
    "--segment-bytes=256KiB",
    "--value-memory=0",
    "--history-max=63MiB",
];

#[derive(Clone, Copy, Debug)]
enum Release {
    Old,
    New,
}

/// What a node needs from the others after its restart.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Needs {
    Entries,
    Snapshot,
}

/// Each release starts on the files of the other, fetches a snapshot from it, and leads it.
const RESTARTS: [(u8, Release, Needs); 6] = [
    (1, Release::New, Needs::Entries),
    (1, Release::Old, Needs::Entries),
    (1, Release::New, Needs::Snapshot),
    (2, Release::New, Needs::Entries),
    (3, Release::Old, Needs::Snapshot),
    (3, Release::New, Needs::Entries),
];

struct Upgrade {
    cluster: LocalCluster,
    old: Binaries,
    new: Binaries,
}

pub(crate) fn check() -> Result<()> {
    // The baseline comes first, so that cargo's folder has the programs of this source in the end.
    let kept = crate::long::folder().join("programs");
    let build = [&["build", "--bins", "--locked"], &cargo::PROGRAMS[..]].concat();
    let mut build = super::cargo_command(&build, &cargo::workspace_root().join("target"));
    let old = Binaries::built_by(&mut build)?.kept_in(&kept.join("old"))?;
    let new = Binaries::build(false)?.kept_in(&kept.join("new"))?;

    let home = tempfile::tempdir()?;
    let cluster = LocalCluster::new(Settings {
        binaries: old.clone(),
        data_dir: home.path().to_path_buf(),
        nodes: 3,
        ports: free_ports(3)?,
        serve_arguments: SERVE_ARGUMENTS.map(String::from).to_vec(),
        forwarded: false,
        echo: Echo::Off,
    })?;

    let mut upgrade = Upgrade { cluster, old, new };
    let result = upgrade.run(&home.path().join("backup"));
    if result.is_err() {
        eprintln!("{}", upgrade.cluster.journals(20));
    }
    result
}

impl Upgrade {
    fn run(&mut self, backup: &Path) -> Result<()> {
        let backup = backup.to_str().context("TMPDIR is not UTF-8")?;
        self.cluster.start_all()?;
        self.cluster.wait_ready(TIMEOUT)?;
        self.cli(Release::Old, &["put", "kept/leased", "value", "--ttl=1d"])?;
        self.cli(Release::Old, &["put", "kept/large", &"large".repeat(1000)])?;
        self.compact_logs()?;
        self.cli(Release::Old, &["snapshot", "save", backup])?;
        let kept = self.kept_keys()?;

        let load = [
            Writers::start(&self.client(Release::Old), "old/", 2)?,
            Writers::start(&self.client(Release::New), "new/", 2)?,
        ];
        for (id, release, needs) in RESTARTS {
            let step = format!("node {id} restarts as {release:?}, and needs {needs:?}");
            let step = step.to_lowercase();
            println!("   {step}");
            let restarted = self.restart(id, release, needs);
            restarted
                .and_then(|()| self.lead(id, &load))
                .context(step)?;
            ensure!(
                self.kept_keys()? == kept,
                "node {id} has changed the first keys"
            );
        }

        self.wait_for_newest_version()?;
        self.lead(1, &load)?;
        self.cli(Release::New, &["snapshot", "verify", backup])?;
        for writers in load {
            let verdict = writers.check(&self.client(Release::New))?;
            ensure!(
                verdict.unknown + verdict.refused == 0,
                "writes have failed: {verdict:?}"
            );
            println!("   {} writes were applied once", verdict.acknowledged);
        }
        Ok(())
    }

    fn restart(&mut self, id: u8, release: Release, needs: Needs) -> Result<()> {
        let node = self.cluster.node(id)?;
        node.ask_to_stop()?;
        let status = node.wait(TIMEOUT)?;
        ensure!(status.success(), "it has stopped with {status}");

        if needs == Needs::Snapshot {
            self.compact_logs()?;
        }

        let server = self.programs(release).server.clone();
        let arguments = self.cluster.serve_arguments(id);
        self.cluster.node(id)?.start(&server, &arguments)?;
        let health = self.cli(release, &["health", "--all", "--wait=1m"]);
        self.cluster.all_well()?;
        health
    }

    /// Lets a node lead for some writes. Then compares the members, and checks their files.
    fn lead(&mut self, id: u8, load: &[Writers]) -> Result<()> {
        self.cli(Release::New, &["leader", "move", &id.to_string()])?;
        self.compact_logs()?;
        for writers in load {
            writers.wait_acknowledged(100, TIMEOUT)?;
        }

        self.cli(Release::Old, &["check"])?;
        self.cli(Release::New, &["check", "--files"])?;

        // A node replaces a file that it cannot read, and then only its log shows that.
        let logs = self.cluster.journals(usize::MAX);
        let damage: Vec<_> = logs.lines().filter(|it| it.contains("damaged")).collect();
        ensure!(damage.is_empty(), "{}", damage.join("\n"));
        self.cluster.all_well()
    }

    /// Writes until the running nodes have replaced all present entries by a snapshot.
    fn compact_logs(&self) -> Result<()> {
        let last = self.numbers("last")?.into_iter().max();
        let last = last.context("no node answers")?;

        wait_for("compacted logs", TIMEOUT, || {
            self.cli(Release::Old, &["put", "filler", &"x".repeat(100_000)])?;
            let first = self.numbers("first")?.into_iter().min();
            ensure!(
                first.is_some_and(|first| first > last + 1),
                "a log still has entry {last}"
            );
            Ok(())
        })
    }

    fn wait_for_newest_version(&self) -> Result<()> {
        wait_for("the newest cluster version", TIMEOUT, || {
            let in_force = self.numbers("cluster_version")?;
            let supported = self.numbers("cluster_version_max")?;
            ensure!(
                in_force.len() == 3 && in_force == supported,
                "{in_force:?} of {supported:?}"
            );
            Ok(())
        })
    }

    /// A field of the status, from each node that answers.
    fn numbers(&self, field: &str) -> Result<Vec<u64>> {
        let members = self.cluster.client().members()?;
        Ok(members
            .iter()
            .filter_map(|it| it.get(field)?.as_u64())
            .collect())
    }

    /// The keys from before the upgrade, with their revisions and leases.
    fn kept_keys(&self) -> Result<Value> {
        let reply = self
            .client(Release::Old)
            .json(&["range", "--prefix=kept/"])?;
        reply
            .get("kvs")
            .cloned()
            .with_context(|| format!("no keys in {reply}"))
    }

    fn cli(&self, release: Release, arguments: &[&str]) -> Result<()> {
        let output = self.client(release).run(arguments)?;
        ensure!(
            output.status == Some(0),
            "raft-cli has failed: {}{}",
            output.stdout,
            output.stderr
        );
        Ok(())
    }

    fn client(&self, release: Release) -> Client {
        Client::new(&self.programs(release).client, self.cluster.endpoints()).with_timeout(TIMEOUT)
    }

    fn programs(&self, release: Release) -> &Binaries {
        match release {
            Release::Old => &self.old,
            Release::New => &self.new,
        }
    }
}
