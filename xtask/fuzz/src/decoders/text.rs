//! The files that raft-cli reads, the words that people type, and certificates.

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use raft_kv_api::{
    Access, Command, KeyGrant, KeyRange, KeyValue, Operation, escape, unescape, wire,
};
use raft_net_tcp::tls::CertificateInfo;
use raft_node_protocol::access::{Token, TokenHash};

use super::{FIXED_BYTES, round_trip};
use crate::cli::export_format::{self, Record};
use crate::cli::{access_format, arg_parsers, txn_format};
use crate::input::texts;
use crate::parser::Parser;

pub(super) const EXPORT: Parser = Parser {
    name: "export",
    check: |input| round_trip(input, import, |records| export(records)).map(drop),
    seeds: export_seeds,
    fixed_bytes: FIXED_BYTES,
};

pub(super) const TRANSACTION: Parser = Parser {
    name: "transaction",
    check: check_transaction,
    seeds: || texts(&[include_str!("../../seeds/transaction.json")]),
    fixed_bytes: FIXED_BYTES,
};

pub(super) const ACCESS: Parser = Parser {
    name: "access",
    check: check_access,
    seeds: || texts(&[include_str!("../../seeds/access.json")]),
    fixed_bytes: FIXED_BYTES,
};

pub(super) const WORDS: Parser = Parser {
    name: "words",
    check: check_word,
    seeds: word_seeds,
    fixed_bytes: FIXED_BYTES,
};

pub(super) const CERTIFICATE: Parser = Parser {
    name: "certificate",
    check: |input| CertificateInfo::from_der(input).map(drop),
    seeds: certificate_seeds,
    fixed_bytes: FIXED_BYTES,
};

fn import(file: Bytes) -> Option<Vec<Record>> {
    let mut records = Vec::new();
    let accept = |record| {
        records.push(record);
        Ok(())
    };
    export_format::parse(&file[..], "the input", accept).ok()?;
    Some(records)
}

fn export(records: &[Record]) -> String {
    let mut file = export_format::header_line(1, b"");
    for Record { key, value, lease } in records.iter().cloned() {
        file += &export_format::record_line(&KeyValue {
            key,
            value,
            lease,
            create_revision: 1,
            mod_revision: 1,
            version: 1,
        });
    }
    file + &export_format::trailer_line(records.len() as u64)
}

fn export_seeds() -> Vec<Vec<u8>> {
    let record = Record {
        key: "a\n".into(),
        value: vec![0xff, 0].into(),
        lease: 31,
    };
    texts(&[
        &export(&[record]),
        r#"{"kvs":[{"key":"a","value":"\u00e4"}],"more":false}"#,
        r#"{"deleted":1,"previous":[{"key":"a","value":""}]}"#,
    ])
}

/// A node can decode each transaction that the client finds valid.
fn check_transaction(input: &[u8]) -> Option<()> {
    let operation = Operation::Transaction(txn_format::parse(input).ok()?);
    let command = Command {
        session: 1,
        first_outstanding: 1,
        ..Command::without_session(operation)
    };
    raft_kv_api::validate_command(&command).ok()?;

    assert_eq!(
        wire::decode_command(wire::encode_command(&command)),
        Ok(command)
    );
    Some(())
}

fn check_access(input: &[u8]) -> Option<()> {
    let decode = |text: Bytes| Some(access_format::from_json(&text, &Access::default()).ok()?.0);
    let access = round_trip(input, decode, |access| {
        access_format::to_json(access).to_string()
    })?;
    access.validate().ok()?;

    assert_eq!(Access::decode(&access.encode()), Ok(access));
    Some(())
}

fn check_word(input: &[u8]) -> Option<()> {
    let escaped = escape(input);
    assert!(!escaped.contains(char::is_control), "{escaped:?}");
    assert_eq!(unescape(escaped.as_bytes()), input);

    round_trip(
        input,
        |bytes| Some(KeyRange::parse(&bytes)),
        KeyRange::to_string,
    );
    let grant = round_trip(input, |bytes| KeyGrant::parse(&bytes), KeyGrant::to_string);
    let token = round_trip(
        input,
        |bytes| Token::parse(str::from_utf8(&bytes).ok()?),
        |token| token.secret().to_owned(),
    );
    let hash = round_trip(
        input,
        |bytes| TokenHash::from_hex(str::from_utf8(&bytes).ok()?),
        TokenHash::to_hex,
    );
    let ttl = arg_parsers::parse_ttl(&String::from_utf8_lossy(input)).ok();

    let accepted = [
        grant.map(drop),
        token.map(drop),
        hash.map(drop),
        ttl.map(drop),
    ];
    accepted.into_iter().flatten().next()
}

fn word_seeds() -> Vec<Vec<u8>> {
    let token = Token::from_password_hash("web", &[7; _]);
    texts(&[
        token.secret(),
        &token.hash().to_hex(),
        "rw:app/*",
        r"r:a..b\xff",
        "90s",
    ])
}

fn certificate_seeds() -> Vec<Vec<u8>> {
    let lines = include_str!("../../seeds/certificate.pem").lines();
    let base64: String = lines.filter(|line| !line.starts_with('-')).collect();
    vec![BASE64_STANDARD.decode(base64).unwrap()]
}
