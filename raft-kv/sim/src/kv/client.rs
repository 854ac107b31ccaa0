//! A client: the request machine of the client library, with a simulated user.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use raft_kv_api as api;
use raft_kv_api::access::Caller;
use raft_kv_api::wire::{self, kind};
use raft_kv_client::ReadFrom;
use raft_kv_client::raw::machine::{Ask, ConnectionId, End, Machine, Output, RequestKey};
use raft_net_tcp::Frame;

use super::balancer::{BALANCER, Balancer};
use super::rights::{self, Governor};
use super::user::{NewRequest, User};
use super::{Kv, Operation, trace_events};
use crate::app::{Effect, OutgoingFrame, Sim};
use crate::event_queue::Time;
use crate::faults::Fault;
use crate::network::{LinkId, Path};
use crate::node::host::address;
use crate::random::{Purpose, stream};
use crate::setup::Setup;

/// The offset of the required cluster version in the body of a write. It is the same in both
/// versions.
const NEEDS_AT: usize = 4;

/// A client of the key-value store.
pub(super) struct Client {
    machine: Machine,
    /// The connections, by the ids of the request machine and of the simulator.
    links: BTreeMap<ConnectionId, LinkId>,
    names: BTreeMap<LinkId, ConnectionId>,
    addresses: BTreeMap<ConnectionId, String>,
    given: Vec<String>,
    /// The load balancer, if the client cannot reach the nodes directly.
    balancer: Option<Balancer>,
    /// The connections that the client opens through another node.
    forwarded: BTreeSet<ConnectionId>,
    /// The cluster that the client's last attempt to connect has expected.
    cluster: [u8; 16],
    /// The addresses that the client has connected to.
    reached: BTreeSet<String>,
    /// Whether a node has sent the client the addresses of the members.
    knows_members: bool,
    /// Whether all nodes that the client knew were lost for good before one of them named the
    /// members.
    is_stranded: bool,
    /// The number of connections to addresses that the client was not given.
    found: u64,
    /// The operation in the history that each open request belongs to.
    open: BTreeMap<RequestKey, usize>,
    /// The user and its proof, for access control.
    caller: Caller,
    /// The admin who changes the users' permissions, if this client has that role.
    governor: Option<Governor>,
    /// Generates the requests.
    user: User,
    woken_at: Option<Time>,
    /// The writes that were sent at least once, by session and number.
    sent: BTreeSet<(u64, u64)>,
    retries: u64,
    /// Whether some of the client's commands need the newer cluster version.
    mixes: bool,
    newer_open: BTreeSet<RequestKey>,
    newer: u64,
}

impl Client {
    pub(super) fn new(setup: &Setup, number: usize) -> Self {
        let mut rng = stream(setup.seed, Purpose::Clients, 100 + number as u64);
        // The first client stays direct, so that both kinds are mixed.
        let is_balanced = setup.is_orchestrated && number > 0;
        let given = given(setup, if is_balanced { 0 } else { number });
        let endpoints = if is_balanced {
            vec![BALANCER.to_owned()]
        } else {
            given.clone()
        };

        let machine_seed = rng.u64(..);
        let user = User::new(setup, number, &mut rng);
        let caller = rights::caller(setup, number);
        let mut config = user.config();
        config.user = caller.user.clone();
        config.forwarding = setup.is_orchestrated;
        if setup.reads_at_all_nodes {
            config.read_from = ReadFrom::AllNodes;
        }

        Self {
            machine: Machine::new(config, endpoints, machine_seed),
            balancer: is_balanced.then(|| Balancer::new(setup.hosts(), number)),
            forwarded: BTreeSet::new(),
            cluster: [0; 16],
            caller,
            governor: Governor::of(setup, number),
            links: BTreeMap::new(),
            names: BTreeMap::new(),
            addresses: BTreeMap::new(),
            given,
            reached: BTreeSet::new(),
            knows_members: false,
            is_stranded: false,
            found: 0,
            open: BTreeMap::new(),
            user,
            woken_at: None,
            sent: BTreeSet::new(),
            retries: 0,
            mixes: setup.faults.has(Fault::Upgrade),
            newer_open: BTreeSet::new(),
            newer: 0,
        }
    }

    pub(super) fn connected(&mut self, now: Time, link: LinkId, cluster: [u8; 16]) {
        if let Some(&connection) = self.names.get(&link) {
            let address = self.addresses.get(&connection);
            self.found += u64::from(address.is_some_and(|address| !self.given.contains(address)));
            self.reached.extend(address.cloned());
            if self.forwarded.remove(&connection) {
                self.machine.set_forwarded(connection);
            }
            self.machine.connected(now, connection, cluster);
        }
    }

    pub(super) fn disconnected(&mut self, now: Time, link: LinkId, reason: &str) {
        if let Some(connection) = self.names.remove(&link) {
            self.links.remove(&connection);
            self.addresses.remove(&connection);
            self.machine.disconnected(now, connection, reason);
        }
    }

    pub(super) fn answered(&mut self, now: Time, link: LinkId, frame: Frame) {
        let Some(&connection) = self.names.get(&link) else {
            return;
        };

        if frame.kind == kind::RESPONSE {
            let response = wire::decode_response(frame.body)
                .expect("I27: a node sends only responses that can be decoded");
            self.knows_members |= matches!(response.body, Ok(api::Reply::Addresses(_)));
            self.machine
                .received(now, connection, frame.request_id, response);
        }
    }

    /// Notes whether the client can find one of the remaining nodes. Does not ask the request
    /// machine, because an address that it forgets is a bug.
    pub(super) fn recovered(&mut self, hosts: &[usize]) {
        let mut remaining = hosts.iter().map(|&host| address(host));
        let knows_one = remaining
            .any(|address| self.given.contains(&address) || self.reached.contains(&address));
        self.is_stranded = !self.knows_members && !knows_one;
    }

    pub(super) fn is_stranded(&self) -> bool {
        self.is_stranded
    }

    pub(super) fn caller(&self) -> Caller {
        self.caller.clone()
    }

    pub(super) fn user(&self) -> &User {
        &self.user
    }

    /// Returns how often the client connected to an address that it was not given.
    pub(super) fn found(&self) -> u64 {
        self.found
    }

    /// Returns how often a write was sent again.
    pub(super) fn retries(&self) -> u64 {
        self.retries
    }

    /// Returns how many commands were executed that need the newer cluster version.
    pub(super) fn newer(&self) -> u64 {
        self.newer
    }

    pub(super) fn sends_newer_commands(&self) -> bool {
        self.mixes
    }

    pub(super) fn stop_newer_commands(&mut self) {
        self.mixes = false;
    }

    /// Declares that every third write needs the newer cluster version. All attempts of a write
    /// declare the same.
    fn age(&mut self, request_id: u64, request: &api::Request, body: &mut [Bytes]) {
        let api::Request::Write(command) = request else {
            return;
        };

        let keys = matches!(
            command.operation,
            Some(api::Operation::Put(_, _) | api::Operation::Delete(_, _))
        );
        if !self.mixes || !keys || !command.sequence.is_multiple_of(3) {
            return;
        }

        self.newer_open.extend(self.machine.request_of(request_id));
        // No real command needs the newer version, so this one only says that it does.
        if let Some(first) = body.first_mut() {
            let mut bytes = first.to_vec();
            bytes[NEEDS_AT] = 2;
            *first = bytes.into();

            let header = wire::command_header(&wire::command_in(first));
            assert_eq!(header.map(|header| header.cluster_version), Ok(2));
        }
    }

    /// Schedules the next wake-up.
    fn plan(&mut self, now: Time, number: usize, resting: bool, sim: &mut Sim<'_, Kv>) {
        let next = self.machine.next_deadline();
        let own = self.user.next_at(resting);
        let governor = match &self.governor {
            Some(governor) if !resting => Some(governor.next_at()),
            _ => None,
        };
        let Some(at) = next.into_iter().chain(own).chain(governor).min() else {
            return;
        };

        // Otherwise, the client could wake up again and again at the same time.
        let at = at.max(now + Duration::from_micros(1));
        if self.woken_at.is_none_or(|planned| at < planned) {
            self.woken_at = Some(at);
            sim.emit(Effect::Wake { client: number, at });
        }
    }

    /// Returns the operation that a request belongs to.
    fn operation_of(&self, request_id: u64) -> Option<usize> {
        let key = self.machine.request_of(request_id)?;
        self.open.get(&key).copied()
    }

    /// Starts to open a connection. Returns its link.
    fn dial(
        &mut self,
        number: usize,
        connection: ConnectionId,
        address: String,
        path: Path,
        sim: &mut Sim<'_, Kv>,
    ) -> LinkId {
        let link = sim.fresh_link();
        self.links.insert(connection, link);
        self.names.insert(link, connection);
        self.addresses.insert(connection, address.clone());
        sim.emit(Effect::Connect {
            client: number,
            link,
            address,
            cluster: self.cluster,
            path,
        });
        link
    }

    /// Replaces a direct attempt by one through the load balancer. Without one, the direct attempt
    /// is always faster, and this returns none.
    fn forward(
        &mut self,
        number: usize,
        connection: ConnectionId,
        sim: &mut Sim<'_, Kv>,
    ) -> Option<LinkId> {
        let path = Path::Through(self.balancer.as_mut()?.next_host());
        let address = self.addresses.get(&connection)?.clone();

        self.close(connection, sim);
        self.forwarded.insert(connection);
        Some(self.dial(number, connection, address, path, sim))
    }

    fn close(&mut self, connection: ConnectionId, sim: &mut Sim<'_, Kv>) {
        self.addresses.remove(&connection);
        if let Some(link) = self.links.remove(&connection) {
            self.names.remove(&link);
            sim.emit(Effect::Disconnect { link });
        }
    }

    /// Sends a request and records it in the trace.
    fn send(
        &mut self,
        number: usize,
        connection: ConnectionId,
        request_id: u64,
        request: &api::Request,
        sim: &mut Sim<'_, Kv>,
    ) {
        let write = trace_events::write_id(request);
        // A command that is sent again keeps its number.
        if let Some(write) = write {
            self.retries += u64::from(!self.sent.insert(write));
        }

        if let Some(key) = self.machine.stream_of(request_id)
            && let Some(address) = self.addresses.get(&connection)
        {
            self.user.sent(sim.now, key, address);
        }

        let Some(&link) = self.links.get(&connection) else {
            return;
        };
        sim.emit(Effect::TraceRequest {
            client: number,
            operation: self.operation_of(request_id),
            link,
            write,
        });

        let mut body = wire::encode_request(request, wire::ProtocolVersion::NEWEST);
        self.age(request_id, request, &mut body);
        sim.emit(Effect::SendRequest {
            link,
            frame: OutgoingFrame {
                kind: kind::REQUEST,
                request_id,
                body,
            },
        });
    }
}

/// Returns the addresses that a client is given. The first client knows all nodes. The others know
/// some of the initial members, and have to discover the rest.
fn given(setup: &Setup, number: usize) -> Vec<String> {
    if number == 0 {
        return (0..setup.hosts()).map(address).collect();
    }

    let mut rng = stream(setup.seed, Purpose::Clients, 1000 + number as u64);
    let one = rng.usize(0..setup.nodes);
    let initial_members = 0..setup.nodes;
    initial_members
        .filter(|&host| host == one || rng.bool())
        .map(address)
        .collect()
}

impl Kv {
    /// Lets a client start operations, and lets its request machine handle timeouts.
    pub(super) fn on_time(&mut self, number: usize, sim: &mut Sim<'_, Self>) {
        let now = sim.now;
        let resting = self.resting;
        let Some(client) = self.clients.get_mut(number) else {
            return;
        };

        if client.woken_at.is_some_and(|at| at <= now) {
            client.woken_at = None;
        }

        // At the end of a run, only the open operations continue.
        if !resting {
            let open = client.open.len();
            let machine = &mut client.machine;
            let mut requests = client.user.next_requests(now, open, sim.rng, machine);
            let governor = client.governor.as_mut();
            let change = governor.and_then(|governor| governor.next_request(now));
            requests.extend(change.map(NewRequest::of));

            for NewRequest { ask, timeout } in requests {
                sim.emit(Effect::Trace(trace_events::asked(
                    number,
                    self.history.len(),
                    &ask,
                )));
                let key = client.machine.submit(now, ask.clone(), now + timeout);
                client.open.insert(key, self.history.len());
                self.history.push(Operation {
                    client: number,
                    ask,
                    invoked: now,
                    ended: None,
                });
                self.open += 1;
            }
        }

        if let User::Watcher(watcher) = &mut client.user {
            watcher.act(now, resting, &mut client.machine);
        }

        client.machine.tick(now);
        self.act(number, sim);
    }

    /// Carries out the outputs of a client's request machine.
    pub(super) fn act(&mut self, number: usize, sim: &mut Sim<'_, Self>) {
        let now = sim.now;
        let resting = self.resting;
        let Some(client) = self.clients.get_mut(number) else {
            return;
        };

        let mut ended = Vec::new();
        while let Some(output) = client.machine.next_output() {
            match output {
                Output::Connect {
                    connection,
                    address,
                    cluster,
                } => {
                    client.cluster = cluster;
                    let (address, path) = match &mut client.balancer {
                        Some(balancer) => balancer.resolve(address),
                        None => (address, Path::Direct),
                    };
                    let link = client.dial(number, connection, address, path, sim);
                    self.owners.insert(link, number);
                }
                Output::Forward { connection, .. } => {
                    if let Some(link) = client.forward(number, connection, sim) {
                        self.owners.insert(link, number);
                    }
                }
                Output::Disconnect { connection } => client.close(connection, sim),
                Output::Send {
                    connection,
                    request_id,
                    request,
                } => {
                    // The checker uses these numbers to find the operation of a log entry.
                    if let Some(write) = trace_events::write_id(&request)
                        && let Some(operation) = client.operation_of(request_id)
                    {
                        self.numbers.insert(write, operation);
                    }
                    client.send(number, connection, request_id, &request, sim);
                }
                Output::Streamed { key, message } => {
                    client
                        .user
                        .on_watch_message(now, key, message, &mut client.machine);
                }
                Output::Complete { key, end } => {
                    if let Some(operation) = client.open.remove(&key) {
                        let Operation { ask, invoked, .. } = &self.history[operation];
                        let machine = &mut client.machine;
                        match (ask, &mut client.governor) {
                            (Ask::Write(api::Operation::SetAccess(_)), Some(governor)) => {
                                governor.ended(&end);
                            }
                            _ => client.user.ended(ask, *invoked, &end, now, machine),
                        }
                        let newer = client.newer_open.remove(&key);
                        client.newer += u64::from(newer && matches!(end, End::Replied { .. }));
                        ended.push((operation, end));
                    }
                }
            }
        }

        client.plan(now, number, resting, sim);
        for (operation, end) in ended {
            self.end(operation, end, sim);
        }
    }

    /// Records the end of an operation.
    fn end(&mut self, operation: usize, end: End, sim: &mut Sim<'_, Self>) {
        self.open -= 1;
        self.acknowledged += u64::from(matches!(end, End::Replied { .. }));
        self.unknown += u64::from(matches!(end, End::Unknown(_)));

        let number = operation;
        let operation = &mut self.history[number];
        let client = operation.client;
        sim.emit(Effect::Trace(trace_events::ended(
            client,
            number,
            &operation.ask,
            &end,
        )));

        operation.ended = Some((sim.now, end));
    }
}
