//! Measures for how long no write is acknowledged when a fault hits a cluster under load.

mod faults;
mod firewall;
mod writers;

use std::time::{Duration, Instant};

use anyhow::Result;
use tokio::time::sleep;

pub(crate) use self::faults::Fault;
use self::writers::Writers;
use crate::cluster::Side;
use crate::load_matrix::Shape;
use crate::run::Run;
use crate::table::Table;

// The columns of the table.
pub(crate) const OWN_PROTOCOL: &str = "longest pause, own protocol, ms";
pub(crate) const ETCD_API: &str = "longest pause, etcd API, ms";
const LONG_PAUSES: &str = "pauses over 1.2 s";

const KEYS: u32 = 1000;
/// The time of load before the fault.
const LOAD_BEFORE_FAULT: Duration = Duration::from_millis(500);
/// The time without a pause that ends a measurement. It shows whether there is a second pause.
const STEADY_TIME: Duration = Duration::from_secs(1);
/// A measurement ends this long after the fault, even if writes have not resumed.
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// Measures one turn.
pub(crate) async fn measure(run: &Run, turn: u32, table: &mut Table) -> Result<()> {
    for &fault in &run.faults {
        let repetitions = if fault.is_quick() { run.kills } else { 1 };
        for _ in 0..repetitions {
            for side in run.sides(turn) {
                measure_fault(run, fault, side, table).await?;
            }
        }
    }
    Ok(())
}

/// Injects a fault into a new cluster, so that no backoff remembers an earlier one.
async fn measure_fault(run: &Run, fault: Fault, side: Side, table: &mut Table) -> Result<()> {
    let shape = Shape {
        nodes: fault.nodes(),
        keys: KEYS,
        value_size: fault.value_size().unwrap_or(run.value_size),
    };
    let (mut cluster, keys) = shape.start_filled(run, side).await?;
    let mut setup = fault.prepare(&mut cluster).await?;
    let writers = Writers::start(&cluster, &setup.spared, &keys).await?;

    // The fault comes at a random time between two heartbeats.
    sleep(LOAD_BEFORE_FAULT + Duration::from_millis(fastrand::u64(0..100))).await;
    writers.begin();
    fault.inject(&mut cluster, &mut setup).await?;

    let injected = Instant::now();
    sleep(STEADY_TIME).await;
    while !writers.have_been_steady_for(STEADY_TIME) && injected.elapsed() < PAUSE_MAX {
        sleep(Duration::from_millis(20)).await;
    }

    table.add(&fault.title(), side, writers.finish().await?);
    Ok(())
}
