//! Clients of a cluster whose members move to other addresses, one after the other.

use super::*;
use raft_kv_api::wire::UNSOLICITED_REQUEST_ID;
use raft_kv_api::{KeyRange, MemberAddresses, Request, SessionReply, Watch, WatchReply};

/// The shortest time that an operator needs for each step of a move.
const STEP_MS: u64 = 500;

impl Script {
    pub(super) fn announce_addresses(
        &mut self,
        connection: ConnectionId,
        cluster: [u8; 16],
        at: u64,
        to: &[String],
    ) {
        let header = Header {
            cluster,
            ..Header::default()
        };
        let addresses = to.to_vec();
        let body = Ok(Reply::Addresses(MemberAddresses { at, addresses }));
        let response = Response { header, body };
        self.machine
            .on_response(self.now, connection, UNSOLICITED_REQUEST_ID, response);
        self.collect_outputs();
    }

    fn known_addresses(&self) -> Vec<String> {
        let endpoints = self.machine.endpoints();
        endpoints.into_iter().map(|known| known.address).collect()
    }
}

/// Nodes that accept connections only at their current addresses, and serve writes and watches.
struct FakeCluster {
    addresses: Vec<String>,
    /// The log index of the membership with these addresses.
    membership_index: u64,
    leader: usize,
    term: u64,
    moves: usize,
    open_connections: Vec<(ConnectionId, String)>,
    connect_attempts: usize,
}

impl FakeCluster {
    fn new() -> FakeCluster {
        FakeCluster {
            addresses: ["a:1", "b:1", "c:1"].map(str::to_owned).to_vec(),
            membership_index: 1,
            leader: 0,
            term: 1,
            moves: 0,
            open_connections: Vec::new(),
            connect_attempts: 0,
        }
    }

    /// Advances the time. The nodes respond at once.
    fn advance(&mut self, script: &mut Script, millis: u64) {
        for _ in 0..millis / 10 {
            while !(script.connects.is_empty() && script.sent.is_empty()) {
                self.connect(script);
                self.serve_requests(script);
            }
            script.advance(10);
        }
    }

    fn connect(&mut self, script: &mut Script) {
        for (connection, address) in std::mem::take(&mut script.connects) {
            self.connect_attempts += 1;
            if self.addresses.contains(&address) {
                script.machine.connected(script.now, connection, CLUSTER);
                script.collect_outputs();
                self.open_connections.push((connection, address));
                script.announce_addresses(
                    connection,
                    CLUSTER,
                    self.membership_index,
                    &self.addresses,
                );
            } else {
                script.break_connection(connection);
            }
        }
        let closed = std::mem::take(&mut script.disconnects);
        self.open_connections
            .retain(|(open, _)| !closed.contains(open));
    }

    fn serve_requests(&mut self, script: &mut Script) {
        for (connection, id, request) in std::mem::take(&mut script.sent) {
            let Some((_, address)) = self
                .open_connections
                .iter()
                .find(|(open, _)| *open == connection)
            else {
                continue;
            };
            let leads = *address == self.addresses[self.leader];
            let body = match request {
                Request::Status => {
                    let mut status = NodeStatus::default();
                    status.role = if leads {
                        NodeRole::Leader
                    } else {
                        NodeRole::Follower
                    };
                    status.term = self.term;
                    status.leader = Some(LeaderHint {
                        node: self.leader as u64,
                        address: self.addresses[self.leader].clone(),
                    });
                    Ok(Reply::Status(Box::new(status)))
                }
                Request::Write(_) if !leads => not_leader(None),
                Request::Write(command) => match command.operation {
                    None => Ok(Reply::Session(SessionReply::Registered { session: 7 })),
                    Some(_) => put_reply(1),
                },
                Request::App(KvRequest::Watch(watch)) => {
                    Ok(Reply::App(KvReply::Watch(WatchReply::Progress {
                        revision: watch.from,
                    })))
                }
                _ => continue,
            };
            script.respond(connection, id, body);
        }
    }

    fn stop(&mut self, script: &mut Script, node: usize) -> String {
        let left = std::mem::take(&mut self.addresses[node]);
        if self.leader == node {
            self.elect((node + 1) % self.addresses.len());
        }
        let (lost, kept) = std::mem::take(&mut self.open_connections)
            .into_iter()
            .partition(|(_, address)| *address == left);
        self.open_connections = kept;
        for (connection, _) in lost {
            script.break_connection(connection);
        }
        left
    }

    fn elect(&mut self, node: usize) {
        self.leader = node;
        self.term += 1;
    }

    /// Moves a node as described in `docs/operations/members.md`: stop it, change the membership,
    /// start it again.
    fn relocate(&mut self, script: &mut Script, node: usize) {
        self.stop(script, node);
        self.advance(script, STEP_MS);
        self.moves += 1;
        self.membership_index += 2;
        self.addresses[node] = format!("moved-{}:1", self.moves);
        for (connection, _) in self.open_connections.clone() {
            script.announce_addresses(connection, CLUSTER, self.membership_index, &self.addresses);
        }
        self.advance(script, STEP_MS);
    }

    fn assert_served(&mut self, script: &mut Script) {
        let key = script.put(2000);
        self.advance(script, 2000);
        let end = script.outcome(key);
        assert!(
            matches!(end, RequestOutcome::Replied { .. }),
            "after {} moves",
            self.moves
        );
    }
}

#[test]
fn an_idle_client_follows_members_that_move_repeatedly() {
    for first in 0..3 {
        let mut nodes = FakeCluster::new();
        let mut script = Script::new(&["a:1", "b:1", "c:1"]);
        nodes.assert_served(&mut script);
        for node in 0..9 {
            nodes.relocate(&mut script, (first + node) % 3);
        }
        nodes.assert_served(&mut script);
    }
}

#[test]
fn a_watch_continues_at_members_that_the_client_discovered() {
    let mut nodes = FakeCluster::new();
    let mut script = Script::new(&["a:1"]);
    let watch = Watch {
        keys: KeyRange::Prefix(Bytes::new()),
        from: 1,
        want_previous: false,
    };
    script.machine.open_stream(script.now, watch);
    script.collect_outputs();
    nodes.advance(&mut script, 100);
    script.messages.clear();
    nodes.relocate(&mut script, 0);
    assert!(!script.messages.is_empty(), "it went silent");
}

#[test]
fn a_busy_client_follows_members_and_forgets_old_addresses() {
    let mut nodes = FakeCluster::new();
    let mut script = Script::new(&["a:1"]);
    nodes.assert_served(&mut script);
    for _ in 0..200 {
        nodes.relocate(&mut script, nodes.leader);
        nodes.assert_served(&mut script);
    }
    let mut known = script.known_addresses();
    known.retain(|address| !nodes.addresses.contains(address));
    assert_eq!(known, ["a:1"], "beside the members, what it was given");
}

#[test]
fn a_change_of_leader_opens_no_connection() {
    for endpoints in [&["a:1"][..], &["b:1"], &["a:1", "b:1", "c:1"]] {
        let mut nodes = FakeCluster::new();
        let mut script = Script::new(endpoints);
        nodes.assert_served(&mut script);

        for node in [1, 2, 0, 2] {
            // The client also returns to a member that was down for long, without any request.
            let address = nodes.stop(&mut script, node);
            nodes.advance(&mut script, 30_000);
            nodes.addresses[node] = address;
            nodes.advance(&mut script, 11_000);

            nodes.connect_attempts = 0;
            nodes.elect(node);
            nodes.assert_served(&mut script);
            assert_eq!(nodes.connect_attempts, 0, "{endpoints:?}, node {node}");
        }
    }
}

#[test]
fn no_connection_is_forwarded_to_a_leader_that_has_just_died() {
    let (mut script, a) = Script::with_leader_and_session(&["a:1", "b:1"]);
    let b = script.accept_connection("b:1");
    script.break_connection(a);
    script.put(10_000);

    script.respond_to_status(b, NodeRole::Follower, 1, Some("a:1"));
    assert_eq!(script.forwards, []);

    // The node still leads, so only the direct route has failed.
    script.advance(1000);
    script.respond_to_status(b, NodeRole::Follower, 1, Some("a:1"));
    assert_eq!(script.forwards.len(), 1);
}

#[test]
fn the_connection_to_a_removed_member_is_closed() {
    let mut nodes = FakeCluster::new();
    let mut script = Script::new(&["a:1"]);
    nodes.assert_served(&mut script);

    let (a, _) = nodes.open_connections[0];
    script.announce_addresses(a, CLUSTER, 9, &nodes.addresses[..2]);
    assert_eq!(script.known_addresses(), ["a:1", "b:1"]);
    assert_eq!(script.disconnects.len(), 1);
}

#[test]
fn stale_reads_prefer_the_given_endpoint_until_it_is_slow() {
    let mut nodes = FakeCluster::new();
    let mut script = Script::new(&["b:1"]);
    nodes.assert_served(&mut script);
    let (b, _) = nodes.open_connections[0];

    for _ in 0..3 {
        let read = Read::Query(query());
        script.submit(Submission::Read { read, stale: true }, 5000);
    }
    assert!(script.sent.drain(..).all(|(to, ..)| to == b));
    script.advance(500);
    assert!(script.sent.iter().any(|(to, ..)| *to != b));
}

#[test]
fn stale_reads_avoid_the_given_endpoint_while_it_knows_no_leader() {
    let mut script = Script::new(&["a:1"]);
    let members = ["a:1", "b:1"].map(str::to_owned);
    script.get(100);
    let a = script.accept_connection("a:1");
    script.announce_addresses(a, CLUSTER, 1, &members);
    script.respond_to_status(a, NodeRole::Candidate, 1, None);
    script.advance(1000);
    let b = script.accept_connection("b:1");
    let reader = |script: &mut Script| {
        let read = Read::Query(query());
        script.submit(Submission::Read { read, stale: true }, 5000);
        script.sent.pop().unwrap().0
    };
    assert_eq!([reader(&mut script), reader(&mut script)], [b, b]);

    script.respond_to_status(a, NodeRole::Candidate, 1, None);
    script.announce_addresses(a, CLUSTER, 1, &members);
    script.respond_to_status(a, NodeRole::Follower, 1, Some("b:1"));
    assert_eq!([reader(&mut script), reader(&mut script)], [a, a]);
}

#[test]
fn a_single_request_to_the_leader_opens_one_connection() {
    let mut nodes = FakeCluster::new();
    let mut script = Script::new(&["a:1"]);
    let key = script.put(2000);
    nodes.advance(&mut script, 200);
    assert!(matches!(
        script.outcome(key),
        RequestOutcome::Replied { .. }
    ));
    assert_eq!(nodes.connect_attempts, 1);
}

/// A node has such a client for each user of its etcd API.
#[test]
fn a_client_on_demand_connects_only_to_its_own_node_and_the_leader() {
    let mut config = Config::default();
    config.connects_on_demand = true;
    let mut nodes = FakeCluster::new();
    let mut script = Script::with_config(config, &["a:1", "b:1", "c:1"]);

    for (leader, connected) in [
        (1, &["a:1", "b:1"][..]),
        (2, &["a:1", "c:1"]),
        (0, &["a:1"]),
    ] {
        nodes.elect(leader);
        nodes.assert_served(&mut script);
        nodes.advance(&mut script, 20_000);
        nodes.connect(&mut script);
        let open: Vec<_> = nodes.open_connections.iter().map(|(_, at)| at).collect();
        assert_eq!(open, connected);
    }
    assert_eq!(nodes.connect_attempts, 3);
}

#[test]
fn addresses_of_another_cluster_are_ignored() {
    let (mut script, a) = Script::with_leader_and_session(&["a:1"]);
    script.announce_addresses(a, [8; 16], 9, &["x:1".to_owned()]);
    assert_eq!(script.disconnects, [a]);
    assert_eq!(script.known_addresses(), ["a:1"]);
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn an_idle_client_connects_rarely() {
    let mut nodes = FakeCluster::new();
    let mut script = Script::new(&["a:1"]);
    nodes.assert_served(&mut script);
    nodes.connect_attempts = 0;
    nodes.advance(&mut script, 3_600_000);
    assert_eq!(nodes.connect_attempts, 0, "attempts in an hour");
    assert_eq!(nodes.open_connections.len(), 3);

    // The whole cluster is down for an hour.
    nodes.addresses.clear();
    for (connection, _) in std::mem::take(&mut nodes.open_connections) {
        script.break_connection(connection);
    }
    nodes.connect_attempts = 0;
    nodes.advance(&mut script, 3_600_000);
    let rounds = nodes.connect_attempts / 3;
    assert!((360..=740).contains(&rounds), "{rounds} rounds in an hour");
}

/// Members treat the client of a removed node like this.
#[test]
fn an_idle_client_backs_off_if_each_connection_is_closed_at_once() {
    let (mut script, a) = Script::with_leader_and_session(&["a:1"]);
    script.break_connection(a);

    let mut connections = 0;
    for _ in 0..600 {
        script.advance(100);
        if !script.connects.is_empty() {
            let connection = script.accept_connection("a:1");
            script.break_connection(connection);
            connections += 1;
        }
    }
    assert!((6..=16).contains(&connections), "{connections} in a minute");
}

#[test]
fn leader_hint_address_is_kept_until_a_node_announces_the_members() {
    let mut script = Script::new(&["a:1"]);
    script.get(5000);
    let a = script.accept_connection("a:1");
    script.respond_to_status(a, NodeRole::Follower, 3, Some("c:3"));
    let c = script.accept_connection("c:3");

    script.break_connection(a);
    script.break_connection(c);
    script.advance(2000);

    let c = script.accept_connection("c:3");
    script.announce_addresses(c, CLUSTER, 5, &["d:4".to_owned()]);
    script.break_connection(c);
    assert_eq!(script.known_addresses(), ["a:1", "d:4"]);
}

#[test]
fn address_announcement_ends_the_backoff_of_leader_discovery() {
    let mut script = Script::new(&["a:1"]);
    script.put(5000);
    let a = script.accept_connection("a:1");
    script.respond_to_status(a, NodeRole::Candidate, 2, None);
    assert!(script.sent.is_empty());

    for _ in 0..2 {
        script.announce_addresses(a, CLUSTER, 5, &["a:1".to_owned()]);
    }
    assert_eq!(script.sent.len(), 1, "one status request at a time");
    script.respond_to_status(a, NodeRole::Leader, 2, None);
    script.register_session(a, 7);
}

#[test]
fn idle_client_sends_nothing_after_an_address_announcement() {
    let (mut script, a) = Script::with_leader_and_session(&["a:1"]);
    script.announce_addresses(a, CLUSTER, 5, &["a:1".to_owned()]);
    assert!(script.sent.is_empty());
}
