//! Compacts only revisions that all watchers have seen. So no watch may end as compacted.

use std::time::Duration;

use anyhow::Result;

use super::clients::{Clients, Workload};
use super::native_client::Native;
use crate::soak::lock;

const PAUSE: Duration = Duration::from_secs(3);
/// How many revisions a compaction keeps: enough for several history files. With a time instead,
/// the size of the history would depend on the speed of the machine, and could look like growth.
const REVISIONS_KEPT: u64 = 2000;

pub(super) struct Compactor {
    admin: Native,
    /// The revision of the last attempt.
    last: u64,
}

impl Compactor {
    pub(super) fn new(admin: Native) -> Compactor {
        Compactor { admin, last: 1 }
    }
}

impl Workload for Compactor {
    fn step(&mut self, clients: &Clients) -> Result<Duration> {
        let slowest = lock(&clients.watched).values().copied().min();
        let revision = slowest.unwrap_or(0).saturating_sub(REVISIONS_KEPT);

        if revision > self.last {
            self.last = revision;
            let _history = lock(&clients.history);
            self.admin.ask(&format!("compact {revision}"))?;
            clients.cases.add("compactions", 1);
        }
        Ok(PAUSE)
    }
}
