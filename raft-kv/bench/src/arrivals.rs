//! Measures how much slower the puts of connected clients are while a thousand others connect, as
//! after the restart of a node.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use tokio::runtime;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::backend::Backend;
use crate::cells::{Shape, close, connections};
use crate::cluster::Cluster;
use crate::load::{Connection, Keys, Load, Op, RequestFailure};
use crate::run::Run;
use crate::table::Table;

const CLIENTS: u32 = 64;
const KEYS: u32 = 10_000;
const ARRIVALS: usize = 1000;
/// How many connect at the same time. One thread could not answer more handshakes before a server
/// gives them up.
const ARRIVING_MAX: usize = 100;
/// The time limit for an arriving client, from its connection to its first answer.
const ARRIVE_WITHIN: Duration = Duration::from_secs(30);

/// Clients that wait for their first answer.
type Arriving = JoinSet<(Backend, Result<(), RequestFailure>)>;

/// Measures one turn.
pub(crate) async fn measure(run: &Run, turn: u32, table: &mut Table) -> Result<()> {
    for side in run.sides(turn) {
        let shape = Shape {
            keys: KEYS,
            ..Shape::of(run)
        };
        let (mut cluster, keys) = shape.filled(run, side).await?;
        let backends = cluster.connect(connections(CLIENTS)).await?;
        let mut load = Load::start(&backends, &keys, Op::Put, CLIENTS);
        sleep(run.warm_up).await;
        load.start_measuring();
        sleep(run.time).await;
        let before = load.finish().await.latencies.value_at_quantile(0.99);

        let mut load = Load::start(&backends, &keys, Op::Put, CLIENTS);
        sleep(run.warm_up).await;
        load.start_measuring();
        let leader = cluster.leader_within(ARRIVE_WITHIN).await?;
        let took = arrive(&cluster, leader, &keys)?;
        let during = load.finish().await.latencies.value_at_quantile(0.99);
        close(&backends).await;
        let sample = vec![
            ("p99 µs meanwhile", during as f64),
            ("p99 µs before", before as f64),
            ("seconds until all have an answer", took.as_secs_f64()),
        ];
        table.add("put", side, sample);
    }
    Ok(())
}

/// Lets new clients connect to the leader at the same time, in a thread of their own. In the
/// threads of the measured clients, their handshakes would delay the puts before these reach a
/// server.
fn arrive(cluster: &Cluster<'_>, leader: usize, keys: &Arc<Keys>) -> Result<Duration> {
    thread::scope(|scope| {
        let arriving = scope.spawn(|| {
            let runtime = runtime::Builder::new_current_thread()
                .enable_all()
                .build()?;
            runtime.block_on(connect_all(cluster, leader, keys))
        });
        arriving.join().expect("the thread does not panic")
    })
}

/// Returns how long it took until each new client had an answer.
async fn connect_all(cluster: &Cluster<'_>, leader: usize, keys: &Arc<Keys>) -> Result<Duration> {
    let begun = Instant::now();
    let mut arriving = Arriving::new();
    let mut arrived = Vec::new();
    for number in 0..ARRIVALS {
        if arriving.len() == ARRIVING_MAX {
            arrived.extend(next(&mut arriving).await?);
        }
        let mut backend = cluster.connect_to(leader, ARRIVE_WITHIN).await?;
        let key = number as u64 % keys.count();
        arriving.spawn(async move {
            let found = backend.get(key).await;
            (backend, found.map(drop))
        });
    }
    while let Some(backend) = next(&mut arriving).await? {
        arrived.push(backend);
    }
    let took = begun.elapsed();
    close(&arrived).await;
    Ok(took)
}

/// Waits until one of the arriving clients has its answer.
async fn next(arriving: &mut Arriving) -> Result<Option<Backend>> {
    let Some(ended) = arriving.join_next().await else {
        return Ok(None);
    };
    let (backend, found) = ended?;
    found.map_err(|failure| anyhow!("a client got no answer: {}", failure.message))?;
    Ok(Some(backend))
}
