//! The disk watchdog. It tells `raft-core` how long a hanging file system call has blocked
//! requests, and `raft-core` decides whether a leader steps down.
//!
//! `docs/operations/troubleshooting.md` lists all waits.

use raft_node_disk::{Call, ThreadRole};
use raft_node_protocol::{Problem, ProblemKind};
use raft_node_replica::ticks::tick_times;
use raft_node_replica::{Backend, Lane};
use tracing::{info, warn};

use super::NodeLoop;
use crate::service::Service;

/// The interval at which a node checks that its files still exist.
const NAME_CHECK_TICKS: u64 = 200;

#[derive(Debug, Default)]
pub(super) struct Watchdog {
    /// The oldest file system call in progress, if it has exceeded the disk stall limit.
    hanging: Option<Call>,
    check_names_at: u64,
}

/// Whether client requests wait for the thread with this role. `writers` are the writing worker
/// lanes that currently block requests.
fn is_awaited(role: ThreadRole, writers: &[Lane]) -> bool {
    match role {
        ThreadRole::Reader | ThreadRole::Worker(Lane::Send | Lane::StateRead) => true,
        ThreadRole::Worker(writer) => writers.contains(&writer),
        // `raft-core` watches log writes itself, and no request waits for a scrub.
        ThreadRole::Log | ThreadRole::Check => false,
    }
}

impl Watchdog {
    /// Describes the hanging file system call as a problem for the status, if there is one.
    pub(super) fn problem(&self) -> Option<Problem> {
        let call = self.hanging.as_ref()?;
        Some(ProblemKind::DiskHangs.with_text(format!(
            "the disk hangs: for {} s, {call}; check the disk",
            self.hanging_seconds()
        )))
    }

    /// Returns how long the oldest file system call has been hanging, or 0 if none hangs.
    pub(super) fn hanging_seconds(&self) -> u64 {
        let ticks = self.hanging.as_ref().map_or(0, |call| call.ticks);
        tick_times(ticks.into()).as_secs()
    }

    fn set_hanging(&mut self, call: Option<Call>) {
        let before = std::mem::replace(&mut self.hanging, call);
        match (before, self.problem()) {
            (None, Some(problem)) => warn!("{problem}"),
            (Some(_), None) => info!("the disk answers again"),
            _ => {}
        }
    }
}

impl<S: Service> NodeLoop<S> {
    /// Checks for hanging file system calls, after the clock has advanced by `elapsed` ticks.
    pub(super) fn watch_disk(&mut self, elapsed: u32) {
        let replica = &mut self.parts.replica;
        let writers = replica.backend().report().awaited_lanes;

        // Time in which the process was paused does not count. The cap is twice the longest sleep,
        // because a timer always fires slightly late.
        let awake = elapsed.min(2 * replica.sleep_ticks_max());
        let is_awaited = |role| is_awaited(role, &writers);
        let waits = self.parts.files.advance(awake, is_awaited);

        replica.set_disk_wait(waits.held_ticks);
        let limit = replica.disk_stall_ticks();
        let hanging = waits.oldest.filter(|call| call.ticks >= limit);
        self.watchdog.set_hanging(hanging);

        if replica.ticks() >= self.watchdog.check_names_at {
            self.watchdog.check_names_at = replica.ticks() + NAME_CHECK_TICKS;
            let expected = self.expected_files();
            self.parts.threads.name_checks.start(expected);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_writer_in_the_background_counts_only_while_its_backlog_holds_up_requests() {
        let awaited = |writer| {
            [Lane::Take, Lane::StateWrite]
                .map(|lane| is_awaited(ThreadRole::Worker(lane), &[writer]))
        };
        assert_eq!(awaited(Lane::Take), [true, false]);
        assert_eq!(awaited(Lane::StateWrite), [false, true]);
    }
}
