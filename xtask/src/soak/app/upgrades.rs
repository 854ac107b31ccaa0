//! Rolling upgrades with faults. The first node returns to the old release once. One node stops
//! cleanly, one is killed, and one loses its disk.

use anyhow::{Result, ensure};

use super::backups::Backup;
use super::{Run, release_arguments};
use crate::soak::alarms::Releases;
use crate::soak::member_replacement::Replacement;
use crate::soak::wait_until;

pub(super) const UPGRADES: &str = "rolling upgrades";

/// With this number of writes, a snapshot becomes due while the releases are mixed.
const WRITES_PER_STEP: u64 = 50;

impl Run<'_> {
    /// Upgrades all nodes from the release before. `replaced` loses its disk.
    pub(super) fn upgrade(&mut self, release: u8, replaced: u8) -> Result<()> {
        let old_backup = Backup::save(&self.cluster, self.writers)?;
        let mut ids = self.cluster.local.ids();
        self.cluster.random.shuffle(&mut ids);

        self.cluster.monitor.expect_releases(Releases::Mixed);
        let first = *ids.first().expect("there are nodes");
        for release in [release, release - 1] {
            self.cluster.stop(first)?;
            self.start_release(first, release)?;
        }

        let killed = ids.iter().copied().find(|id| *id != replaced);
        for id in ids {
            if id == replaced {
                self.cluster.arguments = release_arguments(release);
                self.cluster.replace(id, Replacement::EmptyDisk)?;
                self.wait_serving(id)?;
            } else if Some(id) == killed {
                self.cluster.kill(id)?;
                self.start_release(id, release)?;
            } else {
                self.cluster.stop(id)?;
                self.start_release(id, release)?;
            }
        }

        self.wait_for_version(release)?;
        self.cluster.inspect()?;
        self.cluster.monitor.expect_releases(Releases::Equal);
        self.cluster.cases.add(UPGRADES, 1);
        old_backup.restore(&self.cluster, self.writers)
    }

    fn start_release(&mut self, id: u8, release: u8) -> Result<()> {
        self.cluster
            .announce(&format!("start n{id} with release {release}"));
        self.cluster.arguments = release_arguments(release);
        self.cluster.start(id)?;
        self.wait_serving(id)
    }

    fn wait_serving(&self, id: u8) -> Result<()> {
        self.check_node(id)?;
        self.writers.wait_acknowledged(WRITES_PER_STEP)
    }

    fn wait_for_version(&self, version: u8) -> Result<()> {
        wait_until(&format!("version {version} to be in force"), || {
            let status = self.cluster.admin("status")?;
            ensure!(
                status.get("cluster_version") == Some(&version.into()),
                "{status}"
            );
            Ok(())
        })
    }
}
