//! The disk watchdog. It tells `raft-core` how long a hanging file system call has blocked
//! requests, and `raft-core` decides whether a leader steps down.
//!
//! | a stall in | makes the leader step down |
//! | --- | --- |
//! | writing the log, or preparing a segment | if it completes no write of entries |
//! | reading the log, evicted values, old revisions, or data for another node | always |
//! | recording that authentication is enabled | always |
//! | writing a snapshot, or removing data files | if commands wait for the snapshot |
//! | writing history files | if 32 MiB of changes wait, or it lacks old revisions |
//! | storing a received snapshot or the file `members`; scrubbing | never: no request waits |

use raft_node_disk::{PendingSyscall, ThreadRole};
use raft_node_protocol::{Problem, ProblemKind};
use raft_node_replica::ticks::ticks_to_duration;
use raft_node_replica::{Backend, Lane};
use tracing::{info, warn};

use super::NodeLoop;
use crate::service::Service;

/// The interval at which a node checks that its files still exist.
const MISSING_FILE_CHECK_TICKS: u64 = 200;

#[derive(Debug, Default)]
pub(super) struct DiskWatchdog {
    /// The oldest file system call in progress, if it has exceeded the disk stall limit.
    hanging_call: Option<PendingSyscall>,
    next_missing_file_check_at: u64,
}

/// Whether client requests wait for the thread with this role. `writers` are the writing worker
/// lanes that currently block requests.
fn blocks_requests(role: ThreadRole, writers: &[Lane]) -> bool {
    match role {
        ThreadRole::Reader | ThreadRole::Worker(Lane::BlockRead | Lane::StateRead) => true,
        ThreadRole::Worker(writer) => writers.contains(&writer),
        // `raft-core` watches log writes itself, and no request waits for a scrub.
        ThreadRole::Log | ThreadRole::Scrub => false,
    }
}

impl DiskWatchdog {
    /// Describes the hanging file system call as a problem for the status, if there is one.
    pub(super) fn problem(&self) -> Option<Problem> {
        let call = self.hanging_call.as_ref()?;
        Some(ProblemKind::DiskHangs.with_text(format!(
            "the disk hangs: for {} s, {call}; check the disk",
            self.hanging_seconds()
        )))
    }

    /// Returns how long the oldest file system call has been hanging, or 0 if none hangs.
    pub(super) fn hanging_seconds(&self) -> u64 {
        let ticks = self.hanging_call.as_ref().map_or(0, |call| call.age_ticks);
        ticks_to_duration(ticks.into()).as_secs()
    }

    fn set_hanging_call(&mut self, call: Option<PendingSyscall>) {
        let before = std::mem::replace(&mut self.hanging_call, call);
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
        let replica = &mut self.node.replica;
        let writers = replica.backend().report().awaited_lanes;

        // Time in which the process was paused does not count. The cap is twice the longest sleep,
        // because a timer always fires slightly late.
        let awake_ticks = elapsed.min(2 * replica.sleep_ticks_max());
        let is_awaited = |role| blocks_requests(role, &writers);
        let waits = self.node.files.advance_ticks(awake_ticks, is_awaited);

        replica.set_disk_wait(waits.blocking_ticks);
        let limit = replica.disk_stall_ticks();
        let hanging = waits.oldest.filter(|call| call.age_ticks >= limit);
        self.disk_watchdog.set_hanging_call(hanging);

        if replica.ticks() >= self.disk_watchdog.next_missing_file_check_at {
            self.disk_watchdog.next_missing_file_check_at =
                replica.ticks() + MISSING_FILE_CHECK_TICKS;
            let expected = self.expected_files();
            self.node.threads.missing_file_checker.start(expected);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn background_writer_counts_as_a_disk_wait_only_while_it_blocks_requests() {
        let awaited = |writer| {
            [Lane::SnapshotTake, Lane::StateWrite]
                .map(|lane| blocks_requests(ThreadRole::Worker(lane), &[writer]))
        };
        assert_eq!(awaited(Lane::SnapshotTake), [true, false]);
        assert_eq!(awaited(Lane::StateWrite), [false, true]);
    }
}
