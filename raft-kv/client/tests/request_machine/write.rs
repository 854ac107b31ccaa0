//! Writes: their numbers in a session, their retries, and their outcomes.

use super::*;

#[test]
fn pending_writes_go_to_the_new_leader_with_the_same_sequence_numbers() {
    let (mut script, a) = Script::with_leader_and_session(&["a:1", "b:1"]);
    let b = script.accept_connection("b:1");
    let keys = [script.put(5000), script.put(5000)];
    let (first, _) = script.take_write(a);
    script.take_write(a);
    script.respond(a, first, not_leader(Some("b:1")));
    // All nodes are asked for the leader again, and only the new leader receives requests.
    script.respond_to_status(b, NodeRole::Leader, 2, None);
    let commands = [script.take_write(b), script.take_write(b)];
    assert_eq!(
        commands.each_ref().map(|(_, c)| (c.session, c.sequence)),
        [(77, 2), (77, 3)]
    );
    for (id, _) in commands {
        script.respond(b, id, put_reply(4));
    }
    assert!(
        keys.iter()
            .all(|key| matches!(script.outcome(*key), RequestOutcome::Replied { .. }))
    );
}

#[test]
fn write_on_a_broken_connection_is_retried_with_the_same_sequence_number() {
    let (mut script, a) = Script::with_leader_and_session(&["a:1", "b:1"]);
    let key = script.put(5000);
    let (_, before) = script.take_write(a);
    script.break_connection(a);
    let b = script.accept_connection("b:1");
    script.respond_to_status(b, NodeRole::Leader, 2, None);
    let (id, after) = script.take_write(b);
    assert_eq!(
        (before.session, before.sequence),
        (after.session, after.sequence)
    );
    script.respond(b, id, put_reply(3));
    assert!(matches!(
        script.outcome(key),
        RequestOutcome::Replied { .. }
    ));
}

#[test]
fn at_the_deadline_only_a_sent_write_has_an_unknown_outcome() {
    let (mut script, a) = Script::with_leader_and_session(&["a:1"]);
    let sent = script.put(1000);
    script.take_write(a);
    script.break_connection(a);
    let waiting = script.put(1000);
    let read = script.get(1000);
    script.advance(1000);
    assert_eq!(script.expect_unknown(sent).cause, Cause::Deadline);
    let failure = script.expect_not_applied(waiting);
    assert_eq!(failure.cause, Cause::Deadline);
    assert_eq!(
        failure.to_string(),
        "no answer in time (a:1: connection lost: reset)"
    );
    assert_eq!(script.expect_not_applied(read).cause, Cause::Deadline);
}

#[test]
fn requests_fail_at_once_if_no_node_accepts_the_clients_tls_settings() {
    let mut script = Script::new(&["a:1", "b:1", "c:1"]);
    let keys = [script.put(5000), script.get(5000)];
    let connects = std::mem::take(&mut script.connects);
    let [a, b, c] = [0, 1, 2].map(|number| connects[number].0);
    script.refuse_connection(a);
    script.break_connection(b);
    assert!(script.machine.permanent_failure().is_none() && script.outcomes.is_empty());
    // Nothing can be expected of a node that is down, because the settings are wrong elsewhere.
    script.refuse_connection(c);
    for key in keys {
        assert_eq!(script.expect_not_applied(key).cause, Cause::Refusing);
    }
    // The cluster may have been restarted with other settings meanwhile.
    let key = script.put(5000);
    script.advance(1000);
    let a = script.accept_connection("a:1");
    assert_eq!(script.machine.permanent_failure(), None);
    // From now on, the client waits.
    script.break_connection(a);
    script.advance(1000);
    for (connection, _) in std::mem::take(&mut script.connects) {
        script.refuse_connection(connection);
    }
    assert!(!script.outcomes.contains_key(&key));
}

#[test]
fn write_that_every_node_rejected_is_not_applied() {
    let (mut script, a) = Script::with_leader_and_session(&["a:1"]);
    let key = script.put(300);
    let (id, _) = script.take_write(a);
    script.respond(a, id, not_leader(None));
    script.advance(300);
    let failure = script.expect_not_applied(key);
    assert_eq!(failure.endpoints[0].state, EndpointState::Follows(None));
}

#[test]
fn a_write_whose_leader_stepped_down_may_still_be_applied() {
    let (mut script, a) = Script::with_leader_and_session(&["a:1"]);
    let key = script.put(1000);
    let (id, first) = script.take_write(a);
    script.respond(a, id, Err(RequestError::Unknown));
    script.respond_to_status(a, NodeRole::Leader, 2, None);
    let (id, second) = script.take_write(a);
    assert_eq!(first.sequence, second.sequence);
    script.respond(a, id, not_leader(None));
    script.advance(1000);
    assert_eq!(
        script.expect_unknown(key).cause,
        Cause::Deadline,
        "its first try may have been applied"
    );
}

#[test]
fn unapplied_write_is_retried_in_a_new_session_after_session_expiry() {
    let (mut script, a) = Script::with_leader_and_session(&["a:1"]);
    let key = script.put(5000);
    let (id, command) = script.take_write(a);
    assert_eq!(command.session, 77);
    script.respond(a, id, session_expired());
    assert!(script.sent.is_empty(), "not without a wait");
    script.advance(50);
    script.register_session(a, 80);
    let (id, command) = script.take_write(a);
    assert_eq!(
        (command.session, command.sequence, command.first_outstanding),
        (80, 1, 1)
    );
    script.respond(a, id, put_reply(2));
    assert!(matches!(
        script.outcome(key),
        RequestOutcome::Replied { .. }
    ));
}

#[test]
fn a_session_that_expires_between_two_attempts_leaves_the_outcome_unknown() {
    let (mut script, a) = Script::with_leader_and_session(&["a:1", "b:1"]);
    let key = script.put(5000);
    script.take_write(a);
    script.break_connection(a);
    let b = script.accept_connection("b:1");
    script.respond_to_status(b, NodeRole::Leader, 2, None);
    let (id, _) = script.take_write(b);
    script.respond(b, id, session_expired());
    assert_eq!(script.expect_unknown(key).cause, Cause::SessionExpired);
    assert!(script.sent.is_empty(), "it was sent again");
}

#[test]
fn first_outstanding_is_the_sequence_number_of_the_oldest_pending_write() {
    let (mut script, a) = Script::with_leader_and_session(&["a:1"]);
    script.put(5000);
    script.put(5000);
    let (slow, command) = script.take_write(a);
    assert_eq!((command.sequence, command.first_outstanding), (2, 2));
    let (fast, command) = script.take_write(a);
    assert_eq!((command.sequence, command.first_outstanding), (3, 2));
    script.respond(a, fast, put_reply(2));
    script.put(5000);
    let (_, command) = script.take_write(a);
    assert_eq!(
        (command.sequence, command.first_outstanding),
        (4, 2),
        "2 is unanswered yet"
    );
    script.respond(a, slow, put_reply(3));
    script.put(5000);
    let (_, command) = script.take_write(a);
    assert_eq!((command.sequence, command.first_outstanding), (5, 4));
}

#[test]
fn writes_stay_within_the_session_window_and_reads_do_not_wait() {
    let mut config = Config::default();
    config.session_window = 2;
    let mut script = Script::with_config(config, &["a:1"]);
    for _ in 0..4 {
        script.put(5000);
    }
    let a = script.accept_connection("a:1");
    script.respond_to_status(a, NodeRole::Leader, 1, None);
    script.register_session(a, 1);
    let (first, _) = script.take_write(a);
    let (second, _) = script.take_write(a);
    assert!(script.sent.is_empty(), "a third write was sent");
    script.get(5000);
    assert!(
        script
            .take_request(a, |r| matches!(r, Request::App(KvRequest::Read { .. })))
            .is_some(),
        "the read waits for the writes"
    );
    script.respond(a, second, put_reply(1));
    assert!(
        script.sent.is_empty(),
        "the oldest is unanswered: the span is still full"
    );
    script.respond(a, first, put_reply(2));
    assert_eq!(script.take_write(a).1.sequence, 3);
    assert_eq!(script.take_write(a).1.sequence, 4);
}

#[test]
fn write_outcome_is_unknown_if_the_session_has_dropped_its_reply() {
    let (mut script, a) = Script::with_leader_and_session(&["a:1"]);
    let key = script.put(5000);
    let (id, _) = script.take_write(a);
    script.respond(a, id, Ok(Reply::Session(SessionReply::Forgotten)));
    assert_eq!(script.expect_unknown(key).cause, Cause::Forgotten);
}

#[test]
fn rejected_write_fails_without_a_retry() {
    let (mut script, a) = Script::with_leader_and_session(&["a:1"]);
    let key = script.put(5000);
    let (id, _) = script.take_write(a);
    let error = RequestError::TooLarge {
        what: "the key".into(),
        bytes: 5000,
        max: 4096,
    };
    script.respond(a, id, Err(error.clone()));
    assert_eq!(script.expect_not_applied(key).cause, Cause::Rejected(error));
    assert_eq!(
        script.expect_not_applied(key).to_string(),
        "the key is 5000 bytes; at most 4096 are allowed"
    );
}

#[test]
fn a_write_that_was_never_sent_is_not_applied() {
    let (mut script, a) = Script::with_leader_and_session(&["a:1"]);
    let key = script.put(1000);
    let (id, _) = script.take_write(a);
    script
        .machine
        .not_sent(script.now, id, SendFailure::Retryable);
    script.break_connection(a);
    script.advance(1000);
    assert_eq!(script.expect_not_applied(key).cause, Cause::Deadline);
}

#[test]
fn a_session_ends_only_without_open_writes() {
    let (mut script, a) = Script::with_leader_and_session(&["a:1"]);
    let write = script.put(5000);
    let early = script.submit(Submission::EndSession, 5000);
    assert!(matches!(
        script.outcome(early),
        RequestOutcome::Replied { .. }
    ));
    let (id, _) = script.take_write(a);
    script.respond(a, id, put_reply(2));
    assert!(matches!(
        script.outcome(write),
        RequestOutcome::Replied { .. }
    ));

    let end = script.submit(Submission::EndSession, 5000);
    let (id, command) = script.take_write(a);
    assert_eq!(command, Command::end_session(77));
    script.respond(a, id, Ok(Reply::Session(SessionReply::Ended)));
    assert!(matches!(
        script.outcome(end),
        RequestOutcome::Replied { .. }
    ));
    script.put(5000);
    assert_eq!(script.take_write(a).1, Command::register_session());
}
