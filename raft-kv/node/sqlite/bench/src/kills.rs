//! Kills nodes under load, and cuts their power. No node may lose a row, or need help to continue.

use std::collections::BTreeMap;
use std::path::Path;
use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};
use fastrand::Rng;

use crate::clients::PAYLOAD;
use crate::cluster::{Cluster, IDS};
use crate::disk;
use crate::load::Load;
use crate::node::{SHORT_LOG_ENTRIES, Settings};

const ROUNDS: usize = 200;

/// Keeps a full-text index of all rows. The last statement adds those from before the trigger.
const CREATE_INDEX: [&str; 3] = [
    "CREATE VIRTUAL TABLE search USING fts5(id, kind)",
    "CREATE TRIGGER index_event AFTER INSERT ON events BEGIN \
     INSERT INTO search (rowid, id, kind) VALUES (new.rowid, new.id, 'event'); END",
    "INSERT INTO search (rowid, id, kind) \
     SELECT rowid, id, 'event' FROM events WHERE rowid NOT IN (SELECT rowid FROM search)",
];

#[derive(Default)]
struct Counts {
    kills: usize,
    power_cuts: usize,
}

pub fn run(dir: &Path, mut random: Rng) -> Result<()> {
    disk::check_power_cut(dir)?;
    let mut load = Load::begin(dir, Settings::ShortLog, PAYLOAD.len())?;
    for statement in CREATE_INDEX {
        load.cluster.ask(1, &format!("execute {statement}"))?;
    }

    let mut counts = BTreeMap::<_, Counts>::new();
    for _ in 0..ROUNDS {
        load.await_inserts(random.u64(1..50))?;
        let (name, victims) = match random.u8(..4) {
            0 => ("all nodes", IDS.to_vec()),
            1 => ("the leader", vec![load.cluster.leader()?]),
            _ => ("a random node", vec![IDS[random.usize(..IDS.len())]]),
        };

        // After a kill, a node reads what it has not synced. A later power cut may still lose that.
        let counts = counts.entry(name).or_default();
        if random.u8(..3) == 0 {
            counts.kills += 1;
            load.cluster.kill(&victims)?;
        } else {
            counts.power_cuts += 1;
            load.cut_power(&victims, &mut random)?;
        }

        if victims.len() == 1 && random.bool() {
            // The others compact their logs meanwhile.
            load.await_inserts(3 * SHORT_LOG_ENTRIES)?;
        }
        // The next round may hit a node that still catches up.
        load.start(&victims)?;
        thread::sleep(Duration::from_millis(random.u64(..200)));
    }

    load.await_inserts(1)?;
    let rows = load.check()?;
    check_index(&mut load.cluster)?;
    let fetches = load.fetches()?;
    ensure!(
        fetches > 0,
        "no node has fetched an image, so that was not tested"
    );

    for (name, Counts { kills, power_cuts }) in counts {
        println!("{name}: {kills} kills, {power_cuts} power cuts");
    }
    println!("{fetches} fetches of an image");
    println!(
        "{} acknowledged rows, each exactly once on all nodes and in their FTS5 indexes",
        rows.acknowledged
    );
    println!(
        "{} rows in all, none twice; the states are equal",
        rows.total
    );
    Ok(())
}

/// On each node, a search must find each row once: by a word of all rows, and by its own id.
fn check_index(cluster: &mut Cluster) -> Result<()> {
    let searches = [
        "SELECT id FROM search('event') ORDER BY rowid",
        "SELECT search.id FROM events, search(events.id) ORDER BY events.rowid",
    ];

    for id in IDS {
        let rows = cluster.ask(id, "select SELECT id FROM events ORDER BY rowid")?;
        for search in searches {
            let found = cluster.ask(id, &format!("select {search}"))?;
            ensure!(found == rows, "node {id} finds other rows with: {search}");
        }
    }
    Ok(())
}
