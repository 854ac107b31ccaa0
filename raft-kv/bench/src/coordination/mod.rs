//! Measures coordination: ten thousand leases that are renewed, and ten thousand watches with the
//! latency of their events.
//!
//! Each cell has a new cluster without other data. It uses raft-kv's own protocol. The part
//! "clients" compares watches and renewals with etcd.

mod leases;
mod watches;

use std::time::Instant;

use anyhow::Result;
use xtask_process::usage;

use self::watches::Watched;
use crate::cluster::{Cluster, Side};
use crate::load::RequestCounts;
use crate::load_matrix::errors;
use crate::run::Run;
use crate::table::{Sample, Table};

/// The number of leases, and the number of watches.
const LEASE_OR_WATCH_COUNT: u32 = 10_000;

/// Measures one turn.
pub(crate) async fn measure(run: &Run, turn: u32, table: &mut Table) -> Result<()> {
    for (row, watched) in [
        ("leases", None),
        ("watches on different keys", Some(Watched::KeyEach)),
        ("watches on one key", Some(Watched::OneKey)),
    ] {
        for side in run.sides(turn) {
            if side == Side::Etcd {
                continue;
            }

            let mut cluster = Cluster::start(run, side, 3, 0).await?;
            let (mut sample, counts) = match watched {
                None => leases::measure(run, &mut cluster).await?,
                Some(watched) => watches::measure(run, &mut cluster, watched).await?,
            };
            sample.push(errors(&counts)?);
            table.add(row, side, sample);
        }
    }
    Ok(())
}

/// The columns of a measurement, and its failures.
type Measured = (Sample, RequestCounts);

/// The CPU time that the servers and the load generator had used at the start of a
/// measurement.
struct CpuMeter {
    begun: Instant,
    servers: f64,
    generator: f64,
}

impl CpuMeter {
    fn begin(cluster: &Cluster<'_>) -> Result<CpuMeter> {
        Ok(CpuMeter {
            begun: Instant::now(),
            servers: cluster.cpu_seconds()?,
            generator: usage::cpu_time(std::process::id())?.as_secs_f64(),
        })
    }

    /// Returns the columns for the resources used since the start, for this number of operations.
    fn end(self, cluster: &Cluster<'_>, operations: u64) -> Result<Sample> {
        let now = CpuMeter::begin(cluster)?;
        let seconds = (now.begun - self.begun).as_secs_f64();
        let percent = |used: f64| used / seconds * 100.0;
        Ok(vec![
            ("servers' CPU %", percent(now.servers - self.servers)),
            ("generator's CPU %", percent(now.generator - self.generator)),
            ("MiB a node", cluster.resident_mib()?),
            ("operations/s", operations as f64 / seconds),
        ])
    }
}
