//! Nodes that respond late, or not at all.

use super::*;

/// Takes the status request that was sent on a connection, if there is one.
fn take_status_request(script: &mut Script, connection: ConnectionId) -> Option<u64> {
    let found = script.take_request(connection, |request| matches!(request, Request::Status));
    found.map(|(id, _)| id)
}

#[test]
fn a_slow_leader_keeps_its_requests_if_it_has_two_addresses() {
    let (mut script, first) = Script::with_leader_and_session(&["10.0.0.1:1", "node-1:1"]);
    let key = script.put(10_000);
    let (id, _) = script.take_write(first);
    script.advance(600);
    let second = script.accept_connection("node-1:1");
    script.respond_to_status(second, NodeRole::Leader, 1, None);
    script.advance(600);
    let resent = script.take_request(second, |request| matches!(request, Request::Write(_)));
    assert_eq!(resent, None);
    script.respond(first, id, put_reply(2));
    assert!(matches!(
        script.outcome(key),
        RequestOutcome::Replied { .. }
    ));
}

#[test]
fn a_silent_leader_is_suspected_even_if_all_requests_expire_early() {
    let (mut script, leader) = Script::with_leader_and_session(&["a:1"]);
    script.put(300);
    script.advance(300);
    assert_eq!(take_status_request(&mut script, leader), None);
    script.put(300);
    script.advance(250);
    assert!(take_status_request(&mut script, leader).is_some());
}

/// Thousands of clients that ask more often would keep an overloaded leader slow.
#[test]
fn client_asks_about_a_slow_leader_rarely_and_at_once_after_an_announcement() {
    let (mut script, leader) = Script::with_leader_and_session(&["a:1", "b:1"]);
    let follower = script.accept_connection("b:1");
    script.put(10_000);
    script.take_write(leader);

    let mut asked_at = Vec::new();
    for millis in (100..=4_100).step_by(100) {
        script.advance(100);
        script.machine.received_bytes(script.now, leader);
        if script.sent.iter().any(|(to, ..)| *to == follower) {
            script.respond_to_status(follower, NodeRole::Follower, 1, Some("a:1"));
            asked_at.push(millis);
        }
    }
    assert_eq!(asked_at, [500, 2_000, 3_000, 4_000]);

    let members = ["a:1".to_owned(), "b:1".to_owned()];
    script.announce_addresses(follower, CLUSTER, 1, &members);
    script.respond_to_status(follower, NodeRole::Leader, 2, None);
    assert_eq!(script.take_write(follower).1.sequence, 2);
}

#[test]
fn tick_that_sends_to_a_silent_leader_also_starts_leader_discovery() {
    let mut config = Config::default();
    config.in_flight_max = 1;
    config.suspect_after = ms(500);
    let mut script = Script::with_config(config, &["a:1"]);
    let first = script.get(500);
    script.get(10_000);
    let leader = script.accept_connection("a:1");
    script.respond_to_status(leader, NodeRole::Leader, 1, None);

    let is_read = |request: &Request| matches!(request, Request::App(KvRequest::Read { .. }));
    assert!(script.take_request(leader, is_read).is_some());
    assert!(script.sent.is_empty(), "the second read does not wait");

    // One tick ends the only request to the silent leader, and sends the next one.
    script.now += ms(500);
    script.machine.tick(script.now);
    script.collect_outputs();
    assert!(script.outcomes.contains_key(&first));
    assert!(script.take_request(leader, is_read).is_some());

    assert!(take_status_request(&mut script, leader).is_some());
    assert!(script.machine.next_deadline().unwrap() > script.now);
}

#[test]
fn stale_read_fails_over_from_a_silent_node_with_a_longer_timeout() {
    let mut script = Script::new(&["a:1", "b:1"]);
    let read = Submission::Read {
        read: Read::Query(query()),
        stale: true,
    };
    let is_read = |request: &Request| matches!(request, Request::App(KvRequest::Read { .. }));
    let key = script.submit(read, 10_000);
    let a = script.accept_connection("a:1");
    assert!(script.take_request(a, is_read).is_some());
    script.advance(600);
    assert!(
        script.take_request(a, is_read).is_none(),
        "it was sent again"
    );
    let b = script.accept_connection("b:1");
    script.advance(500);
    let (id, _) = script
        .take_request(b, is_read)
        .expect("no other node was asked");
    script.advance(800);
    script.respond(b, id, Ok(Reply::App(KvReply::Query(QueryReply::default()))));
    assert!(matches!(
        script.outcome(key),
        RequestOutcome::Replied { .. }
    ));
}
