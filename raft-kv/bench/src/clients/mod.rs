//! Measures what users see: etcd's Go client at all three nodes of each side, and raft-kv's own
//! client next to the physical limit.
//!
//! Each side has one cluster for all loads. For each load, the sides take turns, and the first side
//! changes. The other clusters are idle meanwhile. They are not suspended, because that would move
//! their background work from one load into the next.

pub(crate) mod charts;
pub(crate) mod generators;
mod loads;
pub(crate) mod locks;
mod svg;

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use anyhow::{Context, Result};

use self::loads::{Generator, LISTS};
pub(crate) use self::loads::{LARGE_VALUE_BYTES, Load};
use self::svg::Chart;
use crate::backend::Etcd;
use crate::cluster::{Cluster, Side};
use crate::programs::Tool;
use crate::run::{self, Run};
use crate::table::{Sample, Table};

const ROUND_TRIPS_MS: [u32; 3] = [0, 10, 50];

/// The tools that the chosen loads need.
pub(crate) fn tools(run: &Run) -> Vec<Tool> {
    let mut tools = Vec::new();
    if run.loads.iter().any(|load| load.limit().is_some()) {
        tools.push(Tool::Floor);
    }
    tools.push(Tool::EtcdLoad);
    tools
}

/// Measures the chosen loads, and draws their charts.
pub(crate) async fn measure(run: &Run, table: &mut Table) -> Result<()> {
    take_turns(run, table, Load::title).await?;

    write_chart(run, "compared-with-etcd.svg", charts::rates(table))?;
    write_chart(run, "cpu-and-latency.svg", charts::costs(table))
}

/// Measures three loads on new clusters for each round trip, and draws their chart.
pub(crate) async fn measure_distances(run: &Run, table: &mut Table) -> Result<()> {
    let mut distant = run.clone();
    distant.loads = vec![Load::Put64, Load::Get64, Load::Renew];
    for round_trip in ROUND_TRIPS_MS {
        distant.round_trip = round_trip;
        take_turns(&distant, table, |load| load.title_at(round_trip)).await?;
    }

    write_chart(run, "at-a-distance.svg", charts::distance(table))
}

/// Measures all turns of each load. `title` names its rows.
async fn take_turns(run: &Run, table: &mut Table, title: impl Fn(Load) -> String) -> Result<()> {
    let mut clusters = BTreeMap::new();
    for side in run.sides(0) {
        let cluster = Cluster::start(run, side, 3, LARGE_VALUE_BYTES).await?;
        check_etcd_api(&cluster).await.with_context(|| {
            let hint = "hint: build raft-kv with `--features etcd`";
            format!("the side \"{side}\" does not serve etcd's API\n{hint}")
        })?;
        generators::fill(run, &cluster)?;
        clusters.insert(side, cluster);
    }

    let mut loads = run.loads.clone();
    loads.sort();
    loads.dedup();
    for load in loads {
        for turn in 0..run.turns {
            for side in run::in_turn(sides(run, load), turn) {
                let sample = match load.limit() {
                    Some(operation) if side == Side::Limit => generators::floor(run, operation),
                    _ => generate(run, &clusters[&side], load),
                };
                let sample = sample.with_context(|| format!("{}, {side}", title(load)))?;
                table.add(&title(load), side, sample);
            }
        }
    }
    Ok(())
}

/// Fails at once if the cluster does not serve etcd's API. etcd's client would wait for a minute,
/// and then report only a timeout.
async fn check_etcd_api(cluster: &Cluster<'_>) -> Result<()> {
    let endpoint = cluster.endpoints().remove(0);
    let connection = Etcd::connect(endpoint, Duration::from_secs(10)).await?;
    connection.status().await.map(drop)
}

/// The sides that a load applies to.
fn sides(run: &Run, load: Load) -> Vec<Side> {
    let mut sides = run.sides(0);
    if matches!(load.generator(), Generator::RaftCli { .. }) {
        sides.retain(|&side| side != Side::Etcd);
    }
    // `floor.c` cannot simulate a round-trip time between the nodes.
    if load.limit().is_some() && !run.has_distance() {
        sides.push(Side::Limit);
    }
    sides
}

fn generate(run: &Run, cluster: &Cluster<'_>, load: Load) -> Result<Sample> {
    match load.generator() {
        Generator::EtcdLoad(options) if load == Load::PutBesideLists => {
            generators::etcd_load_beside(run, cluster, options, LISTS)
        }
        Generator::EtcdLoad(options) => generators::etcd_load(run, cluster, options),
        Generator::RaftCli { op, clients } => generators::raft_cli(run, cluster, op, clients),
    }
}

pub(crate) fn write_chart(run: &Run, name: &str, chart: Option<Chart>) -> Result<()> {
    if run.has_distance() {
        eprintln!("There is no {name}. It would not show --round-trip.");
        return Ok(());
    }
    let Some(chart) = chart else {
        eprintln!("There is no {name}. It needs etcd, and all of its loads.");
        return Ok(());
    };

    // Such as "etcd Version: 3.7.4".
    let version = run.version(Side::Etcd)?;
    let etcd = version.replace(" Version:", "");
    let mut zookeeper = None;
    if chart.has_zookeeper() {
        zookeeper = Some(run.version(Side::ZooKeeper)?);
    }
    let cores = std::thread::available_parallelism()?.get();

    let path = run.charts_dir().join(name);
    let written = fs::write(&path, chart.draw(&etcd, zookeeper.as_deref(), cores));
    written.with_context(|| format!("cannot write {}", path.display()))?;
    eprintln!("Wrote {}", path.display());
    Ok(())
}
