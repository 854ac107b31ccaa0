//! When a client gives up a connection on which nothing arrives.

use super::*;

/// Returns a client that is connected to three members. The first one leads.
fn connected_to_all() -> (Script, [ConnectionId; 3]) {
    let addresses = ["a:1", "b:1", "c:1"];
    let (mut script, leader) = Script::with_leader_and_session(&addresses);
    script.announce_addresses(leader, CLUSTER, 1, &addresses.map(str::to_owned));
    script.advance(1000);

    let followers = ["b:1", "c:1"].map(|address| script.accept_connection(address));
    answer_as_followers(&mut script, &followers);
    (script, [leader, followers[0], followers[1]])
}

fn dial_to_leader(script: &Script) -> Option<ConnectionId> {
    let dial = script.connects.iter().find(|(_, address)| address == "a:1");
    dial.map(|(connection, _)| *connection)
}

fn answer_as_followers(script: &mut Script, followers: &[ConnectionId]) {
    for &follower in followers {
        if script.sent.iter().any(|(to, ..)| *to == follower) {
            script.respond_to_status(follower, NodeRole::Follower, 1, Some("a:1"));
        }
    }
}

#[test]
fn an_idle_client_keeps_silent_connections() {
    let (mut script, _) = connected_to_all();

    script.advance(30_000);

    assert_eq!(script.disconnects, []);
}

#[test]
fn a_stall_of_all_nodes_closes_no_connection() {
    let (mut script, [leader, followers @ ..]) = connected_to_all();
    let key = script.put(20_000);
    let (id, _) = script.take_write(leader);

    script.advance(4500);
    answer_as_followers(&mut script, &followers);
    script.advance(1000);
    script.respond(leader, id, put_reply(2));

    assert_eq!(script.disconnects, []);
    assert!(matches!(
        script.outcome(key),
        RequestOutcome::Replied { .. }
    ));
}

#[test]
fn a_silent_leader_is_dialed_again_while_its_followers_respond() {
    let (mut script, [leader, followers @ ..]) = connected_to_all();
    script.put(20_000);

    for _ in 0..35 {
        script.advance(100);
        answer_as_followers(&mut script, &followers);
    }

    assert_eq!(script.disconnects, [leader]);
}

#[test]
fn connections_that_a_firewall_has_forgotten_are_replaced() {
    let (mut script, [leader, ..]) = connected_to_all();
    script.put(20_000);

    script.advance(6000);
    let replacement = script.accept_connection("a:1");
    script.respond_to_status(replacement, NodeRole::Leader, 1, None);

    assert_eq!(script.disconnects, [leader]);
    script.take_write(replacement);
}

#[test]
fn a_late_response_counts_while_the_replacement_is_not_open() {
    let (mut script, [leader, ..]) = connected_to_all();
    let key = script.put(20_000);
    let (id, _) = script.take_write(leader);
    script.advance(6000);
    let replacement = dial_to_leader(&script).unwrap();

    script.respond(leader, id, put_reply(2));

    assert_eq!(script.disconnects, [replacement]);
    assert!(matches!(
        script.outcome(key),
        RequestOutcome::Replied { .. }
    ));
}

#[test]
fn a_silent_connection_through_another_node_is_closed_without_a_replacement() {
    let (mut script, [leader, ..]) = connected_to_all();
    script.machine.set_forwarded(leader);
    script.put(20_000);

    script.advance(6000);

    assert_eq!(script.disconnects, [leader]);
}

#[test]
fn a_silent_connection_is_closed_if_its_replacement_fails() {
    let (mut script, [leader, ..]) = connected_to_all();
    script.put(20_000);
    script.advance(6000);

    script.break_connection(dial_to_leader(&script).unwrap());

    assert_eq!(script.disconnects, [leader]);
}

/// With a TTL of 10 s, a renewal has 6.5 s, and `raft-cli lock` stops its command after 5 s of them.
#[test]
fn a_renewal_outwaits_a_stall_but_leaves_time_for_a_new_connection() {
    let (mut script, _) = connected_to_all();
    let read = Read::Lease(raft_kv_api::LeaseRequest::KeepAlive { lease: 1 });
    script.submit(Submission::Read { read, stale: false }, 6500);

    script.advance(4200);
    assert_eq!(script.connects, []);
    script.advance(200);
    assert!(dial_to_leader(&script).is_some());
}

#[test]
fn a_renewal_waits_for_a_leader_that_ends_a_stall_after_its_followers() {
    let (mut script, [_, followers @ ..]) = connected_to_all();
    let read = Read::Lease(raft_kv_api::LeaseRequest::KeepAlive { lease: 1 });
    script.submit(Submission::Read { read, stale: false }, 6500);

    for _ in 0..42 {
        script.advance(100);
        answer_as_followers(&mut script, &followers);
    }
    assert_eq!(script.connects, []);
    script.advance(200);
    assert!(dial_to_leader(&script).is_some());
    assert_eq!(script.disconnects, []);
}

#[test]
fn a_watch_stays_during_a_stall_and_moves_once_only_its_node_is_silent() {
    let is_watch = |request: &Request| matches!(request, Request::App(KvRequest::Watch(_)));
    let watched = |script: &Script| script.sent.iter().filter(|sent| is_watch(&sent.2)).count();
    for is_stall in [true, false] {
        let (mut script, nodes) = connected_to_all();
        let watch = raft_kv_api::Watch {
            keys: KeyRange::Key("k".into()),
            from: 2,
            want_previous: false,
        };
        script.machine.open_stream(script.now, watch);
        script.collect_outputs();
        let (silent, ..) = *script.sent.last().unwrap();
        let others: Vec<_> = nodes.into_iter().filter(|node| *node != silent).collect();

        script.advance(3100);
        if !is_stall {
            answer_as_followers(&mut script, &others);
        }
        script.advance(1000);

        assert_eq!(watched(&script), if is_stall { 1 } else { 2 });
    }
}

#[test]
fn pings_keep_the_connection_to_a_busy_leader_open() {
    let (mut script, [leader, followers @ ..]) = connected_to_all();
    script.put(20_000);

    for _ in 0..10 {
        script.advance(1000);
        script.machine.received_bytes(script.now, leader);
        answer_as_followers(&mut script, &followers);
    }

    assert_eq!(script.disconnects, []);
}

/// No time passes, so the client does not wait for `suspect_after`.
#[test]
fn a_frozen_leader_is_left_as_soon_as_another_node_announces_a_later_term() {
    for is_idle in [false, true] {
        let (mut script, [_, successor, _]) = connected_to_all();
        if !is_idle {
            script.put(20_000);
        }

        let header = Header {
            cluster: CLUSTER,
            term: 2,
            ..Header::default()
        };
        let members = raft_kv_api::MemberAddresses {
            at: 1,
            addresses: Vec::new(),
        };
        let body = Ok(Reply::Addresses(members));
        let id = raft_kv_api::wire::UNSOLICITED_REQUEST_ID;
        (script.machine).on_response(script.now, successor, id, Response { header, body });
        script.collect_outputs();
        if is_idle {
            script.put(20_000);
        }

        script.respond_to_status(successor, NodeRole::Leader, 2, None);
        script.take_write(successor);
    }
}
