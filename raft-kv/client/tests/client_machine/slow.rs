//! Nodes that respond late, or not at all.

use super::*;

/// Takes the status request that was sent on a connection, if there is one.
fn probe(script: &mut Script, connection: ConnectionId) -> Option<u64> {
    let found = script.take(connection, |request| matches!(request, Request::Status));
    found.map(|(id, _)| id)
}

#[test]
fn a_slow_leader_keeps_its_requests_if_it_has_two_addresses() {
    let (mut script, first) = Script::led(&["10.0.0.1:1", "node-1:1"]);
    let key = script.put(10_000);
    let (id, _) = script.take_write(first);
    script.advance(600);
    let second = script.up("node-1:1");
    script.say(second, NodeRole::Leader, 1, None);
    script.advance(600);
    let resent = script.take(second, |request| matches!(request, Request::Write(_)));
    assert_eq!(resent, None);
    script.answer(first, id, applied(2));
    assert!(matches!(script.end(key), End::Replied { .. }));
}

#[test]
fn a_silent_leader_is_suspected_even_if_all_requests_expire_early() {
    let (mut script, leader) = Script::led(&["a:1"]);
    script.put(300);
    script.advance(300);
    assert_eq!(probe(&mut script, leader), None);
    script.put(300);
    script.advance(250);
    assert!(probe(&mut script, leader).is_some());
}

#[test]
fn a_tick_starts_the_search_for_a_leader_that_it_makes_due() {
    let mut config = Config::default();
    config.in_flight_max = 1;
    config.suspect_after = ms(500);
    let mut script = Script::with(config, &["a:1"]);
    let first = script.get(500);
    script.get(10_000);
    let leader = script.up("a:1");
    script.say(leader, NodeRole::Leader, 1, None);

    let is_read = |request: &Request| matches!(request, Request::App(KvRequest::Read { .. }));
    assert!(script.take(leader, is_read).is_some());
    assert!(script.sent.is_empty(), "the second read does not wait");

    // One tick ends the only request to the silent leader, and sends the next one.
    script.now += ms(500);
    script.machine.tick(script.now);
    script.drain();
    assert!(script.ends.contains_key(&first));
    assert!(script.take(leader, is_read).is_some());

    assert!(probe(&mut script, leader).is_some());
    assert!(script.machine.next_deadline().unwrap() > script.now);
}

#[test]
fn a_stale_read_leaves_a_silent_node_and_then_gets_more_time() {
    let mut script = Script::new(&["a:1", "b:1"]);
    let read = Ask::Read {
        read: Read::Query(query()),
        stale: true,
    };
    let is_read = |request: &Request| matches!(request, Request::App(KvRequest::Read { .. }));
    let key = script.submit(read, 10_000);
    let a = script.up("a:1");
    assert!(script.take(a, is_read).is_some());
    script.advance(600);
    assert!(script.take(a, is_read).is_none(), "it was sent again");
    let b = script.up("b:1");
    script.advance(500);
    let (id, _) = script.take(b, is_read).expect("no other node was asked");
    script.advance(800);
    script.answer(b, id, Ok(Reply::App(KvReply::Query(QueryReply::default()))));
    assert!(matches!(script.end(key), End::Replied { .. }));
}
