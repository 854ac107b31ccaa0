//! Kills nodes under load. Afterwards, each node must have every acknowledged row, and none twice.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;
use std::{env, thread};

use anyhow::{Context, Result, bail, ensure};
use fastrand::Rng;

use crate::cluster::{Cluster, IDS, PATIENCE};
use crate::node::{SHORT_LOG_ENTRIES, Settings};

const ROUNDS: usize = 200;
/// Each start of a node gets this many ids for its rows.
const IDS_PER_START: i64 = 1 << 32;

struct Run {
    cluster: Cluster,
    acknowledged: Vec<i64>,
    starts: i64,
}

pub fn run(dir: &Path, mut random: Rng) -> Result<()> {
    let mut run = Run {
        cluster: Cluster::create(&env::current_exe()?, dir, Settings::ShortLog)?,
        acknowledged: Vec::new(),
        starts: 0,
    };
    for id in IDS {
        run.begin_load(id)?;
    }

    let (mut of_any, mut of_leader, mut of_all) = (0, 0, 0);
    for _ in 0..ROUNDS {
        run.await_inserts(random.u64(1..50))?;
        let victims = match random.u8(..4) {
            0 => {
                of_all += 1;
                IDS.to_vec()
            }
            1 => {
                of_leader += 1;
                vec![run.cluster.leader()?]
            }
            _ => {
                of_any += 1;
                vec![IDS[random.usize(..IDS.len())]]
            }
        };
        run.kill_and_start(&victims, &mut random)?;
    }

    run.await_inserts(1)?;
    run.cluster.ask_all("rest")?;
    let rows = run.check()?;

    let mut fetches = 0;
    for id in IDS {
        fetches += run.cluster.fetches(id)?.len();
    }
    ensure!(
        fetches > 0,
        "no node has fetched an image, so that was not tested"
    );
    println!(
        "{ROUNDS} kills: {of_any} of a random node, {of_leader} of the leader, {of_all} of all nodes"
    );
    println!("{fetches} fetches of an image");
    println!(
        "{} acknowledged rows, each exactly once on all nodes",
        run.acknowledged.len()
    );
    println!("{rows} rows in all, none twice; the states are equal");
    Ok(())
}

impl Run {
    fn begin_load(&mut self, id: usize) -> Result<()> {
        self.starts += 1;
        self.cluster
            .send(id, &format!("load {}", self.starts * IDS_PER_START))
    }

    /// Waits for this number of new acknowledgements.
    fn await_inserts(&mut self, count: u64) -> Result<()> {
        self.acknowledged
            .extend(self.cluster.acknowledged.try_iter());
        for _ in 0..count {
            let id = self.cluster.acknowledged.recv_timeout(PATIENCE);
            self.acknowledged
                .push(id.context("the cluster accepts no inserts")?);
        }
        Ok(())
    }

    /// Does not wait until the victims are ready, so the next kill may hit a node that catches up.
    fn kill_and_start(&mut self, victims: &[usize], random: &mut Rng) -> Result<()> {
        self.cluster.kill(victims)?;
        if victims.len() == 1 && random.bool() {
            // The others compact their logs meanwhile.
            self.await_inserts(3 * SHORT_LOG_ENTRIES)?;
        }

        for &id in victims {
            self.cluster.start(id)?;
            self.begin_load(id)?;
        }
        thread::sleep(Duration::from_millis(random.u64(..200)));
        Ok(())
    }

    /// Returns the number of rows. It includes those whose client was killed before the answer.
    fn check(&mut self) -> Result<usize> {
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
        Ok(tables[0].len())
    }
}
