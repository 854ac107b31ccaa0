//! Graceful shutdown: a node responds to its requests, transfers leadership, and closes its log.

use std::time::Duration;

use raft_node_replica::ticks::ticks_to_duration;

use crate::app::App;
use crate::coverage::Mark;
use crate::invariants::Violation;
use crate::random::random_duration;
use crate::world::{Checked, Event, World};

/// How long a node may take to respond to its requests. If it leads, it may take an election
/// timeout.
const SHUTDOWN_GRACE_PERIOD: Duration = Duration::from_millis(300);
/// How much longer a shutdown may take if the snapshot of a new version is due.
const SNAPSHOT_GRACE: Duration = Duration::from_secs(3);

impl<A: App> World<A> {
    pub(crate) fn request_stop(&mut self, host: usize) {
        self.record_fault(format!("node {} is told to stop", host + 1));
        if let Some(process) = &mut self.hosts[host].process {
            process.inbox.stop = true;
            self.schedule_round(host);
        }
    }

    pub(crate) fn begin_shutdown(&mut self, host: usize) {
        let since_start = self.since_start(host);
        let Some(process) = &mut self.hosts[host].process else {
            return;
        };

        if process.stop_requested_at.is_none() {
            process.stop_requested_at = Some(since_start);
            process.awaited_snapshot_at_stop_request = process.replica.awaits_upgrade_snapshot();
        }
        process.led_at_stop_request = process.leads();
        process.replica.begin_shutdown(since_start);
    }

    /// After a round: closes the log once the node can stop.
    pub(crate) fn end_shutdown(&mut self, host: usize) -> Checked {
        let now = self.since_start(host);
        let Some(process) = &mut self.hosts[host].process else {
            return Ok(());
        };
        let Some(told_at) = process.stop_requested_at else {
            return Ok(());
        };

        if !process.replica.can_stop(now) {
            let timeout = ticks_to_duration(process.replica.election_timeout_ticks().into());
            let mut allowed = timeout.max(SHUTDOWN_GRACE_PERIOD);
            if process.awaited_snapshot_at_stop_request {
                allowed += SNAPSHOT_GRACE;
            }

            let taken = now.saturating_sub(told_at);
            if taken <= allowed {
                return Ok(());
            }

            return Err(Violation {
                invariant: "a node that is told to stop ends in time",
                what: format!("node {} still runs after {taken:?}", host + 1),
            });
        }

        process.is_closing = true;
        if process.led_at_stop_request && !process.leads() {
            self.marks.hit(Mark::StoppedAfterTransfer);
        }
        let open = process.replica.open_request_count() > 0;

        // Stopping the replica responds to all requests that are still open.
        process.replica.stop();
        while let Some(process) = &mut self.hosts[host].process
            && let Some(action) = process.replica.next_action()
        {
            self.carry_out_action(host, action)?;
        }
        self.with_app_and_replica(host, A::after_last_round)?;

        if let Some(process) = &self.hosts[host].process {
            process.request_counts.check(host, 0)?;
        }
        if open {
            self.hit_mark(Mark::StoppedWithOpen);
        }

        let epoch = self.hosts[host].epoch;
        let delay = self.disk_time(host);
        self.events
            .schedule_in(delay, Event::CloseLog { host, epoch });
        Ok(())
    }

    /// Closes the log once the writer has written everything that has space, and ends the process.
    pub(crate) fn close_log(&mut self, host: usize, epoch: u64) -> Checked {
        let Some(process) = self.process(host, epoch) else {
            return Ok(());
        };

        let is_busy = !process.jobs.is_empty() && !process.is_disk_full;
        if process.is_writing() || is_busy {
            let delay = self.disk_time(host);
            self.events
                .schedule_in(delay, Event::CloseLog { host, epoch });
            return Ok(());
        }

        let Some(process) = self.take_process(host) else {
            return Ok(());
        };

        let closed = process.log.close();
        self.process_ended(host, "stopped");
        if let Err(error) = closed {
            return self.write_failed(host, &error.to_string());
        }

        self.hosts[host].has_closed_log = true;
        self.hit_mark(Mark::Stopped);

        // When the faults have ended, all nodes have to continue.
        let delay = if self.faults_active {
            random_duration(&mut self.rngs.nodes, Duration::ZERO, Duration::from_secs(2))
        } else {
            Duration::ZERO
        };
        self.start_in(host, delay);
        Ok(())
    }
}
