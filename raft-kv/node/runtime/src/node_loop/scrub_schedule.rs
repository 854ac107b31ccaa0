//! Schedules scrubs, which read all files to detect corruption. A scrub runs periodically, after
//! corruption was found, and on an operator's request.
//!
//! Only one scrub runs at a time, and it is rate-limited. So no number of requests can overload a
//! node.

use std::time::Duration;

use raft_node_disk::ExpectedFiles;
use raft_node_protocol::ScrubReport;
use raft_node_replica::Backend;
use raft_node_replica::ticks::ticks_in;

use super::NodeLoop;
use crate::inbox::ScrubEvent;
use crate::service::Service;
use crate::threads::scrub::ScrubJob;

const PERIODIC_SCRUB_MIB_PER_SECOND: u32 = 8;
const OPERATOR_SCRUB_MIB_PER_SECOND: u32 = 64;
/// The delay from the node's start to its first scrub. A start skips most files of the backend, and
/// a node may never run for a whole interval.
const FIRST_SCRUB_DELAY_TICKS: u64 = 60_000;
/// The minimum pause before a scrub that is triggered only by newly found corruption.
const PAUSE_AFTER_CORRUPTION_TICKS: u64 = 30_000;
/// The minimum pause before a scrub that an operator has requested.
const OPERATOR_SCRUB_PAUSE_TICKS: u64 = 100;
/// How long the node may take to create the file `members`, before its absence counts as
/// corruption.
const MEMBERS_FILE_WRITE_TICKS_MAX: u64 = 500;

/// Decides when the next scrub starts. All times are in ticks since the node's start.
#[derive(Debug)]
pub(super) struct ScrubSchedule {
    interval_ticks: u64,
    /// The sequence number of the most recently started scrub.
    scrub_number: u64,
    running_trigger: Option<ScrubTrigger>,
    next_periodic_at: u64,
    /// When the last scrub ended.
    last_ended_at: Option<u64>,
    /// The number of corrupt files that the node had found when the last scrub ended.
    corrupt_count_at_last_end: u64,
    /// The progress of the last scrub that an operator has requested.
    operator_report: Option<ScrubReport>,
    /// The tick from which the file `members` must exist.
    members_file_expected_from: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ScrubTrigger {
    Periodic,
    Operator,
}

impl ScrubSchedule {
    pub(super) fn new(interval: Duration) -> Self {
        let interval_ticks = ticks_in(interval);
        Self {
            interval_ticks,
            scrub_number: 0,
            running_trigger: None,
            next_periodic_at: interval_ticks.min(FIRST_SCRUB_DELAY_TICKS),
            last_ended_at: None,
            corrupt_count_at_last_end: 0,
            operator_report: None,
            members_file_expected_from: None,
        }
    }

    /// Records that the node has begun to write the file `members`.
    pub(super) fn on_members_file_write_started(&mut self, now: u64) {
        self.members_file_expected_from
            .get_or_insert(now + MEMBERS_FILE_WRITE_TICKS_MAX);
    }

    fn is_operator_scrub_pending(&self) -> bool {
        self.operator_report
            .as_ref()
            .is_some_and(|report| !report.has_read_all)
    }

    /// Starts a scrub if one is due, and returns its trigger. `corrupt_count` is the number of
    /// corrupt files found since the node's start.
    fn start_if_due(&mut self, corrupt_count: u64, now: u64) -> Option<ScrubTrigger> {
        let has_paused = |ticks| self.last_ended_at.is_none_or(|at| now >= at + ticks);
        // Scrub early after new corruption, because a disk that has corrupted one file has often
        // corrupted more.
        let is_disk_suspect = corrupt_count > self.corrupt_count_at_last_end
            && has_paused(PAUSE_AFTER_CORRUPTION_TICKS);

        let trigger = match self.running_trigger {
            Some(ScrubTrigger::Operator) => return None,
            // An operator's scrub preempts a periodic one, which is slow and may already have
            // passed most files.
            _ if self.is_operator_scrub_pending() && has_paused(OPERATOR_SCRUB_PAUSE_TICKS) => {
                ScrubTrigger::Operator
            }
            None if now >= self.next_periodic_at || is_disk_suspect => ScrubTrigger::Periodic,
            _ => return None,
        };

        self.scrub_number += 1;
        self.running_trigger = Some(trigger);
        Some(trigger)
    }

    fn finish(&mut self, corrupt_count: u64, now: u64) {
        // After corruption, scrub again soon to verify the repaired files.
        let pause = if corrupt_count > self.corrupt_count_at_last_end {
            self.interval_ticks.min(PAUSE_AFTER_CORRUPTION_TICKS)
        } else {
            self.interval_ticks
        };

        self.next_periodic_at = now.saturating_add(pause);
        self.running_trigger = None;
        self.last_ended_at = Some(now);
        self.corrupt_count_at_last_end = corrupt_count;
    }
}

impl<S: Service> NodeLoop<S> {
    pub(super) fn expected_files(&self) -> ExpectedFiles<S::Backend> {
        let replica = &self.node.replica;
        let members_from = self.scrub_schedule.members_file_expected_from;
        ExpectedFiles {
            backend: replica.backend().file_list(),
            has_members_file: members_from.is_some_and(|from| replica.ticks() >= from),
        }
    }

    pub(super) fn start_scrub_if_due(&mut self) {
        // Wait until the backend has listed its files, or the scrub would miss them.
        let replica = &self.node.replica;
        if replica.raft().is_some() && !replica.backend().report().is_file_list_complete {
            return;
        }

        let mib_per_second = match self
            .scrub_schedule
            .start_if_due(self.corrupt_files.found_count(), replica.ticks())
        {
            Some(ScrubTrigger::Periodic) => PERIODIC_SCRUB_MIB_PER_SECOND,
            Some(ScrubTrigger::Operator) => OPERATOR_SCRUB_MIB_PER_SECOND,
            None => return,
        };
        self.node.threads.scrubber.submit(ScrubJob {
            number: self.scrub_schedule.scrub_number,
            mib_per_second,
            expected_files: self.expected_files(),
        });
    }

    pub(super) fn on_scrub_event(&mut self, event: &ScrubEvent) {
        let &ScrubEvent::Progress {
            number,
            files,
            bytes,
            has_read_all,
        } = event
        else {
            self.scrub_schedule.members_file_expected_from = Some(0);
            return self.corrupt_files.on_members_file_intact();
        };
        if number != self.scrub_schedule.scrub_number {
            return;
        }

        self.poll_corruption();
        if let (Some(ScrubTrigger::Operator), Some(report)) = (
            self.scrub_schedule.running_trigger,
            &mut self.scrub_schedule.operator_report,
        ) {
            report.files = files;
            report.bytes = bytes;
            report.has_read_all = has_read_all;
            self.corrupt_files.is_operator_scrub_running = !has_read_all;
        }

        if has_read_all {
            tracing::info!(files, bytes, "checked all files");
            let now = self.node.replica.ticks();
            self.scrub_schedule
                .finish(self.corrupt_files.found_count(), now);
        }
    }

    /// Reports on the last scrub that an operator has requested. If `start` is true, first requests
    /// a new scrub, unless one is in progress.
    pub(super) fn scrub_for_operator(&mut self, start: bool) -> Option<ScrubReport> {
        if start && !self.scrub_schedule.is_operator_scrub_pending() {
            self.scrub_schedule.operator_report = Some(ScrubReport::default());
            self.corrupt_files.begin_scrub_report();
        }

        let progress = self.scrub_schedule.operator_report.clone()?;
        Some(self.corrupt_files.complete_scrub_report(progress))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_secs(86_400);

    #[test]
    fn corruption_triggers_a_scrub_immediately_but_not_back_to_back() {
        let mut schedule = ScrubSchedule::new(DAY);
        assert_eq!(schedule.start_if_due(0, 500), None);
        assert_eq!(schedule.start_if_due(1, 500), Some(ScrubTrigger::Periodic));
        assert_eq!(schedule.start_if_due(2, 600), None);

        schedule.finish(2, 700);
        assert_eq!(schedule.start_if_due(3, 800), None);
        assert!(
            schedule
                .start_if_due(3, 700 + PAUSE_AFTER_CORRUPTION_TICKS)
                .is_some()
        );
    }

    #[test]
    fn operator_scrub_preempts_a_periodic_scrub_and_runs_alone() {
        let mut schedule = ScrubSchedule::new(DAY);
        let now = FIRST_SCRUB_DELAY_TICKS;
        assert_eq!(schedule.start_if_due(0, now), Some(ScrubTrigger::Periodic));

        schedule.operator_report = Some(ScrubReport::default());
        assert_eq!(schedule.start_if_due(0, now), Some(ScrubTrigger::Operator));
        assert_eq!(schedule.start_if_due(1, now + 500), None);

        schedule.finish(0, now + 500);
        assert_eq!(schedule.start_if_due(0, now + 501), None);
        let later = now + 500 + OPERATOR_SCRUB_PAUSE_TICKS;
        assert_eq!(
            schedule.start_if_due(0, later),
            Some(ScrubTrigger::Operator)
        );
    }
}
