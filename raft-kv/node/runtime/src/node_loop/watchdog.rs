//! The watchdog for the disk. It tells the core how long requests have waited for a call that does
//! not return, and the core decides whether a leader steps down.
//!
//! `docs/operations.md` lists all waits.

use raft_node_disk::{Call, Lane, StorageFiles};
use raft_node_protocol::DISK_HANGS;
use raft_node_replica::ticks::tick_times;
use tracing::{info, warn};

use super::NodeLoop;
use crate::service::Service;

/// How often a node checks that its files are still there, in ticks.
const NAME_CHECK_TICKS: u64 = 200;

/// The threads without a lane that do not count. The core watches the writes to the log itself, and
/// no request waits for a check. All others read for commands, clients or followers.
const UNAWAITED_THREADS: [&str; 4] = [
    "raft-log-write",
    "raft-log-prepare",
    "file-check",
    "name-check",
];

#[derive(Debug, Default)]
pub(super) struct Watchdog {
    /// The oldest call, if it has taken too long.
    hanging: Option<Call>,
    check_names_at: u64,
}

/// The work in the background that requests wait for at present.
#[derive(Clone, Copy, Debug)]
struct Awaited {
    take: bool,
    storage_write: bool,
}

impl Awaited {
    /// Whether requests wait for the thread with this name.
    fn includes<T: StorageFiles>(self, thread: &str) -> bool {
        match Lane::of_thread::<T>(thread) {
            Some(lane) => self.includes_lane(lane),
            None => !UNAWAITED_THREADS.contains(&thread),
        }
    }

    fn includes_lane(self, lane: Lane) -> bool {
        match lane {
            Lane::Take => self.take,
            Lane::StorageWrite => self.storage_write,
            Lane::Receive => false,
            Lane::Send | Lane::StorageRead => true,
        }
    }
}

impl Watchdog {
    /// The line for the status.
    pub(super) fn problem(&self) -> Option<String> {
        let call = self.hanging.as_ref()?;
        Some(format!(
            "{DISK_HANGS}: for {} s, {call}; check the disk",
            self.hanging_seconds()
        ))
    }

    /// 0 unless a call hangs.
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
    /// Looks at the calls in progress, after the clock has moved on by `elapsed` ticks.
    pub(super) fn watch_disk(&mut self, elapsed: u32) {
        let replica = &mut self.parts.replica;
        let storage = replica.storage();
        let machine = replica.machine();
        let awaited = Awaited {
            take: storage.holds_requests(Lane::Take, machine),
            storage_write: storage.holds_requests(Lane::StorageWrite, machine),
        };

        // A node that sleeps always wakes up slightly late, so a pause is longer than that.
        let awake = elapsed.min(2 * replica.sleep_ticks_max());
        let is_awaited = |thread: &str| awaited.includes::<S::Storage>(thread);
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
        let awaited = |take, storage_write| {
            let awaited = Awaited {
                take,
                storage_write,
            };
            [Lane::Take, Lane::StorageWrite].map(|lane| awaited.includes_lane(lane))
        };
        assert_eq!(awaited(true, false), [true, false]);
        assert_eq!(awaited(false, true), [false, true]);
    }
}
