//! Ticks, wake-up deadlines and graceful shutdown. A replica has no clock: the caller passes the
//! time since the node started.

use std::time::Duration;

use raft_core::health::CpuWait;
use raft_node_protocol::Exclusion;

use super::Replica;
use crate::Backend;
use crate::components::divergence_check::replay::should_await_final_apply;
use crate::components::shutdown::{SNAPSHOT_GRACE_PERIOD, Shutdown};
use crate::ticks::{ticks_in, ticks_to_duration};

impl<B: Backend, W, R> Replica<B, W, R> {
    /// Advances the clock to `now`, the time since the node started, and returns how many ticks
    /// have passed since the last call.
    ///
    /// Pass everything that has arrived first: after a pause, a node must hear its leader before it
    /// decides that there is none.
    pub fn advance(&mut self, now: Duration) -> u32 {
        let ticks = ticks_in(now);
        let elapsed = ticks.saturating_sub(self.local.now_ticks);
        let elapsed = u32::try_from(elapsed).unwrap_or(u32::MAX);

        if elapsed > 0 {
            self.local.now_ticks = ticks;
            self.tick(elapsed);
        }
        elapsed
    }

    fn tick(&mut self, elapsed_ticks: u32) {
        if self.local.is_stopped {
            return;
        }

        self.delays.report_to_core(&mut self.local);
        self.local.tick(elapsed_ticks);

        self.standing.tick(&self.local);
        self.membership_announcer.tick(elapsed_ticks);
        self.addresses
            .tick(elapsed_ticks, &self.local, &mut self.actions);
        self.upgrade.tick(elapsed_ticks);
        self.compact_after_upgrade();
        self.tick_membership(elapsed_ticks);
        self.bind_unstarted_members();

        let Self { local, actions, .. } = self;
        self.leader_silence.tick(&self.pings, local, actions);
        self.snapshot_announcements.tick(local, actions);
        self.fetch_requester.tick(elapsed_ticks);
        self.log_repair
            .tick(local, &mut self.snapshot_receiver, actions);
        self.corruption.tick(local, actions);
        // Skip the divergence check on a removed node. Its log may not show the removal, and no
        // member would acknowledge its hash reports.
        if self.standing.exclusion(local) != Some(Exclusion::Removed) {
            self.divergence_check.tick(&self.backend, local, actions);
        }

        self.machine_clock
            .tick(elapsed_ticks, &mut self.backend, local);
        self.reads.tick(elapsed_ticks, actions);
    }

    /// When to run the next round if nothing arrives before. Ask after all actions are carried out.
    pub fn next_wakeup(&mut self, now: Duration) -> Duration {
        let ticks = self.ticks_until_deadline().clamp(1, self.sleep_ticks_max());
        let tick_at = ticks_to_duration(self.local.now_ticks + u64::from(ticks));

        let others = [
            self.commit_broadcast.due_at(now, &mut self.local),
            self.shutdown.map(|shutdown| shutdown.deadline),
        ];
        others.into_iter().flatten().fold(tick_at, Duration::min)
    }

    /// The ticks until the earliest timer of the core or a component expires.
    fn ticks_until_deadline(&self) -> u32 {
        let local = &self.local;
        // A throttled download may send its next request at the next tick.
        let until_request = if self.fetch_requester.is_throttled() {
            1
        } else {
            u32::MAX
        };

        local
            .ticks_until_deadline()
            .min(self.reads.ticks_until_deadline())
            .min(self.leader_silence.ticks_until_deadline(&self.pings, local))
            .min(self.membership_announcer.ticks_until_announcement(local))
            .min(
                self.upgrade
                    .ticks_until_upgrade_check(self.format_versions(), local),
            )
            .min(until_request)
    }

    /// Sets how long this process has recently waited for a CPU.
    pub fn set_cpu_wait(&mut self, wait: CpuWait) {
        self.delays.set_cpu_wait(wait);
    }

    /// Begins the shutdown. From now on, new requests are rejected. `now` is as in
    /// [`Replica::advance`].
    pub fn begin_shutdown(&mut self, now: Duration) {
        if !self.is_shutting_down() {
            let mut shutdown = Shutdown::begin(now, &mut self.local);
            if self.awaits_upgrade_snapshot() {
                shutdown.deadline += SNAPSHOT_GRACE_PERIOD;
            }
            self.shutdown = Some(shutdown);
            self.compact_after_upgrade();
        }
    }

    /// Whether the snapshot after a version upgrade is still pending. A shutdown waits up to 3 s
    /// for it.
    #[must_use]
    pub fn awaits_upgrade_snapshot(&self) -> bool {
        self.upgrade.awaits_snapshot(&self.local)
    }

    /// Whether the shutdown has begun.
    #[must_use]
    pub fn is_shutting_down(&self) -> bool {
        self.shutdown.is_some()
    }

    /// Whether the node can stop now: every request has completed and another node leads, or the
    /// shutdown deadline has passed. Then call [`Replica::stop`], carry out the last actions, and
    /// close the log.
    #[must_use]
    pub fn can_stop(&self, now: Duration) -> bool {
        self.shutdown.is_some_and(|shutdown| {
            // Also wait for the snapshot after a version upgrade, because the next release may be
            // unable to read older data.
            let has_work = self.awaits_upgrade_snapshot()
                || self.open_request_count() > 0
                || should_await_final_apply(&self.local);
            shutdown.can_stop(now, has_work, &self.local)
        })
    }
}
