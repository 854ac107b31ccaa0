//! Checks that no node has leaked a data file.
//!
//! The disk usage cannot show a single leaked file, because one cold key may rightly keep a large
//! file in use. But once every key has been written again, no earlier data file may remain.

use std::fs;
use std::path::PathBuf;

use anyhow::{Result, ensure};

use super::clients::Clients;
use super::native_client::Native;
use super::{ledger, users};
use crate::soak::cluster::Cluster;
use crate::soak::wait_until;

/// Replaces the keys that the clients leave alone, and waits until the nodes have removed all data
/// files from before. The ledger must have been audited, because this hides a lost cold slot.
pub(super) fn check(cluster: &Cluster, clients: &Clients) -> Result<()> {
    cluster.announce("look for leaked data files");
    let mut old_files = data_files(cluster)?;
    ensure!(!old_files.is_empty(), "no node has a data file");

    let mut admin = Native::new(cluster, "admin")?;
    wait_until("the deletion of the cold keys", || {
        admin.ask(&format!("delete {}", users::GUEST_KEY))?;
        admin.ask(&format!("delete --prefix {}", ledger::COLD))
    })?;
    for writer in clients.acknowledged().keys() {
        wait_until("the new cold slots", || {
            ledger::recreate_cold_slots(&mut admin, writer)
        })?;
    }

    wait_until("the removal of all old data files", || {
        old_files.retain(|file| file.exists());
        ensure!(old_files.is_empty(), "no key needs {old_files:?}");
        Ok(())
    })
}

/// Lists the data files of all nodes, including unfinished ones.
fn data_files(cluster: &Cluster) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for id in cluster.local.ids() {
        for entry in fs::read_dir(cluster.local.data_dir(id))? {
            let entry = entry?;
            if entry.file_name().to_string_lossy().starts_with("data-") {
                files.push(entry.path());
            }
        }
    }
    Ok(files)
}
