//! The node loop in production. It receives events, passes them to the replica, and carries out the
//! resulting actions. The replica makes the decisions, and the simulator drives the same code.
//!
//! A round takes everything that has arrived. So one write to the log, one append for each follower
//! and one round of reads cover all of it.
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

/// The number of waiting events of each other kind that one round takes.
const ROUND_MAX: usize = 1024;
/// A round that has this number of requests takes no more batches of them.
const REQUESTS_MAX: usize = 4096;
/// How long a round works for clients. Then other events get their turn, whatever clients send.
const CLIENTS_TIME: Duration = Duration::from_millis(5);

type ActionOf<S> = Action<<S as Service>::Backend, ClientWrite<ProtocolOf<S>>, ClientRead<S>>;

/// What the loop works with.
pub(crate) struct Parts<S: Service> {
    /// Dropped first, because dropping the threads may wait for the disk.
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
    /// The damaged files that this start has found.
    pub(crate) damage_at_start: Vec<FoundDamage>,
    /// Exists while this node knows that it was removed.
    pub(crate) removed: Arc<MarkerFile>,
    pub(crate) processor: ProcessorMonitor,
    pub(crate) port: Port,
    /// The tasks that retire the predecessors of this cluster. Dropping this ends them.
    pub(crate) notices: Notices,
    pub(crate) advisor: Advisor,
    pub(crate) liveness: Arc<Liveness>,
}

/// What has arrived since the last round.
struct Round<S: Service> {
    local: Vec<LocalEvent<S::Backend>>,
    peers: Vec<QueuedPeerEvent>,
    /// The first request. The others stay in their queue until there is time for them.
    request: Option<LoopRequest<S>>,
    takes_requests: bool,
    /// When the time for clients ends.
    ends: Instant,
}

pub(crate) struct NodeLoop<S: Service> {
    parts: Parts<S>,
    round: Round<S>,
    started: Instant,
    /// The time since a member last sent a message. It counts only while a member is connected.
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
    /// As of the last sample.
    state_size: StateSize,
    /// The operators who wait for a change of the membership.
    changes: BTreeMap<ProposalId, oneshot::Sender<ChangeOutcome>>,
    /// The operators who wait for the end of a defragmentation.
    defragmenting: Vec<oneshot::Sender<bool>>,
    /// Whether the node was told to stop. Its shutdown may begin later.
    is_stopping: bool,
    /// By when the log must be closed. Set when the shutdown begins.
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

    /// Runs until the node is told to stop, or cannot go on.
    pub(crate) async fn run(mut self, connections: Closer) -> Exit {
        // There are actions before any event: connect to the other nodes, apply the log.
        let mut result = self.carry_out_all();
        while result.is_ok() && !self.parts.replica.can_stop(self.started.elapsed()) {
            self.wait().await;
            result = self.on_events().and_then(|()| self.carry_out_all());
        }

        // Each request that a round has taken gets an answer. Those in the queue end with their
        // connections.
        self.parts.replica.stop();
        while let Some(action) = self.parts.replica.next_action() {
            let _ = self.carry_out(action);
        }
        let (service, context) = self.service();
        service.stop(&context);

        // No new connections. Those that are open still send their last responses.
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

    /// Waits until there is something to do, and takes the events that have arrived.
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
            // In this order, because acknowledgements and heartbeats must not wait behind requests.
            biased;
            _ = arrivals.local.recv_many(local, ROUND_MAX) => {}
            _ = arrivals.peers.recv_many(peers, ROUND_MAX) => {}
            Some(first) = arrivals.requests.recv(), if takes_requests => *request = Some(first),
            // Nothing has arrived: continue with what the last round left.
            () = yield_now(), if is_busy => {}
            () = sleep_until(wake) => {}
        }

        // Everything that has arrived belongs to this round, so that it shares one write to the
        // disk.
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

    /// Passes everything that has arrived to the replica, and then the time.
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

        // The time comes last. A heartbeat that waited in the queue must count before an election
        // timeout does.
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

    /// Takes requests while the round has time for them. Passes all writes as one batch, and all
    /// reads as another.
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
                    // Checked against the state that is copied, because the rights may have changed
                    // since admission.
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
                // It has begun a round, which is all that it is for.
                LoopRequest::Wake => {}
            }
        }

        let (service, context) = self.service();
        service.select_writes(&mut all_writes, &context);
        self.parts.replica.write(all_writes);
        self.parts.replica.read(all_reads);
    }

    /// Takes the next request, unless the round has no more time. `count` is the number of requests
    /// that it has taken.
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

    /// Carries out all actions, and ends the round.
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

        // Connections cannot access the replica, so they get what they need after each round.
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

    /// The service, and what it works with.
    fn service(&mut self) -> (&mut S, Context<'_, S>) {
        let scheduler = &self.parts.clients.scheduler;
        let context = Context::new(&mut self.parts.replica, scheduler, self.round.ends);
        (&mut self.parts.service, context)
    }

    /// The header of a response at this moment.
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
        // Time to transfer leadership, and then to close the log.
        let timeout = tick_times(election_timeout.into()) + CLOSE_MAX;
        self.ends_by = Some(Instant::now() + timeout);
    }
}
