//! Watches and lease requests, with scripted events. One test runs a watch against simulated
//! nodes, with random faults.

use super::*;
use raft_kv_api::{
    Change, Event, KeyValue, LeaseReply, LeaseRequest, RevisionError, Watch, WatchReply,
};

fn watch(from: u64) -> Watch {
    Watch {
        keys: KeyRange::Prefix(Bytes::new()),
        from,
        want_previous: false,
    }
}

fn event(revision: u64, number: u64, bytes: usize) -> Event {
    Event::Put {
        kv: KeyValue {
            key: Bytes::from(format!("{revision}/{number}")),
            value: vec![0; bytes].into(),
            create_revision: revision,
            mod_revision: revision,
            version: 1,
            lease: 0,
        },
        previous: None,
    }
}

fn change(revision: u64, numbers: std::ops::Range<u64>) -> Change {
    let events = numbers.map(|number| event(revision, number, 8)).collect();
    Change { revision, events }
}

fn changes(changes: Vec<Change>, unfinished: bool) -> Result<Reply, RequestError> {
    Ok(Reply::App(KvReply::Watch(WatchReply::Changes {
        changes,
        unfinished,
    })))
}

impl Script {
    fn watch(&mut self, from: u64) -> WatchKey {
        let key = self.machine.open_stream(self.now, watch(from));
        self.collect_outputs();
        key
    }

    /// Returns the id and the start revision of a watch that was requested on this connection.
    fn take_watch_request(&mut self, connection: ConnectionId) -> (u64, u64) {
        match self.take_request(connection, |r| {
            matches!(
                r,
                Request::App(KvRequest::Watch(_) | KvRequest::ResumedWatch(..))
            )
        }) {
            Some((
                id,
                Request::App(KvRequest::Watch(watch) | KvRequest::ResumedWatch(watch, _)),
            )) => (id, watch.from),
            _ => panic!("no watch was begun"),
        }
    }

    /// Returns the keys and revisions of the received events, and whether the last change of each
    /// message is incomplete.
    fn take_events(&mut self) -> Vec<(Vec<String>, bool)> {
        let name = |event: &Event| match event {
            Event::Put { kv, .. } => String::from_utf8(kv.key.to_vec()).unwrap(),
            _ => panic!("nothing else was told"),
        };
        let messages = std::mem::take(&mut self.messages).into_iter();
        messages
            .map(|(_, message)| match message {
                WatchMessage::Changes {
                    changes,
                    unfinished,
                } => {
                    let events = changes.iter().flat_map(|change| &change.events);
                    (events.map(name).collect(), unfinished)
                }
                other => panic!("{other:?}"),
            })
            .collect()
    }
}

/// A watch must not repeat events or go back when it moves to another node.
#[test]
fn a_watch_continues_on_another_node_without_a_gap() {
    let mut script = Script::new(&["a:1", "b:1"]);
    script.watch(5);
    let a = script.accept_connection("a:1");
    let (id, from) = script.take_watch_request(a);
    assert_eq!(from, 5);
    script.respond(a, id, changes(vec![change(6, 0..1), change(8, 0..3)], true));
    let events = |names: &[&str], is_unfinished| {
        (
            names.iter().map(ToString::to_string).collect(),
            is_unfinished,
        )
    };
    assert_eq!(
        script.take_events(),
        [events(&["6/0", "8/0", "8/1", "8/2"], true)]
    );

    script.break_connection(a);
    let b = script.accept_connection("b:1");
    let (id, from) = script.take_watch_request(b);
    assert_eq!(from, 8, "the rest of it was not told");
    // The parts differ from before, and one event is a repetition.
    script.respond(b, id, changes(vec![change(8, 0..2)], true));
    assert_eq!(script.take_events(), []);
    script.respond(b, id, changes(vec![change(8, 2..5)], false));
    assert_eq!(script.take_events(), [events(&["8/3", "8/4"], false)]);

    let progress = Ok(Reply::App(KvReply::Watch(WatchReply::Progress {
        revision: 20,
    })));
    script.respond(b, id, progress.clone());
    script.respond(b, id, progress);
    let older = Ok(Reply::App(KvReply::Watch(WatchReply::Progress {
        revision: 19,
    })));
    script.respond(b, id, older);
    // It is repeated as a sign of life, but never goes back.
    for _ in 0..2 {
        let (_, mark) = script.messages.pop().unwrap();
        assert_eq!(mark, WatchMessage::Progress { revision: 20 });
    }
    assert!(script.messages.is_empty());
    script.break_connection(b);
    script.advance(300);
    let a = script.accept_connection("a:1");
    assert_eq!(script.take_watch_request(a).1, 21);
}

#[test]
fn watch_is_retried_after_busy_but_ends_after_compaction() {
    let mut script = Script::new(&["a:1", "b:1"]);
    let key = script.watch(3);
    let a = script.accept_connection("a:1");
    let (id, _) = script.take_watch_request(a);
    script.respond(a, id, Err(RequestError::Busy));
    assert!(
        script
            .sent
            .iter()
            .all(|(_, _, r)| !matches!(r, Request::App(KvRequest::Watch(_))))
    );
    let b = script.accept_connection("b:1");
    script.advance(10);
    let (id, from) = script.take_watch_request(b);
    assert_eq!(from, 3);
    assert_eq!(script.machine.open_stream_count(), 1);

    let compacted = RevisionError::Compacted { oldest: 9 };
    script.respond(b, id, Err(RequestError::App(KvError::Revision(compacted))));
    let (ended, WatchMessage::Ended(failure)) = script.messages.pop().unwrap() else {
        panic!("it has not ended");
    };
    assert_eq!(
        (ended, failure.cause),
        (
            key,
            Cause::Rejected(RequestError::App(KvError::Revision(compacted)))
        )
    );
    assert_eq!(script.machine.open_stream_count(), 0);
}

#[test]
fn a_new_watch_ends_if_no_node_has_capacity_for_it() {
    let mut script = Script::new(&["a:1"]);
    let key = script.watch(3);
    let a = script.accept_connection("a:1");
    for _ in 0..3 {
        let (id, _) = script.take_watch_request(a);
        script.respond(a, id, Err(RequestError::App(KvError::TooManyWatches)));
        script.advance(50);
    }
    let (ended, WatchMessage::Ended(failure)) = script.messages.pop().unwrap() else {
        panic!("it has not ended");
    };
    let rejected = Cause::Rejected(RequestError::App(KvError::TooManyWatches));
    assert_eq!((ended, failure.cause), (key, rejected));
}

fn watch_reply(reply: WatchReply) -> Result<Reply, RequestError> {
    Ok(Reply::App(KvReply::Watch(reply)))
}

#[test]
fn an_accepted_watch_waits_until_a_node_has_capacity() {
    let mut script = Script::new(&["a:1"]);
    let key = script.watch(3);
    let a = script.accept_connection("a:1");
    let (id, _) = script.take_watch_request(a);
    script.respond(a, id, watch_reply(WatchReply::Started));
    script.respond(a, id, watch_reply(WatchReply::Ended));

    for _ in 0..100 {
        script.advance(500);
        let (id, _) = script.take_watch_request(a);
        script.respond(a, id, Err(RequestError::App(KvError::TooManyWatches)));
    }
    assert_eq!(script.messages, [(key, WatchMessage::Started)]);
}

#[test]
fn shared_progress_advances_only_the_listed_watches() {
    let mut script = Script::new(&["a:1"]);
    let keys = [(); 3].map(|()| script.watch(3));
    let a = script.accept_connection("a:1");
    let ids = [(); 3].map(|()| script.take_watch_request(a).0);

    // The message has the id of a watch that the caller has just ended.
    script.machine.close_stream(script.now, keys[0]);
    let progress = WatchReply::SharedProgress {
        revision: 20,
        watches: vec![ids[0], ids[2], u64::MAX],
    };
    script.respond(a, ids[0], watch_reply(progress));

    let progress = WatchMessage::Progress { revision: 20 };
    assert_eq!(script.messages, [(keys[2], progress)]);
}

#[test]
fn a_watch_pauses_if_its_events_are_not_processed() {
    let mut config = Config::default();
    config.stream_bytes_max = 1000;
    let mut script = Script::with_config(config, &["a:1"]);
    let key = script.watch(1);
    let a = script.accept_connection("a:1");
    let (id, _) = script.take_watch_request(a);
    let large = |revision| Change {
        revision,
        events: vec![event(revision, 0, 600)],
    };
    script.respond(a, id, changes(vec![large(1)], false));
    script.respond(a, id, changes(vec![large(2)], false));
    let (end_id, ends) = script
        .take_request(a, |r| matches!(r, Request::App(KvRequest::Unwatch { .. })))
        .unwrap();
    assert!(
        matches!(ends, Request::App(KvRequest::Unwatch { request }) if request == id && end_id == id)
    );
    // These were sent before the watch paused.
    script.respond(a, id, changes(vec![large(3)], false));
    script.respond(a, id, Ok(Reply::App(KvReply::Watch(WatchReply::Ended))));
    let messages = script.messages.clone();
    assert_eq!(script.take_events().len(), 2);
    script.advance(500);
    assert!(script.sent.is_empty(), "it rests");

    let put = script.put(1000);
    script.respond_to_status(a, NodeRole::Leader, 1, None);
    script.register_session(a, 7);
    let (write, _) = script.take_write(a);
    script.respond(a, write, put_reply(4));
    assert!(matches!(
        script.outcome(put),
        RequestOutcome::Replied { .. }
    ));

    for (_, message) in messages {
        script
            .machine
            .report_consumed(script.now, key, message.bytes());
    }
    script.collect_outputs();
    assert_eq!(script.take_watch_request(a).1, 3);
}

/// Another node may be behind. If watches changed nodes after each pause, they would make little
/// progress (found by seed 134046).
#[test]
fn a_paused_watch_continues_on_the_same_node() {
    let mut config = Config::default();
    config.stream_bytes_max = 1000;
    let mut script = Script::with_config(config, &["a:1", "b:1"]);
    let key = script.watch(1);
    let a = script.accept_connection("a:1");
    let _b = script.accept_connection("b:1");
    for revision in 1..5 {
        let (id, from) = script.take_watch_request(a);
        assert_eq!(from, revision);
        let large = Change {
            revision,
            events: vec![event(revision, 0, 1600)],
        };
        script.respond(a, id, changes(vec![large], false));
        script.respond(a, id, Ok(Reply::App(KvReply::Watch(WatchReply::Ended))));
        let (_, message) = script.messages.pop().unwrap();
        script
            .machine
            .report_consumed(script.now, key, message.bytes());
        script.collect_outputs();
    }
}

/// After a pause, the whole revision would be sent again.
#[test]
fn a_watch_does_not_pause_within_a_revision() {
    let mut config = Config::default();
    config.stream_bytes_max = 1000;
    let mut script = Script::with_config(config, &["a:1"]);
    script.watch(1);
    let a = script.accept_connection("a:1");
    let (id, _) = script.take_watch_request(a);
    let part = |numbers: std::ops::Range<u64>| Change {
        revision: 1,
        events: numbers.map(|number| event(1, number, 600)).collect(),
    };
    script.respond(a, id, changes(vec![part(0..3)], true));
    script.respond(a, id, changes(vec![part(3..6)], true));
    assert!(
        script
            .take_request(a, |r| matches!(r, Request::App(KvRequest::Unwatch { .. })))
            .is_none()
    );
    script.respond(a, id, changes(vec![part(6..7)], false));
    assert!(
        script
            .take_request(a, |r| matches!(r, Request::App(KvRequest::Unwatch { .. })))
            .is_some()
    );
}

/// A node rejects every request of a revoked token, also the request to end a watch.
#[test]
fn a_permanently_rejected_unwatch_is_not_repeated() {
    let (mut script, _) = Script::with_leader_and_session(&["a:1", "b:1"]);
    let b = script.accept_connection("b:1");
    let key = script.watch(1);
    let (id, _) = script.take_watch_request(b);

    script.machine.close_stream(script.now, key);
    script.respond(b, id, Err(RequestError::Unauthenticated));

    script.sent.clear();
    script.advance(10_000);
    assert_eq!(script.sent, []);
}

#[test]
fn unwatch_is_retried_after_a_temporary_rejection() {
    let mut script = Script::new(&["a:1"]);
    let key = script.watch(1);
    let a = script.accept_connection("a:1");
    script.machine.close_stream(script.now, key);
    script.collect_outputs();

    let is_unwatch = |request: &Request| matches!(request, Request::App(KvRequest::Unwatch { .. }));
    let (id, _) = script.take_request(a, is_unwatch).unwrap();
    script.respond(a, id, Err(RequestError::NotNow("later".into())));

    script.advance(500);
    assert!(script.take_request(a, is_unwatch).is_some());
}

#[test]
fn a_watch_leaves_a_node_without_a_leader() {
    let mut script = Script::new(&["a:1", "b:1"]);
    script.watch(1);
    let a = script.accept_connection("a:1");
    script.take_watch_request(a);
    let b = script.accept_connection("b:1");

    // It is a member. The client leaves a load balancer sooner.
    let mut member = MemberStatus::default();
    member.address = "a:1".into();
    let mut status = NodeStatus::default();
    status.members = vec![member];
    for role in [NodeRole::Follower, NodeRole::Candidate] {
        script.advance(2000);
        status.role = role;
        let (id, _) = script
            .take_request(a, |r| matches!(r, Request::Status))
            .unwrap();
        script.respond(a, id, Ok(Reply::Status(Box::new(status.clone()))));
    }

    script.advance(1900);
    assert!(script.sent.is_empty(), "that may be an election");
    script.advance(200);
    assert!(
        script
            .take_request(a, |r| matches!(r, Request::App(KvRequest::Unwatch { .. })))
            .is_some()
    );
    script.take_watch_request(b);
}

#[test]
fn a_watch_leaves_a_node_that_is_behind() {
    let (mut script, a) = Script::with_leader_and_session(&["a:1", "b:1"]);
    let b = script.accept_connection("b:1");
    script.watch(1);
    script.take_watch_request(b);
    let mut behind = NodeStatus::default();
    behind.role = NodeRole::Follower;
    behind.applied = 49;
    behind.leader = Some(LeaderHint {
        node: 1,
        address: "a:1".to_owned(),
    });
    // The first time, the node need not have it yet.
    for _ in 0..3 {
        script.advance(2000);
        let (id, _) = script
            .take_request(b, |r| matches!(r, Request::Status))
            .unwrap();
        script.respond(b, id, Ok(Reply::Status(Box::new(behind.clone()))));
    }
    script.advance(2100);
    script.take_watch_request(a);
}

#[test]
fn silent_watch_is_cancelled_even_on_the_leader() {
    let mut script = Script::new(&["a:1", "b:1"]);
    script.watch(1);
    let a = script.accept_connection("a:1");
    script.take_watch_request(a);
    for _ in 0..14 {
        script.advance(2000);
        script.respond_to_status(a, NodeRole::Leader, 1, None);
    }
    assert!(
        script
            .take_request(a, |r| matches!(r, Request::App(KvRequest::Unwatch { .. })))
            .is_none()
    );
    script.advance(4000);
    assert!(
        script
            .take_request(a, |r| matches!(r, Request::App(KvRequest::Unwatch { .. })))
            .is_some()
    );
}

fn is_unwatch_request(request: &Request) -> bool {
    matches!(request, Request::App(KvRequest::Unwatch { .. }))
}

/// The status request waits behind the requests for the watches.
#[test]
fn watches_do_not_fail_over_while_a_node_slowly_accepts_them() {
    let mut script = Script::new(&["a:1", "b:1"]);
    for _ in 0..40 {
        script.watch(1);
    }
    let a = script.accept_connection("a:1");
    script.accept_connection("b:1");

    for _ in 0..40 {
        script.advance(1000);
        let (id, _) = script.take_watch_request(a);
        script.respond(a, id, watch_reply(WatchReply::Started));
    }
    assert!(script.take_request(a, is_unwatch_request).is_none());
    assert_eq!(script.messages.len(), 40);
}

#[test]
fn time_in_the_queue_of_a_node_does_not_count_as_silence_of_a_watch() {
    let mut script = Script::new(&["a:1"]);
    script.watch(1);
    script.watch(1);
    let a = script.accept_connection("a:1");
    let (active, _) = script.take_watch_request(a);
    let (queued, _) = script.take_watch_request(a);

    for second in 1..60 {
        script.advance(1000);
        script.respond(a, active, changes(vec![change(second, 0..1)], false));
        if second == 40 {
            script.respond(a, queued, watch_reply(WatchReply::Started));
        }
    }
    assert!(script.take_request(a, is_unwatch_request).is_none());
}

#[test]
fn a_watch_leaves_an_unresponsive_node_only_for_another_node() {
    let mut script = Script::new(&["a:1", "b:1"]);
    script.watch(1);
    let a = script.accept_connection("a:1");
    script.take_watch_request(a);

    script.advance(20_000);
    assert!(script.take_request(a, is_unwatch_request).is_none());

    let b = script.accept_connection("b:1");
    script.advance(2100);
    script.take_watch_request(b);
}

#[test]
fn a_stall_of_the_client_does_not_restart_its_watches() {
    let mut script = Script::new(&["a:1"]);
    script.watch(1);
    let a = script.accept_connection("a:1");

    script.now += ms(10_000);
    script.advance(0);

    assert!(script.take_request(a, is_unwatch_request).is_none());
}

#[test]
fn closed_watch_sends_unwatch_and_delivers_no_more_events() {
    let mut script = Script::new(&["a:1", "b:1"]);
    let key = script.watch(1);
    let a = script.accept_connection("a:1");
    let (id, _) = script.take_watch_request(a);
    script.machine.close_stream(script.now, key);
    script.collect_outputs();
    let (_, end) = script
        .take_request(a, |r| matches!(r, Request::App(KvRequest::Unwatch { .. })))
        .unwrap();
    assert!(matches!(end, Request::App(KvRequest::Unwatch { request }) if request == id));
    // The request to end the watch was not sent. It has to be repeated, or the node would continue
    // the watch.
    script
        .machine
        .not_sent(script.now, id, SendFailure::Retryable);
    script.advance(20);
    assert!(
        script
            .take_request(a, |r| matches!(r, Request::App(KvRequest::Unwatch { .. })))
            .is_some()
    );
    script.respond(a, id, changes(vec![change(1, 0..1)], false));
    assert!(script.messages.is_empty());
    script.respond(a, id, Ok(Reply::App(KvReply::Watch(WatchReply::Ended))));
    script.advance(15_000);
    assert!(script.messages.is_empty());
    assert_eq!(script.sent, []);
}

#[test]
fn an_invalid_watch_ends_at_once() {
    let mut script = Script::new(&["a:1"]);
    let cause = |script: &mut Script| match script.messages.pop() {
        Some((_, WatchMessage::Ended(failure))) => failure.cause,
        other => panic!("{other:?}"),
    };
    script.watch(0);
    assert!(matches!(
        cause(&mut script),
        Cause::Rejected(RequestError::Invalid(_))
    ));
    script.watch(1);
    script.machine.close();
    script.collect_outputs();
    assert_eq!(cause(&mut script), Cause::Closed);
}

#[test]
fn a_lease_request_is_repeated_at_the_next_leader() {
    let (mut script, a) = Script::with_leader_and_session(&["a:1", "b:1"]);
    let b = script.accept_connection("b:1");
    let lease_request = LeaseRequest::KeepAlive { lease: 4 };
    let key = script.submit(
        Submission::Read {
            read: Read::Lease(lease_request.clone()),
            stale: false,
        },
        5000,
    );
    let is_lease_request = |r: &Request| matches!(r, Request::App(KvRequest::Lease(_)));
    let (id, _) = script.take_request(a, is_lease_request).unwrap();
    script.respond(a, id, not_leader(Some("b:1")));
    script.respond_to_status(b, NodeRole::Leader, 2, None);
    let (id, asked) = script.take_request(b, is_lease_request).unwrap();
    assert_eq!(asked, Request::App(KvRequest::Lease(lease_request.clone())));
    let kept = LeaseReply::KeptAlive { ttl_ms: 9 };
    script.respond(b, id, Ok(Reply::App(KvReply::Lease(kept.clone()))));
    assert!(matches!(
        script.outcome(key),
        RequestOutcome::Replied { reply: Reply::App(KvReply::Lease(reply)), .. } if *reply == kept
    ));

    let key = script.submit(
        Submission::Read {
            read: Read::Lease(lease_request),
            stale: false,
        },
        5000,
    );
    let (id, _) = script.take_request(b, is_lease_request).unwrap();
    script.respond(b, id, Err(RequestError::App(KvError::NoSuchLease)));
    let rejected = Cause::Rejected(RequestError::App(KvError::NoSuchLease));
    assert_eq!(script.expect_not_applied(key).cause, rejected);
}

/// Returns the number of events of each revision. Neighbouring revisions have different numbers.
fn event_count_at(revision: u64) -> u64 {
    1 + revision * 7 % 5
}

const LAST_REVISION: u64 = 60;

/// The state of a watch at a node.
struct NodeWatchState {
    connection: ConnectionId,
    revision: u64,
    /// The number of events of this revision that were sent.
    sent_events: u64,
}

/// Returns the next message: some complete revisions, and maybe a part of the next one.
fn next_message(
    node_watch: &mut NodeWatchState,
    draw: &mut impl FnMut(u64) -> u64,
) -> Option<Reply> {
    let mut capacity = 1 + draw(8);
    let mut parts = Vec::new();
    let mut unfinished = false;
    while capacity > 0 && node_watch.revision <= LAST_REVISION {
        let to = event_count_at(node_watch.revision).min(node_watch.sent_events + capacity);
        capacity -= to - node_watch.sent_events;
        parts.push(change(node_watch.revision, node_watch.sent_events..to));
        unfinished = to < event_count_at(node_watch.revision);
        if unfinished {
            node_watch.sent_events = to;
        } else {
            node_watch.revision += 1;
            node_watch.sent_events = 0;
        }
    }
    let reply = WatchReply::Changes {
        changes: parts,
        unfinished,
    };
    (!matches!(&reply, WatchReply::Changes { changes, .. } if changes.is_empty()))
        .then_some(Reply::App(KvReply::Watch(reply)))
}

/// Starts and ends watches at the simulated nodes, for the requests that the client has sent.
fn deliver_watch_requests(
    script: &mut Script,
    node_watches: &mut BTreeMap<u64, NodeWatchState>,
    draw: &mut impl FnMut(u64) -> u64,
) {
    for (connection, id, request) in std::mem::take(&mut script.sent) {
        match request {
            Request::App(KvRequest::Watch(watch)) => {
                let node_watch = NodeWatchState {
                    connection,
                    revision: watch.from,
                    sent_events: 0,
                };
                node_watches.insert(id, node_watch);
            }
            Request::App(KvRequest::ResumedWatch(watch, key)) => {
                let is_key = |&number: &u64| *event(watch.from, number, 0).key() == key;
                let last_received = (0..event_count_at(watch.from)).find(is_key).unwrap();
                let node_watch = NodeWatchState {
                    connection,
                    revision: watch.from,
                    // A node may start anywhere before the key.
                    sent_events: draw(last_received + 1),
                };
                node_watches.insert(id, node_watch);
            }
            // The response comes late, or is lost with the connection.
            Request::App(KvRequest::Unwatch { request }) if draw(2) == 0 => {
                node_watches.remove(&request);
                script.respond(
                    connection,
                    id,
                    Ok(Reply::App(KvReply::Watch(WatchReply::Ended))),
                );
            }
            _ => {}
        }
    }
}

fn run_with_random_faults(seed: u64) {
    let mut rng = fastrand::Rng::with_seed(seed);
    let mut draw = move |bound: u64| rng.u64(0..bound);
    let mut config = Config::default();
    config.stream_bytes_max = 100 + draw(2000) as usize;
    let buffer_bytes_max = config.stream_bytes_max;
    let mut script = Script::with_config(config, &["a:1", "b:1", "c:1"]);
    let key = script.watch(1);

    let mut node_watches: BTreeMap<u64, NodeWatchState> = BTreeMap::new();
    let mut seen = Vec::new();
    let mut buffered_bytes = 0;
    let mut open = None;
    let wanted: Vec<String> = (1..=LAST_REVISION)
        .flat_map(|revision| (0..event_count_at(revision)).map(move |n| format!("{revision}/{n}")))
        .collect();

    for _ in 0..100_000 {
        if seen.len() == wanted.len() {
            break;
        }

        while let Some((_, address)) = script.connects.first().cloned() {
            script.accept_connection(&address);
        }
        deliver_watch_requests(&mut script, &mut node_watches, &mut draw);

        let ids: Vec<u64> = node_watches.keys().copied().collect();
        for id in ids {
            let node_watch = node_watches.get_mut(&id).unwrap();
            let connection = node_watch.connection;
            match draw(12) {
                0 => {
                    node_watches.retain(|_, node_watch| node_watch.connection != connection);
                    script.break_connection(connection);
                    break;
                }
                1 => {
                    node_watches.remove(&id);
                    script.respond(connection, id, Err(RequestError::Busy));
                }
                _ => {
                    if let Some(reply) = next_message(node_watch, &mut draw) {
                        script.respond(connection, id, Ok(reply));
                    }
                }
            }
        }

        for (_, message) in script.messages.clone() {
            buffered_bytes += message.bytes();
        }
        for (names, is_unfinished) in script.take_events() {
            seen.extend(names);
            open = is_unfinished.then(|| seen.last().cloned());
        }

        // Within a revision, a watch may exceed its limit 16 times. The last message comes on top.
        assert!(
            buffered_bytes <= buffer_bytes_max * 16 + 2000,
            "seed {seed}: {buffered_bytes} of {buffer_bytes_max}"
        );
        if draw(4) == 0 {
            script
                .machine
                .report_consumed(script.now, key, buffered_bytes);
            buffered_bytes = 0;
        }
        script.advance(draw(40));
    }

    assert_eq!(seen, wanted, "seed {seed}");
    assert_eq!(open, None, "seed {seed}: the last revision is whole");
}

#[test]
fn watch_receives_every_event_once_despite_random_faults() {
    for seed in xtask_testing::seeds(0..150) {
        run_with_random_faults(seed);
    }
}
