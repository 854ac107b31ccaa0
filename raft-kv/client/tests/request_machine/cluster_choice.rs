//! The first choice of a cluster, among nodes at different distances.

use super::*;
use raft_kv_api::wire::UNSOLICITED_REQUEST_ID;
use raft_kv_api::{Admin, MemberAddresses, ProblemKind, Watch, WatchReply};
use raft_kv_client::ReadFrom;
use raft_kv_client::raw::machine::NodeProcess;

const OTHER_CLUSTER: [u8; 16] = [8; 16];
/// The member addresses of the nodes 1 to 3.
pub(super) const MEMBERS: [&str; 3] = ["a:1", "b:1", "c:1"];
const TIMEOUT_MS: u64 = 5000;

/// A process that listens at an address.
#[derive(Clone)]
pub(super) struct Node {
    cluster: [u8; 16],
    id: u64,
    process: u64,
    pub(super) leader: Option<u64>,
    rtt_ms: u64,
    /// Whether a local proxy accepts the socket, before it connects to the node.
    is_behind_proxy: bool,
    /// Whether the machine accepts sockets, but the process does nothing.
    is_frozen: bool,
    /// Whether the node names no members, as after its start.
    withholds_members: bool,
    /// Why the node rejects all requests, if it does. It then announces no addresses.
    pub(super) exclusion: Option<&'static str>,
}

impl Node {
    /// A member of the cluster that node 1 leads.
    pub(super) fn member(id: u64) -> Node {
        Node {
            cluster: CLUSTER,
            id,
            process: id,
            leader: Some(1),
            rtt_ms: 1,
            is_behind_proxy: false,
            is_frozen: false,
            withholds_members: false,
            exclusion: None,
        }
    }

    fn copy_of(id: u64) -> Node {
        Node {
            process: 100 + id,
            leader: None,
            ..Node::member(id)
        }
    }

    fn of_other_cluster() -> Node {
        Node {
            cluster: OTHER_CLUSTER,
            process: 200,
            ..Node::member(1)
        }
    }

    fn at_distance(self, rtt_ms: u64) -> Node {
        Node { rtt_ms, ..self }
    }
}

enum Event {
    SocketOpens,
    Refused,
    HandshakeEnds,
    Request(u64, Box<Request>),
}

/// A client, and the network between it and the nodes. Addresses without a node refuse connections.
pub(super) struct Network {
    pub(super) script: Script,
    pub(super) nodes: BTreeMap<&'static str, Node>,
    black_holes: Vec<&'static str>,
    /// The address and the process of each connection.
    connections: BTreeMap<ConnectionId, (String, u64)>,
    events: Vec<(Time, ConnectionId, Event)>,
    /// The address of each request that a node has served, except for status requests.
    pub(super) served: Vec<String>,
    /// The number of rejected requests.
    pub(super) rejections: usize,
}

impl Network {
    /// The three members, and a client with these endpoints.
    pub(super) fn new(endpoints: &[&str]) -> Network {
        Network::with_config(Config::default(), endpoints)
    }

    pub(super) fn with_config(config: Config, endpoints: &[&str]) -> Network {
        let machine = Machine::new(config, endpoints.iter().map(|&e| e.to_owned()), 42);
        Network {
            script: Script::with_machine(machine),
            nodes: MEMBERS.into_iter().zip((1..).map(Node::member)).collect(),
            black_holes: Vec::new(),
            connections: BTreeMap::new(),
            events: Vec::new(),
            served: Vec::new(),
            rejections: 0,
        }
    }

    fn with(mut self, address: &'static str, node: Node) -> Network {
        self.nodes.insert(address, node);
        self
    }

    pub(super) fn node(&mut self, address: &str) -> &mut Node {
        self.nodes.get_mut(address).unwrap()
    }

    pub(super) fn advance(&mut self, millis: u64) {
        for _ in 0..millis {
            self.schedule_outputs();
            self.script.advance(1);
            let now = self.script.now;
            let due: Vec<_> = self.events.extract_if(.., |(at, ..)| *at <= now).collect();
            for (_, connection, event) in due {
                self.handle(connection, event);
                self.script.collect_outputs();
            }
        }
    }

    /// Submits a request, and advances until it ends. Returns its key and its duration.
    pub(super) fn run(&mut self, submission: Submission) -> (RequestKey, Time) {
        self.run_with_timeout(submission, TIMEOUT_MS)
    }

    fn run_with_timeout(&mut self, submission: Submission, timeout_ms: u64) -> (RequestKey, Time) {
        let start = self.script.now;
        let key = self.script.submit(submission, timeout_ms);
        while !self.script.outcomes.contains_key(&key) {
            self.advance(1);
        }
        (key, self.script.outcomes[&key].0 - start)
    }

    /// Asserts that a request succeeds. Returns its duration.
    pub(super) fn assert_served(&mut self, submission: Submission) -> Time {
        let (key, duration) = self.run(submission);
        if let RequestOutcome::NotApplied(failure) | RequestOutcome::Unknown(failure) =
            self.script.outcome(key)
        {
            panic!("{failure}");
        }
        duration
    }

    /// Asserts that a request fails, and that no node has served anything.
    pub(super) fn assert_fails(&mut self, submission: Submission) -> Failure {
        let (key, _) = self.run(submission);
        assert_eq!(self.served, [""; 0]);
        self.script.expect_not_applied(key).clone()
    }

    pub(super) fn watch(&mut self) -> WatchKey {
        let watch = Watch {
            keys: KeyRange::Key("k".into()),
            from: 2,
            want_previous: false,
        };
        let key = self.script.machine.open_stream(self.script.now, watch);
        self.script.collect_outputs();
        key
    }

    fn state_of(&self, address: &str) -> EndpointState {
        let mut endpoints = self.script.machine.endpoints().into_iter();
        endpoints.find(|e| e.address == address).unwrap().state
    }

    fn schedule_outputs(&mut self) {
        let now = self.script.now;
        for (connection, address) in std::mem::take(&mut self.script.connects) {
            if self.black_holes.contains(&address.as_str()) {
                continue;
            }
            let Some(node) = self.nodes.get(address.as_str()) else {
                self.events.push((now, connection, Event::Refused));
                continue;
            };

            let socket_ms = if node.is_behind_proxy { 0 } else { node.rtt_ms };
            self.events
                .push((now + ms(socket_ms), connection, Event::SocketOpens));
            if !node.is_frozen {
                // TCP, TLS and the hello take one round trip each.
                let at = now + ms(3 * node.rtt_ms);
                self.events.push((at, connection, Event::HandshakeEnds));
            }
            self.connections.insert(connection, (address, node.process));
        }

        for (connection, id, request) in std::mem::take(&mut self.script.sent) {
            let rtt_ms = self.node_of(connection).map_or(50, |node| node.rtt_ms);
            let event = Event::Request(id, Box::new(request));
            self.events.push((now + ms(rtt_ms), connection, event));
        }
    }

    /// The process that has accepted a connection, if it still runs.
    fn node_of(&self, connection: ConnectionId) -> Option<Node> {
        let (address, process) = self.connections.get(&connection)?;
        let node = self.nodes.get(address.as_str())?;
        (node.process == *process).then(|| node.clone())
    }

    fn handle(&mut self, connection: ConnectionId, event: Event) {
        let node = self.node_of(connection);
        let now = self.script.now;
        let machine = &mut self.script.machine;
        let Some(node) = node else {
            return machine.disconnected(now, connection, "refused or reset");
        };

        let (id, body) = match event {
            Event::Refused => unreachable!("a node listens at the address"),
            Event::SocketOpens => return machine.socket_opened(now, connection),
            Event::HandshakeEnds => {
                let process = NodeProcess {
                    node: node.id,
                    incarnation: 10 * node.id,
                    id: node.process,
                };
                machine.set_process(connection, process);
                machine.connected(now, connection, node.cluster);
                if node.exclusion.is_some() || node.withholds_members {
                    return;
                }

                let addresses = MEMBERS.map(str::to_owned).to_vec();
                let members = MemberAddresses { at: 1, addresses };
                (UNSOLICITED_REQUEST_ID, Ok(Reply::Addresses(members)))
            }
            Event::Request(id, request) => (id, self.serve(connection, &node, *request)),
        };

        let header = Header {
            cluster: node.cluster,
            node: node.id,
            ..Header::default()
        };
        let machine = &mut self.script.machine;
        machine.on_response(now, connection, id, Response { header, body });
    }

    fn serve(
        &mut self,
        connection: ConnectionId,
        node: &Node,
        request: Request,
    ) -> Result<Reply, RequestError> {
        if request == Request::Status {
            return Ok(Reply::Status(Box::new(self.status_of(node))));
        }
        if let Some(reason) = node.exclusion {
            self.rejections += 1;
            return Err(RequestError::NotNow(reason.into()));
        }

        self.served.push(self.connections[&connection].0.clone());
        match request {
            Request::Write(command) if command.operation.is_none() => {
                Ok(Reply::Session(SessionReply::Registered { session: 1 }))
            }
            Request::Write(_) => put_reply(1),
            Request::App(KvRequest::Watch(_)) => {
                Ok(Reply::App(KvReply::Watch(WatchReply::Started)))
            }
            Request::App(_) => Ok(Reply::App(KvReply::Query(QueryReply::default()))),
            _ => Ok(Reply::Confirmed),
        }
    }

    fn status_of(&self, node: &Node) -> NodeStatus {
        let mut status = NodeStatus::default();
        status.id = node.id;
        status.incarnation = 10 * node.id;
        status.term = 1 + node.leader.unwrap_or(0);
        status.election_timeout_ms = 1000;
        status.role = if node.leader == Some(node.id) {
            NodeRole::Leader
        } else {
            NodeRole::Follower
        };
        status.leader = node.leader.map(|node| LeaderHint {
            node,
            address: MEMBERS[usize::try_from(node).unwrap() - 1].to_owned(),
        });
        if let Some(reason) = node.exclusion {
            status.problems.push(ProblemKind::Other.with_text(reason));
        }

        if node.withholds_members {
            return status;
        }

        for (id, address) in (1..).zip(MEMBERS) {
            let mut member = MemberStatus::default();
            member.id = id;
            member.incarnation = 10 * id;
            member.address = address.to_owned();
            let other = self.nodes.get(address);
            if other.is_some_and(|other| other.cluster == node.cluster && !other.is_frozen) {
                member.silent_ms = Some(0);
            }
            status.members.push(member);
        }
        status
    }
}

pub(super) fn write() -> Submission {
    Submission::Write(put_operation())
}

pub(super) fn read(stale: bool) -> Submission {
    let read = Read::Query(query());
    Submission::Read { read, stale }
}

/// One request of each kind that needs a cluster. `address` is for those that go to one node.
fn all_requests(address: &str) -> [Submission; 7] {
    let address = || address.to_owned();
    [
        write(),
        read(false),
        read(true),
        Submission::ChooseCluster,
        Submission::ReadNode {
            address: address(),
            read: Read::Query(query()),
            is_monotonic: false,
        },
        Submission::Admin {
            address: address(),
            admin: Admin::TransferLeadership { to: 0 },
        },
        Submission::Backup {
            address: address(),
            id: 0,
            offset: 0,
            allow_follower: true,
        },
    ]
}

fn two_clusters(addresses: [&str; 2]) -> Cause {
    let addresses = addresses.map(Into::into);
    Cause::TwoClusters { addresses }
}

fn copied_node(node: u64, addresses: [&str; 2]) -> Cause {
    let addresses = addresses.map(Into::into);
    Cause::CopiedNode { node, addresses }
}

#[test]
fn no_request_reaches_either_of_two_clusters_at_any_distance() {
    for (own_ms, other_ms) in [(1, 1), (1, 100), (100, 1), (100, 100), (200, 300)] {
        for is_behind_proxy in [false, true] {
            for request in all_requests("a:1") {
                let other = Node {
                    is_behind_proxy,
                    ..Node::of_other_cluster().at_distance(other_ms)
                };
                let mut network = Network::new(&["a:1", "x:1"])
                    .with("a:1", Node::member(1).at_distance(own_ms))
                    .with("x:1", other);

                let failure = network.assert_fails(request);
                assert_eq!(failure.cause, two_clusters(["a:1", "x:1"]));
            }
        }
    }
}

/// The old majority has returned, after a backup was restored at the third address.
#[test]
fn a_distant_cluster_at_the_address_of_a_silent_member_is_noticed() {
    let restored = Node::of_other_cluster().at_distance(100);
    let mut network = Network::new(&MEMBERS).with("c:1", restored);
    let failure = network.assert_fails(write());
    assert_eq!(failure.cause, two_clusters(["a:1", "c:1"]));
}

#[test]
fn a_client_that_has_found_two_clusters_stays_stopped_but_still_gets_statuses() {
    let mut network = Network::new(&["a:1", "x:1"]).with("x:1", Node::of_other_cluster());
    let watch = network.watch();
    let failure = network.assert_fails(write());
    let cause = failure.cause.clone();
    assert_eq!(
        network.script.messages,
        [(watch, WatchMessage::Ended(failure))]
    );

    network.nodes.remove("x:1");
    network.advance(2000);
    assert_eq!(network.assert_fails(read(true)).cause, cause);
    assert_eq!(network.script.machine.permanent_failure(), Some(cause));
    let address = "a:1".to_owned();
    network.assert_served(Submission::Status { address });
}

#[test]
fn status_requests_neither_choose_a_cluster_nor_stop_the_client() {
    let mut network = Network::new(&["a:1", "x:1"]).with("x:1", Node::of_other_cluster());
    let status = |address: &str| Submission::Status {
        address: address.to_owned(),
    };
    network.assert_served(status("a:1"));
    let failure = network.assert_fails(status("x:1"));
    assert_eq!(failure.cause, Cause::Endpoint(EndpointState::OtherCluster));
    assert_eq!(network.script.machine.permanent_failure(), None);

    let failure = network.assert_fails(write());
    assert_eq!(failure.cause, two_clusters(["a:1", "x:1"]));
}

#[test]
fn two_clusters_that_start_after_the_client_are_noticed() {
    let mut network = Network::new(&["a:1", "x:1"]);
    let members = std::mem::take(&mut network.nodes);
    let key = network.script.put(TIMEOUT_MS);
    network.advance(2000);

    network.nodes = members;
    let mut network = network.with("x:1", Node::of_other_cluster().at_distance(100));
    network.advance(1000);
    let failure = network.script.expect_not_applied(key);
    assert_eq!(failure.cause, two_clusters(["a:1", "x:1"]));
}

#[test]
fn another_cluster_at_a_member_address_that_was_not_given_is_only_dropped() {
    let mut network = Network::new(&["b:1"]).with("c:1", Node::of_other_cluster());
    network.assert_served(write());
    network.advance(1000);
    assert_eq!(network.state_of("c:1"), EndpointState::OtherCluster);
    let endpoints = network.script.machine.endpoints_of_cluster();
    assert_eq!(endpoints, ["b:1", "a:1"]);
}

#[test]
fn a_client_keeps_its_cluster_and_drops_other_clusters_and_copies() {
    let mut network = Network::new(&["a:1", "x:1", "y:1"]);
    network.assert_served(write());
    network.advance(1000);

    let mut network = network
        .with("x:1", Node::of_other_cluster())
        .with("y:1", Node::copy_of(2));
    network.advance(5000);
    assert_eq!(network.state_of("x:1"), EndpointState::OtherCluster);
    assert_eq!(network.state_of("y:1"), EndpointState::DuplicateProcess);

    for _ in 0..5 {
        network.assert_served(write());
        network.assert_served(read(true));
    }
    network.served.dedup();
    assert_eq!(network.served, ["a:1"]);
}

#[test]
fn a_copy_leads_no_request_to_its_original() {
    // The copy has no leader, follows another copy, or leads.
    for leader in [None, Some(1), Some(2)] {
        for (copy_ms, original_ms) in [(1, 1), (1, 100), (100, 1), (100, 100)] {
            for request in all_requests("x:1") {
                let copy = Node {
                    leader,
                    ..Node::copy_of(2).at_distance(copy_ms)
                };
                let mut network = Network::new(&["x:1"])
                    .with("x:1", copy)
                    .with("b:1", Node::member(2).at_distance(original_ms));

                let failure = network.assert_fails(request);
                assert_eq!(failure.cause, copied_node(2, ["b:1", "x:1"]));
            }
        }
    }
}

#[test]
fn a_distant_copy_among_the_endpoints_of_the_original_is_noticed() {
    let mut network = Network::new(&["a:1", "b:1", "c:1", "x:1"])
        .with("x:1", Node::copy_of(3).at_distance(100))
        .with("c:1", Node::member(3).at_distance(100));
    let failure = network.assert_fails(write());
    assert_eq!(failure.cause, copied_node(3, ["c:1", "x:1"]));
}

#[test]
fn a_copy_whose_original_is_down_leads_no_write_to_the_other_members() {
    let mut network = Network::new(&["x:1"]).with("x:1", Node::copy_of(2));
    network.nodes.remove("b:1");
    let possible_copy = Cause::PossibleCopy {
        node: 2,
        endpoint: "x:1".into(),
        member_address: "b:1".into(),
    };
    assert_eq!(network.assert_fails(write()).cause, possible_copy);

    // The copy follows a copy of node 1.
    network.node("x:1").leader = Some(1);
    assert_eq!(network.assert_fails(write()).cause, possible_copy);

    // The node has only moved, and now runs at its member address too.
    let moved = network.node("x:1").clone();
    network.with("b:1", moved).assert_served(write());
}

#[test]
fn a_copy_that_names_the_members_only_later_is_still_checked() {
    let mut network = Network::new(&["x:1"]).with("x:1", Node::copy_of(2));
    network.nodes.remove("b:1");
    network.node("x:1").withholds_members = true;
    network.script.put(TIMEOUT_MS);
    network.advance(1000);

    network.node("x:1").withholds_members = false;
    let cause = network.assert_fails(write()).cause;
    assert!(matches!(cause, Cause::PossibleCopy { .. }), "{cause}");
}

#[test]
fn a_client_of_a_copy_stops_when_the_original_starts() {
    let copy = Node {
        leader: Some(1),
        ..Node::copy_of(1)
    };
    let mut network = Network::new(&["x:1"]);
    let originals = std::mem::replace(&mut network.nodes, [("x:1", copy)].into());
    network.assert_served(write());

    network.nodes.extend(originals);
    network.advance(3000);
    network.served.clear();
    let failure = network.assert_fails(write());
    assert_eq!(failure.cause, copied_node(1, ["a:1", "x:1"]));
}

#[test]
fn a_proxy_is_no_copy_whether_or_not_the_member_addresses_are_reachable() {
    let mut network = Network::new(&["proxy:1"]).with("proxy:1", Node::member(2));
    network.assert_served(write());

    let mut network = Network::new(&["proxy:1"]);
    network.nodes = [("proxy:1", Node::member(1))].into();
    network.black_holes = MEMBERS.to_vec();
    assert!(network.assert_served(write()) < ms(170));
}

#[test]
fn a_proxy_is_no_copy_if_only_the_client_cannot_reach_its_member_address() {
    let mut network = Network::new(&["proxy:1"]).with("proxy:1", Node::member(2));
    network.black_holes.push("b:1");
    network.assert_served(write());
}

#[test]
fn a_proxy_serves_stale_reads_without_a_quorum() {
    let mut network = Network::new(&["proxy:1"]);
    network.nodes = [("proxy:1", Node::member(1))].into();
    network.node("proxy:1").leader = None;
    network.assert_served(read(true));
}

/// The connection through the proxy stays open until a request finds that its process is gone.
#[test]
fn a_node_that_restarts_at_any_time_during_the_choice_is_no_copy() {
    for restart_after_ms in 0..100 {
        let node = Node::member(2).at_distance(10);
        let mut network = Network::new(&["proxy:1"])
            .with("proxy:1", node.clone())
            .with("b:1", node);
        let key = network.script.put(TIMEOUT_MS);
        network.advance(restart_after_ms);

        network.node("proxy:1").process += 1000;
        network.node("b:1").process += 1000;
        network.advance(1000);
        let outcome = network.script.outcome(key);
        let is_served = matches!(outcome, RequestOutcome::Replied { .. });
        assert!(is_served, "restart after {restart_after_ms} ms");
    }
}

#[test]
fn a_dead_endpoint_delays_only_the_first_request_and_only_briefly() {
    let refusing = |network: &mut Network| {
        network.nodes.remove("c:1");
    };
    let black_hole = |network: &mut Network| {
        network.nodes.remove("c:1");
        network.black_holes.push("c:1");
    };
    let frozen = |network: &mut Network| network.node("c:1").is_frozen = true;
    let cases = [
        (refusing as fn(&mut Network), 10),
        (black_hole, 160),
        (frozen, 360),
    ];

    for (kill, limit_ms) in cases {
        let mut network = Network::new(&MEMBERS);
        kill(&mut network);
        assert!(network.assert_served(read(false)) < ms(limit_ms));
        assert_eq!(network.assert_served(read(false)), ms(1));

        // The wait leaves time for a request with a short timeout.
        let mut network = Network::new(&MEMBERS);
        kill(&mut network);
        let (key, _) = network.run_with_timeout(write(), 100);
        let outcome = network.script.outcome(key);
        assert!(matches!(outcome, RequestOutcome::Replied { .. }));
    }
}

#[test]
fn a_distant_member_that_responds_to_the_leader_delays_nothing() {
    let mut network = Network::new(&MEMBERS).with("c:1", Node::member(3).at_distance(100));
    // The handshake takes three round trips, and the status and the read one each.
    assert_eq!(network.assert_served(read(false)), ms(5));
}

#[test]
fn the_first_stale_read_goes_to_the_nearest_endpoint() {
    let mut network = Network::new(&MEMBERS)
        .with("a:1", Node::member(1).at_distance(20))
        .with("b:1", Node::member(2).at_distance(20));
    network.assert_served(read(true));
    assert_eq!(network.served, ["c:1"]);
}

#[test]
fn follower_reads_wait_for_the_choice() {
    let mut config = Config::default();
    config.read_from = ReadFrom::FirstEndpoint;
    let mut network = Network::with_config(config, &["b:1", "x:1"])
        .with("x:1", Node::of_other_cluster().at_distance(100));
    network.script.get(TIMEOUT_MS);
    network.advance(50);
    network.assert_fails(read(false));
}

#[test]
fn a_client_inside_a_node_uses_that_cluster_even_if_another_responds_first() {
    let mut network = Network::new(&[]).with("x:1", Node::of_other_cluster());
    network.node("a:1").rtt_ms = 10;
    network.script = Script::new(&["a:1", "x:1"]);
    network.assert_served(read(false));
    assert_eq!(network.served, ["a:1"]);
}
