//! Compacts the history, some way behind the slowest watcher. So no watch may end as compacted.

use std::collections::VecDeque;
use std::time::Duration;

use anyhow::Result;

use super::clients::{Clients, Workload};
use super::native::Native;
use crate::year::lock;

const PAUSE: Duration = Duration::from_secs(4);
/// The history of this number of steps stays, so that there are always history files.
const STEPS_KEPT: usize = 10;

pub(super) struct Compactor {
    admin: Native,
    /// The revisions of the next compactions, in rising order.
    planned: VecDeque<u64>,
}

impl Compactor {
    pub(super) fn new(admin: Native) -> Compactor {
        Compactor {
            admin,
            planned: VecDeque::new(),
        }
    }
}

impl Workload for Compactor {
    fn step(&mut self, clients: &Clients) -> Result<Duration> {
        let slowest = lock(&clients.watched).values().copied().min();
        let last = self.planned.back().copied().unwrap_or(0);
        if let Some(revision) = slowest
            && revision > last
        {
            self.planned.push_back(revision);
        }

        if self.planned.len() > STEPS_KEPT {
            let revision = self.planned.pop_front().expect("it is not empty");
            let _history = lock(&clients.history);
            self.admin.ask(&format!("compact {revision}"))?;
            clients.cases.add("compactions", 1);
        }
        Ok(PAUSE)
    }
}
