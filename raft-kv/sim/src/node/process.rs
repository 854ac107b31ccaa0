//! The process of a node: the node loop without a runtime. It passes the simulated events to the
//! replica and carries out the actions, as `raft-node-runtime` does with the real ones.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use raft_core::{PersistJob, RoleName};
use raft_kv_api::Activity;
use raft_log::writer::OwnedBatch;
use raft_log::{Log, Reader};
use raft_log_sim::SimDisk;
use raft_node_replica::wire::PingMessage;
use raft_node_replica::{
    Action, Backend, DiskEvent, NotApplied, PeerEvent, PeerMessage, ReadRequest, Replica,
    WriteFailure,
};
use raft_node_runtime::{SharedHandshakePolicy, StatusInputs};

use crate::app::{App, AppReplica};
use crate::coverage::Mark;
use crate::event_queue::Time;
use crate::invariants::Violation;
use crate::network::Channel;
use crate::network::peers::PeerLink;
use crate::node::backend::{OpenFiles, SimBackend};
use crate::node::recording_machine::AppliedEntry;
use crate::node::requests::RequestCounts;
use crate::node::snapshots::Snapshots;
use crate::random::random_duration;
use crate::trace::TraceEvent;
use crate::world::{Checked, Event, World};

/// The events and requests that have arrived since the node loop's last round.
pub(crate) struct Inbox<A: App> {
    pub(crate) disk: Vec<DiskEvent<A::Backend>>,
    /// Whether the process is told to stop.
    pub(crate) stop: bool,
    pub(crate) peer_events: Vec<PeerEvent>,
    pub(crate) writes: Vec<(Bytes, A::Write)>,
    pub(crate) reads: Vec<ReadRequest<A::Read>>,
    pub(crate) statuses: Vec<A::Status>,
}

impl<A: App> Inbox<A> {
    fn has_requests(&self) -> bool {
        !(self.writes.is_empty() && self.reads.is_empty() && self.statuses.is_empty())
    }
}

/// A node's process.
pub(crate) struct Process<A: App> {
    pub(crate) replica: AppReplica<A>,
    pub(crate) log: Log<SimDisk>,
    pub(crate) reader: Reader<SimDisk>,
    pub(crate) snapshots: Snapshots<A::Backend>,
    pub(crate) handshake: SharedHandshakePolicy,
    pub(crate) inbox: Inbox<A>,
    pub(crate) peers: BTreeMap<Channel, PeerLink>,
    /// The time of the start, on the clock of the machine.
    started: Duration,
    round_scheduled: bool,
    pub(crate) request_counts: RequestCounts,
    /// When the process was told to stop, if it was. The time counts from the start of the process.
    pub(crate) stop_requested_at: Option<Duration>,
    /// Whether the node was the leader when it was told to stop.
    pub(crate) led_at_stop_request: bool,
    pub(crate) awaited_snapshot_at_stop_request: bool,
    /// Set while the log is being closed. There are no more rounds then.
    pub(crate) is_closing: bool,
    wakes_at: Option<Time>,
    /// The writes for the disk, in order. `writes_in_progress` counts those that have begun.
    pub(crate) jobs: VecDeque<OwnedBatch>,
    pub(crate) writes_in_progress: usize,
    pub(crate) write_began: Time,
    pub(crate) commits: u64,
    /// Whether the disk was full. Then writes wait for the next check.
    pub(crate) is_disk_full: bool,
    /// Whether the last report to the replica said that the disk is full.
    pub(crate) reported_full: bool,
    pub(crate) rotations: u64,
    pub(crate) was_leader: bool,
    /// The oldest revision that the node had after the last round. None if it may have lost some
    /// since.
    pub(crate) oldest_revision: Option<u64>,
}

impl<A: App> Process<A> {
    pub(crate) fn new(
        replica: AppReplica<A>,
        log: Log<SimDisk>,
        data: OpenFiles<A::Backend>,
        disk: SimDisk,
        reader: Reader<SimDisk>,
        handshake: SharedHandshakePolicy,
        started: Duration,
    ) -> Self {
        Self {
            replica,
            snapshots: Snapshots::new(&log, data, disk),
            log,
            reader,
            handshake,
            inbox: Inbox {
                disk: Vec::new(),
                stop: false,
                peer_events: Vec::new(),
                writes: Vec::new(),
                reads: Vec::new(),
                statuses: Vec::new(),
            },
            peers: BTreeMap::new(),
            started,
            round_scheduled: false,
            request_counts: RequestCounts::default(),
            stop_requested_at: None,
            led_at_stop_request: false,
            awaited_snapshot_at_stop_request: false,
            is_closing: false,
            wakes_at: None,
            jobs: VecDeque::new(),
            writes_in_progress: 0,
            write_began: Time::ZERO,
            commits: 0,
            is_disk_full: false,
            reported_full: false,
            rotations: 0,
            was_leader: false,
            oldest_revision: None,
        }
    }

    /// Returns whether a write is in progress.
    pub(crate) fn is_writing(&self) -> bool {
        self.writes_in_progress > 0
    }

    /// Returns the inputs of the node's status. The problems that the real node loop adds are only
    /// hints, so no check may need them.
    pub(crate) fn status_inputs(&self) -> StatusInputs<'_, A::Backend, A::Write, A::Read> {
        StatusInputs {
            replica: &self.replica,
            log_counters: self.reader.counters(),
            problems: Vec::new(),
            activity: Activity::default(),
            certificate_days: None,
            accepts_plaintext: true,
            user_quota_percent: 0,
        }
    }

    pub(crate) fn leads(&self) -> bool {
        self.replica.view().role == RoleName::Leader
    }
}

/// Takes the next action of a replica. Whenever the replica reads the clock, the clock moves by
/// `pace`.
pub(crate) fn next_action<S: Backend, W, R>(
    replica: &mut Replica<S, W, R>,
    clock: &Cell<Duration>,
    pace: Duration,
) -> Option<Action<S, W, R>> {
    let now = || clock.replace(clock.get() + pace);
    let action = replica.next_action();
    action.or_else(|| replica.next_deferred_action(now))
}

/// The CPU wait that a process measures if it is always busy, and waits for `late` before each 5 ms
/// of work.
fn measured_cpu_wait(late: Duration) -> raft_core::health::CpuWait {
    let slowdown_percent = late.as_millis() * 100 / 5;
    raft_core::health::CpuWait {
        time_percent: (100 * slowdown_percent / (100 + slowdown_percent)) as u8,
        slowdown_percent: slowdown_percent as u16,
    }
}

impl<A: App> World<A> {
    /// Schedules a round of the node loop, because there is something to do.
    pub(crate) fn schedule_round(&mut self, host: usize) {
        let now = self.now();
        let machine = &mut self.hosts[host];
        let epoch = machine.epoch;
        let Some(process) = &mut machine.process else {
            return;
        };
        if process.is_closing || std::mem::replace(&mut process.round_scheduled, true) {
            return;
        }

        // As in a real node, other events can arrive before the round begins.
        let most = Duration::from_micros(100);
        let late = machine.cpu_wait;
        let delay = random_duration(&mut self.rngs.node_loop, late / 2, late * 3 / 2 + most);
        process.replica.set_cpu_wait(measured_cpu_wait(late));
        self.events
            .schedule(now + delay, Event::Round { host, epoch });
    }

    pub(crate) fn on_wake(&mut self, host: usize, epoch: u64) {
        let now = self.now();
        if let Some(process) = self.process(host, epoch)
            && process.wakes_at.is_some_and(|at| at <= now)
        {
            process.wakes_at = None;
            self.schedule_round(host);
        }
    }

    /// The time since the process started, by its own clock.
    pub(crate) fn since_start(&self, host: usize) -> Duration {
        let machine = &self.hosts[host];
        let started = machine.process.as_ref().map(|process| process.started);
        let local = machine.clock.local_time(self.now());
        local.saturating_sub(started.unwrap_or(local))
    }

    /// One round of the node loop.
    pub(crate) fn round(&mut self, host: usize, epoch: u64) -> Checked {
        let since_start = self.since_start(host);
        let Some(process) = self.process(host, epoch) else {
            return Ok(());
        };
        if process.is_closing {
            return Ok(());
        }

        process.round_scheduled = false;

        // Read these two first, because the events below may change both.
        let takes_requests = process.replica.accepts_requests();
        let leads = process.leads();
        let disk = std::mem::take(&mut process.inbox.disk);
        let stop = std::mem::take(&mut process.inbox.stop);
        let peer_events = std::mem::take(&mut process.inbox.peer_events);

        // In the same order as in the loop of a real node.
        for event in disk {
            self.on_disk_event(host, event)?;
        }
        if stop {
            self.begin_shutdown(host);
        }
        for message in peer_events {
            self.on_peer_message(host, message);
        }

        let statuses = if takes_requests {
            self.on_requests(host, leads)?
        } else {
            self.propose_held_writes(host);
            Vec::new()
        };

        if let Some(process) = self.process(host, epoch) {
            process.replica.advance(since_start);
        }
        for waiter in statuses {
            self.send_status(host, waiter)?;
        }

        self.carry_out_actions(host)?;
        self.end_shutdown(host)
    }

    fn on_disk_event(&mut self, host: usize, event: DiskEvent<A::Backend>) -> Checked {
        let restored = self.note_disk_event(host, &event);
        let Some(process) = &mut self.hosts[host].process else {
            return Ok(());
        };

        if let Err(exit) = event.pass_to(&mut process.replica) {
            self.check_data_files(host, &exit)?;
            return self.disk_failed(host, &exit.to_string());
        }

        match restored {
            Some((last, hash)) => self.on_snapshot_installed(host, last, hash),
            None => Ok(()),
        }
    }

    fn on_peer_message(&mut self, host: usize, mut message: PeerEvent) {
        // The trace needs the state both before and after the message.
        let before = self.traced_state(host);
        let Some(process) = &mut self.hosts[host].process else {
            return;
        };

        let received = match &mut message {
            PeerEvent::Message {
                message: PeerMessage::Raft(envelope),
                ..
            } => {
                if process.replica.view().term > envelope.term {
                    self.marks.hit(Mark::OldTerm);
                }
                Some(TraceEvent::Received(envelope.clone()))
            }
            PeerEvent::Message {
                from,
                message: PeerMessage::Ping(PingMessage::Pong { .. }),
            } => {
                // I26 and I33 use these responses to check that a voter was really silent.
                let pong = (self.events.now(), host, *from);
                self.replacements.pongs.push(pong);
                None
            }
            PeerEvent::Message {
                from,
                message: PeerMessage::Hashes(report),
            } => {
                let to = process.replica.identity().member;
                self.divergence_checks.on_report(*from, to, report);
                None
            }
            _ => None,
        };

        message.pass_to(&mut process.replica);
        if let Some(received) = received {
            self.record(Some(host), received);
            self.trace.set_before(before);
        }
    }

    fn send_status(&mut self, host: usize, waiter: A::Status) -> Checked {
        // Take the process out, because `with_app` borrows the whole world.
        let Some(process) = self.hosts[host].process.take() else {
            return Ok(());
        };

        let inspection = process.status_inputs();
        let result = self.with_app(|app, sim| app.report_status(&inspection, waiter, sim));
        self.hosts[host].process = Some(process);
        result
    }

    /// Carries out all actions of a node, and checks its state afterwards.
    pub(crate) fn carry_out_actions(&mut self, host: usize) -> Checked {
        let begun = self.since_start(host);
        // While its disk is slow, a node also takes long to apply entries.
        let pace = Duration::from_millis((self.hosts[host].disk_slowdown - 1).into());
        let clock = Cell::new(begun);

        while let Some(process) = &mut self.hosts[host].process {
            let action = next_action(&mut process.replica, &clock, pace);
            let Some(action) = action else { break };
            self.carry_out_action(host, action)?;
        }

        self.check_state(host)?;
        self.check_applied(host)?;
        self.check_history_kept(host)?;
        self.check_database(host)?;
        self.check_no_divergence(host)?;
        self.check_availability(host)?;
        self.check_leader_applies(host)?;

        self.with_app_and_replica(host, A::after_round)?;
        self.schedule_next_round(host);
        self.downgrade_before_snapshot(host);
        Ok(())
    }

    /// Checks the entries that a node has applied since the last round.
    fn check_applied(&mut self, host: usize) -> Checked {
        let fresh = self.report_applied(host);
        let Some(last) = fresh.last() else {
            return Ok(());
        };

        let index = last.at.index;
        self.checks.on_applied(host, &fresh)?;
        self.record(Some(host), TraceEvent::Applied { index });
        Ok(())
    }

    /// Reports newly applied entries to the application, and returns them.
    pub(crate) fn report_applied(&mut self, host: usize) -> Vec<AppliedEntry> {
        let Some(process) = &mut self.hosts[host].process else {
            return Vec::new();
        };

        let fresh = process.replica.backend_mut().take_newly_applied();
        let now = self.events.now();
        for entry in &fresh {
            let command = entry.command.as_ref();
            self.app.on_entry_applied(now, entry.at, command);
        }
        fresh
    }

    /// Checks the state of a node.
    fn check_state(&mut self, host: usize) -> Checked {
        let Some(process) = &self.hosts[host].process else {
            return Ok(());
        };

        process
            .request_counts
            .check(host, process.replica.open_request_count())?;
        let Some(raft) = process.replica.raft() else {
            return Ok(());
        };

        // A wiped node may take part only if it was added as a new member.
        if self.hosts[host].wiped && !self.hosts[host].joins {
            return Err(Violation {
                invariant: "a wiped node does not rejoin by itself",
                what: format!(
                    "node {} has lost its disk, but takes part again as {}",
                    host + 1,
                    process.replica.identity().member
                ),
            });
        }

        let before = self.checks.commit(host);
        let commit = raft.commit();
        let applied = process.replica.view().applied;
        let checked = self.checks.on_step(host, raft, applied);

        // The trace also shows the step that has violated an invariant.
        if commit > before {
            self.record(Some(host), TraceEvent::Committed { index: commit });
        }
        checked
    }

    /// Schedules the next wake-up again, because the clock has changed.
    pub(crate) fn reschedule_wake(&mut self, host: usize) {
        if let Some(process) = &mut self.hosts[host].process {
            process.wakes_at = None;
            self.schedule_wake(host);
        }
    }

    /// Schedules the next round.
    fn schedule_next_round(&mut self, host: usize) {
        let Some(process) = &mut self.hosts[host].process else {
            return;
        };
        let has_work_left = process.replica.has_entries_to_apply();
        let takes_requests = process.replica.accepts_requests();
        let has_requests = process.inbox.has_requests();

        if has_work_left {
            self.marks.hit(Mark::WorkLeft);
        }
        if has_requests && !takes_requests {
            self.marks.hit(Mark::RequestsHeldBack);
        }

        if has_work_left || (has_requests && takes_requests) {
            self.schedule_round(host);
        }
        self.schedule_wake(host);
    }

    fn schedule_wake(&mut self, host: usize) {
        let now = self.now();
        let since_start = self.since_start(host);
        let machine = &mut self.hosts[host];
        let epoch = machine.epoch;
        let Some(process) = &mut machine.process else {
            return;
        };

        let wakes = process.started + process.replica.next_wakeup(since_start);
        let at = machine.clock.virtual_time(wakes).max(now);
        if process.wakes_at.is_none_or(|planned| at < planned) {
            process.wakes_at = Some(at);
            self.events.schedule(at, Event::Wake { host, epoch });
        }
    }

    pub(crate) fn carry_out_action(
        &mut self,
        host: usize,
        action: Action<A::Backend, A::Write, A::Read>,
    ) -> Checked {
        match action {
            Action::Send { to, message } => return self.send_message(host, to, message),
            Action::Persist(job) => return self.persist(host, job),
            Action::FetchLog(job) => {
                self.hit_mark(Mark::LogFetched);
                // Reading takes time, in which the log can change.
                let epoch = self.hosts[host].epoch;
                let delay = self.disk_time(host);
                self.events
                    .schedule_in(delay, Event::ReadDone { host, epoch, job });
            }
            Action::RunJob(job) => self.start_job(host, job),
            Action::CompactLog { up_to } => return self.compact_log(host, up_to),
            Action::RetireSegments => return self.retire_segments(host),
            Action::UpdatePeerAddresses(nodes) => self.update_peers(host, nodes),
            Action::Reconnect(node) => self.reconnect(host, node),
            Action::CheckProcess(node) => self.begin_process_check(host, node),
            Action::AnnounceMembers(members) => {
                return self.with_app_and_replica(host, |app, replica, sim| {
                    app.members_changed(replica, members.for_clients(), sim);
                });
            }
            Action::WriteApplied { waiter, at, output } => {
                self.count_response(host);
                return self.with_app_and_replica(host, |app, replica, sim| {
                    app.on_write_result(replica, waiter, Ok((at, output)), sim);
                });
            }
            Action::WriteFailed { waiter, reason } => {
                self.count_response(host);
                if reason == WriteFailure::NotApplied(NotApplied::Busy) {
                    self.hit_mark(Mark::Busy);
                }
                return self.with_app_and_replica(host, |app, replica, sim| {
                    app.on_write_result(replica, waiter, Err(reason), sim);
                });
            }
            Action::ReadReady(waiter) => {
                self.check_may_serve(host)?;
                self.count_response(host);
                return self.with_app_and_replica(host, |app, replica, sim| {
                    app.on_read_result(replica, waiter, Ok(()), sim);
                });
            }
            Action::ReadFailed { waiter, reason } => {
                self.count_response(host);
                return self.with_app_and_replica(host, |app, replica, sim| {
                    app.on_read_result(replica, waiter, Err(reason), sim);
                });
            }
            Action::MembershipChangeEnded { outcome, .. } => {
                self.on_membership_change_outcome(outcome);
            }
            Action::Notice(notice) => return self.on_notice(host, &notice),
            Action::Fatal(reason) => return self.on_fatal_error(host, reason),
        }

        Ok(())
    }

    /// Queues a write for the disk.
    fn persist(&mut self, host: usize, job: PersistJob) -> Checked {
        if let Some(raft) = self.hosts[host]
            .process
            .as_ref()
            .and_then(|process| process.replica.raft())
        {
            self.checks.on_persist_job(host, &job, raft)?;
        }

        if job.snapshot.is_some() {
            self.hit_mark(Mark::SnapshotMarked);
        }
        if job.truncate_from.is_some() {
            self.hit_mark(Mark::LogCut);
        }

        let what = TraceEvent::Ordered {
            job: job.id.0,
            hard_state: job.hard_state,
            snapshot: job.snapshot.as_ref().map(|snapshot| snapshot.last),
            cut: job.truncate_from,
            entries: job.entries.clone(),
        };

        if let Some(process) = &mut self.hosts[host].process {
            process.jobs.push_back(process.replica.log_batch(job));
        }

        self.record(Some(host), what);
        self.start_write(host);
        Ok(())
    }

    /// Lets the application act with a node's replica, then carries out its effects.
    pub(crate) fn with_app_and_replica(
        &mut self,
        host: usize,
        act: impl FnOnce(&mut A, &mut AppReplica<A>, &mut crate::app::SimContext<'_, A>),
    ) -> Checked {
        let Some(process) = &mut self.hosts[host].process else {
            return Ok(());
        };

        let mut effects = Vec::new();
        let mut sim = crate::app::SimContext {
            now: self.events.now(),
            rng: &mut self.rngs.clients,
            last_link: self.net.last_id(),
            effects: &mut effects,
        };

        act(&mut self.app, &mut process.replica, &mut sim);
        self.apply_effects(&mut effects)
    }
}
