//! A thread that samples the resources of the nodes, also during faults. It aborts the run if a
//! node ends by itself, or raises a false alarm.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use super::alarms::{Damage, Metrics};
use super::growth::{Sample, Usage};
use super::lock;
use crate::abort;
use crate::local::Journal;

const INTERVAL: Duration = Duration::from_secs(2);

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
    /// The thread ends when this is dropped.
    _running: Sender<()>,
}

struct Shared {
    tls_dir: PathBuf,
    begun: Instant,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    targets: BTreeMap<u8, Target>,
    damage: BTreeMap<u8, Damage>,
    /// Counts the changes of the two maps. Metrics from before a change cannot be judged after it.
    changes: u64,
    samples: Vec<Sample>,
}

impl Monitor {
    /// `tls_dir` has a certificate that may read metrics.
    pub(super) fn start(tls_dir: PathBuf) -> Monitor {
        let shared = Arc::new(Shared {
            tls_dir,
            begun: Instant::now(),
            state: Mutex::default(),
        });
        let (running, ended) = mpsc::channel();
        let monitor = Monitor {
            shared: Arc::clone(&shared),
            _running: running,
        };

        thread::spawn(move || -> Result<()> {
            while ended.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let ids: Vec<u8> = lock(&shared.state).targets.keys().copied().collect();
                for id in ids {
                    abort::on_error(shared.observe(id))?;
                }
            }
            Ok(())
        });
        monitor
    }

    pub(super) fn watch(&self, target: Target) {
        self.change(|state| {
            state.targets.insert(target.id, target);
        });
    }

    /// Allows a node to end. Looks at it once more, because its counters end with it.
    pub(super) fn release(&self, id: u8) -> Result<()> {
        self.shared.observe(id)?;
        self.change(|state| {
            state.targets.remove(&id);
            state.damage.remove(&id);
        });
        Ok(())
    }

    /// Allows alarms about damage, for the running process of a node or else for its next one.
    pub(super) fn expect_damage(&self, id: u8) {
        self.change(|state| {
            state.damage.insert(id, Damage::Unrepaired);
        });
    }

    /// Allows no more alarms than those in `metrics`.
    pub(super) fn end_damage(&self, id: u8, metrics: Metrics) {
        self.change(|state| {
            state.damage.insert(id, Damage::Repaired(metrics));
        });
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
    fn observe(&self, id: u8) -> Result<()> {
        let mut state = lock(&self.state);
        let Some(target) = state.targets.get(&id).cloned() else {
            return Ok(());
        };

        let usage = Usage::measure(target.pid, &target.data_dir).with_context(|| {
            let last = target.journal.last_line().unwrap_or_default();
            format!("n{id} has ended by itself, after `{last}`")
        })?;
        state.samples.push(Sample {
            at: self.begun.elapsed(),
            node: id,
            pid: target.pid,
            usage,
        });
        let changes = state.changes;
        drop(state);

        // A node that is starting does not answer yet.
        let Ok(metrics) = Metrics::fetch(target.port, &self.tls_dir) else {
            return Ok(());
        };

        let state = lock(&self.state);
        if state.changes != changes {
            return Ok(());
        }
        let damage = state.damage.get(&id).unwrap_or(&Damage::None);
        metrics
            .check_alarms(damage)
            .with_context(|| format!("n{id} raises an alarm that no event explains"))
    }
}
