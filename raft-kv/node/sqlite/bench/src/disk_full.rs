//! Fills disks under load, and frees the space again. The nodes must report the full disk, lose no
//! row, and continue by themselves.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use fastrand::Rng;

use crate::clients::PAYLOAD;
use crate::cluster::{IDS, WAIT_TIMEOUT};
use crate::disk;
use crate::load::Load;
use crate::node::{SHORT_LOG_ENTRIES, Settings};

/// The size of rows that soon use up the space that the log has reserved.
const LARGE_ROW_BYTES: usize = 16 << 10;
/// How long a disk stays full: enough for several write attempts of a node, and for an election.
const FULL_FOR: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, Debug)]
enum Victims {
    Follower,
    Leader,
    All,
}

#[derive(Clone, Copy)]
struct Case {
    victims: Victims,
    settings: Settings,
    row_bytes: usize,
    /// Whether the victims lose power, and start on their full disks.
    cuts_power: bool,
}

pub fn run(dir: &Path, mut random: Rng) -> Result<()> {
    disk::check_power_cut(dir)?;
    println!(
        "\n| full | settings | bytes in a row | power cut | acknowledged rows | fetches | recovery |"
    );
    println!("| --- | --- | --- | --- | --- | --- | --- |");

    let loads = [
        (Settings::Default, LARGE_ROW_BYTES),
        (Settings::ShortLog, PAYLOAD.len()),
    ];
    for victims in [Victims::Follower, Victims::Leader, Victims::All] {
        for (settings, row_bytes) in loads {
            for cuts_power in [false, true] {
                let case = Case {
                    victims,
                    settings,
                    row_bytes,
                    cuts_power,
                };
                let dir = dir.join("cluster");
                case.run(&dir, &mut random).with_context(|| case.name())?;
                fs::remove_dir_all(dir)?;
            }
        }
    }

    println!("\nEach acknowledged row is on all nodes exactly once, and the states are equal.");
    Ok(())
}

impl Case {
    fn name(self) -> String {
        let cuts_power = if self.cuts_power { "yes" } else { "no" };
        let settings = self.settings.name();
        format!(
            "| {:?} | {settings} | {} | {cuts_power} |",
            self.victims, self.row_bytes
        )
    }

    fn run(self, dir: &Path, random: &mut Rng) -> Result<()> {
        let mut load = Load::begin(dir, self.settings, self.row_bytes)?;
        load.await_inserts(random.u64(1..1000))?;
        let leader = load.cluster.leader()?;
        let victims = match self.victims {
            Victims::Follower => vec![leader % IDS.len() + 1],
            Victims::Leader => vec![leader],
            Victims::All => IDS.to_vec(),
        };

        fill_until_reported(&mut load, &victims)?;
        keep_full(&load, &victims)?;
        if victims.len() == 1 {
            // The majority goes on.
            load.await_inserts(3 * SHORT_LOG_ENTRIES)?;
        }
        if self.cuts_power {
            load.cut_power(&victims, random)?;
            load.start(&victims)?;
            keep_full(&load, &victims)?;
        }

        let freed_at = Instant::now();
        for &id in &victims {
            load.disk(id).free()?;
        }
        await_recovery(&mut load)?;
        let seconds = freed_at.elapsed().as_secs_f64();

        load.await_inserts(3 * SHORT_LOG_ENTRIES)?;
        let rows = load.check()?.acknowledged;
        let fetches = load.fetches()?;
        println!("{} {rows} | {fetches} | {seconds:.1} s |", self.name());
        Ok(())
    }
}

/// Waits until most of the victims have reported a full disk. After that, the last of three may get
/// nothing more to write.
fn fill_until_reported(load: &mut Load, victims: &[usize]) -> Result<()> {
    let start = Instant::now();
    let mut reported = BTreeSet::new();

    while reported.len() <= victims.len() / 2 {
        ensure!(
            start.elapsed() < WAIT_TIMEOUT,
            "the full disk is not reported"
        );
        for &id in victims {
            load.disk(id).fill()?;
            if load.cluster.ask(id, "problems")?.contains("is full") {
                reported.insert(id);
            }
        }
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Keeps the disks of the victims full, by taking any space that the nodes free.
fn keep_full(load: &Load, victims: &[usize]) -> Result<()> {
    let start = Instant::now();
    while start.elapsed() < FULL_FOR {
        for &id in victims {
            load.disk(id).fill()?;
        }
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Waits until each node has served a linearizable query, and no longer reports a full disk.
fn await_recovery(load: &mut Load) -> Result<()> {
    let start = Instant::now();
    for id in IDS {
        load.cluster.ask(id, "select SELECT 1")?;

        while load.cluster.ask(id, "problems")?.contains("is full") {
            ensure!(
                start.elapsed() < WAIT_TIMEOUT,
                "node {id} still reports a full disk"
            );
            thread::sleep(POLL_INTERVAL);
        }
    }
    Ok(())
}
