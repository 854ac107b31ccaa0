//! The exact bytes of every encoding. They must not change, because they are in stored logs and
//! sent by other releases.

use raft_node_protocol::wire::DecodeError;

use super::{hex, join, samples};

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

#[test]
fn truncated_and_extended_encodings_are_refused() {
    for (name, value, _) in samples() {
        let bytes = join(&value.encode());
        let open = value.open_tail();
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
