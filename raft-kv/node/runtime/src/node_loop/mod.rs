//! The node's event loop. It receives events, passes them to the replica, and executes the
//! resulting actions. The replica makes the decisions, and the simulator drives the same replica
//! code.
//!
//! Each iteration, called a round, takes all queued events. So one log write, one `AppendEntries`
//! for each follower and one batch of reads cover all of them.
//!
//! The loop waits only for its inbox and its clock. Other threads write, read and send.

mod actions;
mod client_load;
mod cluster_retirement;
pub(crate) mod cluster_view_publisher;
mod corruption;
mod disk_watchdog;
mod health;
mod inbound_peers;
mod log_messages;
mod loop_metrics;
mod membership;
mod problems;
mod scrub_schedule;
mod shutdown;
mod status_report;
mod task_failures;
#[cfg(test)]
mod tests;
mod verdict_markers;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use raft_core::{ProposalId, RoleName};
use raft_log::Reader;
use raft_node_disk::WatchedFiles;
use raft_node_protocol::{Advisor, Availability, Exclusion, Header};
use raft_node_replica::ticks::{ticks_in, ticks_to_duration};
use raft_node_replica::{
    Action, Corruption, DiskEvent, Exit, Freshness, PeerEvent, PeerMessage, SessionBackend,
    WriteFailure,
};
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, yield_now};
use tokio::time::{Instant, sleep_until};

use crate::clients::node_loop_requests::{
    ChangeOutcome, LoopRequest, ReadWaiter, WriteWaiter, internal_read,
};
use crate::clients::response::response_header;
use crate::clients::{Clients, ConnectionCloser};
use crate::cluster_retirement::RetirementNotifiers;
use crate::inbox::{InboxReceivers, LocalEvent, QueuedPeerEvent};
use crate::lifecycle::StopStep;
use crate::monitoring::{Liveness, StateSize};
use crate::new_cluster_marker::NewClusterMarker;
use crate::peers::Peers;
use crate::port::Port;
use crate::port::handshake::{HandshakePolicy, is_duplicate_process_refusal};
use crate::service::{Context, NodePermission, ProtocolOf, ReplicaOf, Service};
use crate::threads::DiskThreads;
use crate::threads::cpu_wait::CpuMonitor;
use crate::threads::marker_file::MarkerFile;
use client_load::ClientLoad;
use cluster_view_publisher::ViewPublisher;
use corruption::CorruptFiles;
use disk_watchdog::DiskWatchdog;
use health::HealthTracker;
use inbound_peers::InboundPeers;
use log_messages::RejectedVotes;
use loop_metrics::LoopMetrics;
use problems::Problems;
use scrub_schedule::ScrubSchedule;
use shutdown::LOG_CLOSE_TIMEOUT;
use task_failures::TaskFailures;
use verdict_markers::VerdictMarkers;

/// Limit on the local events, and on the peer events, that one round of the loop processes.
const EVENTS_PER_ROUND_MAX: usize = 1024;
/// A round of the loop takes no further batch once it has this many client requests.
const REQUESTS_PER_ROUND_MAX: usize = 4096;
/// The time budget for client requests in one round, so that clients cannot starve other events.
const CLIENT_TIME_PER_ROUND: Duration = Duration::from_millis(5);

type ActionOf<S> = Action<<S as Service>::Backend, WriteWaiter<ProtocolOf<S>>, ReadWaiter<S>>;

/// The components that the node loop owns: the replica, the service, the network and the disk
/// threads.
pub(crate) struct NodeComponents<S: Service> {
    /// Publishes the node's state to its handles. This field is first so that it is dropped before
    /// the threads, which may block on the disk.
    pub(crate) publisher: ViewPublisher,
    pub(crate) replica: ReplicaOf<S>,
    pub(crate) service: S,
    pub(crate) inbox: InboxReceivers<S>,
    pub(crate) clients: Arc<Clients<S>>,
    pub(crate) peers: Peers,
    /// The task that writes the file `resolved-names`. It ends after `peers` was dropped.
    pub(crate) name_writer: JoinHandle<()>,
    pub(crate) handshake: Arc<HandshakePolicy>,
    pub(crate) files: WatchedFiles,
    pub(crate) log_reader: Reader<WatchedFiles>,
    pub(crate) threads: DiskThreads<S::Files>,
    pub(crate) data_dir: PathBuf,
    /// Whether the data directory holds a restored state. The file with that state is removed
    /// when the cluster is formed.
    pub(crate) has_restored_state: bool,
    /// The corrupt files that were found while opening the data directory.
    pub(crate) corruption_at_start: Vec<Corruption>,
    /// The marker file that records this node's removal from the cluster.
    pub(crate) removal_marker: Arc<MarkerFile>,
    pub(crate) cpu_monitor: CpuMonitor,
    pub(crate) port: Port,
    /// The tasks that retire the predecessors of this cluster. Dropping this field aborts them.
    pub(crate) retirement_notifiers: RetirementNotifiers,
    pub(crate) advisor: Advisor,
    pub(crate) liveness: Arc<Liveness>,
}

/// The events that one round of the node loop processes.
struct Round<S: Service> {
    local_events: Vec<LocalEvent<S::Backend>>,
    peer_events: Vec<QueuedPeerEvent>,
    /// The round's first client request. The others stay queued until there is time for them.
    first_request: Option<LoopRequest<S>>,
    accepts_requests: bool,
    /// The time at which the round must stop working on client requests.
    client_deadline: Instant,
}

/// The event loop that drives one node's replica and service.
pub(crate) struct NodeLoop<S: Service> {
    node: NodeComponents<S>,
    round: Round<S>,
    started: Instant,
    /// The time since the last Raft message from any member. It counts only while a member is
    /// connected.
    silent_ticks: u64,
    /// Whether the service has more to do than one round had time for.
    is_service_busy: bool,
    problems: Problems,
    rejected_votes: RejectedVotes,
    task_failures: TaskFailures,
    scrub_schedule: ScrubSchedule,
    corrupt_files: CorruptFiles,
    disk_watchdog: DiskWatchdog,
    verdict_markers: VerdictMarkers,
    new_cluster_marker: NewClusterMarker,
    health: HealthTracker,
    inbound_peers: InboundPeers,
    loop_metrics: LoopMetrics,
    client_load: ClientLoad,
    /// The size of the replicated state, sampled once a second.
    state_size: StateSize,
    /// The reply channels of the membership changes in progress, by proposal.
    membership_waiters: BTreeMap<ProposalId, oneshot::Sender<ChangeOutcome>>,
    /// The reply channels of the requests that wait for a defragmentation to finish.
    defragment_waiters: Vec<oneshot::Sender<bool>>,
    /// Whether the node was told to stop. Its shutdown may begin later.
    is_stopping: bool,
    /// The deadline for closing the log. Set when the shutdown begins.
    shutdown_deadline: Option<Instant>,
}

impl<S: Service> NodeLoop<S> {
    pub(crate) fn new(mut components: NodeComponents<S>, scrub_interval: Duration) -> Self {
        Self {
            problems: Problems::new(components.advisor),
            scrub_schedule: ScrubSchedule::new(scrub_interval),
            corrupt_files: CorruptFiles::found_at_startup(std::mem::take(
                &mut components.corruption_at_start,
            )),
            verdict_markers: VerdictMarkers::open(&components.data_dir, &mut components.replica),
            new_cluster_marker: NewClusterMarker::open(&components.data_dir),
            node: components,
            round: Round {
                local_events: Vec::new(),
                peer_events: Vec::new(),
                first_request: None,
                accepts_requests: false,
                client_deadline: Instant::now(),
            },
            started: Instant::now(),
            silent_ticks: 0,
            is_service_busy: false,
            rejected_votes: RejectedVotes::default(),
            task_failures: TaskFailures::default(),
            disk_watchdog: DiskWatchdog::default(),
            health: HealthTracker::default(),
            inbound_peers: InboundPeers::default(),
            loop_metrics: LoopMetrics::default(),
            client_load: ClientLoad::default(),
            state_size: StateSize::default(),
            membership_waiters: BTreeMap::new(),
            defragment_waiters: Vec::new(),
            is_stopping: false,
            shutdown_deadline: None,
        }
    }

    /// Runs the event loop until the node is told to stop or fails, and returns the exit reason.
    pub(crate) async fn run(mut self, connections: ConnectionCloser) -> Exit {
        // The replica has actions before the first event, such as connecting to peers and replaying
        // the log.
        let mut result = self.execute_all_actions();
        while result.is_ok() && !self.node.replica.can_stop(self.started.elapsed()) {
            self.wait_for_events().await;
            result = self.on_events().and_then(|()| self.execute_all_actions());
        }

        // Each request that a round has taken gets a response. Requests that are still queued fail
        // when their connections close.
        self.node.replica.stop();
        while let Some(action) = self.node.replica.next_action() {
            let _ = self.execute_action(action);
        }
        let (service, context) = self.service_with_context();
        service.stop(&context);

        // Accept no new connections. Open connections still send their last responses.
        self.node.port.stop_accepting();
        match result {
            // Close the connections concurrently with the shutdown, so that clients can try another
            // node at once.
            Ok(()) => tokio::join!(connections.close(), self.close_gracefully()).1,
            Err(exit) => {
                drop(connections);
                self.release_after_failure(&exit).await;
                exit
            }
        }
    }

    /// Waits for an event or a timer, and moves the queued events into the next round.
    async fn wait_for_events(&mut self) {
        let replica = &mut self.node.replica;
        let wake_at = self.started + replica.next_wakeup(self.started.elapsed());
        let takes_requests = replica.accepts_requests();
        let is_busy = replica.has_entries_to_apply() || self.is_service_busy;

        let Round {
            local_events,
            peer_events,
            first_request,
            ..
        } = &mut self.round;
        let inbox = &mut self.node.inbox;
        tokio::select! {
            // Poll in this order, because acknowledgements and heartbeats must not wait behind
            // client requests.
            biased;
            _ = inbox.local.recv_many(local_events, EVENTS_PER_ROUND_MAX) => {}
            _ = inbox.peers.recv_many(peer_events, EVENTS_PER_ROUND_MAX) => {}
            Some(first) = inbox.requests.recv(), if takes_requests => *first_request = Some(first),
            // No event has arrived: continue the work that the last round left unfinished.
            () = yield_now(), if is_busy => {}
            () = sleep_until(wake_at) => {}
        }

        // Add all queued events to this round, so that they share one disk write.
        while local_events.len() < EVENTS_PER_ROUND_MAX
            && let Ok(event) = inbox.local.try_recv()
        {
            local_events.push(event);
        }
        while peer_events.len() < EVENTS_PER_ROUND_MAX
            && let Ok(event) = inbox.peers.try_recv()
        {
            peer_events.push(event);
        }

        self.round.accepts_requests = takes_requests;
    }

    /// Passes the round's events to the replica, and then advances the replica's clock.
    fn on_events(&mut self) -> Result<(), Exit> {
        if let Some(reason) = self.node.files.failed_sync() {
            return Err(Exit::Sync(reason.clone()));
        }

        for event in std::mem::take(&mut self.round.local_events) {
            match event {
                LocalEvent::Disk(event) => self.on_disk_event(event)?,
                LocalEvent::CorruptFiles(files) => {
                    for corruption in files {
                        self.on_disk_event(DiskEvent::Corruption(corruption))?;
                    }
                }
                LocalEvent::Monitor(request) => self.on_monitor_request(request),
                LocalEvent::Scrub(event) => self.on_scrub_event(&event),
                LocalEvent::Retirement(notice) => self.on_retirement_notice(&notice)?,
                LocalEvent::Stop(StopStep::Drain) => self.is_stopping = true,
                LocalEvent::Stop(StopStep::ShutDown) => self.begin_shutdown(),
            }
        }

        for QueuedPeerEvent { event, _permit } in std::mem::take(&mut self.round.peer_events) {
            self.on_peer_message(event);
        }

        self.on_requests();

        // Advance the clock last, so that a queued heartbeat counts before an election timeout
        // does.
        let now = self.started.elapsed();
        self.node.liveness.record_loop_round(self.started + now);
        if ticks_in(now) > self.node.replica.ticks() {
            self.on_tick(now)?;
        }
        Ok(())
    }

    /// Advances the replica's clock to `now`, and runs the periodic monitoring and maintenance.
    fn on_tick(&mut self, now: Duration) -> Result<(), Exit> {
        self.report_connections_to_replica();
        self.node
            .replica
            .set_cpu_wait(self.node.cpu_monitor.cpu_wait());
        if self.node.replica.initial_membership().is_none() {
            self.node.replica.set_wall_clock(SystemTime::now());
        }
        let elapsed = self.node.replica.advance(now);

        self.check_for_successor()?;
        self.node
            .retirement_notifiers
            .skip_connected_members(&self.node.peers);

        self.watch_disk(elapsed);
        self.poll_corruption();
        self.start_scrub_if_due();

        self.update_problems(elapsed);
        self.sample_once_per_second();
        Ok(())
    }

    /// Tells the replica what has become of this node's attempts to connect to its peers.
    fn report_connections_to_replica(&mut self) {
        let NodeComponents { replica, peers, .. } = &mut self.node;
        if let Some(connections) = peers.changed_connections() {
            replica.set_connections(connections);
        }
        for node in peers.new_peers_without_cluster() {
            replica.on_node_without_cluster(node.member, node.boot, node.release);
        }
        if replica.is_bootstrapping() && peers.is_refused_by_cluster() {
            replica.on_refused_by_cluster();
        }
        if replica.leader().is_none()
            && peers
                .refusing_peers(is_duplicate_process_refusal)
                .next()
                .is_some()
        {
            replica.record_refusal_as_copy();
        }
    }

    /// Processes client requests within the round's time budget. The replica gets all writes as one
    /// batch, and all reads as another.
    fn on_requests(&mut self) {
        self.round.client_deadline = Instant::now() + CLIENT_TIME_PER_ROUND;
        let mut all_writes = Vec::new();
        let mut all_reads = Vec::new();
        let mut count = 0;

        while let Some(request) = self.next_request(count) {
            count += request.count();
            match request {
                LoopRequest::Batch {
                    mut writes,
                    mut reads,
                } => {
                    all_writes.append(&mut writes);
                    all_reads.append(&mut reads);
                }
                LoopRequest::ReadReplayed(read) => {
                    if self.node.replica.has_replayed_without_leader() {
                        read(Ok(self.node.replica.backend()));
                    } else {
                        all_reads.push(internal_read(Freshness::Stale, read));
                    }
                }
                LoopRequest::WriteInTerm { term, write } => {
                    // Check the term here. It cannot change before the proposal below.
                    let view = self.node.replica.view();
                    if view.role == RoleName::Leader && view.term == term {
                        all_writes.push(write);
                    } else {
                        let (_, waiter) = write;
                        let reason = WriteFailure::NotApplied(self.node.replica.not_leader_error());
                        waiter.complete(self.response_header(), Err(reason));
                    }
                }
                LoopRequest::Stream(request) => {
                    let (service, mut context) = self.service_with_context();
                    service.on_stream_request(request, &mut context);
                }
                LoopRequest::Status(request) => self.report_status(request),
                LoopRequest::Backup {
                    caller,
                    reply: reply_to,
                } => {
                    let replica = &self.node.replica;
                    // Authorize against the state that is backed up, because permissions may have
                    // changed since admission.
                    let allowed = S::authorize(replica.backend(), &caller, NodePermission::Backup);
                    let backup = || {
                        let head = replica.backup_head()?;
                        let state = replica.backend().backup(head.snapshot.last);
                        Some((head, state))
                    };
                    let _ = reply_to.send(allowed.map(|()| backup()));
                }
                LoopRequest::ChangeMembership {
                    change,
                    reply: reply_to,
                } => self.start_membership_change(&change, reply_to),
                LoopRequest::TransferLeadership {
                    to,
                    reply: reply_to,
                } => {
                    let _ = reply_to.send(self.node.replica.transfer_leadership(to));
                }
                LoopRequest::Scrub {
                    caller,
                    start,
                    reply: reply_to,
                } => {
                    let allowed =
                        S::authorize(self.node.replica.backend(), &caller, NodePermission::Admin);
                    let _ = reply_to.send(allowed.map(|()| self.scrub_for_operator(start)));
                }
                // The only purpose of `Wake` is to start a round.
                LoopRequest::Wake => {}
            }
        }

        let (service, context) = self.service_with_context();
        service.select_writes(&mut all_writes, &context);
        self.node.replica.write(all_writes);
        self.node.replica.read(all_reads);
    }

    /// Takes the next client request, unless the round has reached its limits. `count` is the
    /// number of requests taken so far.
    fn next_request(&mut self, count: usize) -> Option<LoopRequest<S>> {
        let round = &mut self.round;
        if let Some(first) = round.first_request.take() {
            return Some(first);
        }
        let takes_more = round.accepts_requests
            && count < REQUESTS_PER_ROUND_MAX
            && Instant::now() < round.client_deadline;
        if !takes_more {
            return None;
        }
        self.node.inbox.requests.try_recv().ok()
    }

    fn on_disk_event(&mut self, event: DiskEvent<S::Backend>) -> Result<(), Exit> {
        if let DiskEvent::Full(full) = event {
            self.problems.record_disk_full(full);
        }
        if !self.observe_corruption(&event) {
            return Ok(());
        }

        self.task_failures
            .observe_disk_event(&event, self.node.replica.ticks());
        event.pass_to(&mut self.node.replica)
    }

    fn on_peer_message(&mut self, message: PeerEvent) {
        match &message {
            PeerEvent::Message {
                message: PeerMessage::Raft(envelope),
                ..
            } if self
                .node
                .replica
                .accepts_messages_from(envelope.from.member.node) =>
            {
                self.silent_ticks = 0;
                self.health.observe_leader_commit(envelope);
                self.loop_metrics.on_message_received(envelope);
            }
            event => self.track_inbound_peer(event),
        }

        message.pass_to(&mut self.node.replica);
    }

    /// Executes all pending actions of the replica, and ends the round.
    fn execute_all_actions(&mut self) -> Result<(), Exit> {
        while let Some(action) = self.next_action() {
            self.execute_action(action)?;
        }
        self.end_round();
        Ok(())
    }

    /// Polls the service, and publishes the state of the node.
    fn end_round(&mut self) {
        if let Some(raft) = self.node.replica.raft() {
            let applied = self.node.replica.view().applied;
            let leader = raft.leader().map(|leader| (leader, raft.term()));
            let ticks = self.node.replica.ticks();
            self.health
                .record_round(leader, raft.commit(), applied, ticks);
            let me = self.node.replica.identity().member;
            self.node.port.security.set_members(me, raft.membership());
        }

        // Connections cannot access the replica, so publish the state that they need after each
        // round.
        self.node.publisher.publish(&self.node.replica);
        self.report_defragmentation();
        let availability = self.node.replica.availability();
        let is_removed = availability == Availability::Excluded(Exclusion::Removed);
        self.node
            .removal_marker
            .set_flag(is_removed, &self.node.files);
        self.verdict_markers
            .update(self.node.replica.verdict(), &self.node.files);

        let (service, mut context) = self.service_with_context();
        let outcome = service.poll(&mut context);
        self.is_service_busy = outcome.has_work;

        let NodeComponents {
            clients,
            replica,
            port,
            files,
            ..
        } = &mut self.node;
        self.new_cluster_marker
            .update(replica, outcome.access, files);
        clients.publish_state(replica, outcome, availability);
        if replica.has_caught_up() {
            clients.mark_caught_up();
        }
        if let Some(is_auth_enabled) = clients.is_auth_enabled() {
            port.security.set_auth_enabled(is_auth_enabled, files);
        }
    }

    fn next_action(&mut self) -> Option<ActionOf<S>> {
        let replica = &mut self.node.replica;
        let started = self.started;
        replica
            .next_action()
            .or_else(|| replica.next_deferred_action(|| started.elapsed()))
    }

    /// Borrows the service together with its context for this round.
    fn service_with_context(&mut self) -> (&mut S, Context<'_, S>) {
        let scheduler = &self.node.clients.scheduler;
        let is_new_tls_cluster = self.new_cluster_marker.applies_to(&self.node.replica);
        let mut context = Context::new(
            &mut self.node.replica,
            scheduler,
            self.round.client_deadline,
        );
        context.is_new_tls_cluster = is_new_tls_cluster;
        (&mut self.node.service, context)
    }

    /// Returns a response header for the node's current state.
    fn response_header(&self) -> Header {
        let replica = &self.node.replica;
        response_header::<S>(&replica.view(), replica.backend())
    }

    fn begin_shutdown(&mut self) {
        if self.node.replica.is_shutting_down() {
            return;
        }
        self.node.replica.begin_shutdown(self.started.elapsed());
        let election_timeout = self.node.replica.election_timeout_ticks();
        // Allow one election timeout for the leadership transfer, plus the time to close the log.
        let timeout = ticks_to_duration(election_timeout.into()) + LOG_CLOSE_TIMEOUT;
        self.shutdown_deadline = Some(Instant::now() + timeout);
    }
}
