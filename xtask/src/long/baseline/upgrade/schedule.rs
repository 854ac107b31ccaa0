//! The steps of a rolling upgrade of three nodes, with rollbacks.

use anyhow::{Context, Result, ensure};

use self::Release::{New, Old};
use super::load::Load;
use super::transcript::{self, Session};
use crate::cargo::Binaries;
use crate::soak::cluster::Cluster;
use crate::soak::logs::SNAPSHOT_INSTALLED;
use crate::soak::store::protocol::number;
use crate::soak::wait_until;

/// The node that [`transcript::MEMBERS`] adds and removes.
const JOINING: u8 = 4;

#[derive(Clone, Copy, Debug)]
enum Release {
    Old,
    New,
}

/// What happens to a node before it starts again.
#[derive(Clone, Copy, Debug)]
enum Outage {
    /// The node stops cleanly.
    Stop,
    /// The node is killed.
    Crash,
    /// The node stops cleanly, and stays down until it needs a snapshot.
    FallBehind,
}

struct Upgrade<'a> {
    cluster: &'a mut Cluster,
    load: Load<'a>,
    old: &'a Binaries,
    new: &'a Binaries,
}

/// Upgrades a cluster whose nodes all run the old release.
pub(super) fn run(
    cluster: &mut Cluster,
    load: Load<'_>,
    old: &Binaries,
    new: &Binaries,
) -> Result<()> {
    let mut upgrade = Upgrade {
        cluster,
        load,
        old,
        new,
    };
    upgrade.wait_for_newest_version()?;
    upgrade.lead(1)?;
    upgrade
        .run_operator_tasks(1, New, &[New])
        .context("with old nodes")?;

    // Any member may supply the data of a snapshot. So a node falls behind only while both of its
    // peers run the other release.
    upgrade.restart(1, Outage::Stop, New)?;
    upgrade.restart(1, Outage::Crash, Old)?;
    upgrade.restart(1, Outage::FallBehind, New)?;
    upgrade
        .run_operator_tasks(1, Old, &[Old, New])
        .context("with a new leader of old nodes")?;

    upgrade.restart(2, Outage::Crash, New)?;
    upgrade.restart(3, Outage::FallBehind, Old)?;
    upgrade
        .run_operator_tasks(3, New, &[Old, New])
        .context("with an old leader of new nodes")?;

    // A rollback is possible until the last node is upgraded, even after a new majority ran alone.
    upgrade.restart(2, Outage::Stop, Old)?;
    upgrade.restart(2, Outage::Stop, New)?;
    upgrade.restart(3, Outage::Stop, New)?;

    // From here on, the files may have formats that only the new release knows.
    upgrade.wait_for_newest_version()?;
    upgrade.restart(1, Outage::Crash, New)?;
    upgrade
        .run_operator_tasks(1, New, &[Old])
        .context("with new nodes")
}

impl<'a> Upgrade<'a> {
    /// Restarts a node on its files with this release, and lets it lead.
    fn restart(&mut self, id: u8, outage: Outage, release: Release) -> Result<()> {
        self.cluster
            .announce(&format!("restart n{id}: {outage:?}, then {release:?}"));
        match outage {
            Outage::Stop => self.cluster.stop(id)?,
            Outage::Crash => self.cluster.kill(id)?,
            Outage::FallBehind => {
                self.cluster.stop(id)?;
                self.wait_for_compaction()?;
            }
        }

        let installed_before = self.cluster.logged(id, SNAPSHOT_INSTALLED)?.len();
        self.cluster.binaries = self.binaries(release).clone();
        self.cluster.start(id)?;
        self.cluster.wait_healthy()?;

        if let Outage::FallBehind = outage {
            wait_until("a fetched snapshot", || {
                let installed = self.cluster.logged(id, SNAPSHOT_INSTALLED)?.len();
                ensure!(installed > installed_before, "n{id} has installed none");
                Ok(())
            })?;
        }
        self.lead(id)
    }

    /// Lets a node lead until all members have a new snapshot. Then checks their data and files.
    fn lead(&self, id: u8) -> Result<()> {
        self.cluster.make_leader(id)?;
        self.load.wait_for_progress()?;
        self.wait_for_compaction()?;

        self.cluster.admin("check --files")?;
        self.load.inspect(self.cluster)
    }

    /// Does the work of an operator, with each release of raft-cli in `clis`. The nodes that
    /// restore a backup or join the cluster run the release `newcomer`.
    fn run_operator_tasks(
        &mut self,
        leader: u8,
        newcomer: Release,
        clis: &[Release],
    ) -> Result<()> {
        self.cluster.binaries = self.binaries(newcomer).clone();
        self.load.check_backup(self.cluster)?;

        for &cli in clis {
            let step = format!("run the commands of raft-cli: {cli:?}");
            self.cluster.announce(&step);
            self.run_commands(leader, cli).context(step)?;
        }
        self.load.inspect(self.cluster)
    }

    fn run_commands(&mut self, leader: u8, cli: Release) -> Result<()> {
        let other_cli = match cli {
            Old => self.new,
            New => self.old,
        };
        let mut session = Session::new(self.cluster, &self.binaries(cli).client)?;
        session.set("other_cli", other_cli.client.to_string_lossy());
        session.set("new_cli", self.new.client.to_string_lossy());
        session.set("leader", leader);
        session.run(transcript::CLUSTER)?;

        if let Load::Store(clients) = self.load {
            let revision = number(&self.cluster.admin("put watched yes")?, "/revision")?;
            clients.wait_for_watches(revision)?;
            session.set("watched", revision);
            session.run(transcript::STORE)?;
            session.run(transcript::ACCESS)?;
        }

        session.run(transcript::BACKUPS)?;

        self.cluster.local.insert(JOINING)?;
        self.cluster.start(JOINING)?;
        session.set("joining", self.cluster.local.endpoint(JOINING));
        session.run(transcript::MEMBERS)?;
        self.cluster.stop(JOINING)?;
        self.cluster.local.remove(JOINING)
    }

    /// Waits until the running nodes have replaced all present entries by a snapshot.
    fn wait_for_compaction(&self) -> Result<()> {
        let last = self
            .status_field("last")?
            .into_iter()
            .max()
            .context("no node answers")?;

        wait_until("compacted logs", || {
            let first = self.status_field("first")?.into_iter().min();
            ensure!(
                first.is_some_and(|first| first > last + 1),
                "a log still has entry {last}"
            );
            Ok(())
        })
    }

    /// Waits until each node uses the newest cluster version that it supports.
    fn wait_for_newest_version(&self) -> Result<()> {
        wait_until("the newest cluster version", || {
            let in_force = self.status_field("cluster_version")?;
            let supported = self.status_field("cluster_version_max")?;
            ensure!(
                in_force.len() == 3 && in_force == supported,
                "{in_force:?} of {supported:?}"
            );
            Ok(())
        })
    }

    /// A number from the status of each node that responds.
    fn status_field(&self, field: &str) -> Result<Vec<u64>> {
        let members = self.cluster.client("admin").members()?;
        let numbers = members
            .iter()
            .filter_map(|member| member.get(field)?.as_u64());
        Ok(numbers.collect())
    }

    fn binaries(&self, release: Release) -> &'a Binaries {
        match release {
            Old => self.old,
            New => self.new,
        }
    }
}
