//! The simulated world: machines, network and clients, and the loop that handles one event after
//! the other.

use bytes::Bytes;
use fastrand::Rng;
use raft_core::{FetchJob, HardState, NodeId};
use raft_node_replica::Lane;

use crate::app::{App, Effect, LocalRequest, SimContext};
use crate::coverage::{Mark, Marks};
use crate::event_queue::{EventQueue, Time};
use crate::faults::divergence::DivergenceChecks;
use crate::faults::rollback::{PlannedRollback, Rollbacks};
use crate::faults::standby::Replacements;
use crate::faults::upgrade::initial_versions;
use crate::faults::{Fault, Occurrence};
use crate::invariants::{InvariantChecker, Violation};
use crate::network::{Channel, Endpoint, Link, LinkId, Net, Packet, Side};
use crate::node::host::Host;
use crate::random::{Purpose, rng_stream};
use crate::setup::Setup;
use crate::trace::{NodeState, Trace, TraceEvent};

/// The result of a step: a violation ends the run.
pub(crate) type Checked<T = ()> = Result<T, Violation>;

/// A frame between nodes: its kind and its body.
pub(crate) type NodeFrame = (u8, Vec<Bytes>);

/// A scheduled event. Events for a process have its number, and are ignored if the process has
/// ended.
#[derive(Clone, Debug)]
pub(crate) enum Event {
    /// Start a machine or its process.
    Start { host: usize },
    /// Wake the loop of a node.
    Wake { host: usize, epoch: u64 },
    /// Run a round of a node loop.
    Round { host: usize, epoch: u64 },
    /// Complete a write to the log.
    WriteDone { host: usize, epoch: u64 },
    /// Complete a read from the log.
    ReadDone {
        host: usize,
        epoch: u64,
        job: FetchJob,
    },
    /// Complete the next task of a snapshot thread.
    SnapshotTask { host: usize, epoch: u64, lane: Lane },
    /// Run the next background job of the application.
    AppJob { host: usize, epoch: u64 },
    /// Handle an idle disk.
    DiskIdle {
        host: usize,
        epoch: u64,
        commits: u64,
    },
    /// Close the log of a node that was told to stop.
    CloseLog { host: usize, epoch: u64 },
    /// Send a delayed frame.
    SendDelayed {
        host: usize,
        epoch: u64,
        channel: Channel,
        frame: NodeFrame,
    },
    /// Connect to another node again.
    Redial {
        host: usize,
        epoch: u64,
        channel: Channel,
    },
    /// The handshake with which a node checks the process of another one would end now.
    ProcessChecked {
        host: usize,
        epoch: u64,
        peer: NodeId,
    },
    /// A connection request arrives.
    DialArrived { link: LinkId },
    /// The response to a connection request arrives.
    DialResponse { link: LinkId, up: bool },
    /// Give up a connection request without a response.
    DialDeadline { link: LinkId },
    /// A packet arrives at one end of a connection.
    Deliver {
        link: LinkId,
        to: Side,
        packet: Packet,
    },
    /// The timer of one end of a connection expires.
    Timer { link: LinkId, side: Side },
    /// Wake a client.
    WakeClient { client: usize },
    /// Inject a fault of this class.
    Fault(Fault),
    /// Roll back a node's disk, or corrupt its last write.
    Rollback(PlannedRollback),
    /// Ask again for a removal that the leader has deferred.
    RepeatRemoval { leader: usize, id: u64 },
    /// End a fault.
    Heal(Heal),
}

/// The end of a fault.
#[derive(Clone, Debug)]
pub(crate) enum Heal {
    Links,
    Resume {
        host: usize,
        epoch: u64,
    },
    StalledEntries {
        host: usize,
    },
    OneWayLinks,
    SlowLinks,
    LargePacketLoss,
    StarvedFollower {
        host: usize,
    },
    Disk {
        host: usize,
    },
    Process {
        host: usize,
    },
    /// A running node scrubs its corrupt files.
    Scrub {
        host: usize,
        epoch: u64,
    },
}

/// The complete state of a run.
pub(crate) struct World<A: App> {
    pub(crate) setup: Setup,
    pub(crate) events: EventQueue<Event>,
    pub(crate) hosts: Vec<Host<A>>,
    pub(crate) net: Net,
    pub(crate) app: A,
    pub(crate) checks: InvariantChecker,
    pub(crate) replacements: Replacements,
    pub(crate) rollbacks: Rollbacks,
    pub(crate) divergence_checks: DivergenceChecks,
    pub(crate) trace: Trace,
    pub(crate) marks: Marks,
    pub(crate) rngs: Rngs,
    effects: Vec<Effect<A>>,
    /// Whether new faults still occur.
    pub(crate) faults_active: bool,
    /// While the faults are frozen: the events that would have ended them.
    pub(crate) frozen_events: Option<Vec<Event>>,
    /// When the last fault ended, and the recovery began.
    pub(crate) faults_ended_at: Option<Time>,
    /// Sent messages, for `replay` faults.
    pub(crate) frames_to_replay: Vec<(usize, Channel, NodeFrame)>,
    /// The faults that have occurred.
    pub(crate) occurrences: Vec<Occurrence>,
    /// The number of faults of each class, including those that were left out.
    pub(crate) fault_counts: [u32; Fault::ALL.len()],
    /// The probabilities of lost, duplicated and reordered messages, in millionths.
    pub(crate) loss_ppm: u32,
    pub(crate) duplicate_ppm: u32,
    pub(crate) reorder_ppm: u32,
}

/// The random number generators of a run. Each purpose has its own.
pub(crate) struct Rngs {
    pub(crate) net: Rng,
    pub(crate) disk: Rng,
    pub(crate) node_loop: Rng,
    pub(crate) clients: Rng,
    pub(crate) nodes: Rng,
    pub(crate) faults: Vec<Rng>,
}

impl<A: App> World<A> {
    pub(crate) fn new(setup: Setup, app: A, whole_trace: bool) -> Self {
        let seed = setup.seed;
        let rngs = Rngs {
            net: rng_stream(seed, Purpose::Net, 0),
            disk: rng_stream(seed, Purpose::Disk, 0),
            node_loop: rng_stream(seed, Purpose::Loop, 0),
            clients: rng_stream(seed, Purpose::Clients, 0),
            nodes: rng_stream(seed, Purpose::Nodes, 0),
            // Each class has its own numbers, so that switching one off does not change the others.
            faults: Fault::ALL
                .iter()
                .map(|&fault| rng_stream(seed, Purpose::Faults, fault as u64))
                .collect(),
        };

        let mut world = Self {
            events: EventQueue::new(),
            hosts: initial_versions(&setup)
                .into_iter()
                .enumerate()
                .map(|(host, version_max)| Host::new(host >= setup.nodes, version_max))
                .collect(),
            net: Net::default(),
            app,
            checks: InvariantChecker::new(setup.hosts()),
            replacements: Replacements::default(),
            rollbacks: Rollbacks::default(),
            divergence_checks: DivergenceChecks::default(),
            trace: Trace::new(whole_trace),
            marks: Marks::default(),
            rngs,
            effects: Vec::new(),
            faults_active: true,
            frozen_events: None,
            faults_ended_at: None,
            frames_to_replay: Vec::new(),
            occurrences: Vec::new(),
            fault_counts: [0; Fault::ALL.len()],
            loss_ppm: 0,
            duplicate_ppm: 0,
            reorder_ppm: 0,
            setup,
        };

        for host in 0..world.hosts.len() {
            let delay = Time::from_millis(world.rngs.nodes.u64(0..500));
            world.events.schedule(delay, Event::Start { host });
        }

        for client in 0..world.setup.clients {
            let delay = Time::from_millis(world.rngs.clients.u64(0..1000));
            world.events.schedule(delay, Event::WakeClient { client });
        }

        // From streams of their own, so that these clients do not change the rest of the run.
        for client in world.setup.clients..world.setup.clients() {
            let mut rng = rng_stream(seed, Purpose::Coordination, client as u64);
            let delay = Time::from_millis(rng.u64(0..1000));
            world.events.schedule(delay, Event::WakeClient { client });
        }

        world.schedule_faults();
        world
    }

    pub(crate) fn now(&self) -> Time {
        self.events.now()
    }

    /// Handles all events before `end`, unless there is a violation.
    pub(crate) fn run_until(&mut self, end: Time) -> Checked {
        while let Some(event) = self.events.next(end) {
            self.handle(event)?;
        }
        Ok(())
    }

    /// Resumes the paused clients. An idle client has no timer, so each is woken.
    pub(crate) fn resume_clients(&mut self) {
        self.app.set_clients_paused(false);
        for client in 0..self.setup.clients() {
            self.events
                .schedule_in(Time::ZERO, Event::WakeClient { client });
        }
    }

    fn handle(&mut self, event: Event) -> Checked {
        // A suspended process must not run, but its events must not be lost either.
        if self.defer_if_suspended(&event) || self.defer_if_frozen(&event) {
            return Ok(());
        }

        match event {
            Event::Start { host } => self.start(host),
            Event::Wake { host, epoch } => {
                self.on_wake(host, epoch);
                Ok(())
            }
            Event::Round { host, epoch } => self.round(host, epoch),
            Event::WriteDone { host, epoch } => self.complete_write(host, epoch),
            Event::ReadDone { host, epoch, job } => self.fetch(host, epoch, job),
            Event::SnapshotTask { host, epoch, lane } => self.run_task(host, epoch, lane),
            Event::AppJob { host, epoch } => match self.process(host, epoch) {
                Some(_) => self.with_app(|app, sim| app.run_job(host, sim)),
                None => Ok(()),
            },
            Event::DiskIdle {
                host,
                epoch,
                commits,
            } => self.on_idle_disk(host, epoch, commits),
            Event::CloseLog { host, epoch } => self.close_log(host, epoch),
            Event::SendDelayed {
                host,
                epoch,
                channel,
                frame,
            } => {
                self.send_delayed(host, epoch, channel, frame);
                Ok(())
            }
            Event::Redial {
                host,
                epoch,
                channel,
            } => {
                self.redial(host, epoch, channel);
                Ok(())
            }
            Event::ProcessChecked { host, epoch, peer } => {
                self.end_process_check(host, epoch, peer);
                Ok(())
            }
            Event::DialArrived { link } => {
                self.dial_arrived(link);
                Ok(())
            }
            Event::DialResponse { link, up } => self.on_dial_response(link, up),
            Event::DialDeadline { link } => self.dial_deadline(link),
            Event::Deliver { link, to, packet } => self.deliver(link, to, packet),
            Event::Timer { link, side } => self.on_connection_timer(link, side),
            Event::WakeClient { client } => self.with_app(|app, sim| app.wake_client(client, sim)),
            Event::Fault(fault) => self.inject(fault),
            Event::Rollback(plan) => self.roll_back(plan),
            Event::RepeatRemoval { leader, id } => {
                self.repeat_removal(leader, id);
                Ok(())
            }
            Event::Heal(heal) => self.heal(heal),
        }
    }

    /// Keeps events for a suspended process until it continues. Returns whether it did.
    fn defer_if_suspended(&mut self, event: &Event) -> bool {
        let host = match event {
            Event::Wake { host, .. }
            | Event::Round { host, .. }
            | Event::WriteDone { host, .. }
            | Event::ReadDone { host, .. }
            | Event::SnapshotTask { host, .. }
            | Event::AppJob { host, .. }
            | Event::DiskIdle { host, .. }
            | Event::CloseLog { host, .. }
            | Event::SendDelayed { host, .. }
            | Event::ProcessChecked { host, .. }
            | Event::Redial { host, .. } => *host,
            Event::Deliver { link, to: side, .. } | Event::Timer { link, side } => {
                let endpoint = self
                    .net
                    .links
                    .get(link)
                    .map(|link| link.end_ref(*side).endpoint);
                let Some(Endpoint::Host(host)) = endpoint else {
                    return false;
                };
                host
            }
            Event::DialResponse { link, .. } | Event::DialDeadline { link } => {
                let endpoint = self.net.links.get(link).map(|link| link.dialer.endpoint);
                let Some(Endpoint::Host(host)) = endpoint else {
                    return false;
                };
                host
            }
            // The other events are not for the process. The operating system accepts connections
            // meanwhile.
            _ => return false,
        };

        let Some(host) = self.hosts.get_mut(host).filter(|host| host.paused) else {
            return false;
        };

        host.deferred.push(event.clone());
        true
    }

    /// Lets the application act, then carries out its effects.
    pub(crate) fn with_app(&mut self, act: impl FnOnce(&mut A, &mut SimContext<'_, A>)) -> Checked {
        let mut effects = std::mem::take(&mut self.effects);
        let mut sim = SimContext {
            now: self.events.now(),
            rng: &mut self.rngs.clients,
            last_link: self.net.last_id(),
            effects: &mut effects,
        };
        act(&mut self.app, &mut sim);

        self.apply_effects(&mut effects)?;
        self.effects = effects;
        Ok(())
    }

    pub(crate) fn apply_effects(&mut self, effects: &mut Vec<Effect<A>>) -> Checked {
        for effect in effects.drain(..) {
            match effect {
                Effect::Wake { client, at } => {
                    self.events.schedule(at, Event::WakeClient { client });
                }
                Effect::Connect {
                    client,
                    link,
                    address,
                    cluster,
                    path,
                } => self.dial_client(client, link, &address, cluster, path),
                Effect::Disconnect { link } => self.close_end(link, Side::Dialer),
                // Clients always open their connections, so requests leave the dialer and responses
                // leave the acceptor.
                Effect::SendRequest { link, frame } => self.send_on(link, Side::Dialer, frame)?,
                Effect::SendResponse { link, frame } => {
                    self.send_on(link, Side::Acceptor, frame)?;
                }
                Effect::CallNode { host, call } => self.submit_local_request(host, call),
                Effect::WakeNode { host } => self.schedule_round(host),
                Effect::StartJob { host } => {
                    let epoch = self.hosts[host].epoch;
                    let delay = self.disk_time(host);
                    self.events
                        .schedule_in(delay, Event::AppJob { host, epoch });
                }
                Effect::ReadAgain { host, read } => self.read_again(host, read),
                Effect::TraceRequest {
                    client,
                    operation,
                    link,
                    write,
                } => {
                    let to = self.net.links.get(&link).and_then(Link::node);
                    let what = TraceEvent::Tried {
                        client,
                        operation,
                        to,
                        write,
                    };
                    self.record(None, what);
                }
                Effect::Trace(what) => self.record(None, what),
            }
        }
        Ok(())
    }

    /// Passes a request to a node from the application that embeds it. If the node is down, so is
    /// the application.
    pub(crate) fn submit_local_request(&mut self, host: usize, call: LocalRequest<A>) {
        let Some(process) = self
            .hosts
            .get_mut(host)
            .and_then(|host| host.process.as_mut())
        else {
            return self.app.call_failed(call);
        };

        match call {
            LocalRequest::Write(command, waiter) => process.inbox.writes.push((command, waiter)),
            LocalRequest::Read(request) => process.inbox.reads.push(request),
        }
        self.schedule_round(host);
    }

    pub(crate) fn hit_mark(&mut self, mark: Mark) {
        self.marks.hit(mark);
    }

    pub(crate) fn record(&mut self, host: Option<usize>, what: TraceEvent) {
        let state = host.and_then(|host| self.traced_state(host));
        let node = host.map(|host| host as u64 + 1);
        self.trace.add(self.events.now(), node, what, state);
    }

    pub(crate) fn record_fault(&mut self, text: impl Into<String>) {
        self.record(None, TraceEvent::Fault(text.into()));
    }

    /// Returns the state of a node, if the trace is complete.
    pub(crate) fn traced_state(&self, host: usize) -> Option<NodeState> {
        let host = self
            .hosts
            .get(host)
            .filter(|_| self.trace.keeps_all_records)?;
        let status = host.process.as_ref()?.replica.status()?;

        Some(NodeState {
            member: status.identity.member,
            role: status.role,
            hard_state: HardState {
                term: status.term,
                voted_for: status.voted_for,
                commit: status.commit,
                claim: status.claim,
            },
            last: status.last,
            durable: status.durable,
            commit: status.commit,
            applied: status.applied,
            membership: status.membership,
        })
    }
}
