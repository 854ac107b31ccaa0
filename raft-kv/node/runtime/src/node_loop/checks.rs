//! Schedules scrubs, which read all files to detect corruption. A scrub runs periodically, after
//! corruption was found, and on an operator's request.
//!
//! Only one scrub runs at a time, and it is rate-limited. So no number of requests can overload a
//! node.

use std::time::Duration;

use raft_node_disk::ExpectedFiles;
use raft_node_protocol::FileCheck;
use raft_node_replica::Backend;
use raft_node_replica::ticks::ticks_in;

use super::NodeLoop;
use super::inbox::CheckEvent;
use crate::service::Service;
use crate::threads::checks::CheckJob;

const REGULAR_MIB_PER_SECOND: u32 = 8;
const OPERATOR_MIB_PER_SECOND: u32 = 64;
/// The delay from the node's start to its first scrub. A start skips most files of the backend, and
/// a node may never run for a whole interval.
const FIRST_CHECK_TICKS: u64 = 60_000;
/// The minimum pause before a scrub that is triggered only by newly found corruption.
const DAMAGE_PAUSE_TICKS: u64 = 30_000;
/// The minimum pause before a scrub that an operator has requested.
const OPERATOR_PAUSE_TICKS: u64 = 100;
/// How long the node may take to create the file `members`, before its absence counts as
/// corruption.
const MEMBERS_TICKS: u64 = 500;

/// Decides when the next scrub starts. All times are in ticks since the node's start.
#[derive(Debug)]
pub(super) struct Checks {
    interval_ticks: u64,
    /// The sequence number of the most recently started scrub.
    number: u64,
    running: Option<Cause>,
    regular_at: u64,
    /// When the last scrub ended.
    ended_at: Option<u64>,
    /// The number of corrupt files that the node had found when the last scrub ended.
    found_before: u64,
    /// The progress of the last scrub that an operator has requested.
    for_operator: Option<FileCheck>,
    /// The tick from which the file `members` must exist.
    members_from: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    Regular,
    Operator,
}

impl Checks {
    pub(super) fn new(interval: Duration) -> Self {
        let interval_ticks = ticks_in(interval);
        Self {
            interval_ticks,
            number: 0,
            running: None,
            regular_at: interval_ticks.min(FIRST_CHECK_TICKS),
            ended_at: None,
            found_before: 0,
            for_operator: None,
            members_from: None,
        }
    }

    /// Records that the node has begun to write the file `members`.
    pub(super) fn note_members(&mut self, now: u64) {
        self.members_from.get_or_insert(now + MEMBERS_TICKS);
    }

    fn is_operator_waiting(&self) -> bool {
        self.for_operator
            .as_ref()
            .is_some_and(|check| !check.has_read_all)
    }

    /// Starts a scrub if one is due, and returns its trigger. `corrupt_count` is the number of
    /// corrupt files found since the node's start.
    fn begin(&mut self, found: u64, now: u64) -> Option<Cause> {
        let has_paused = |ticks| self.ended_at.is_none_or(|at| now >= at + ticks);
        // A disk that has corrupted one file has often corrupted more.
        let is_suspect = found > self.found_before && has_paused(DAMAGE_PAUSE_TICKS);

        let cause = match self.running {
            Some(Cause::Operator) => return None,
            // An operator's scrub preempts a periodic one, which is slow and may already have
            // passed most files.
            _ if self.is_operator_waiting() && has_paused(OPERATOR_PAUSE_TICKS) => Cause::Operator,
            None if now >= self.regular_at || is_suspect => Cause::Regular,
            _ => return None,
        };

        self.number += 1;
        self.running = Some(cause);
        Some(cause)
    }

    fn end(&mut self, found: u64, now: u64) {
        // After corruption, scrub again soon to verify the repaired files.
        let pause = if found > self.found_before {
            self.interval_ticks.min(DAMAGE_PAUSE_TICKS)
        } else {
            self.interval_ticks
        };

        self.regular_at = now.saturating_add(pause);
        self.running = None;
        self.ended_at = Some(now);
        self.found_before = found;
    }
}

impl<S: Service> NodeLoop<S> {
    pub(super) fn expected_files(&self) -> ExpectedFiles<S::Backend> {
        let replica = &self.parts.replica;
        let members_from = self.checks.members_from;
        ExpectedFiles {
            backend: replica.backend().file_list(),
            has_members: members_from.is_some_and(|from| replica.ticks() >= from),
        }
    }

    pub(super) fn poll_checks(&mut self) {
        // A scrub would miss the backend's files until the backend has listed them.
        let replica = &self.parts.replica;
        if replica.raft().is_some() && !replica.backend().report().knows_its_files {
            return;
        }

        let mib_per_second = match self.checks.begin(self.damage.found(), replica.ticks()) {
            Some(Cause::Regular) => REGULAR_MIB_PER_SECOND,
            Some(Cause::Operator) => OPERATOR_MIB_PER_SECOND,
            None => return,
        };
        self.parts.threads.checks.submit(CheckJob {
            number: self.checks.number,
            mib_per_second,
            expected: self.expected_files(),
        });
    }

    pub(super) fn on_check_event(&mut self, event: &CheckEvent) {
        let &CheckEvent::Progress {
            number,
            files,
            bytes,
            has_read_all,
        } = event
        else {
            self.checks.members_from = Some(0);
            return self.damage.on_members_intact();
        };
        if number != self.checks.number {
            return;
        }

        self.poll_damage();
        if let (Some(Cause::Operator), Some(check)) =
            (self.checks.running, &mut self.checks.for_operator)
        {
            check.files = files;
            check.bytes = bytes;
            check.has_read_all = has_read_all;
            self.damage.is_listing = !has_read_all;
        }

        if has_read_all {
            tracing::info!(files, bytes, "checked all files");
            let now = self.parts.replica.ticks();
            self.checks.end(self.damage.found(), now);
        }
    }

    /// Reports on the last scrub that an operator has requested. If `start` is true, first requests
    /// a new scrub, unless one is in progress.
    pub(super) fn check_for_operator(&mut self, start: bool) -> Option<FileCheck> {
        if start && !self.checks.is_operator_waiting() {
            self.checks.for_operator = Some(FileCheck::default());
            self.damage.begin_list();
        }

        let read = self.checks.for_operator.clone()?;
        Some(self.damage.add_list_to(read))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_secs(86_400);

    #[test]
    fn damage_causes_a_check_at_once_but_not_one_after_another() {
        let mut checks = Checks::new(DAY);
        assert_eq!(checks.begin(0, 500), None);
        assert_eq!(checks.begin(1, 500), Some(Cause::Regular));
        assert_eq!(checks.begin(2, 600), None);

        checks.end(2, 700);
        assert_eq!(checks.begin(3, 800), None);
        assert!(checks.begin(3, 700 + DAMAGE_PAUSE_TICKS).is_some());
    }

    #[test]
    fn a_check_of_an_operator_ends_a_regular_one_and_runs_alone() {
        let mut checks = Checks::new(DAY);
        let now = FIRST_CHECK_TICKS;
        assert_eq!(checks.begin(0, now), Some(Cause::Regular));

        checks.for_operator = Some(FileCheck::default());
        assert_eq!(checks.begin(0, now), Some(Cause::Operator));
        assert_eq!(checks.begin(1, now + 500), None);

        checks.end(0, now + 500);
        assert_eq!(checks.begin(0, now + 501), None);
        let later = now + 500 + OPERATOR_PAUSE_TICKS;
        assert_eq!(checks.begin(0, later), Some(Cause::Operator));
    }
}
