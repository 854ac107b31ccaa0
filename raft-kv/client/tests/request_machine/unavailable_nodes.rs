//! Nodes that respond to status requests, but reject all others and announce no addresses.

use super::cluster_choice::{MEMBERS, Network, read, write};
use super::*;
use raft_kv_client::ReadFrom;

const REASON: &str = "this node may not serve";

fn exclude(network: &mut Network, address: &str, leader: Option<u64>) {
    let node = network.node(address);
    node.exclusion = Some(REASON);
    node.leader = leader;
}

#[test]
fn all_requests_leave_a_sole_endpoint_that_rejects_them() {
    for leader in [None, Some(1)] {
        for read_from in [ReadFrom::Leader, ReadFrom::FirstEndpoint] {
            let new_network = || {
                let mut config = Config::default();
                config.read_from = read_from;
                let mut network = Network::with_config(config, &["b:1"]);
                exclude(&mut network, "b:1", leader);
                network
            };

            for request in [write(), read(false), read(true)] {
                new_network().assert_served(request);
            }

            let mut network = new_network();
            network.watch();
            network.advance(200);
            assert_eq!(network.served.len(), 1);
        }
    }
}

#[test]
fn requests_leave_a_leader_that_rejects_them() {
    let mut network = Network::new(&["a:1"]);
    exclude(&mut network, "a:1", Some(1));
    let keys = [network.script.put(5000), network.script.get(5000)];
    network.advance(1000);

    for address in MEMBERS {
        network.node(address).leader = Some(2);
    }
    network.advance(500);
    for key in keys {
        let outcome = network.script.outcome(key);
        assert!(matches!(outcome, RequestOutcome::Replied { .. }));
    }
}

#[test]
fn stale_reads_avoid_a_node_that_has_just_rejected_one() {
    let mut network = Network::new(&MEMBERS);
    exclude(&mut network, "b:1", Some(1));
    for _ in 0..30 {
        network.assert_served(read(true));
    }
    assert_eq!(network.rejections, 1);

    network.node("b:1").exclusion = None;
    network.advance(5000);
    network.served.clear();
    for _ in 0..3 {
        network.assert_served(read(true));
    }
    network.served.sort();
    assert_eq!(network.served, MEMBERS);
}

#[test]
fn the_failure_has_the_reason_of_the_node_if_no_other_serves() {
    for leader in [None, Some(2)] {
        let new_network = || {
            let mut network = Network::new(&["b:1"]);
            network.nodes.retain(|address, _| *address == "b:1");
            exclude(&mut network, "b:1", leader);
            network
        };

        for request in [write(), read(false), read(true)] {
            let message = new_network().assert_fails(request).to_string();
            assert!(message.contains(REASON), "{message}");
        }

        let mut network = new_network();
        network.watch();
        network.advance(20_000);
        let message = network.script.machine.deadline_failure().to_string();
        assert!(message.contains(REASON), "{message}");
    }
}

#[test]
fn a_write_that_a_full_node_refuses_waits_for_seconds_and_delays_no_other() {
    let (mut script, leader) = Script::with_leader_and_session(&["a:1"]);
    let is_write = |request: &Request| matches!(request, Request::Write(_));
    script.put(10_000);
    let (id, refused) = script.take_write(leader);
    let problem = raft_kv_api::ProblemKind::TooManyConnections.with_text("full");
    script.respond(leader, id, Err(RequestError::NotNow(problem.into())));

    script.put(10_000);
    let (id, other) = script.take_write(leader);
    assert_ne!(other.sequence, refused.sequence);
    script.respond(leader, id, put_reply(2));

    script.advance(1900);
    assert_eq!(script.take_request(leader, is_write), None);
    script.advance(2200);
    assert_eq!(script.take_write(leader).1.sequence, refused.sequence);
}
