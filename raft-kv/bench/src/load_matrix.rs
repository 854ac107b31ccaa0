//! Measures loads with different operations and numbers of nodes and clients.
//!
//! Each turn starts with empty directories and writes every key once. Then each cell is measured
//! on all sides, and the first side changes. While one side is measured, the processes of the
//! others are suspended (SIGSTOP), so they use no resources.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Result, anyhow, bail};
use tokio::time::sleep;
use xtask_process::usage;

use crate::backend::Backend;
use crate::cluster::{Cluster, Side};
use crate::load::{KeySpace, Load, Op, RequestCounts};
use crate::machine_stalls::StallDetector;
use crate::run::{BenchmarkPart, Run};
use crate::table::{Sample, Table, quantiles};

/// The number of concurrent writes that fill a cluster, and the number of connections for them.
const PRELOAD_AT_ONCE: usize = 256;
const PRELOAD_CONNECTIONS: u32 = 4;
/// The number of clients that share a connection, and the limit for the number of connections.
const CLIENTS_PER_CONNECTION: u32 = 64;
const CONNECTIONS_MAX: u32 = 8;

/// The number of nodes of a cluster, and the size of its data.
#[derive(Clone, Copy)]
pub(crate) struct Shape {
    pub(crate) nodes: usize,
    pub(crate) keys: u32,
    pub(crate) value_size: usize,
}

impl Shape {
    /// Three nodes, with the data that the options ask for.
    pub(crate) fn of(run: &Run) -> Shape {
        Shape {
            nodes: 3,
            keys: run.keys,
            value_size: run.value_size,
        }
    }

    /// Starts a new cluster, and writes every key once.
    pub(crate) async fn start_filled(
        self,
        run: &Run,
        side: Side,
    ) -> Result<(Cluster<'_>, Arc<KeySpace>)> {
        let mut cluster = Cluster::start(run, side, self.nodes, self.value_size).await?;
        let keys = Arc::new(KeySpace::new(self.keys, self.value_size));
        let backends = cluster.connect(PRELOAD_CONNECTIONS).await?;
        let filled = keys.fill(&backends, PRELOAD_AT_ONCE, &Arc::default()).await;
        filled.map_err(|failure| anyhow!("cannot write the keys: {}", failure.message))?;
        close(&backends).await;
        Ok((cluster, keys))
    }
}

/// Measures one turn of a part.
pub(crate) async fn measure(
    run: &Run,
    part: BenchmarkPart,
    turn: u32,
    table: &mut Table,
) -> Result<()> {
    let usual = Shape::of(run);
    let (shapes, clients): (Vec<Shape>, &[u32]) = match part {
        BenchmarkPart::Nodes => (
            [3, 5, 7].map(|nodes| Shape { nodes, ..usual }).into(),
            &[64],
        ),
        _ => (vec![usual], &run.clients),
    };
    for shape in shapes {
        compare(run, shape, clients, turn, table).await?;
    }
    Ok(())
}

/// Measures each operation with each number of clients on one cluster of each side.
async fn compare(
    run: &Run,
    shape: Shape,
    clients: &[u32],
    turn: u32,
    table: &mut Table,
) -> Result<()> {
    let name = format!(
        "{} nodes, {} keys of {} bytes",
        shape.nodes, shape.keys, shape.value_size
    );
    let mut clusters = BTreeMap::new();
    for side in run.sides(turn) {
        let (mut cluster, keys) = shape.start_filled(run, side).await?;
        let memory = cluster.resident_mib()?;
        cluster.pause()?;
        clusters.insert(side, (cluster, keys, memory));
    }
    let with_clients = |op| clients.iter().map(move |clients| (op, *clients));
    for (order, (op, clients)) in (turn..).zip(run.ops.iter().copied().flat_map(with_clients)) {
        for side in run.sides(order) {
            let (cluster, keys, memory) = clusters.get_mut(&side).expect("it was started");
            let mut sample = cell(run, cluster, keys, op, clients).await?;
            sample.push(("MiB a node, filled", *memory));
            let row = format!("{name}, {}, {clients} clients", op.name());
            table.add(&row, side, sample);
        }
    }
    Ok(())
}

async fn cell(
    run: &Run,
    cluster: &mut Cluster<'_>,
    keys: &Arc<KeySpace>,
    op: Op,
    clients: u32,
) -> Result<Sample> {
    cluster.resume().await?;
    let backends = cluster.connect(connections(clients)).await?;
    let before = costs(cluster).await?;
    let mut load = Load::start(&backends, keys, op, clients);
    sleep(run.warm_up).await;
    let stalls = StallDetector::watch();
    load.start_measuring();
    sleep(run.time).await;
    let results = load.finish().await;
    let stalls = stalls.end();
    let after = costs(cluster).await?;
    if op != Op::Get {
        read_back(&backends[0], keys).await?;
    }
    close(&backends).await;
    cluster.pause()?;

    let counts = &results.counts;
    let rate = counts.ops as f64 / results.elapsed.as_secs_f64();
    let mut sample = vec![("operations/s", rate)];
    sample.extend(quantiles(&results.latencies));
    sample.extend(stalls);
    for ((column, before), (_, after)) in before.into_iter().zip(after) {
        // The costs include the warm-up, so its operations count too.
        sample.push((column, (after - before) / counts.total_ops.max(1) as f64));
    }
    sample.extend([errors(counts)?, ("MiB a node", cluster.resident_mib()?)]);
    Ok(sample)
}

/// The resources that were used so far, by the column that shows them per operation.
async fn costs(cluster: &Cluster<'_>) -> Result<Sample> {
    let generator = usage::cpu_time(std::process::id())?.as_secs_f64();
    Ok(vec![
        ("servers' CPU µs/op", cluster.cpu_seconds()? * 1e6),
        ("generator's CPU µs/op", generator * 1e6),
        ("log syncs/op", cluster.syncs().await?),
    ])
}

/// Checks that one key in a hundred has its acknowledged value.
async fn read_back(backend: &Backend, keys: &KeySpace) -> Result<()> {
    for key in (fastrand::u64(0..keys.count().min(100))..keys.count()).step_by(100) {
        let checked = keys.read_and_verify(&mut backend.clone(), key).await;
        let wrong = checked.map_err(|f| anyhow!("cannot read key {key}: {}", f.message))?;
        if let Some(wrong) = wrong {
            bail!("a wrong answer: {wrong}");
        }
    }
    Ok(())
}

/// The column for failed requests.
///
/// # Errors
/// If a reply was wrong, because the results of such a cluster are useless.
pub(crate) fn errors(counts: &RequestCounts) -> Result<(&'static str, f64)> {
    if let Some(wrong) = &counts.first_violation {
        bail!("a wrong answer: {wrong}");
    }
    if let Some(error) = &counts.first_error {
        // A median would hide the errors of a single turn.
        println!("A request failed: {error}");
    }
    Ok(("errors", (counts.errors + counts.unknown_outcomes) as f64))
}

pub(crate) async fn close(backends: &[Backend]) {
    for backend in backends {
        backend.close().await;
    }
}

/// The number of connections for a number of clients. It is the same on both sides.
pub(crate) fn connections(clients: u32) -> u32 {
    clients
        .div_ceil(CLIENTS_PER_CONNECTION)
        .clamp(1, CONNECTIONS_MAX)
}
