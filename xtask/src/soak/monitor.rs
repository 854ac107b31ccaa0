//! Samples the resources of the nodes, also during faults. Aborts the run if a node ends by itself,
//! raises a false alarm, or stays ready while requests to it fail.
//!
//! Each process has its own thread, so a paused one does not delay the samples of the others.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use xtask_testing::http::{Http, Response};

use super::alarms::{InjectedCorruption, Metrics, Releases};
use super::coverage::Cases;
use super::resource_growth::{Sample, Usage};
use super::{lock, wait_until};
use crate::abort;
use crate::local::Journal;

const INTERVAL: Duration = Duration::from_secs(2);

const ALARM_CHECKS: &str = "checks of alarms";
/// Counts the requests that nodes have served after they had reported readiness.
pub(super) const READY_CHECKS: &str = "checks of readiness";

/// How many requests in a row may fail at a ready node. A fault can begin just after a node has
/// reported readiness, but the node must notice it soon.
const READY_FAILURES_MAX: u32 = 3;

/// A JSON request that only the leader can carry out, and that changes nothing.
#[derive(Clone, Copy)]
pub(super) struct Probe {
    pub(super) path: &'static str,
    pub(super) body: &'static str,
}

/// A process that must keep running.
#[derive(Clone)]
pub(super) struct Target {
    pub(super) id: u8,
    pub(super) pid: u32,
    pub(super) port: u16,
    pub(super) data_dir: PathBuf,
    pub(super) journal: Journal,
}

pub(super) struct Monitor {
    shared: Arc<Shared>,
}

struct Shared {
    tls_dir: PathBuf,
    cases: Cases,
    begun: Instant,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    targets: BTreeMap<u8, Target>,
    corruption: BTreeMap<u8, InjectedCorruption>,
    releases: Releases,
    probe: Option<Probe>,
    /// Counts the changes of the fields above. Metrics from before a change cannot be judged after
    /// it.
    changes: u64,
    samples: Vec<Sample>,
}

impl Monitor {
    /// Starts a monitor. `tls_dir` has a certificate that may read metrics.
    pub(super) fn start(tls_dir: PathBuf, cases: Cases) -> Monitor {
        let shared = Arc::new(Shared {
            tls_dir,
            cases,
            begun: Instant::now(),
            state: Mutex::default(),
        });
        Monitor { shared }
    }

    pub(super) fn watch(&self, target: Target) {
        self.change(|state| {
            state.targets.insert(target.id, target.clone());
        });

        for check in [Shared::observe, Shared::check_readiness] {
            let shared = Arc::clone(&self.shared);
            let target = target.clone();
            thread::spawn(move || abort::on_error(check(&shared, &target)));
        }
    }

    /// Sends this request to each node that says that it is ready.
    pub(super) fn probe_ready_nodes(&self, probe: Probe) {
        self.change(|state| state.probe = Some(probe));
    }

    /// Allows a node to end. Its metrics are read first, because its counters end with it.
    pub(super) fn unwatch(&self, id: u8) -> Result<()> {
        let shared = &self.shared;
        let target = lock(&shared.state)
            .targets
            .get(&id)
            .cloned()
            .expect("each running node is watched");
        let metrics = wait_until(&format!("the last metrics of n{id}"), || {
            Metrics::fetch(target.port, &shared.tls_dir)
        })?;
        lock(&shared.state).check_alarms(id, &metrics)?;

        self.change(|state| {
            state.targets.remove(&id);
            state.corruption.remove(&id);
        });
        Ok(())
    }

    /// Allows alarms about corruption, for the running process of a node or else for its next one.
    pub(super) fn expect_corruption(&self, id: u8) {
        self.change(|state| {
            state.corruption.insert(id, InjectedCorruption::Unrepaired);
        });
    }

    /// Allows no more alarms than those in `metrics`.
    pub(super) fn end_corruption(&self, id: u8, metrics: Metrics) {
        self.change(|state| {
            state
                .corruption
                .insert(id, InjectedCorruption::Repaired(metrics));
        });
    }

    pub(super) fn expect_releases(&self, releases: Releases) {
        self.change(|state| state.releases = releases);
    }

    /// Fails unless, on average, the alarms of two nodes were checked in each interval.
    pub(super) fn require_checks(&self) -> Result<()> {
        let intervals = self.shared.begun.elapsed().as_secs() / INTERVAL.as_secs();
        self.shared.cases.require(ALARM_CHECKS, 2 * intervals)
    }

    /// Waits until the alarms of the nodes have been checked `count` more times.
    pub(super) fn wait_for_checks(&self, count: u64) -> Result<()> {
        let cases = &self.shared.cases;
        let goal = cases.count(ALARM_CHECKS) + count;
        wait_until(ALARM_CHECKS, || cases.require(ALARM_CHECKS, goal))
    }

    /// All samples so far, the oldest first.
    pub(super) fn samples(&self) -> Vec<Sample> {
        lock(&self.shared.state).samples.clone()
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = lock(&self.shared.state);
        state.changes += 1;
        change(&mut state);
    }
}

impl Drop for Monitor {
    fn drop(&mut self) {
        self.change(|state| state.targets.clear());
    }
}

impl Shared {
    /// Returns when the process is no longer watched.
    fn observe(&self, target: &Target) -> Result<()> {
        loop {
            thread::sleep(INTERVAL);

            // The lock keeps the run from ending the process during the sample.
            let mut state = lock(&self.state);
            if !state.watches(target) {
                return Ok(());
            }
            state.samples.push(self.sample(target)?);
            let changes = state.changes;
            drop(state);

            // A node that is starting does not respond yet. `require_checks` limits such gaps.
            let Ok(metrics) = Metrics::fetch(target.port, &self.tls_dir) else {
                self.cases.add("failed requests for metrics", 1);
                continue;
            };

            let state = lock(&self.state);
            if state.changes == changes {
                state.check_alarms(target.id, &metrics)?;
                self.cases.add(ALARM_CHECKS, 1);
            }
        }
    }

    /// Returns when the process is no longer watched.
    fn check_readiness(&self, target: &Target) -> Result<()> {
        let address = format!("127.0.0.1:{}", target.port);
        let mut failures = 0;
        while lock(&self.state).watches(target) {
            thread::sleep(INTERVAL);
            let Some(probe) = lock(&self.state).probe else {
                continue;
            };

            // A new client each time, because the certificates are renewed.
            let ready = Http::mutual_tls(&address, &self.tls_dir)
                .and_then(|node| node.get("/readyz")?.success().map(|_| node));
            let Ok(node) = ready else {
                failures = 0;
                continue;
            };

            let response = node.post(probe.path, probe.body);
            match response.and_then(Response::success) {
                Ok(_) => {
                    failures = 0;
                    self.cases.add(READY_CHECKS, 1);
                }
                Err(error) => {
                    failures += 1;
                    ensure!(
                        failures <= READY_FAILURES_MAX,
                        "n{} stays ready, but {failures} requests in a row have failed: {error:#}",
                        target.id
                    );
                }
            }
        }
        Ok(())
    }

    fn sample(&self, target: &Target) -> Result<Sample> {
        let usage = Usage::measure(target.pid, &target.data_dir).with_context(|| {
            let last = target.journal.last_line().unwrap_or_default();
            format!("n{} has ended by itself, after `{last}`", target.id)
        })?;
        Ok(Sample {
            at: self.begun.elapsed(),
            node: target.id,
            pid: target.pid,
            usage,
        })
    }
}

impl State {
    fn watches(&self, target: &Target) -> bool {
        self.targets
            .values()
            .any(|watched| watched.pid == target.pid)
    }

    fn check_alarms(&self, id: u8, metrics: &Metrics) -> Result<()> {
        let corruption = self
            .corruption
            .get(&id)
            .unwrap_or(&InjectedCorruption::None);
        metrics
            .check_alarms(corruption, self.releases)
            .with_context(|| format!("n{id} raises an alarm that no event explains"))
    }
}
