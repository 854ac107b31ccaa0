//! Sessions: a command is applied once, however often it is sent.

use raft_kv_api::*;
use raft_kv_state::Settings;
use raft_node_machine::SessionSettings;

use crate::harness::{Machine, command, put, put_if, upgrade_cluster_version};

const TOO_MANY_OUTSTANDING: Reply = Reply::Session(SessionReply::TooManyOutstanding);

#[test]
fn a_retry_returns_the_first_reply_and_is_not_applied() {
    let mut machine = Machine::new(Settings::default());
    let session = machine.register_session();
    let exists = Condition::value("a", "1");
    let mut first = Vec::new();
    let operations = [
        put("a", "1"),
        // When it is first applied, the condition is true. For a retry it would be false.
        put_if("a", "2", vec![exists.clone()]),
        put_if("a", "3", vec![exists]),
        Operation::Delete(
            Delete {
                keys: KeyRange::Prefix("a".into()),
                want_previous: true,
            },
            vec![],
        ),
        Operation::Put(
            Put {
                key: "a".into(),
                value: "".into(),
                lease: 9,
                want_previous: false,
                ..Put::default()
            },
            vec![],
        ),
        upgrade_cluster_version(1),
    ];
    for (sequence, operation) in (1..).zip(&operations) {
        first.push(machine.send(&command(session, sequence, 1, operation.clone())));
    }
    assert!(matches!(
        first[2],
        Reply::Command(CommandReply::ConditionFailed { .. })
    ));
    assert!(matches!(
        first[4],
        Reply::Command(CommandReply::Rejected(Rejection::NoSuchLease))
    ));
    let revision = machine.store.revision();
    for round in 0..2 {
        for (at, operation) in operations.iter().enumerate().rev() {
            let sequence = at as u64 + 1;
            let again = machine.send(&command(session, sequence, 1, operation.clone()));
            assert_eq!(again, first[at], "sequence {sequence}, round {round}");
        }
    }
    assert_eq!(
        (machine.store.revision(), machine.store.key_count()),
        (revision, 0)
    );
}

#[test]
fn acknowledged_replies_are_discarded() {
    let mut machine = Machine::new(Settings::default());
    let session = machine.register_session();
    for sequence in 1..=5 {
        machine.send(&command(session, sequence, 1, put("a", "x")));
    }
    let kept = machine.store.cached_reply_bytes();
    assert!(kept > 0);
    machine.send(&command(session, 6, 4, put("a", "x")));
    assert!(machine.store.cached_reply_bytes() < kept);
    let revision = machine.store.revision();
    for (sequence, forgotten) in [(1, true), (3, true), (4, false), (5, false), (6, false)] {
        let reply = machine.send(&command(session, sequence, 1, put("a", "x")));
        assert_eq!(
            reply == Reply::Session(SessionReply::Forgotten),
            forgotten,
            "sequence {sequence}"
        );
    }
    // An older acknowledgement has no effect.
    let reply = machine.send(&command(session, 3, 1, put("a", "x")));
    assert_eq!(reply, Reply::Session(SessionReply::Forgotten));
    assert_eq!(machine.store.revision(), revision);
}

#[test]
fn commands_of_a_session_may_arrive_in_any_order() {
    let mut machine = Machine::new(Settings::default());
    let session = machine.register_session();
    for (sequence, revision) in [(3, 2), (1, 3), (7, 4), (2, 5)] {
        let reply = machine.send(&command(session, sequence, 1, put("k", "v")));
        assert!(
            matches!(reply, Reply::Command(CommandReply::Put(PutReply { revision: found, .. })) if found == revision)
        );
    }
    for (sequence, revision) in [(2, 5), (1, 3), (3, 2), (7, 4)] {
        let reply = machine.send(&command(session, sequence, 1, put("k", "v")));
        assert!(
            matches!(reply, Reply::Command(CommandReply::Put(PutReply { revision: found, .. })) if found == revision)
        );
    }
}

#[test]
fn commands_of_a_closed_session_are_not_applied() {
    let mut machine = Machine::new(Settings::default());
    let session = machine.register_session();
    machine.send(&command(session, 1, 1, put("a", "1")));
    assert_eq!(
        machine.send(&Command::end_session(session)),
        Reply::Session(SessionReply::Ended)
    );
    assert_eq!(
        (
            machine.store.session_count(),
            machine.store.cached_reply_bytes()
        ),
        (0, 0)
    );
    // A session that has ended, one that never existed, and the index of an entry that registered
    // none.
    for session in [session, 99, session + 1] {
        for command in [
            command(session, 1, 1, put("a", "1")),
            command(session, 3, 1, put("a", "1")),
            Command::end_session(session),
        ] {
            let reply = machine.send(&command);
            assert_eq!(
                reply,
                Reply::Session(SessionReply::Expired),
                "session {session}"
            );
        }
    }
    assert_eq!(machine.store.revision(), 2);
}

#[test]
fn sessions_have_independent_sequence_numbers() {
    let mut machine = Machine::new(Settings::default());
    let one = machine.register_session();
    let two = machine.register_session();
    machine.send(&command(one, 1, 1, put("a", "1")));
    let reply = machine.send(&command(two, 1, 1, put("a", "2")));
    assert!(matches!(
        reply,
        Reply::Command(CommandReply::Put(PutReply { revision: 3, .. }))
    ));
    machine.send(&command(two, 9, 9, put("a", "2")));
    let reply = machine.send(&command(one, 1, 1, put("a", "1")));
    assert_eq!(
        reply,
        Reply::Command(CommandReply::Put(PutReply {
            revision: 2,
            previous: None
        }))
    );
}

#[test]
fn sequence_number_beyond_the_window_is_rejected_permanently() {
    let settings = SessionSettings {
        outstanding_max: 4,
        ..SessionSettings::default()
    };
    let mut machine = Machine::with_sessions(settings);
    let session = machine.register_session();
    let mut apply =
        |sequence, first| machine.send(&command(session, sequence, first, put("k", "v")));
    let done = |reply: Reply| matches!(reply, Reply::Command(CommandReply::Put(_)));
    for sequence in 1..=4 {
        assert!(done(apply(sequence, 1)));
    }
    assert_eq!(apply(5, 1), TOO_MANY_OUTSTANDING);
    assert_eq!(apply(8, 1), TOO_MANY_OUTSTANDING);
    // There is space again. But the client may have reported 5 and 8 as rejected, and the rejection
    // of 6 may still be on its way.
    assert!(done(apply(4, 4)));
    assert_eq!(
        [apply(5, 4), apply(6, 4), apply(7, 4), apply(8, 4)],
        [const { TOO_MANY_OUTSTANDING }; 4]
    );
    // Later numbers are accepted again.
    assert!(done(apply(9, 9)));
    assert_eq!(apply(8, 9), Reply::Session(SessionReply::Forgotten));
    assert!(done(apply(12, 9)));
    assert_eq!(apply(13, 9), TOO_MANY_OUTSTANDING);
    // An acknowledgement that is too high counts up to the command that carries it.
    assert!(done(apply(14, u64::MAX)));
    assert!(done(apply(17, 1)));
    assert_eq!(apply(18, 1), TOO_MANY_OUTSTANDING);
    assert_eq!(apply(u64::MAX, 1), TOO_MANY_OUTSTANDING);
    assert_eq!(machine.store.revision(), 9);
}

#[test]
fn full_window_of_one_session_does_not_block_other_sessions() {
    let mut machine = Machine::new(Settings::default());
    let greedy = machine.register_session();
    let bystander = machine.register_session();
    let mut apply = |session, sequence| machine.send(&command(session, sequence, 1, put("k", "v")));
    let is_done = |reply| matches!(reply, Reply::Command(CommandReply::Put(_)));

    assert!(is_done(apply(greedy, 4096)));
    assert_eq!(apply(greedy, 4097), TOO_MANY_OUTSTANDING);

    assert!(is_done(apply(bystander, 1)));
}

#[test]
fn least_recently_used_session_is_evicted_at_the_session_limit() {
    let settings = SessionSettings {
        sessions_max: 3,
        ..SessionSettings::default()
    };
    let mut machine = Machine::with_sessions(settings);
    let sessions = [
        machine.register_session(),
        machine.register_session(),
        machine.register_session(),
    ];
    // A retry also counts as a use of the first session.
    machine.send(&command(sessions[0], 1, 1, put("k", "v")));
    machine.send(&command(sessions[2], 1, 1, put("k", "v")));
    machine.send(&command(sessions[0], 1, 1, put("k", "v")));
    let fourth = machine.register_session();
    assert_eq!(machine.store.session_count(), 3);
    for (session, open) in [
        (sessions[0], true),
        (sessions[1], false),
        (sessions[2], true),
        (fourth, true),
    ] {
        let reply = machine.send(&command(session, 2, 1, put("k", "v")));
        assert_eq!(
            reply != Reply::Session(SessionReply::Expired),
            open,
            "session {session}"
        );
    }
    machine.register_session();
    let reply = machine.send(&command(sessions[0], 1, 1, put("k", "v")));
    assert_eq!(reply, Reply::Session(SessionReply::Expired));
}

#[test]
fn reply_too_large_for_the_session_cache_is_returned_only_once() {
    let settings = SessionSettings {
        session_reply_bytes_max: 5000,
        ..SessionSettings::default()
    };
    let mut machine = Machine::with_sessions(settings);
    let session = machine.register_session();
    machine.send(&command(session, 1, 1, put("k", &"a".repeat(3000))));
    // Each reply contains the previous value of 3000 bytes. Only one such reply can be kept.
    for sequence in [2, 3] {
        let reply = machine.send(&command(session, sequence, 1, put("k", &"b".repeat(3000))));
        let Reply::Command(CommandReply::Put(PutReply {
            previous: Some(previous),
            ..
        })) = reply
        else {
            panic!("sequence {sequence}: {reply:?}");
        };
        assert_eq!(
            previous.value.len(),
            3000,
            "the first try gets the full reply"
        );
    }
    assert!(machine.store.cached_reply_bytes() < 5000 + 1000);
    let revision = machine.store.revision();
    let reply = machine.send(&command(session, 2, 1, put("k", "b")));
    assert!(matches!(
        reply,
        Reply::Command(CommandReply::Put(PutReply {
            previous: Some(_),
            ..
        }))
    ));
    let reply = machine.send(&command(session, 3, 1, put("k", "b")));
    assert_eq!(reply, Reply::Session(SessionReply::Forgotten));
    assert_eq!(
        machine.store.revision(),
        revision,
        "nothing is applied again"
    );
    // Small replies are still kept.
    let first = machine.send(&command(session, 4, 1, upgrade_cluster_version(1)));
    assert_eq!(
        machine.send(&command(session, 4, 1, upgrade_cluster_version(1))),
        first
    );
}

#[test]
fn reply_cache_limit_evicts_only_replies_of_large_sessions() {
    // The fair share is 1000 bytes.
    let settings = SessionSettings {
        sessions_max: 100,
        reply_bytes_max: 100_000,
        ..SessionSettings::default()
    };
    let mut machine = Machine::with_sessions(settings);
    let register = |machine: &mut Machine| -> Vec<SessionId> {
        (0..40).map(|_| machine.register_session()).collect()
    };
    let light = register(&mut machine);
    let heavy = register(&mut machine);
    let set = |machine: &mut Machine, session, sequence, first| {
        machine.send(&command(
            session,
            sequence,
            first,
            put("k", &"v".repeat(5000)),
        ))
    };
    for &session in &light {
        machine.send(&command(session, 1, 1, put("k", "")));
    }
    // Replies contain a large previous value.
    machine.send(&command(light[0], 2, 2, put("k", &"v".repeat(5000))));
    for &session in &heavy {
        set(&mut machine, session, 1, 1);
        assert!(machine.store.cached_reply_bytes() <= 100_000);
    }
    assert_eq!(machine.store.session_count(), 80);

    let mut kept = |sessions: &[SessionId]| -> Vec<bool> {
        let retry = |&session| matches!(set(&mut machine, session, 1, 1), Reply::Command(_));
        sessions.iter().map(retry).collect()
    };
    // The first session has acknowledged that reply.
    assert_eq!(kept(&light[1..]), [true; 39]);
    // Only about the last 17 replies fit.
    let kept = kept(&heavy);
    let forgotten = kept.iter().position(|&kept| kept).unwrap();
    assert!((20..26).contains(&forgotten), "{forgotten} were forgotten");
    assert!(kept[forgotten..].iter().all(|&kept| kept));
}

#[test]
fn acknowledged_replies_no_longer_count_towards_the_size_of_a_session() {
    let settings = SessionSettings {
        sessions_max: 10,
        reply_bytes_max: 20_000,
        ..SessionSettings::default()
    };
    let mut machine = Machine::with_sessions(settings);
    let acknowledging = machine.register_session();
    let other = machine.register_session();
    let large = || put("k", &"v".repeat(9000));
    machine.send(&command(acknowledging, 1, 1, large()));
    machine.send(&command(acknowledging, 2, 1, large()));
    // It has acknowledged its large replies, so it is small now.
    machine.send(&command(acknowledging, 3, 3, upgrade_cluster_version(1)));
    for sequence in 1..=3 {
        machine.send(&command(other, sequence, 1, large()));
    }
    let reply = machine.send(&command(acknowledging, 3, 3, upgrade_cluster_version(1)));
    assert_eq!(reply, Reply::Command(CommandReply::ClusterVersion(1)));
    // The other session alone exceeds the limit. It is in use, so it stays open.
    assert!(machine.store.cached_reply_bytes() > 20_000);
    let reply = machine.send(&command(other, 1, 1, large()));
    assert!(matches!(reply, Reply::Command(CommandReply::Put(_))));
}
