//! A cluster on its own disks, whose nodes insert rows all the time. Whatever happens to it, each
//! node must have every acknowledged row in the end, and none twice.

use std::collections::BTreeSet;
use std::env;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use fastrand::Rng;

use crate::cluster::{Cluster, IDS, WAIT_TIMEOUT, node_dir};
use crate::disk::Disk;
use crate::node::Settings;

/// Each start of a node gets this many ids for its rows.
const IDS_PER_START: i64 = 1 << 32;

pub struct Load {
    /// The nodes. They are dropped before the disks, which cannot be unmounted while nodes run.
    pub cluster: Cluster,
    disks: Vec<Disk>,
    row_bytes: usize,
    acknowledged: Vec<i64>,
    starts: i64,
}

/// The numbers of rows at the end of a run.
pub struct Rows {
    pub acknowledged: usize,
    /// All rows, including rows whose client was killed before the reply.
    pub total: usize,
}

impl Load {
    pub fn begin(dir: &Path, settings: Settings, row_bytes: usize) -> Result<Self> {
        let disks = IDS.iter().map(|&id| Disk::create(&node_dir(dir, id)));
        let mut load = Self {
            disks: disks.collect::<Result<_>>()?,
            cluster: Cluster::create(&env::current_exe()?, dir, settings)?,
            row_bytes,
            acknowledged: Vec::new(),
            starts: 0,
        };

        for id in IDS {
            load.begin_inserts(id)?;
        }
        Ok(load)
    }

    pub fn disk(&self, id: usize) -> &Disk {
        &self.disks[id - 1]
    }

    /// Kills these nodes at once. Their disks lose all that was not synced, or a random part of it.
    pub fn cut_power(&mut self, ids: &[usize], random: &mut Rng) -> Result<()> {
        self.cluster.kill(ids)?;

        for &id in ids {
            if random.bool() {
                // The number of files must not change the further course of the seed.
                self.disk(id).write_back_some(&mut random.fork())?;
            }
            self.disk(id).cut_power()?;
        }
        Ok(())
    }

    /// Starts nodes with their clients, and does not wait for them.
    pub fn start(&mut self, ids: &[usize]) -> Result<()> {
        for &id in ids {
            self.cluster.start(id)?;
            self.begin_inserts(id)?;
        }
        Ok(())
    }

    fn begin_inserts(&mut self, id: usize) -> Result<()> {
        self.starts += 1;
        let first_id = self.starts * IDS_PER_START;
        let request = format!("load {first_id} {}", self.row_bytes);
        self.cluster.send(id, &request)
    }

    /// Waits for this number of new acknowledgements.
    pub fn await_inserts(&mut self, count: u64) -> Result<()> {
        self.acknowledged
            .extend(self.cluster.acknowledged.try_iter());
        for _ in 0..count {
            let id = self.cluster.acknowledged.recv_timeout(WAIT_TIMEOUT);
            self.acknowledged
                .push(id.context("the cluster accepts no inserts")?);
        }
        Ok(())
    }

    /// Ends the inserts, and checks the rows of all nodes.
    pub fn check(&mut self) -> Result<Rows> {
        self.cluster.ask_all("rest")?;
        self.acknowledged
            .extend(self.cluster.acknowledged.try_iter());

        let mut tables = Vec::new();
        for id in IDS {
            let rows = self
                .cluster
                .ask_numbers(id, "select SELECT id FROM events")?;

            let mut seen = BTreeSet::new();
            if let Some(row) = rows.iter().find(|row| !seen.insert(**row)) {
                bail!("node {id} has row {row} twice");
            }
            if let Some(row) = self.acknowledged.iter().find(|row| !seen.contains(row)) {
                bail!("node {id} lacks the acknowledged row {row}");
            }
            tables.push(rows);
        }

        ensure!(
            tables.iter().all(|rows| *rows == tables[0]),
            "the nodes have different rows"
        );
        self.cluster.ask(1, "compare")?;
        Ok(Rows {
            acknowledged: self.acknowledged.len(),
            total: tables[0].len(),
        })
    }

    /// How often the nodes have begun to fetch an image.
    pub fn fetches(&self) -> Result<usize> {
        let of_node = |&id| Ok(self.cluster.fetches(id)?.len());
        IDS.iter().map(of_node).sum()
    }
}
