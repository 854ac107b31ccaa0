//! Linearizable reads that go to a follower first.

use raft_kv_api::LeaseRequest;
use raft_kv_client::ReadFrom;

use super::*;

/// A machine with its connections to a follower, which is its first endpoint, and to the leader.
fn connected(read_from: ReadFrom) -> (Script, ConnectionId, ConnectionId) {
    let mut config = Config::default();
    config.read_from = read_from;
    let mut script = Script::with(config, &["a:1", "b:1"]);

    // The first read does not wait for a connection to the follower.
    script.get(5000);
    let follower = script.up("a:1");
    let leader = script.up("b:1");
    script.say(follower, NodeRole::Follower, 1, Some("b:1"));
    script.say(leader, NodeRole::Leader, 1, None);
    let id = take_read(&mut script, leader, Freshness::Linearizable).unwrap();
    script.answer(leader, id, Ok(nothing_found()));

    (script, follower, leader)
}

fn take_read(script: &mut Script, connection: ConnectionId, wanted: Freshness) -> Option<u64> {
    let is_read = |request: &Request| match request {
        Request::App(KvRequest::Read { freshness, .. }) => *freshness == wanted,
        _ => false,
    };
    script.take(connection, is_read).map(|(id, _)| id)
}

fn nothing_found() -> Reply {
    Reply::App(KvReply::Query(QueryReply::default()))
}

#[test]
fn all_nodes_get_reads_in_turn() {
    let (mut script, follower, leader) = connected(ReadFrom::AllNodes);
    let keys = [(); 4].map(|()| script.get(5000));

    for (node, freshness) in [
        (follower, Freshness::LinearizableUnlessLagging),
        (leader, Freshness::Linearizable),
    ] {
        for _ in 0..2 {
            let id = take_read(&mut script, node, freshness).unwrap();
            script.answer(node, id, Ok(nothing_found()));
        }
    }
    for key in keys {
        assert!(matches!(script.end(key), End::Replied { .. }));
    }
}

#[test]
fn only_an_error_of_the_leader_is_final() {
    let (mut script, follower, leader) = connected(ReadFrom::FirstEndpoint);

    for error in [
        RequestError::NotNow("this node lags".into()),
        RequestError::Unauthenticated,
        RequestError::Busy,
    ] {
        let key = script.get(5000);
        let id = take_read(&mut script, follower, Freshness::LinearizableUnlessLagging).unwrap();
        script.answer(follower, id, Err(error));

        let id = take_read(&mut script, leader, Freshness::Linearizable).unwrap();
        script.answer(leader, id, Err(RequestError::Unauthenticated));
        let refused = Cause::Refused(RequestError::Unauthenticated);
        assert_eq!(script.not_applied(key).cause, refused);
    }
}

#[test]
fn a_silent_follower_loses_its_read_and_gets_none_for_some_time() {
    let (mut script, follower, leader) = connected(ReadFrom::FirstEndpoint);
    script.get(5000);
    assert!(take_read(&mut script, follower, Freshness::LinearizableUnlessLagging).is_some());

    script.advance(1000);
    script.get(5000);
    for _ in 0..2 {
        let id = take_read(&mut script, leader, Freshness::Linearizable).unwrap();
        script.answer(leader, id, Ok(nothing_found()));
    }

    script.advance(5000);
    script.get(400);
    assert!(take_read(&mut script, follower, Freshness::LinearizableUnlessLagging).is_some());
}

#[test]
fn a_read_with_a_short_time_limit_keeps_no_others_from_a_follower() {
    let (mut script, follower, leader) = connected(ReadFrom::FirstEndpoint);
    script.get(4);
    assert!(take_read(&mut script, follower, Freshness::LinearizableUnlessLagging).is_some());

    script.advance(2);
    assert!(take_read(&mut script, leader, Freshness::Linearizable).is_some());

    script.get(5000);
    assert!(take_read(&mut script, follower, Freshness::LinearizableUnlessLagging).is_some());
}

#[test]
fn a_long_read_keeps_no_others_from_a_follower_that_answers() {
    let (mut script, follower, leader) = connected(ReadFrom::FirstEndpoint);
    script.get(5000);
    assert!(take_read(&mut script, follower, Freshness::LinearizableUnlessLagging).is_some());

    script.get(5000);
    let short = take_read(&mut script, follower, Freshness::LinearizableUnlessLagging).unwrap();
    script.answer(follower, short, Ok(nothing_found()));

    script.advance(1000);
    assert!(take_read(&mut script, leader, Freshness::Linearizable).is_some());
    script.get(5000);
    assert!(take_read(&mut script, follower, Freshness::LinearizableUnlessLagging).is_some());
}

#[test]
fn the_time_of_a_lease_comes_from_the_leader() {
    let (mut script, _, leader) = connected(ReadFrom::FirstEndpoint);
    let read = Read::Lease(LeaseRequest::Info {
        lease: 1,
        after: Bytes::new(),
    });
    script.submit(Ask::Read { read, stale: false }, 5000);

    let is_lease = |request: &Request| matches!(request, Request::App(KvRequest::Lease(_)));
    assert!(script.take(leader, is_lease).is_some());
}
