//! Tests of the keys of a queue, and of what a position learns from reads and events.

use super::*;

const LEASE_REMAINING: Duration = Duration::from_secs(1);

/// The queue key with this fencing token. Its lease id equals the token.
fn kv(token: Token) -> KeyValue {
    KeyValue {
        key: key(b"l", 1, token),
        value: Bytes::new(),
        create_revision: token,
        mod_revision: token,
        version: 1,
        lease: token,
    }
}

fn delete_event(token: Token) -> Event {
    let previous = kv(token);
    Event::Deleted { previous }
}

fn put_event(kv: KeyValue) -> Event {
    Event::Put { kv, previous: None }
}

fn query_reply(tokens: &[Token], more: bool) -> QueryReply {
    QueryReply {
        kvs: tokens.iter().copied().map(kv).collect(),
        count: 0,
        more,
    }
}

/// The position of the key `tokens[0]`. The other tokens are the keys before it.
fn position(tokens: &[Token], more: bool) -> Position {
    position_with_limit(1, tokens, more)
}

fn position_with_limit(limit: usize, tokens: &[Token], more: bool) -> Position {
    let mut position = Position::unknown(&"l".into(), limit, &kv(tokens[0]));
    position.on_read(&query_reply(tokens, more), tokens[0]);
    position
}

#[test]
fn lock_keys_use_the_same_format_as_etcd_clients() {
    assert_eq!(key(b"demo", 1, 0x2f), "demo/2f");
    assert_eq!(queue_range(b"demo"), KeyRange::Prefix("demo/".into()));
}

#[test]
fn position_detects_a_rewrite_of_its_key_from_events_and_reads() {
    let rewritten = |token| KeyValue {
        mod_revision: 9,
        ..kv(token)
    };

    let mut watching = position(&[5, 4], false);
    watching.on_events(9, &[put_event(rewritten(4))], false);
    assert!(!watching.is_rewritten());
    watching.on_events(9, &[put_event(rewritten(5))], true);
    assert!(watching.is_rewritten());

    let mut reading = position(&[5, 4], false);
    let queue = QueryReply {
        kvs: vec![rewritten(5)],
        ..QueryReply::default()
    };
    reading.on_read(&queue, 10);
    assert!(reading.holds_lock() && reading.is_rewritten());
}

#[test]
fn lock_name_and_limit_are_parsed_from_a_queue_key() {
    let name_of = |key: Bytes| lock_name(&KeyValue { key, ..kv(0x2f) }).map(<[u8]>::to_vec);
    for limit in [1, 2, LIMIT_MAX] {
        for key in [
            key(b"a/b", limit, 0x2f),
            numbered_key(b"a/b", limit, 0x2f, 17),
        ] {
            assert_eq!(super::limit(b"a/b", &key), limit);
            assert_eq!(name_of(key).unwrap(), b"a/b");
        }
    }
    for ordinary in ["a/2e", "a/2f0", "a/2f-", "a/2f-x", "2f", "a/2f/"] {
        assert_eq!(name_of(ordinary.into()), None, "{ordinary}");
    }
}

#[test]
fn waiter_acquires_from_delete_events_without_a_read() {
    let mut position = position(&[9, 7, 5], false);
    for event in [
        delete_event(7),
        put_event(kv(11)),
        delete_event(11),
        delete_event(5),
    ] {
        assert_eq!(position.lock_status(LEASE_REMAINING), LockStatus::Waiting);
        position.on_events(12, &[event], true);
        assert_eq!(position.query(), None);
    }
    assert_eq!(position.lock_status(LEASE_REMAINING), LockStatus::Acquired);
    assert_eq!(position.lock_status(Duration::ZERO), LockStatus::Lost);
}

#[test]
fn waiter_deleted_together_with_the_holder_does_not_acquire() {
    let mut position = position(&[9, 7], false);
    position.on_events(12, &[delete_event(7)], false);
    assert_eq!(position.lock_status(LEASE_REMAINING), LockStatus::Waiting);
    position.on_events(12, &[delete_event(9)], true);
    assert_eq!(position.lock_status(LEASE_REMAINING), LockStatus::Lost);
}

#[test]
fn queue_key_keeps_its_position_on_lease_change_but_not_on_recreation() {
    let mut position = position(&[9, 7], false);
    position.on_events(12, &[put_event(KeyValue { lease: 0, ..kv(7) })], true);
    assert_eq!(position.ahead()[0].lease, 0);

    let replaced = KeyValue {
        create_revision: 12,
        ..kv(7)
    };
    position.on_events(12, &[put_event(replaced)], true);
    assert_eq!(position.lock_status(LEASE_REMAINING), LockStatus::Acquired);
}

#[test]
fn waiter_at_the_back_of_the_queue_acquires_only_after_a_read() {
    let mut position = position(&[9, 8, 7, 6], true);
    let watched: Vec<_> = position
        .watches()
        .into_iter()
        .map(|watch| watch.keys)
        .collect();
    assert_eq!(watched, [9, 6].map(|token| KeyRange::Key(kv(token).key)));

    position.on_events(
        12,
        &[delete_event(6), delete_event(7), delete_event(8)],
        true,
    );
    assert_eq!(position.lock_status(LEASE_REMAINING), LockStatus::Waiting);
    assert!(position.query().is_some());

    position.on_read(&query_reply(&[9], false), 20);
    assert_eq!(position.lock_status(LEASE_REMAINING), LockStatus::Acquired);
    assert_eq!(position.watches()[0].from, 21);
}

#[test]
fn key_with_an_invalid_semaphore_limit_has_limit_1() {
    assert_eq!(key(b"demo", 3, 0x2f), "demo/limit=3/2f");
    for mark in [
        "limit=0",
        "limit=1",
        "limit=03",
        "limit=+3",
        "limit=201",
        "x/limit=3",
    ] {
        assert_eq!(limit(b"l", format!("l/{mark}/2f").as_bytes()), 1, "{mark}");
    }
}

#[test]
fn enqueue_conditions_cover_every_key_with_another_limit() {
    let limits = [1, 2, 20, 25, 3, LIMIT_MAX];
    for own in limits {
        let checked = keys_with_other_limits(b"l", own);
        let is_checked = |key: Bytes| checked.iter().any(|keys| keys.contains(&key));
        for other in limits {
            assert_eq!(is_checked(key(b"l", other, 0xf)), other != own);
            assert!(!is_checked(key(b"l0", other, 0xf)));
        }
    }
}

#[test]
fn only_the_oldest_keys_with_the_same_limit_are_holders() {
    let count = |limits: &[usize]| {
        let with_limit = |limit: &usize| KeyValue {
            key: key(b"l", *limit, 1),
            ..kv(1)
        };
        holder_count(b"l", &limits.iter().map(with_limit).collect::<Vec<_>>())
    };
    assert_eq!(count(&[]), 0);
    assert_eq!(count(&[1, 1]), 1);
    assert_eq!(count(&[3, 3, 3, 3]), 3);
    assert_eq!(count(&[3, 1, 3]), 1);
}

#[test]
fn semaphore_waiter_acquires_without_a_read_when_any_holder_leaves() {
    for holder in [5, 7] {
        let mut position = position_with_limit(2, &[9, 7, 5], false);
        assert_eq!(position.lock_status(LEASE_REMAINING), LockStatus::Waiting);
        position.on_events(12, &[delete_event(holder)], true);
        assert_eq!(position.lock_status(LEASE_REMAINING), LockStatus::Acquired);
    }
}

#[test]
fn distant_semaphore_waiter_watches_one_key_ahead_per_permit() {
    let position = position_with_limit(2, &[9, 8, 7, 6, 5], true);
    let watched: Vec<_> = position
        .watches()
        .into_iter()
        .map(|watch| watch.keys)
        .collect();
    assert_eq!(watched, [9, 5, 6].map(|token| KeyRange::Key(kv(token).key)));
}

#[test]
fn waiter_of_a_large_semaphore_hears_only_of_the_keys_just_ahead() {
    let tokens: Vec<Token> = (89..=100).rev().collect();
    let filter = position_with_limit(9, &tokens, true)
        .watch_filter()
        .unwrap();
    let replaced = Event::Put {
        kv: kv(200),
        previous: Some(kv(95)),
    };

    assert!(
        [delete_event(89), delete_event(100), replaced]
            .iter()
            .all(|event| filter.concern(event))
    );
    assert!(!filter.concern(&delete_event(88)) && !filter.concern(&put_event(kv(101))));
}

#[test]
fn read_after_a_watch_gap_detects_the_deleted_queue_key() {
    let mut position = position(&[9], false);
    position.on_watch_gap();
    position.on_read(&query_reply(&[7], false), 20);
    assert!(position.is_gone());
}
