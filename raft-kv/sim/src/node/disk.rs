//! The log writer and the disk of a node. Like the writer thread of the log, they combine writes,
//! sync and report the result.

use std::time::Duration;

use raft_core::{FetchJob, Index, JobId, MemberId};
use raft_log::advanced;
use raft_log::writer::OwnedBatch;
use raft_log::{Batch, Log, Space, WriteError};
use raft_log_sim::SimDisk;
use raft_node_replica::DiskEvent;

use crate::app::App;
use crate::coverage::Mark;
use crate::faults::corruption::DataState;
use crate::node::process::Process;
use crate::random::random_duration;
use crate::trace::TraceEvent;
use crate::world::{Checked, Event, World};

/// The maximum number of writes that one sync covers.
const GROUP_COMMIT_WRITES_MAX: usize = 64;
/// How long the log must be idle before it records its end. The writer thread waits as long.
const IDLE_DELAY: Duration = Duration::from_millis(50);
/// The time between checks of a full disk.
const FULL_DISK_RETRY_INTERVAL: Duration = Duration::from_millis(500);

impl<A: App> Process<A> {
    /// Reports whether the disk has space, if that has changed.
    fn report_full(&mut self, full: bool) {
        if std::mem::replace(&mut self.reported_full, full) != full {
            self.inbox.disk.push(DiskEvent::Full(full));
        }
    }
}

impl<A: App> World<A> {
    /// Draws the duration of a disk operation.
    pub(crate) fn disk_time(&mut self, host: usize) -> Duration {
        self.disk_time_of(host, 1)
    }

    /// Draws the duration of several disk operations. Only the first waits for a disk that hangs.
    pub(crate) fn disk_time_of(&mut self, host: usize, operations: u32) -> Duration {
        let (least, most) = self.setup.tuning.write;
        let machine = &self.hosts[host];
        let wait = machine.stalled_until.saturating_sub(self.events.now());
        wait + random_duration(&mut self.rngs.disk, least, most)
            * machine.disk_slowdown
            * operations
    }

    /// Starts to write everything that waits, if the disk is idle.
    pub(crate) fn start_write(&mut self, host: usize) {
        let epoch = self.hosts[host].epoch;
        let Some(process) = &mut self.hosts[host].process else {
            return;
        };
        if process.writes_in_progress > 0 || process.jobs.is_empty() || process.is_disk_full {
            return;
        }

        process.writes_in_progress = process.jobs.len().min(GROUP_COMMIT_WRITES_MAX);
        process.write_began = self.events.now();
        let mut writes = process.jobs.iter().take(process.writes_in_progress);
        let syncs = 1 + u32::from(writes.any(|write| write.update_watermark));
        let delay = self.disk_time_of(host, syncs);
        self.events
            .schedule_in(delay, Event::WriteDone { host, epoch });
    }

    /// Completes a write: it is durable, the machine lost power, or the disk failed.
    pub(crate) fn complete_write(&mut self, host: usize, epoch: u64) -> Checked {
        let now = self.now();
        let stalled = self.hosts[host].stalled_until;
        // A disk that hangs completes its writes later.
        if self.process(host, epoch).is_some() && stalled > now {
            self.events
                .schedule(stalled, Event::WriteDone { host, epoch });
            return Ok(());
        }

        let Some(process) = self.process(host, epoch) else {
            return Ok(());
        };

        let member = process.replica.identity().member;
        let batches: Vec<OwnedBatch> = process.jobs.drain(..process.writes_in_progress).collect();
        process.writes_in_progress = 0;
        let Some(last) = batches.last().map(|unit| unit.job) else {
            return Ok(());
        };

        if batches.len() > 1 {
            self.hit_mark(Mark::GroupCommit);
        }

        match self.write(host, &batches) {
            Some(Ok(())) => self.writes_durable(host, member, last),
            Some(Err(WriteError::Full { .. })) => {
                self.wait_for_space(host, batches);
                Ok(())
            }
            Some(Err(error)) => self.write_failed(host, &error.to_string()),
            None => Ok(()),
        }
    }

    /// Writes and syncs the batches. Returns `None` if the process has ended.
    fn write(&mut self, host: usize, batches: &[OwnedBatch]) -> Option<Result<(), WriteError>> {
        let process = self.hosts[host].process.as_mut()?;
        Some(commit(&mut process.log, batches))
    }

    /// Reports and checks that the writes up to `job` are durable.
    fn writes_durable(&mut self, host: usize, member: MemberId, job: u64) -> Checked {
        let epoch = self.hosts[host].epoch;
        let Some(process) = &mut self.hosts[host].process else {
            return Ok(());
        };

        process.commits += 1;
        let commits = process.commits;
        let full = process.log.space() == Space::Full;
        process.is_disk_full = false;
        let rotations = process.reader.counters().rotations;
        let has_rotated = std::mem::replace(&mut process.rotations, rotations) != rotations;

        process.inbox.disk.push(DiskEvent::Durable {
            job: JobId(job),
            duration: self.events.now() - process.write_began,
        });
        process.report_full(full);

        if has_rotated {
            self.hit_mark(Mark::SegmentChanged);
        }

        self.checks.on_durable(host, member, job)?;
        self.check_last_write_of_sole_voter(host)?;
        if matches!(
            self.hosts[host].data_state,
            DataState::Intact | DataState::Claimed
        ) {
            self.update_claim_state(host);
        }
        self.end_rollback_if_recovered(host);
        self.record(Some(host), TraceEvent::Durable { job });

        // If nothing is written until then, the disk counts as idle.
        let rest = Event::DiskIdle {
            host,
            epoch,
            commits,
        };
        self.events.schedule_in(IDLE_DELAY, rest);

        self.schedule_round(host);
        self.start_write(host);
        Ok(())
    }

    /// Queues these writes again until the full disk has space.
    fn wait_for_space(&mut self, host: usize, batches: Vec<OwnedBatch>) {
        let epoch = self.hosts[host].epoch;
        let Some(process) = &mut self.hosts[host].process else {
            return;
        };

        // Put the writes back in their old order, before everything that has been queued since.
        for unit in batches.into_iter().rev() {
            process.jobs.push_front(unit);
        }
        process.is_disk_full = true;
        process.report_full(true);

        let commits = process.commits;
        let retry = Event::DiskIdle {
            host,
            epoch,
            commits,
        };
        self.events.schedule_in(FULL_DISK_RETRY_INTERVAL, retry);
        self.schedule_round(host);
    }

    /// A write has failed, because of a power loss or a disk error.
    pub(crate) fn write_failed(&mut self, host: usize, why: &str) -> Checked {
        if lost_power(why) {
            self.hit_mark(Mark::CrashInWrite);
            self.power_off(host);
            return Ok(());
        }
        self.disk_failed(host, why)
    }

    /// Compacts the log after a snapshot.
    pub(crate) fn compact_log(&mut self, host: usize, up_to: Index) -> Checked {
        let Some(process) = &mut self.hosts[host].process else {
            return Ok(());
        };

        let before = process.log.first_index();
        if let Err(error) = process.log.compact(up_to.0) {
            return self.write_failed(host, &error.to_string());
        }

        if process.log.first_index() > before {
            self.hit_mark(Mark::LogPurged);
        }
        Ok(())
    }

    pub(crate) fn fetch(&mut self, host: usize, epoch: u64, job: FetchJob) -> Checked {
        let Some(process) = self.process(host, epoch) else {
            return Ok(());
        };

        match raft_node_disk::fetch_entries(&process.reader, job) {
            Ok(event) => {
                process.inbox.disk.push(event);
                self.schedule_round(host);
                Ok(())
            }
            Err(why) => self.write_failed(host, &why),
        }
    }

    /// The disk was idle for a while. The log records its end, and a full disk is checked again.
    pub(crate) fn on_idle_disk(&mut self, host: usize, epoch: u64, commits: u64) -> Checked {
        let Some(process) = self.process(host, epoch) else {
            return Ok(());
        };

        // The disk was not idle after all: a write has started since this event was scheduled.
        if process.commits != commits || process.writes_in_progress > 0 {
            return Ok(());
        }

        // This also reports errors that occurred since the last write.
        if let Err(error) = process.log.update_watermark() {
            let why = error.to_string();
            return self.write_failed(host, &why);
        }

        if process.log.space() == Space::Full || process.is_disk_full {
            process.log.retry_space();
            if process.log.space() == Space::Ready {
                process.report_full(false);
            }

            // A vote is tried in any case: the reserve has space for it.
            process.is_disk_full = false;
            self.events.schedule_in(
                FULL_DISK_RETRY_INTERVAL,
                Event::DiskIdle {
                    host,
                    epoch,
                    commits,
                },
            );

            self.schedule_round(host);
            self.start_write(host);
        }

        Ok(())
    }
}

/// Writes all batches to the log in one commit.
pub(crate) fn commit(log: &mut Log<SimDisk>, batches: &[OwnedBatch]) -> Result<(), WriteError> {
    let mut batch = Batch::new();
    for unit in batches {
        unit.add_to(&mut batch);
    }

    // Otherwise, the entries of other writes in the group would use up the reserve.
    if batches
        .iter()
        .all(|unit| unit.use_reserve || unit.records.is_empty())
    {
        advanced::use_reserve(&mut batch);
    }
    log.commit(&batch)
}

/// Returns whether an operation failed because the machine lost power.
pub(crate) fn lost_power(why: &str) -> bool {
    why.contains("power loss") || why.contains("the machine is off")
}
