//! Admission: invalid commands are refused before they are proposed.

use crate::store_machine::{bytes, command, put, put_if, raise};
use bytes::Bytes;
use raft_kv::api::CONDITIONS_MAX;
use raft_kv::api::*;
use raft_kv::store::{Limits, validate_command, validate_query};

fn query(keys: KeyRange, limit: u64) -> Query {
    Query {
        limit,
        ..Query::new(keys)
    }
}

fn delete(keys: KeyRange) -> Operation {
    Operation::Delete(
        Delete {
            keys,
            want_previous: true,
        },
        vec![],
    )
}

fn range(from: &str, to: Option<&str>) -> KeyRange {
    KeyRange::Range(bytes(from), to.map(bytes))
}

fn prefix(prefix: &[u8]) -> KeyRange {
    KeyRange::Prefix(Bytes::copy_from_slice(prefix))
}

#[test]
fn admission_accepts_only_valid_commands() {
    let limits = Limits {
        key_bytes_max: 4,
        value_bytes_max: 6,
    };
    let check = |operation| validate_command(&command(1, 2, 1, operation), &limits);
    let absent = |key| Condition::absent(bytes(key));
    let is = |value| Condition::value(bytes("k"), bytes(value));
    for good in [
        put("k", ""),
        put("1234", "123456"),
        put_if("k", "", vec![absent("k"); CONDITIONS_MAX]),
        put_if("k", "", vec![is("123456")]),
        delete(prefix(b"")),
        delete(range("", None)),
    ] {
        assert_eq!(check(good.clone()), Ok(()), "{good:?}");
    }
    for invalid in [
        put("", "v"),
        put_if("k", "", vec![absent("")]),
        put_if("k", "", vec![absent("k"); CONDITIONS_MAX + 1]),
        delete(KeyRange::Key(Bytes::new())),
        // Only the leader may propose it.
        raise(0),
        raise(1),
        raise(2),
    ] {
        let error = check(invalid.clone());
        assert!(
            matches!(error, Err(RequestError::Invalid(_))),
            "{invalid:?}: {error:?}"
        );
    }
    for too_large in [
        put("12345", ""),
        put("k", "1234567"),
        put_if("k", "", vec![absent("12345")]),
        put_if("k", "", vec![is("1234567")]),
        delete(KeyRange::Key(bytes("12345"))),
        delete(prefix(b"12345")),
        delete(range("12345", None)),
        delete(range("", Some("12345"))),
    ] {
        let error = check(too_large.clone());
        assert!(
            matches!(error, Err(RequestError::TooLarge { .. })),
            "{too_large:?}: {error:?}"
        );
    }
    assert!(validate_query(&query(prefix(b"1234"), 0), &limits).is_ok());
    assert!(validate_query(&query(prefix(b"12345"), 0), &limits).is_err());
}

#[test]
fn admission_accepts_only_valid_sequence_numbers() {
    let limits = Limits::default();
    for (session, sequence, first_outstanding, operation, good) in [
        (1, 1, 1, put("k", ""), true),
        (1, 9, 3, put("k", ""), true),
        (0, 1, 1, put("k", ""), false),
        (1, 0, 0, put("k", ""), false),
        (1, 5, 0, put("k", ""), false),
        (1, 5, 6, put("k", ""), false),
        (0, 0, 0, raise(1), false),
    ] {
        let command = command(session, sequence, first_outstanding, operation);
        assert_eq!(
            validate_command(&command, &limits).is_ok(),
            good,
            "{command:?}"
        );
    }
    for command in [Command::register_session(), Command::end_session(7)] {
        assert_eq!(validate_command(&command, &limits), Ok(()), "{command:?}");
    }
}
