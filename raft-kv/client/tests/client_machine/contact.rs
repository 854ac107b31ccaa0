//! Clients of a cluster whose members move to other addresses, one after the other.

use super::*;
use raft_kv_api::wire::NOT_ASKED;
use raft_kv_api::{KeyRange, MemberAddresses, Request, SessionReply, Watch, WatchReply};

/// The shortest time that an operator needs for each step of a move.
const STEP_MS: u64 = 500;

impl Script {
    fn announce(&mut self, connection: ConnectionId, cluster: [u8; 16], at: u64, to: &[String]) {
        let header = Header {
            cluster,
            ..Header::default()
        };
        let addresses = to.to_vec();
        let body = Ok(Reply::Addresses(MemberAddresses { at, addresses }));
        let response = Response { header, body };
        self.machine
            .received(self.now, connection, NOT_ASKED, response);
        self.drain();
    }

    fn known(&self) -> Vec<String> {
        let endpoints = self.machine.endpoints();
        endpoints.into_iter().map(|known| known.address).collect()
    }
}

/// Nodes that accept connections only at their current addresses, and serve writes and watches.
struct Nodes {
    addresses: Vec<String>,
    /// The log index of the membership with these addresses.
    at: u64,
    leader: usize,
    term: u64,
    moves: usize,
    open: Vec<(ConnectionId, String)>,
    attempts: usize,
}

impl Nodes {
    fn new() -> Nodes {
        Nodes {
            addresses: ["a:1", "b:1", "c:1"].map(str::to_owned).to_vec(),
            at: 1,
            leader: 0,
            term: 1,
            moves: 0,
            open: Vec::new(),
            attempts: 0,
        }
    }

    /// Advances the time. The nodes respond at once.
    fn pass(&mut self, script: &mut Script, millis: u64) {
        for _ in 0..millis / 10 {
            while !(script.connects.is_empty() && script.sent.is_empty()) {
                self.connect(script);
                self.answer(script);
            }
            script.advance(10);
        }
    }

    fn connect(&mut self, script: &mut Script) {
        for (connection, address) in std::mem::take(&mut script.connects) {
            self.attempts += 1;
            if self.addresses.contains(&address) {
                script.machine.connected(script.now, connection, CLUSTER);
                script.drain();
                self.open.push((connection, address));
                script.announce(connection, CLUSTER, self.at, &self.addresses);
            } else {
                script.down(connection);
            }
        }
        let closed = std::mem::take(&mut script.disconnects);
        self.open.retain(|(open, _)| !closed.contains(open));
    }

    fn answer(&mut self, script: &mut Script) {
        for (connection, id, request) in std::mem::take(&mut script.sent) {
            let Some((_, address)) = self.open.iter().find(|(open, _)| *open == connection) else {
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
                    Ok(Reply::Status(Box::new(status)))
                }
                Request::Write(_) if !leads => not_leader(None),
                Request::Write(command) => match command.operation {
                    None => Ok(Reply::Session(SessionReply::Registered { session: 7 })),
                    Some(_) => applied(1),
                },
                Request::App(KvRequest::Watch(watch)) => {
                    Ok(Reply::App(KvReply::Watch(WatchReply::Progress {
                        revision: watch.from,
                    })))
                }
                _ => continue,
            };
            script.answer(connection, id, body);
        }
    }

    /// Moves a node as described in `docs/operations/members.md`: stop it, change the membership,
    /// start it again.
    fn relocate(&mut self, script: &mut Script, node: usize) {
        let left = std::mem::take(&mut self.addresses[node]);
        if self.leader == node {
            self.leader = (node + 1) % self.addresses.len();
            self.term += 1;
        }
        let (lost, kept) = std::mem::take(&mut self.open)
            .into_iter()
            .partition(|(_, address)| *address == left);
        self.open = kept;
        for (connection, _) in lost {
            script.down(connection);
        }
        self.pass(script, STEP_MS);
        self.moves += 1;
        self.at += 2;
        self.addresses[node] = format!("moved-{}:1", self.moves);
        for (connection, _) in self.open.clone() {
            script.announce(connection, CLUSTER, self.at, &self.addresses);
        }
        self.pass(script, STEP_MS);
    }

    fn assert_served(&mut self, script: &mut Script) {
        let key = script.put(2000);
        self.pass(script, 2000);
        let end = script.end(key);
        assert!(
            matches!(end, End::Replied { .. }),
            "after {} moves",
            self.moves
        );
    }
}

/// Known fault F-C15.
#[test]
fn an_idle_client_follows_members_that_move_repeatedly() {
    for first in 0..3 {
        let mut nodes = Nodes::new();
        let mut script = Script::new(&["a:1", "b:1", "c:1"]);
        nodes.assert_served(&mut script);
        for node in 0..9 {
            nodes.relocate(&mut script, (first + node) % 3);
        }
        nodes.assert_served(&mut script);
    }
}

/// Known fault F-C15.
#[test]
fn a_watch_continues_at_members_that_the_client_discovered() {
    let mut nodes = Nodes::new();
    let mut script = Script::new(&["a:1"]);
    let watch = Watch {
        keys: KeyRange::Prefix(Bytes::new()),
        from: 1,
        want_previous: false,
    };
    script.machine.open_stream(script.now, watch);
    script.drain();
    nodes.pass(&mut script, 100);
    script.messages.clear();
    nodes.relocate(&mut script, 0);
    assert!(!script.messages.is_empty(), "it went silent");
}

/// Known fault F-C15.
#[test]
fn a_busy_client_follows_members_and_forgets_old_addresses() {
    let mut nodes = Nodes::new();
    let mut script = Script::new(&["a:1"]);
    nodes.assert_served(&mut script);
    for _ in 0..200 {
        nodes.relocate(&mut script, nodes.leader);
        nodes.assert_served(&mut script);
    }
    let mut known = script.known();
    known.retain(|address| !nodes.addresses.contains(address));
    assert_eq!(known, ["a:1"], "beside the members, what it was given");
}

#[test]
fn addresses_of_another_cluster_are_ignored() {
    let (mut script, a) = Script::led(&["a:1"]);
    script.announce(a, [8; 16], 9, &["x:1".to_owned()]);
    assert_eq!(script.disconnects, [a]);
    assert_eq!(script.known(), ["a:1"]);
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn an_idle_client_connects_rarely() {
    let mut nodes = Nodes::new();
    let mut script = Script::new(&["a:1"]);
    nodes.assert_served(&mut script);
    nodes.attempts = 0;
    nodes.pass(&mut script, 3_600_000);
    assert!(
        (60..=120).contains(&nodes.attempts),
        "{} attempts in an hour",
        nodes.attempts
    );
    assert!(nodes.open.len() <= 2, "{:?}", nodes.open);

    // The whole cluster is down for an hour.
    nodes.addresses.clear();
    for (connection, _) in std::mem::take(&mut nodes.open) {
        script.down(connection);
    }
    nodes.attempts = 0;
    nodes.pass(&mut script, 3_600_000);
    let rounds = nodes.attempts / 3;
    assert!((360..=740).contains(&rounds), "{rounds} rounds in an hour");
}

#[test]
fn the_address_of_a_redirection_stays_until_a_node_sends_the_members() {
    let mut script = Script::new(&["a:1"]);
    script.get(5000);
    let a = script.up("a:1");
    script.say(a, NodeRole::Follower, 3, Some("c:3"));
    let c = script.up("c:3");

    script.down(a);
    script.down(c);
    script.advance(2000);

    let c = script.up("c:3");
    script.announce(c, CLUSTER, 5, &["d:4".to_owned()]);
    script.down(c);
    assert_eq!(script.known(), ["a:1", "d:4"]);
}

#[test]
fn an_announcement_ends_the_backoff_of_a_client_that_waits_for_a_leader() {
    let mut script = Script::new(&["a:1"]);
    script.put(5000);
    let a = script.up("a:1");
    script.say(a, NodeRole::Candidate, 2, None);
    assert!(script.sent.is_empty());

    for _ in 0..2 {
        script.announce(a, CLUSTER, 5, &["a:1".to_owned()]);
    }
    assert_eq!(script.sent.len(), 1, "one status request at a time");
    script.say(a, NodeRole::Leader, 2, None);
    script.register(a, 7);
}

#[test]
fn an_idle_client_sends_nothing_after_an_announcement() {
    let (mut script, a) = Script::led(&["a:1"]);
    script.announce(a, CLUSTER, 5, &["a:1".to_owned()]);
    assert!(script.sent.is_empty());
}
