//! Linearizable reads that go to a follower first.

use raft_kv_api::LeaseRequest;
use raft_kv_client::ReadFrom;

use super::*;

/// A machine with its connections to a follower, which is its first endpoint, and to the leader.
fn with_follower_and_leader(read_from: ReadFrom) -> (Script, ConnectionId, ConnectionId) {
    let mut config = Config::default();
    config.read_from = read_from;
    let mut script = Script::with_config(config, &["a:1", "b:1"]);

    // The first read does not wait for a connection to the follower.
    script.get(5000);
    let follower = script.accept_connection("a:1");
    let leader = script.accept_connection("b:1");
    script.respond_to_status(follower, NodeRole::Follower, 1, Some("b:1"));
    script.respond_to_status(leader, NodeRole::Leader, 1, None);
    let id = take_read(&mut script, leader, Freshness::Linearizable).unwrap();
    script.respond(leader, id, Ok(empty_query_reply()));

    (script, follower, leader)
}

fn take_read(script: &mut Script, connection: ConnectionId, wanted: Freshness) -> Option<u64> {
    let is_read = |request: &Request| match request {
        Request::App(KvRequest::Read { freshness, .. }) => *freshness == wanted,
        _ => false,
    };
    script.take_request(connection, is_read).map(|(id, _)| id)
}

fn empty_query_reply() -> Reply {
    Reply::App(KvReply::Query(QueryReply::default()))
}

#[test]
fn reads_are_spread_round_robin_over_all_nodes() {
    let (mut script, follower, leader) = with_follower_and_leader(ReadFrom::AllNodes);
    let keys = [(); 4].map(|()| script.get(5000));

    for (node, freshness) in [
        (follower, Freshness::LinearizableUnlessLagging),
        (leader, Freshness::Linearizable),
    ] {
        for _ in 0..2 {
            let id = take_read(&mut script, node, freshness).unwrap();
            script.respond(node, id, Ok(empty_query_reply()));
        }
    }
    for key in keys {
        assert!(matches!(
            script.outcome(key),
            RequestOutcome::Replied { .. }
        ));
    }
}

#[test]
fn read_that_fails_on_a_follower_is_retried_on_the_leader() {
    let (mut script, follower, leader) = with_follower_and_leader(ReadFrom::FirstEndpoint);

    for error in [
        RequestError::NotNow("this node lags".into()),
        RequestError::Unauthenticated,
        RequestError::Busy,
    ] {
        let key = script.get(5000);
        let id = take_read(&mut script, follower, Freshness::LinearizableUnlessLagging).unwrap();
        script.respond(follower, id, Err(error));

        let id = take_read(&mut script, leader, Freshness::Linearizable).unwrap();
        script.respond(leader, id, Err(RequestError::Unauthenticated));
        let rejected = Cause::Rejected(RequestError::Unauthenticated);
        assert_eq!(script.expect_not_applied(key).cause, rejected);
    }
}

#[test]
fn reads_avoid_a_silent_follower_for_some_time() {
    let (mut script, follower, leader) = with_follower_and_leader(ReadFrom::FirstEndpoint);
    script.get(5000);
    assert!(take_read(&mut script, follower, Freshness::LinearizableUnlessLagging).is_some());

    script.advance(1000);
    script.get(5000);
    for _ in 0..2 {
        let id = take_read(&mut script, leader, Freshness::Linearizable).unwrap();
        script.respond(leader, id, Ok(empty_query_reply()));
    }

    // The follower's pings keep its connection open.
    script.machine.received_bytes(script.now, follower);
    script.advance(5000);
    script.get(400);
    assert!(take_read(&mut script, follower, Freshness::LinearizableUnlessLagging).is_some());
}

#[test]
fn read_with_a_short_timeout_does_not_mark_the_follower_as_silent() {
    let (mut script, follower, leader) = with_follower_and_leader(ReadFrom::FirstEndpoint);
    script.get(4);
    assert!(take_read(&mut script, follower, Freshness::LinearizableUnlessLagging).is_some());

    script.advance(2);
    assert!(take_read(&mut script, leader, Freshness::Linearizable).is_some());

    script.get(5000);
    assert!(take_read(&mut script, follower, Freshness::LinearizableUnlessLagging).is_some());
}

#[test]
fn slow_read_does_not_mark_a_responsive_follower_as_silent() {
    let (mut script, follower, leader) = with_follower_and_leader(ReadFrom::FirstEndpoint);
    script.get(5000);
    assert!(take_read(&mut script, follower, Freshness::LinearizableUnlessLagging).is_some());

    script.get(5000);
    let short = take_read(&mut script, follower, Freshness::LinearizableUnlessLagging).unwrap();
    script.respond(follower, short, Ok(empty_query_reply()));

    script.advance(1000);
    assert!(take_read(&mut script, leader, Freshness::Linearizable).is_some());
    script.get(5000);
    assert!(take_read(&mut script, follower, Freshness::LinearizableUnlessLagging).is_some());
}

#[test]
fn lease_info_goes_to_the_leader_despite_follower_reads() {
    let (mut script, _, leader) = with_follower_and_leader(ReadFrom::FirstEndpoint);
    let read = Read::Lease(LeaseRequest::Info {
        lease: 1,
        after: Bytes::new(),
    });
    script.submit(Submission::Read { read, stale: false }, 5000);

    let is_lease = |request: &Request| matches!(request, Request::App(KvRequest::Lease(_)));
    assert!(script.take_request(leader, is_lease).is_some());
}
