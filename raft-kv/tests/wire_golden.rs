//! The exact bytes of every encoding. They must not change, because they are in stored logs and
//! sent by other releases.

use crate::wire_samples::{Value, join, samples};
use raft_core::{Incarnation, MemberId, Membership, NodeId, Payload};
use raft_kv::api::{Operation, Request};
use raft_kv::release::Release;
use raft_kv::wire::{self, DecodeError};

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn every_encoding_has_its_golden_bytes() {
    let mut changed = Vec::new();
    for (name, value, golden) in samples() {
        let found = hex(&join(&value.encode()));
        let golden = golden.replace(char::is_whitespace, "");
        if found != golden {
            changed.push(format!("{name}: {found}, was {golden}"));
        }
    }
    assert!(changed.is_empty(), "{}", changed.join("\n"));
}

#[test]
fn golden_bytes_decode_to_their_value() {
    for (name, value, golden) in samples() {
        let golden = golden.replace(char::is_whitespace, "");
        let bytes: Vec<u8> = (0..golden.len() / 2)
            .map(|at| u8::from_str_radix(&golden[2 * at..2 * at + 2], 16).unwrap())
            .collect();
        assert_eq!(
            value.decode_alike(bytes.into()).as_ref(),
            Ok(&value),
            "{name}"
        );
    }
}

/// Known fault F-L22.
#[test]
fn unknown_versions_and_damage_have_different_errors() {
    for (name, value, _) in samples() {
        for version in [0, 2, 255] {
            let mut bytes = join(&value.encode()).to_vec();
            bytes[0] = version;
            let error = value.decode_alike(bytes.into()).expect_err(name);
            assert!(
                matches!(error, DecodeError::UnknownVersion { version: found, .. } if found == version),
                "{name}: {error}"
            );
        }
    }
}

/// The length of the last field, if it contains all remaining bytes. Then only the length and the
/// checksum of the frame reveal a missing or additional byte.
fn open_tail(value: &Value) -> Option<usize> {
    match value {
        Value::Request(Request::Write(command)) => match &command.operation {
            Some(Operation::Custom(custom)) => Some(custom.command.len()),
            _ => None,
        },
        _ => None,
    }
}

#[test]
fn truncated_and_extended_encodings_are_refused() {
    for (name, value, _) in samples() {
        let bytes = join(&value.encode());
        let open = open_tail(&value);
        for length in 0..bytes.len() {
            match value.decode_alike(bytes.slice(..length)) {
                Err(_) => {}
                Ok(_) if open.is_some_and(|tail| length >= bytes.len() - tail) => {}
                Ok(_) => panic!("{name}: decodes from {length} of its {} bytes", bytes.len()),
            }
        }
        let longer = [&bytes[..], &[0]].concat();
        assert!(
            open.is_some() || value.decode_alike(longer.into()).is_err(),
            "{name}: takes a byte more"
        );
    }
}

#[test]
fn the_context_of_a_member_begins_with_its_address() {
    let countdown = wire::Countdown {
        set_after: 9,
        pause_ms: 300,
        wait_ms: 4,
    };
    for (standby, countdown, golden) in [
        (false, wire::Countdown::default(), "623a32"),
        (true, wire::Countdown::default(), "623a32000101000000"),
        (false, countdown, "623a3200010009ac0204"),
    ] {
        let context = wire::MemberContext {
            address: "b:2".into(),
            standby,
            countdown,
        };
        let bytes = context.encode();
        assert_eq!(hex(&bytes), golden);
        assert_eq!(wire::MemberContext::decode(&bytes), Ok(context));
        for length in 4..bytes.len() {
            assert!(wire::MemberContext::decode(&bytes.slice(..length)).is_err());
        }
    }
}

#[test]
fn payloads_are_stored_with_their_record_kind() {
    let command = Payload::Command("command".into());
    assert_eq!(wire::encode_payload(&command), (0, "command".into()));
    assert_eq!(wire::decode_payload(0, "command".into()), Ok(command));
    assert_eq!(wire::encode_payload(&Payload::Noop), (1, "".into()));
    assert_eq!(wire::decode_payload(1, "".into()), Ok(Payload::Noop));
    assert!(wire::decode_payload(1, "x".into()).is_err());
    assert!(wire::decode_payload(3, "".into()).is_err());
}

#[test]
fn the_id_of_a_cluster_depends_only_on_its_first_membership() {
    let initial_membership = |incarnation| {
        let id = MemberId {
            node: NodeId(1),
            incarnation: Incarnation(incarnation),
        };
        Membership::of_voters([(id, "a:1".into())]).unwrap()
    };
    let id = wire::cluster_id(&initial_membership(0x11));
    assert_eq!(id.to_string(), "d5c4371787e38c2e7d9e0ee54d433deb");
    assert_eq!(id, wire::cluster_id(&initial_membership(0x11)));
    assert_ne!(id, wire::cluster_id(&initial_membership(0x12)));
}

/// An older release must understand the handshake of a newer one.
#[test]
fn the_release_of_a_newer_node_can_be_read() {
    let release = Release {
        name: "1.2.0".into(),
        version_max: 513,
    };
    let bytes = wire::encode_node_info(&release, "b:2");
    assert_eq!(hex(&bytes), "01010205312e322e300300623a32");
    let mut later = bytes.to_vec();
    later[0] = 7;
    later.extend_from_slice(b"more");
    for bytes in [bytes, later.into()] {
        let expected = (release.clone(), "b:2".to_owned());
        assert_eq!(wire::decode_node_info(bytes), Ok(expected));
    }
    for cut in [
        "",
        "01",
        "010102",
        "01010205312e",
        "01010205312e322e300300623a",
    ] {
        let bytes: Vec<u8> = (0..cut.len() / 2)
            .map(|at| u8::from_str_radix(&cut[2 * at..2 * at + 2], 16).unwrap())
            .collect();
        let error = wire::decode_node_info(bytes.into());
        assert!(
            matches!(error, Err(DecodeError::Truncated { .. })),
            "{error:?}"
        );
    }
    // The name is written to this node's log and to terminals.
    let loud = Release {
        name: format!("a\x1b[31m{}", "é".repeat(100)),
        version_max: 1,
    };
    let (read, _) = wire::decode_node_info(wire::encode_node_info(&loud, "")).unwrap();
    assert!(
        read.name.starts_with("a[31m") && read.name.len() <= 64,
        "{read:?}"
    );
}
