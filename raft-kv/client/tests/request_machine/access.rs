//! Rejections by access control. A follower may not know a new token or permission yet.

use raft_kv_api::{Denied, DeniedAction, Watch, WatchReply};

use super::*;

fn forbidden() -> RequestError {
    RequestError::App(KvError::Forbidden(Denied {
        user: "web".into(),
        action: DeniedAction::Anything,
    }))
}

#[test]
fn denied_stale_read_is_retried_on_the_leader() {
    let (mut script, leader) = Script::with_leader_and_session(&["a:1"]);
    let submission = Submission::Read {
        read: Read::Query(query()),
        stale: true,
    };
    let key = script.submit(submission, 5000);
    let is_read = |freshness| {
        move |request: &Request| {
            matches!(
                request,
                Request::App(KvRequest::Read { freshness: f, .. }) if *f == freshness
            )
        }
    };
    let (id, _) = script
        .take_request(leader, is_read(Freshness::Stale))
        .unwrap();
    script.respond(leader, id, Err(forbidden()));
    let (id, _) = script
        .take_request(leader, is_read(Freshness::Linearizable))
        .unwrap();
    assert!(!script.outcomes.contains_key(&key));
    // The leader knows all permissions.
    script.respond(leader, id, Err(forbidden()));
    assert_eq!(
        script.expect_not_applied(key).cause,
        Cause::Rejected(forbidden())
    );
}

#[test]
fn requests_fail_early_if_every_node_rejects_the_user() {
    let mut script = Script::new(&["a:1", "b:1"]);
    let put = script.put(60_000);
    let get = script.get(60_000);
    let nodes = [
        script.accept_connection("a:1"),
        script.accept_connection("b:1"),
    ];
    let is_status = |r: &Request| matches!(r, Request::Status);
    for round in 0..20 {
        for node in nodes {
            if let Some((id, _)) = script.take_request(node, is_status) {
                script.respond(node, id, Err(RequestError::Unauthenticated));
            }
        }
        // The first rejections may come from followers that do not know a new token yet.
        assert!(round > 1 || script.outcomes.is_empty());
        script.advance(100);
    }
    let rejected = Cause::Rejected(RequestError::Unauthenticated);
    assert_eq!(script.expect_not_applied(put).cause, rejected);
    assert_eq!(script.expect_not_applied(get).cause, rejected);
}

#[test]
fn watch_ends_after_three_consecutive_denials() {
    let mut script = Script::new(&["a:1"]);
    let watch = Watch {
        keys: KeyRange::Prefix(Bytes::new()),
        from: 5,
        want_previous: false,
    };
    script.machine.open_stream(script.now, watch);
    script.collect_outputs();
    let node = script.accept_connection("a:1");
    let is_watch = |r: &Request| matches!(r, Request::App(KvRequest::Watch(_)));
    for _ in 0..2 {
        let (id, _) = script.take_request(node, is_watch).unwrap();
        script.respond(node, id, Err(forbidden()));
        script.advance(500);
    }
    assert!(script.messages.is_empty());
    // It was allowed again meanwhile, so the next rejection is the first one.
    let (id, _) = script.take_request(node, is_watch).unwrap();
    let progress = WatchReply::Progress { revision: 5 };
    script.respond(node, id, Ok(Reply::App(KvReply::Watch(progress))));
    script.respond(node, id, Err(forbidden()));
    script.advance(500);
    for _ in 0..2 {
        assert_eq!(script.messages.len(), 1);
        let (id, _) = script.take_request(node, is_watch).unwrap();
        script.respond(node, id, Err(forbidden()));
        script.advance(500);
    }
    let (_, end) = script.messages.pop().unwrap();
    assert!(
        matches!(
            &end,
            WatchMessage::Ended(failure) if failure.cause == Cause::Rejected(forbidden())
        ),
        "{end:?}"
    );
}
