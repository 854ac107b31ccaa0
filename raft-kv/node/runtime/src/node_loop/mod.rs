//! The node's event loop. It receives events, passes them to the replica, and executes the
//! resulting actions. The replica makes the decisions, and the simulator drives the same replica
//! code.
//!
//! Each iteration, called a round, takes all queued events. So one log write, one `AppendEntries`
//! for each follower and one batch of reads cover all of them.
//!
//! The loop waits only for its inbox and its clock. Other threads write, read and send.

mod actions;
mod checks;
mod close;
mod counts;
mod damage;
mod failures;
mod health;
mod inbound_peers;
pub(crate) mod inbox;
mod load;
mod log;
mod membership;
mod problems;
pub(crate) mod publisher;
mod report;
mod retirement;
#[cfg(test)]
mod tests;
mod watchdog;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use raft_core::{ProposalId, RoleName};
use raft_log::Reader;
use raft_node_disk::WatchedFiles;
use raft_node_protocol::{Advisor, Header, Readability};
use raft_node_replica::ticks::tick_times;
use raft_node_replica::{
    Action, DiskEvent, Exit, FoundDamage, PeerEvent, PeerMessage, WithSessions, WriteFailure,
};
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, yield_now};
use tokio::time::{Instant, sleep_until};

use crate::clients::requests::{ChangeOutcome, ClientRead, ClientWrite, LoopRequest};
use crate::clients::response::header;
use crate::clients::{Clients, Closer};
use crate::lifecycle::StopStep;
use crate::monitoring::{Liveness, StateSize};
use crate::peers::Peers;
use crate::port::Port;
use crate::port::handshake::HandshakePolicy;
use crate::retirement::Notices;
use crate::service::{Context, ProtocolOf, ReplicaOf, Right, Service};
use crate::threads::DiskThreads;
use crate::threads::marker_file::MarkerFile;
use crate::threads::processor_wait::ProcessorMonitor;
use checks::Checks;
use close::CLOSE_MAX;
use counts::Counts;
use damage::DamagedFiles;
use failures::Failures;
use health::Health;
use inbound_peers::InboundPeers;
use inbox::{InboxReceivers, LocalEvent, QueuedPeerEvent};
use load::Load;
use log::RejectedVotes;
use problems::Problems;
use publisher::Publisher;
use watchdog::Watchdog;

/// Limit on the local events, and on the peer events, that one round of the loop processes.
const ROUND_MAX: usize = 1024;
/// A round of the loop takes no further batch once it has this many client requests.
const REQUESTS_MAX: usize = 4096;
/// The time budget for client requests in one round, so that clients cannot starve other events.
const CLIENTS_TIME: Duration = Duration::from_millis(5);

type ActionOf<S> = Action<<S as Service>::Backend, ClientWrite<ProtocolOf<S>>, ClientRead<S>>;

/// The components that the node loop owns: the replica, the service, the network and the disk
/// threads.
pub(crate) struct Parts<S: Service> {
    /// Publishes the node's state to its handles. This field is first so that it is dropped before
    /// the threads, which may block on the disk.
    pub(crate) publisher: Publisher,
    pub(crate) replica: ReplicaOf<S>,
    pub(crate) service: S,
    pub(crate) arrivals: InboxReceivers<S>,
    pub(crate) clients: Arc<Clients<S>>,
    pub(crate) peers: Peers,
    /// The task that writes the file `addresses`. It ends after `peers` was dropped.
    pub(crate) address_writer: JoinHandle<()>,
    pub(crate) handshake: Arc<HandshakePolicy>,
    pub(crate) files: WatchedFiles,
    pub(crate) reader: Reader<WatchedFiles>,
    pub(crate) threads: DiskThreads<S::Files>,
    pub(crate) data_dir: PathBuf,
    /// Whether the data directory holds a restored state. The file with that state is removed
    /// when the cluster is formed.
    pub(crate) has_restored_state: bool,
    /// The corrupt files that were found while opening the data directory.
    pub(crate) damage_at_start: Vec<FoundDamage>,
    /// The marker file that records this node's removal from the cluster.
    pub(crate) removed: Arc<MarkerFile>,
    pub(crate) processor: ProcessorMonitor,
    pub(crate) port: Port,
    /// The tasks that retire the predecessors of this cluster. Dropping this field aborts them.
    pub(crate) notices: Notices,
    pub(crate) advisor: Advisor,
    pub(crate) liveness: Arc<Liveness>,
}

/// The events that one round of the node loop processes.
struct Round<S: Service> {
    local: Vec<LocalEvent<S::Backend>>,
    peers: Vec<QueuedPeerEvent>,
    /// The round's first client request. The others stay queued until there is time for them.
    request: Option<LoopRequest<S>>,
    takes_requests: bool,
    /// The time at which the round must stop working on client requests.
    ends: Instant,
}

/// The event loop that drives one node's replica and service.
pub(crate) struct NodeLoop<S: Service> {
    parts: Parts<S>,
    round: Round<S>,
    started: Instant,
    /// The time since the last Raft message from any member. It counts only while a member is
    /// connected.
    silent_ticks: u64,
    /// Whether the service has more to do than one round had time for.
    service_is_busy: bool,
    problems: Problems,
    rejected_votes: RejectedVotes,
    failures: Failures,
    checks: Checks,
    damage: DamagedFiles,
    watchdog: Watchdog,
    health: Health,
    inbound_peers: InboundPeers,
    counts: Counts,
    load: Load,
    /// The size of the replicated state, sampled once a second.
    state_size: StateSize,
    /// The reply channels of the membership changes in progress, by proposal.
    changes: BTreeMap<ProposalId, oneshot::Sender<ChangeOutcome>>,
    /// The reply channels of the requests that wait for a defragmentation to finish.
    defragmenting: Vec<oneshot::Sender<bool>>,
    /// Whether the node was told to stop. Its shutdown may begin later.
    is_stopping: bool,
    /// The deadline for closing the log. Set when the shutdown begins.
    ends_by: Option<Instant>,
}

impl<S: Service> NodeLoop<S> {
    pub(crate) fn new(mut parts: Parts<S>, check_interval: Duration) -> Self {
        Self {
            problems: Problems::new(parts.advisor),
            checks: Checks::new(check_interval),
            damage: DamagedFiles::after_start(std::mem::take(&mut parts.damage_at_start)),
            parts,
            round: Round {
                local: Vec::new(),
                peers: Vec::new(),
                request: None,
                takes_requests: false,
                ends: Instant::now(),
            },
            started: Instant::now(),
            silent_ticks: 0,
            service_is_busy: false,
            rejected_votes: RejectedVotes::default(),
            failures: Failures::default(),
            watchdog: Watchdog::default(),
            health: Health::default(),
            inbound_peers: InboundPeers::default(),
            counts: Counts::default(),
            load: Load::default(),
            state_size: StateSize::default(),
            changes: BTreeMap::new(),
            defragmenting: Vec::new(),
            is_stopping: false,
            ends_by: None,
        }
    }

    /// Runs the event loop until the node is told to stop or fails, and returns the exit reason.
    pub(crate) async fn run(mut self, connections: Closer) -> Exit {
        // The replica has actions before the first event, such as connecting to peers and replaying
        // the log.
        let mut result = self.carry_out_all();
        while result.is_ok() && !self.parts.replica.can_stop(self.started.elapsed()) {
            self.wait().await;
            result = self.on_events().and_then(|()| self.carry_out_all());
        }

        // Each request that a round has taken gets a response. Requests that are still queued fail
        // when their connections close.
        self.parts.replica.stop();
        while let Some(action) = self.parts.replica.next_action() {
            let _ = self.carry_out(action);
        }
        let (service, context) = self.service();
        service.stop(&context);

        // Accept no new connections. Open connections still send their last responses.
        self.parts.port.stop_accepting();
        match result {
            // Clients must not wait for the rest of the shutdown before they try another node.
            Ok(()) => tokio::join!(connections.close(), self.close()).1,
            Err(failed) => {
                drop(connections);
                self.release_after_failure(&failed).await;
                failed
            }
        }
    }

    /// Waits for an event or a timer, and moves the queued events into the next round.
    async fn wait(&mut self) {
        let replica = &mut self.parts.replica;
        let wake = self.started + replica.wakes_at(self.started.elapsed());
        let takes_requests = replica.takes_requests();
        let is_busy = replica.has_work_left() || self.service_is_busy;

        let Round {
            local,
            peers,
            request,
            ..
        } = &mut self.round;
        let arrivals = &mut self.parts.arrivals;
        tokio::select! {
            // Poll in this order, because acknowledgements and heartbeats must not wait behind
            // client requests.
            biased;
            _ = arrivals.local.recv_many(local, ROUND_MAX) => {}
            _ = arrivals.peers.recv_many(peers, ROUND_MAX) => {}
            Some(first) = arrivals.requests.recv(), if takes_requests => *request = Some(first),
            // No event has arrived: continue the work that the last round left unfinished.
            () = yield_now(), if is_busy => {}
            () = sleep_until(wake) => {}
        }

        // Add all queued events to this round, so that they share one disk write.
        while local.len() < ROUND_MAX
            && let Ok(event) = arrivals.local.try_recv()
        {
            local.push(event);
        }
        while peers.len() < ROUND_MAX
            && let Ok(event) = arrivals.peers.try_recv()
        {
            peers.push(event);
        }

        self.round.takes_requests = takes_requests;
    }

    /// Passes the round's events to the replica, and then advances the replica's clock.
    fn on_events(&mut self) -> Result<(), Exit> {
        if let Some(why) = self.parts.files.failed_sync() {
            return Err(Exit::Sync(why.clone()));
        }

        for event in std::mem::take(&mut self.round.local) {
            match event {
                LocalEvent::Disk(event) => self.on_disk_event(event)?,
                LocalEvent::Monitor(ask) => self.on_ask(ask),
                LocalEvent::Check(event) => self.on_check_event(&event),
                LocalEvent::Retirement(notice) => self.on_retirement_notice(&notice)?,
                LocalEvent::Stop(StopStep::Drain) => self.is_stopping = true,
                LocalEvent::Stop(StopStep::ShutDown) => self.begin_shutdown(),
            }
        }

        for QueuedPeerEvent { event, _permit } in std::mem::take(&mut self.round.peers) {
            self.on_peer_message(event);
        }

        self.on_requests();

        // Advance the clock last, so that a queued heartbeat counts before an election timeout
        // does.
        let now = self.started.elapsed();
        self.parts.liveness.record_round(self.started + now);
        let elapsed = self.parts.replica.advance(now);
        if elapsed > 0 {
            self.check_for_successor()?;
            self.parts.notices.skip_connected(&self.parts.peers);
            self.on_tick(elapsed);
        }
        Ok(())
    }

    /// Processes client requests within the round's time budget. The replica gets all writes as one
    /// batch, and all reads as another.
    fn on_requests(&mut self) {
        self.round.ends = Instant::now() + CLIENTS_TIME;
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
                LoopRequest::WriteInTerm { term, write } => {
                    // Nothing changes the term between here and the proposal below.
                    let view = self.parts.replica.view();
                    if view.role == RoleName::Leader && view.term == term {
                        all_writes.push(write);
                    } else {
                        let (_, waiter) = write;
                        let why = WriteFailure::NotApplied(self.parts.replica.not_leader());
                        waiter.done(self.header(), Err(why));
                    }
                }
                LoopRequest::Stream(request) => {
                    let (service, mut context) = self.service();
                    service.change_stream(request, &mut context);
                }
                LoopRequest::Status(request) => self.report_status(request),
                LoopRequest::Backup { caller, answer } => {
                    let replica = &self.parts.replica;
                    // Authorize against the state that is backed up, because permissions may have
                    // changed since admission.
                    let allowed = S::authorize(replica.backend(), &caller, Right::Backup);
                    let backup = || {
                        let head = replica.backup_head()?;
                        let state = replica.backend().backup(head.snapshot.last);
                        Some((head, state))
                    };
                    let _ = answer.send(allowed.map(|()| backup()));
                }
                LoopRequest::Change { change, answer } => self.change(&change, answer),
                LoopRequest::Transfer { to, answer } => {
                    let _ = answer.send(self.parts.replica.transfer_leadership(to));
                }
                LoopRequest::CheckFiles {
                    caller,
                    start,
                    answer,
                } => {
                    let allowed = S::authorize(self.parts.replica.backend(), &caller, Right::Admin);
                    let _ = answer.send(allowed.map(|()| self.check_for_operator(start)));
                }
                // The only purpose of `Wake` is to start a round.
                LoopRequest::Wake => {}
            }
        }

        let (service, context) = self.service();
        service.select_writes(&mut all_writes, &context);
        self.parts.replica.write(all_writes);
        self.parts.replica.read(all_reads);
    }

    /// Takes the next client request, unless the round has reached its limits. `count` is the
    /// number of requests taken so far.
    fn next_request(&mut self, count: usize) -> Option<LoopRequest<S>> {
        let round = &mut self.round;
        if let Some(first) = round.request.take() {
            return Some(first);
        }
        let takes_more =
            round.takes_requests && count < REQUESTS_MAX && Instant::now() < round.ends;
        if !takes_more {
            return None;
        }
        self.parts.arrivals.requests.try_recv().ok()
    }

    fn on_disk_event(&mut self, event: DiskEvent<S::Backend>) -> Result<(), Exit> {
        if let DiskEvent::Full(full) = event {
            self.problems.full(full);
        }
        if !self.observe_damage(&event) {
            return Ok(());
        }

        self.failures.observe(&event, self.parts.replica.ticks());
        event.pass_to(&mut self.parts.replica)
    }

    fn on_peer_message(&mut self, message: PeerEvent) {
        match &message {
            PeerEvent::Message {
                message: PeerMessage::Raft(envelope),
                ..
            } if self.parts.replica.listens_to(envelope.from.member.node) => {
                self.silent_ticks = 0;
                self.health.hear(envelope);
                self.counts.heard(envelope);
            }
            event => self.track_inbound_peer(event),
        }

        message.pass_to(&mut self.parts.replica);
    }

    /// Executes all pending actions of the replica, and ends the round.
    fn carry_out_all(&mut self) -> Result<(), Exit> {
        while let Some(action) = self.next_action() {
            self.carry_out(action)?;
        }
        self.end_round();
        Ok(())
    }

    /// Polls the service, and publishes the state of the node.
    fn end_round(&mut self) {
        if let Some(raft) = self.parts.replica.raft() {
            let applied = self.parts.replica.view().applied;
            let leader = raft.leader().map(|leader| (leader, raft.term()));
            let ticks = self.parts.replica.ticks();
            self.health.note(leader, raft.commit(), applied, ticks);
            let me = self.parts.replica.identity().member;
            self.parts.port.security.set_members(me, raft.membership());
        }

        // Connections cannot access the replica, so publish the state that they need after each
        // round.
        self.parts.publisher.publish(&self.parts.replica);
        self.report_defragmentation();
        let readability = self.parts.replica.readability();
        let is_removed = readability == Readability::Removed;
        self.parts.removed.set(is_removed, &self.parts.files);

        let (service, mut context) = self.service();
        let polled = service.poll(&mut context);
        self.service_is_busy = polled.has_work;

        let Parts {
            clients,
            replica,
            port,
            files,
            ..
        } = &mut self.parts;
        clients.observe(replica, polled, readability);
        if replica.has_caught_up() {
            clients.note_caught_up();
        }
        if let Some(is_closed) = clients.is_closed() {
            port.security.set_closed(is_closed, files);
        }
    }

    fn next_action(&mut self) -> Option<ActionOf<S>> {
        let replica = &mut self.parts.replica;
        let started = self.started;
        replica
            .next_action()
            .or_else(|| replica.next_deferred_action(|| started.elapsed()))
    }

    /// Borrows the service together with its context for this round.
    fn service(&mut self) -> (&mut S, Context<'_, S>) {
        let scheduler = &self.parts.clients.scheduler;
        let context = Context::new(&mut self.parts.replica, scheduler, self.round.ends);
        (&mut self.parts.service, context)
    }

    /// Returns a response header for the node's current state.
    fn header(&self) -> Header {
        let replica = &self.parts.replica;
        header::<S>(&replica.view(), replica.backend())
    }

    fn begin_shutdown(&mut self) {
        if self.parts.replica.is_shutting_down() {
            return;
        }
        self.parts.replica.begin_shutdown(self.started.elapsed());
        let election_timeout = self.parts.replica.election_timeout_ticks();
        // Allow one election timeout for the leadership transfer, plus the time to close the log.
        let timeout = tick_times(election_timeout.into()) + CLOSE_MAX;
        self.ends_by = Some(Instant::now() + timeout);
    }
}
