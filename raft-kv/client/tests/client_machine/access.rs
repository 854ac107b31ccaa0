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
fn a_stale_read_that_a_follower_refuses_goes_to_the_leader() {
    let (mut script, leader) = Script::led(&["a:1"]);
    let ask = Ask::Read {
        read: Read::Query(query()),
        stale: true,
    };
    let key = script.submit(ask, 5000);
    let is_read = |freshness| move |r: &Request| matches!(r, Request::App(KvRequest::Read { freshness: f, .. }) if *f == freshness);
    let (id, _) = script.take(leader, is_read(Freshness::Stale)).unwrap();
    script.answer(leader, id, Err(forbidden()));
    let (id, _) = script
        .take(leader, is_read(Freshness::Linearizable))
        .unwrap();
    assert!(!script.ends.contains_key(&key));
    // The leader knows all permissions.
    script.answer(leader, id, Err(forbidden()));
    assert_eq!(script.not_applied(key).cause, Cause::Refused(forbidden()));
}

#[test]
fn requests_end_soon_if_every_node_refuses_the_user() {
    let mut script = Script::new(&["a:1", "b:1"]);
    let put = script.put(60_000);
    let get = script.get(60_000);
    let nodes = [script.up("a:1"), script.up("b:1")];
    let is_status = |r: &Request| matches!(r, Request::Status);
    for round in 0..20 {
        for node in nodes {
            if let Some((id, _)) = script.take(node, is_status) {
                script.answer(node, id, Err(RequestError::Unauthenticated));
            }
        }
        // The first rejections may come from followers that do not know a new token yet.
        assert!(round > 1 || script.ends.is_empty());
        script.advance(100);
    }
    let refused = Cause::Refused(RequestError::Unauthenticated);
    assert_eq!(script.not_applied(put).cause, refused);
    assert_eq!(script.not_applied(get).cause, refused);
}

#[test]
fn a_refused_watch_ends_after_several_nodes_have_refused_it() {
    let mut script = Script::new(&["a:1"]);
    let watch = Watch {
        keys: KeyRange::Prefix(Bytes::new()),
        from: 5,
        want_previous: false,
    };
    script.machine.open_stream(script.now, watch);
    script.drain();
    let node = script.up("a:1");
    let is_watch = |r: &Request| matches!(r, Request::App(KvRequest::Watch(_)));
    for _ in 0..2 {
        let (id, _) = script.take(node, is_watch).unwrap();
        script.answer(node, id, Err(forbidden()));
        script.advance(500);
    }
    assert!(script.messages.is_empty());
    // It was allowed again meanwhile, so the next rejection is the first one.
    let (id, _) = script.take(node, is_watch).unwrap();
    let progress = WatchReply::Progress { revision: 5 };
    script.answer(node, id, Ok(Reply::App(KvReply::Watch(progress))));
    script.answer(node, id, Err(forbidden()));
    script.advance(500);
    for _ in 0..2 {
        assert_eq!(script.messages.len(), 1);
        let (id, _) = script.take(node, is_watch).unwrap();
        script.answer(node, id, Err(forbidden()));
        script.advance(500);
    }
    let (_, end) = script.messages.pop().unwrap();
    assert!(
        matches!(&end, WatchMessage::Ended(why) if why.cause == Cause::Refused(forbidden())),
        "{end:?}"
    );
}
