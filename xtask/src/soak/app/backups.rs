//! Saves backups under load, restores them, and compares them with what the writers know.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};

use super::connection::Connection;
use super::writers::{SeenPositions, Writers};
use crate::abort::{self, WAIT_TIMEOUT};
use crate::local::{Journal, Node, free_port};
use crate::soak::cluster::{Cluster, run_cli_json};
use crate::soak::wait_until;

pub(super) const RESTORED: &str = "backups restored and compared";

pub(crate) struct Backup {
    file: PathBuf,
    /// The writes that the backup must contain.
    seen: SeenPositions,
}

impl Backup {
    pub(crate) fn save(cluster: &Cluster, writers: &Writers) -> Result<Backup> {
        let file = cluster.folder.join("backup");
        let seen = writers.seen();

        let client = cluster.client("admin");
        wait_until("a backup", || {
            run_cli_json(&client, &["snapshot", "save", &file.to_string_lossy()])
        })?;
        Ok(Backup { file, seen })
    }

    /// Restores a cluster of one node, with the present release.
    pub(crate) fn restore(self, cluster: &Cluster, writers: &Writers) -> Result<()> {
        cluster.announce("restore a backup");
        let data_dir = cluster.folder.join("restored");
        let port = free_port()?;
        let endpoint = format!("127.0.0.1:{port}");
        let settings = [
            "--id=1".to_owned(),
            format!("--listen={endpoint}"),
            format!("--cluster=1={endpoint}"),
            format!("--data-dir={}", data_dir.display()),
        ];
        let arguments = |verb: [&str; 2]| {
            [&verb.map(str::to_owned)[..], &settings, &cluster.arguments].concat()
        };

        let mut node = Node::new(Journal::with_file(1, &data_dir.with_extension("log"))?);
        let binary = &cluster.binaries.server;
        node.start(
            binary,
            &arguments(["restore", &self.file.to_string_lossy()]),
        )?;
        let status = node.wait(WAIT_TIMEOUT)?;
        ensure!(
            status.success(),
            "the restore has failed: {}",
            node.journal.lines().join("\n")
        );

        node.start(binary, &arguments(["serve", "--exit-with-stdin"]))?;
        writers
            .check(&endpoint, &self.seen)
            .context("the restored backup")?;
        abort::retry("a write to the restored cluster", || {
            Connection::open(&endpoint)?.add(0, "restored")?.done()
        })?;

        node.kill()?;
        fs::remove_dir_all(data_dir)?;
        fs::remove_file(self.file)?;
        cluster.cases.add(RESTORED, 1);
        Ok(())
    }
}
