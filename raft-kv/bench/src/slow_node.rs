//! Measures puts while one node has a slow disk, or a tenth of its processor time. All results are
//! ratios to the same cluster while it was healthy.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use tokio::time::sleep;

use crate::cells::{Shape, close, connections, errors};
use crate::cluster::Cluster;
use crate::load::{Keys, Load, Op};
use crate::run::Run;
use crate::table::{Sample, Table, quantiles};

const CLIENTS: [u32; 2] = [16, 64];
const SYNC_DELAY: Duration = Duration::from_millis(50);
/// A slow leader is measured at once for this time, and again after [`SETTLED`].
const AT_ONCE: Duration = Duration::from_secs(1);
const SETTLED: Duration = Duration::from_secs(3);
const ELECTED_WITHIN: Duration = Duration::from_secs(60);

/// Measures one round.
pub(crate) async fn measure(run: &Run, round: u32, table: &mut Table) -> Result<()> {
    for clients in CLIENTS {
        for side in run.sides(round) {
            let (cluster, keys) = Shape::of(run).filled(run, side).await?;
            let mut puts = Puts {
                cluster,
                keys,
                clients,
            };
            let healthy = puts.measure(run.warm_up, run.time).await?;
            for (case, mut sample) in puts.with_slow_nodes(run).await? {
                // The last column counts errors.
                for ((_, value), (_, usual)) in
                    sample.iter_mut().rev().zip(healthy.iter().rev()).skip(1)
                {
                    *value /= usual;
                }
                table.add(&format!("{case}, {clients} clients"), side, sample);
            }
        }
    }
    Ok(())
}

struct Puts<'a> {
    cluster: Cluster<'a>,
    keys: Arc<Keys>,
    clients: u32,
}

impl Puts<'_> {
    async fn with_slow_nodes(&mut self, run: &Run) -> Result<Vec<(&'static str, Sample)>> {
        let mut cases = Vec::new();
        let leader = self.cluster.leader_within(ELECTED_WITHIN).await?;
        let follower = (leader + 1) % self.cluster.len();
        for (node, case, warm_up) in [
            (follower, "follower: a tenth of the time", run.warm_up),
            (leader, "leader: a tenth of the time, after 3 s", SETTLED),
        ] {
            let throttle = self.cluster.throttle(node)?;
            cases.push((case, self.measure(warm_up, run.time).await?));
            drop(throttle);
            // The node catches up, and the others see that it is fast again.
            sleep(SETTLED).await;
        }
        let leader = self.cluster.leader_within(ELECTED_WITHIN).await?;
        let slow = (leader + 1) % self.cluster.len();
        self.cluster
            .restart_with_slow_disk(slow, SYNC_DELAY)
            .await?;
        cases.push((
            "follower: sync +50 ms",
            self.measure(run.warm_up, run.time).await?,
        ));
        self.cluster.move_leader(slow).await?;
        let at_once = self.measure(Duration::ZERO, AT_ONCE).await?;
        cases.push(("leader: sync +50 ms, first second", at_once));
        let later = self.measure(SETTLED - AT_ONCE, run.time).await?;
        cases.push(("leader: sync +50 ms, after 3 s", later));
        Ok(cases)
    }

    async fn measure(&mut self, warm_up: Duration, time: Duration) -> Result<Sample> {
        let backends = self.cluster.connect(connections(self.clients)).await?;
        let mut load = Load::start(&backends, &self.keys, Op::Put, self.clients);
        sleep(warm_up).await;
        load.start_measuring();
        sleep(time).await;
        let results = load.finish().await;
        close(&backends).await;
        let rate = results.counts.ops as f64 / results.elapsed.as_secs_f64();
        let mut sample = vec![("throughput", rate)];
        let latencies = quantiles(&results.latencies)
            .into_iter()
            .map(|(_, value)| value);
        sample.extend(["p50", "p99"].into_iter().zip(latencies));
        sample.push(errors(&results.counts)?);
        Ok(sample)
    }
}
