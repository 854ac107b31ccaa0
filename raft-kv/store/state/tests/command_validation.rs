//! Validation: invalid commands are rejected before they are proposed.

use bytes::Bytes;
use raft_kv_api::*;
use raft_kv_api::{CONDITIONS_MAX, validate_command, validate_query};

use crate::harness::{
    bytes, command, delete, prefix, put, put_if, query, range, upgrade_cluster_version,
};

#[test]
fn validation_rejects_invalid_and_oversized_commands() {
    let key = "k".repeat(KEY_BYTES_MAX);
    let value = "v".repeat(VALUE_BYTES_MAX);
    let long_key = key.clone() + "k";
    let long_value = value.clone() + "v";
    let check = |operation| validate_command(&command(1, 2, 1, operation));
    let absent = |key| Condition::absent(bytes(key));
    let is = |value| Condition::value(bytes("k"), bytes(value));
    for valid in [
        put("k", ""),
        put(&key, &value),
        put_if("k", "", vec![absent("k"); CONDITIONS_MAX]),
        put_if("k", "", vec![is(&value)]),
        delete(prefix(b"")),
        delete(range("", None)),
    ] {
        assert_eq!(check(valid.clone()), Ok(()), "{valid:?}");
    }
    for invalid in [
        put("", "v"),
        put_if("k", "", vec![absent("")]),
        put_if("k", "", vec![absent("k"); CONDITIONS_MAX + 1]),
        delete(KeyRange::Key(Bytes::new())),
        // Only the leader may propose it.
        upgrade_cluster_version(0),
        upgrade_cluster_version(1),
        upgrade_cluster_version(2),
    ] {
        let error = check(invalid.clone());
        assert!(
            matches!(error, Err(RequestError::Invalid(_))),
            "{invalid:?}: {error:?}"
        );
    }
    for too_large in [
        put(&long_key, ""),
        put("k", &long_value),
        put_if("k", "", vec![absent(&long_key)]),
        put_if("k", "", vec![is(&long_value)]),
        delete(KeyRange::Key(bytes(&long_key))),
        delete(prefix(long_key.as_bytes())),
        delete(range(&long_key, None)),
        delete(range("", Some(&long_key))),
    ] {
        let error = check(too_large.clone());
        assert!(
            matches!(error, Err(RequestError::TooLarge { .. })),
            "{too_large:?}: {error:?}"
        );
    }
    assert!(validate_query(&query(prefix(key.as_bytes()), 0)).is_ok());
    assert!(validate_query(&query(prefix(long_key.as_bytes()), 0)).is_err());
}

#[test]
fn validation_rejects_invalid_sequence_numbers() {
    for (session, sequence, first_outstanding, operation, is_valid) in [
        (1, 1, 1, put("k", ""), true),
        (1, 9, 3, put("k", ""), true),
        (0, 1, 1, put("k", ""), false),
        (1, 0, 0, put("k", ""), false),
        (1, 5, 0, put("k", ""), false),
        (1, 5, 6, put("k", ""), false),
        (0, 0, 0, upgrade_cluster_version(1), false),
    ] {
        let command = command(session, sequence, first_outstanding, operation);
        assert_eq!(validate_command(&command).is_ok(), is_valid, "{command:?}");
    }
    for command in [Command::register_session(), Command::end_session(7)] {
        assert_eq!(validate_command(&command), Ok(()), "{command:?}");
    }
}
