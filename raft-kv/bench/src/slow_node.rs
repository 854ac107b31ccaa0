//! Measures puts while one node has a slow disk, or too little CPU time. All results are
//! ratios to the same cluster while it was healthy.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::load::{KeySpace, Load, Op};
use crate::load_matrix::{Shape, close, connections, errors};
use crate::processes;
use crate::run::Run;
use crate::table::{Sample, Table, quantiles};

const SYNC_DELAYS: [Duration; 2] = [Duration::from_millis(10), Duration::from_millis(50)];
/// A slow process runs for a tenth of each period.
const PERIODS: [Duration; 4] = [
    Duration::from_millis(100),
    Duration::from_millis(20),
    Duration::from_millis(10),
    Duration::from_millis(5),
];
/// A slow leader is measured at once for this time, and again after [`SETTLED`].
const FIRST_MEASUREMENT_TIME: Duration = Duration::from_secs(1);
const SETTLED: Duration = Duration::from_secs(5);
const LEADER_TIMEOUT: Duration = Duration::from_secs(60);

/// Measures one turn.
pub(crate) async fn measure(run: &Run, turn: u32, table: &mut Table) -> Result<()> {
    for &clients in &run.clients {
        for side in run.sides(turn) {
            let (cluster, keys) = Shape::of(run).start_filled(run, side).await?;
            let mut puts = SlowNodeBenchmark {
                cluster,
                keys,
                clients,
                healthy: Sample::new(),
                cases: Vec::new(),
            };

            puts.with_throttled_nodes(run).await?;
            let starved = puts.with_starved_leader(run).await?;
            // This restarts the node, which gives it its priority back.
            puts.with_slow_disks(run, starved).await?;

            for (case, sample) in puts.cases {
                table.add(&format!("{case}, {clients} clients"), side, sample);
            }
        }
    }
    Ok(())
}

struct SlowNodeBenchmark<'a> {
    cluster: Cluster<'a>,
    keys: Arc<KeySpace>,
    clients: u32,
    /// The sample of the healthy cluster, which the next cases are compared with.
    healthy: Sample,
    cases: Vec<(String, Sample)>,
}

impl SlowNodeBenchmark<'_> {
    async fn with_throttled_nodes(&mut self, run: &Run) -> Result<()> {
        self.healthy = self.measure(run.warm_up, run.time).await?;

        let follower = (self.leader().await? + 1) % self.cluster.len();
        let throttle = processes::throttle(self.cluster.pid(follower)?, PERIODS[0]);
        let case = "follower: a tenth of the time";
        self.compare(case, run.warm_up, run.time).await?;
        drop(throttle);
        // The node catches up, and the others see that it is fast again.
        sleep(SETTLED).await;

        // From the second period on, the slow leader is the successor of a slow one.
        for period in PERIODS {
            let leader = self.leader().await?;
            let throttle = processes::throttle(self.cluster.pid(leader)?, period);
            let case = format!("leader: {:?} in {period:?}, after 5 s", period / 10);
            self.compare(&case, SETTLED, run.time).await?;
            drop(throttle);
            sleep(SETTLED).await;
        }
        Ok(())
    }

    /// Measures puts while the leader is starved of CPU time. Returns the starved node.
    async fn with_starved_leader(&mut self, run: &Run) -> Result<usize> {
        // The other processes also cost a cluster whose leader is not starved.
        let _overload = processes::overload_machine()?;
        self.healthy = self.measure(run.warm_up, run.time).await?;

        let leader = self.leader().await?;
        processes::lower_priority(self.cluster.pid(leader)?)?;
        let case = "leader: starved by other processes, after 5 s";
        self.compare(case, SETTLED, run.time).await?;
        Ok(leader)
    }

    async fn with_slow_disks(&mut self, run: &Run, slow: usize) -> Result<()> {
        self.cluster.kill(slow)?;
        self.cluster.start_node(slow)?;
        sleep(SETTLED).await;
        self.healthy = self.measure(run.warm_up, run.time).await?;

        for delay in SYNC_DELAYS {
            let other = (slow + 1) % self.cluster.len();
            self.cluster.move_leader(other).await?;
            self.cluster.restart_with_slow_disk(slow, delay).await?;
            let case = format!("follower: sync +{delay:?}");
            self.compare(&case, run.warm_up, run.time).await?;

            self.cluster.move_leader(slow).await?;
            let case = format!("leader: sync +{delay:?}, first second");
            self.compare(&case, Duration::ZERO, FIRST_MEASUREMENT_TIME)
                .await?;
            let case = format!("leader: sync +{delay:?}, after 5 s");
            self.compare(&case, SETTLED - FIRST_MEASUREMENT_TIME, run.time)
                .await?;
        }
        Ok(())
    }

    async fn leader(&mut self) -> Result<usize> {
        self.cluster.wait_for_leader(LEADER_TIMEOUT).await
    }

    /// Measures a case, and records its ratios to the healthy cluster.
    async fn compare(&mut self, case: &str, warm_up: Duration, time: Duration) -> Result<()> {
        let mut sample = self.measure(warm_up, time).await?;

        // The last column counts errors.
        let columns = sample.iter_mut().zip(&self.healthy).rev().skip(1);
        for ((_, value), (_, usual)) in columns {
            *value /= usual;
        }
        self.cases.push((case.to_owned(), sample));
        Ok(())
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
