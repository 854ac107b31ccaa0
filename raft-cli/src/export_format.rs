//! The export file format, which `export` writes and `import` reads.
//!
//! # Format, version 1
//!
//! An export is UTF-8 text with one JSON object on each line:
//!
//! ```text
//! {"format":"raft-kv-export","version":1,"revision":17,"prefix":"app/"}
//! {"key":"app/icon","value":{"base64":"/wA="}}
//! {"key":"app/lock/1f","value":"","lease":"1f"}
//! {"end":true,"count":2}
//! ```
//!
//! - The header names the revision and the prefix that were read.
//! - A record follows for each key, in byte order. Bytes are a string if they are UTF-8. Otherwise
//!   they are an object with padded base64. `lease` is hexadecimal, and absent without a lease.
//! - The trailer has the number of records. Without it, the export is truncated.
//!
//! There is no checksum, so that people can edit values.
//!
//! # Other input that the reader accepts
//!
//! The reader takes any sequence of JSON objects, with any white space, and ignores unknown fields.
//! So it also reads several exports in a row, records without header and trailer, and the JSON of
//! `get`. An object with a list `kvs` of records is the JSON of `range`, and one with `deleted` and
//! then a list `previous` is that of `delete --prev`. Records may come in any order. A byte
//! order mark at the start is skipped.
//!
//! Input without any object is an error, because a command that fails early leaves empty output.
//! The reader keeps one record in memory, also within `kvs`.

use std::cell::Cell;
use std::fmt;
use std::io::{self, BufRead, BufReader, Read};

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use raft_kv_api::{KEY_BYTES_MAX, VALUE_BYTES_MAX, escape_json, validate_key, validate_size};
use raft_kv_client::api::{KeyValue, LeaseId, Revision};
use serde::Deserialize;
use serde::de::{self, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};

use crate::arg_parsers::{format_lease_id, parse_lease_id};
use crate::failure::{Exit, Failure, Outcome};
use crate::output::{DisplayKey, bytes_json};

const FORMAT_NAME: &str = "raft-kv-export";
const FORMAT_VERSION: u64 = 1;

/// The maximum size of one record in JSON. An escaped byte takes up to six bytes, as in `\u0000`.
/// The extra MiB is for other fields and the reader's buffer.
const RECORD_BYTES_MAX: usize = 6 * (KEY_BYTES_MAX + VALUE_BYTES_MAX) + (1 << 20);

/// One key-value pair of an export file. The key and the value are within the limits of the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Record {
    pub(crate) key: Bytes,
    pub(crate) value: Bytes,
    /// The lease that the key had; 0 for none.
    pub(crate) lease: LeaseId,
}

/// The key ranges that an input file claims to contain completely.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Coverage {
    /// The prefix of each export in the input.
    pub(crate) prefixes: Vec<Bytes>,
    /// Whether the input has the JSON of `range` or `delete`, which does not say what was selected.
    pub(crate) has_list_of_unknown_range: bool,
}

/// Formats the header line of an export, with its newline.
pub(crate) fn header_line(revision: Revision, prefix: &[u8]) -> String {
    let prefix = bytes_json(prefix);
    escaped_line(format!(
        r#"{{"format":"{FORMAT_NAME}","version":{FORMAT_VERSION},"revision":{revision},"prefix":{prefix}}}"#
    ))
}

/// Formats the export line of one key, with its newline.
pub(crate) fn record_line(kv: &KeyValue) -> String {
    let key = bytes_json(&kv.key);
    let value = bytes_json(&kv.value);
    if kv.lease == 0 {
        return escaped_line(format!(r#"{{"key":{key},"value":{value}}}"#));
    }

    let lease = format_lease_id(kv.lease);
    escaped_line(format!(
        r#"{{"key":{key},"value":{value},"lease":"{lease}"}}"#
    ))
}

/// Formats the trailer line of an export of `count` keys, with its newline.
pub(crate) fn trailer_line(count: u64) -> String {
    escaped_line(format!(r#"{{"end":true,"count":{count}}}"#))
}

fn escaped_line(json: String) -> String {
    escape_json(json) + "\n"
}

/// Parses `source` to its end, and passes each record to `accept`. Error messages call the source
/// `name`.
pub(crate) fn parse(
    source: impl Read,
    name: &str,
    mut accept: impl FnMut(Record) -> Outcome,
) -> Result<Coverage, Failure> {
    let record_bytes_left = Cell::new(RECORD_BYTES_MAX);
    let mut source = BufReader::new(SizeLimitedReader {
        source,
        record_bytes_left: &record_bytes_left,
    });
    check_encoding(&mut source, name)?;

    let mut json = serde_json::Deserializer::from_reader(source);
    let mut reader = RecordReader {
        accept: &mut accept,
        record_bytes_left: &record_bytes_left,
        records_since_header: None,
        coverage: Coverage::default(),
        failure: None,
    };

    let mut is_empty = true;
    loop {
        let parsed = match json.end() {
            Ok(()) => break,
            Err(error) if error.is_io() => Err(error),
            // `end` fails if more than white space is left, so parse the next object.
            Err(_) => ObjectVisitor(&mut reader).deserialize(&mut json),
        };
        if let Err(error) = parsed {
            return Err(reader
                .failure
                .unwrap_or_else(|| parse_failure(name, &error)));
        }
        is_empty = false;
    }

    if is_empty {
        let failure = Failure::usage(format!("{name} is empty"));
        return Err(failure.hint("check that the command that wrote it has succeeded"));
    }
    if reader.records_since_header.is_some() {
        return Err(truncation_failure(
            name,
            "the last line of the export is missing",
        ));
    }
    Ok(reader.coverage)
}

/// Skips a UTF-8 byte order mark. Fails if the input is gzip or UTF-16.
fn check_encoding(source: &mut impl BufRead, name: &str) -> Outcome {
    let start = source
        .fill_buf()
        .map_err(|error| parse_failure(name, &serde_json::Error::io(error)))?;

    match start {
        [0xef, 0xbb, 0xbf, ..] => {
            source.consume(3);
            Ok(())
        }
        [0x1f, 0x8b, ..] => Err(Failure::usage(format!("{name} is compressed"))
            .hint("read it through a pipe from `gzip -dc`")),
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => {
            Err(Failure::usage(format!("{name} is UTF-16, not UTF-8"))
                .hint("Windows PowerShell converts output; export again in cmd.exe"))
        }
        _ => Ok(()),
    }
}

/// Creates the failure for input that has `key` twice. The caller detects duplicates, because the
/// reader does not remember keys.
pub(crate) fn duplicate_key_failure(key: &[u8]) -> Failure {
    let message = format!("the input has key {} more than once", DisplayKey(key));
    Failure::usage(message).hint("keep only the line with the value that you want")
}

fn parse_failure(name: &str, error: &serde_json::Error) -> Failure {
    if error.is_io() {
        return Failure::new(Exit::Other, format!("cannot read {name}: {error}"));
    }
    if error.is_eof() {
        return truncation_failure(name, &format!("it ends within line {}", error.line()));
    }

    let failure = Failure::usage(format!("{name} is not valid: {error}"));
    if error.is_syntax() {
        return failure.hint("use the output of `export`, or a directory with a file for each key");
    }
    failure
}

fn truncation_failure(name: &str, reason: &str) -> Failure {
    Failure::usage(format!("{name} is truncated: {reason}"))
        .hint("export or copy it again, and check that this succeeds")
}

/// A reader that fails when a record exceeds its size limit. The JSON parser has no limit of its
/// own.
struct SizeLimitedReader<'a, R> {
    source: R,
    record_bytes_left: &'a Cell<usize>,
}

impl<R: Read> Read for SizeLimitedReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.source.read(buffer)?;
        let Some(left) = self.record_bytes_left.get().checked_sub(count) else {
            let message = format!("a record is longer than {RECORD_BYTES_MAX} bytes");
            return Err(io::Error::other(message));
        };

        self.record_bytes_left.set(left);
        Ok(count)
    }
}

/// The fields of one JSON object of the input: a header, a record, a trailer, a list or an error.
#[derive(Default)]
struct ObjectFields {
    format: Option<String>,
    version: Option<u64>,
    prefix: Option<JsonBytes>,
    key: Option<JsonBytes>,
    value: Option<JsonBytes>,
    lease: Option<String>,
    count: Option<u64>,
    is_trailer: bool,
    is_list: bool,
    is_deletion: bool,
    is_error: bool,
}

/// Checks the order of headers, records and trailers, and passes each record to `accept`.
struct RecordReader<'a> {
    accept: &'a mut dyn FnMut(Record) -> Outcome,
    /// How many more bytes the current object may have.
    record_bytes_left: &'a Cell<usize>,
    /// The number of records since the header. `None` outside of an export.
    records_since_header: Option<u64>,
    coverage: Coverage,
    /// The failure that `accept` has returned. The parser's error can only carry a message.
    failure: Option<Failure>,
}

impl RecordReader<'_> {
    fn handle_object(&mut self, fields: ObjectFields) -> Result<(), String> {
        self.record_bytes_left.set(RECORD_BYTES_MAX);

        if let Some(JsonBytes(key)) = fields.key {
            self.handle_record(build_record(key, fields.value, fields.lease)?)
        } else if let Some(format) = fields.format {
            let prefix = fields.prefix.map(|JsonBytes(prefix)| prefix);
            self.coverage.prefixes.push(prefix.unwrap_or_default());
            self.handle_header(&format, fields.version)
        } else if fields.is_trailer {
            self.handle_trailer(fields.count)
        } else if fields.is_list {
            self.coverage.has_list_of_unknown_range = true;
            Ok(())
        } else if fields.is_error {
            Err("the command that wrote it has failed, and left its error".to_owned())
        } else {
            Err("expected an object with \"key\" and \"value\"".to_owned())
        }
    }

    fn handle_header(&mut self, format: &str, version: Option<u64>) -> Result<(), String> {
        if format != FORMAT_NAME {
            return Err(format!("expected the format \"{FORMAT_NAME}\""));
        }
        if version != Some(FORMAT_VERSION) {
            return Err(format!(
                "this raft-cli reads only version {FORMAT_VERSION} of the format, but finds another"
            ));
        }
        if self.records_since_header.is_some() {
            return Err("an export is truncated, and the next one starts".to_owned());
        }

        self.records_since_header = Some(0);
        Ok(())
    }

    fn handle_record(&mut self, record: Record) -> Result<(), String> {
        if let Some(count) = &mut self.records_since_header {
            *count += 1;
        }

        (self.accept)(record).map_err(|failure| {
            let message = failure.message.clone();
            self.failure = Some(failure);
            message
        })
    }

    fn handle_trailer(&mut self, expected: Option<u64>) -> Result<(), String> {
        let Some(actual) = self.records_since_header.take() else {
            return Err("the first line is missing from the export that ends".to_owned());
        };

        match expected {
            Some(expected) if expected == actual => Ok(()),
            Some(expected) => Err(format!(
                "the number of keys is {actual}, not {expected}; if you added or removed keys, correct \"count\""
            )),
            None => Err("expected \"count\"".to_owned()),
        }
    }
}

/// Validates the fields of a JSON object, and builds a record from them.
fn build_record(
    key: Bytes,
    value: Option<JsonBytes>,
    lease: Option<String>,
) -> Result<Record, String> {
    validate_key(&key).map_err(|error| error.to_string())?;
    let name = DisplayKey(&key);

    let Some(JsonBytes(value)) = value else {
        return Err(format!("key {name} has no \"value\""));
    };
    validate_size("the value", value.len(), VALUE_BYTES_MAX)
        .map_err(|error| format!("key {name}: {error}"))?;

    let lease = match lease {
        Some(text) => parse_lease_id(&text)
            .ok_or_else(|| format!("the lease of key {name} is not a hexadecimal number"))?,
        None => 0,
    };
    Ok(Record { key, value, lease })
}

/// A serde visitor that parses one JSON object, and passes its fields to the [`RecordReader`].
struct ObjectVisitor<'a, 'b>(&'a mut RecordReader<'b>);

impl<'de> DeserializeSeed<'de> for ObjectVisitor<'_, '_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<(), D::Error> {
        json.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for ObjectVisitor<'_, '_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object with \"key\" and \"value\"")
    }

    fn visit_map<M: MapAccess<'de>>(self, mut map: M) -> Result<(), M::Error> {
        let mut fields = ObjectFields::default();
        while let Some(name) = map.next_key::<String>()? {
            match name.as_str() {
                "format" => fields.format = map.next_value()?,
                "version" => fields.version = map.next_value()?,
                "prefix" => fields.prefix = map.next_value()?,
                "key" if fields.key.is_some() => return Err(de::Error::duplicate_field("key")),
                "key" => fields.key = map.next_value()?,
                "value" if fields.value.is_some() => {
                    return Err(de::Error::duplicate_field("value"));
                }
                "value" => fields.value = map.next_value()?,
                "lease" if fields.lease.is_some() => {
                    return Err(de::Error::duplicate_field("lease"));
                }
                "lease" => fields.lease = map.next_value()?,
                "count" => fields.count = map.next_value()?,
                "end" => fields.is_trailer = map.next_value()?,
                // Reject etcd's JSON, which has a `header`: its keys and values look like text, but
                // are base64.
                "header" => {
                    let message = "this is the JSON of etcd; use `raft-kv from-etcd` instead";
                    return Err(de::Error::custom(message));
                }
                "deleted" => {
                    map.next_value::<IgnoredAny>()?;
                    fields.is_deletion = true;
                }
                list if list == "kvs" || (list == "previous" && fields.is_deletion) => {
                    map.next_value_seed(ListVisitor(self.0))?;
                    fields.is_list = true;
                }
                other => {
                    map.next_value::<IgnoredAny>()?;
                    fields.is_error |= other == "error";
                }
            }
        }

        // The parser adds the line and the column to the message.
        self.0.handle_object(fields).map_err(de::Error::custom)
    }
}

/// A serde visitor that parses the list `kvs` or `previous`, and passes each element to the
/// [`RecordReader`].
struct ListVisitor<'a, 'b>(&'a mut RecordReader<'b>);

impl<'de> DeserializeSeed<'de> for ListVisitor<'_, '_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<(), D::Error> {
        json.deserialize_seq(self)
    }
}

impl<'de> Visitor<'de> for ListVisitor<'_, '_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list of keys")
    }

    fn visit_seq<S: SeqAccess<'de>>(self, mut list: S) -> Result<(), S::Error> {
        while list.next_element_seed(ObjectVisitor(self.0))?.is_some() {}
        Ok(())
    }
}

/// A key or a value, as [`bytes_json`] writes it.
pub(crate) struct JsonBytes(pub(crate) Bytes);

impl<'de> Deserialize<'de> for JsonBytes {
    fn deserialize<D: Deserializer<'de>>(json: D) -> Result<JsonBytes, D::Error> {
        json.deserialize_any(JsonBytesVisitor)
    }
}

struct JsonBytesVisitor;

impl<'de> Visitor<'de> for JsonBytesVisitor {
    type Value = JsonBytes;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string or {\"base64\": \"...\"}")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<JsonBytes, E> {
        Ok(JsonBytes(Bytes::copy_from_slice(text.as_bytes())))
    }

    fn visit_map<M: MapAccess<'de>>(self, mut map: M) -> Result<JsonBytes, M::Error> {
        if map.next_key::<String>()?.as_deref() != Some("base64") {
            return Err(de::Error::invalid_type(de::Unexpected::Map, &self));
        }

        match BASE64_STANDARD.decode(map.next_value::<String>()?) {
            Ok(bytes) => Ok(JsonBytes(bytes.into())),
            Err(_) => Err(de::Error::custom("expected base64 with padding")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An export in version 1 of the format. Users have such files, so a change needs a new
    /// version.
    const GOLDEN_EXPORT: &str = r#"{"format":"raft-kv-export","version":1,"revision":17,"prefix":"app/"}
{"key":"app/lock/1f","value":"","lease":"1f"}
{"key":"app/text","value":"ü \"a\"\n\u001b"}
{"key":{"base64":"YXBwL/8="},"value":{"base64":"/wA="}}
{"end":true,"count":3}
"#;

    fn golden_records() -> Vec<Record> {
        let record = |key: &'static [u8], value: &'static [u8], lease| Record {
            key: key.into(),
            value: value.into(),
            lease,
        };
        vec![
            record(b"app/lock/1f", b"", 31),
            record(b"app/text", "ü \"a\"\n\x1b".as_bytes(), 0),
            record(b"app/\xff", b"\xff\0", 0),
        ]
    }

    fn export_line_of(record: Record) -> String {
        record_line(&KeyValue {
            key: record.key,
            value: record.value,
            create_revision: 2,
            mod_revision: 3,
            version: 2,
            lease: record.lease,
        })
    }

    fn parse_records(source: impl Read) -> Result<Vec<Record>, String> {
        let mut records = Vec::new();
        let outcome = parse(source, "FILE", |record| {
            records.push(record);
            Ok(())
        });
        outcome.map(|_| records).map_err(|failure| failure.message)
    }

    #[test]
    fn export_format_matches_the_golden_file() {
        let mut written = header_line(17, b"app/");
        written.extend(golden_records().into_iter().map(export_line_of));
        written += &trailer_line(3);

        assert_eq!(written, GOLDEN_EXPORT);
        assert_eq!(
            parse_records(GOLDEN_EXPORT.as_bytes()),
            Ok(golden_records())
        );
    }

    #[test]
    fn export_truncated_at_any_byte_is_rejected() {
        for length in 1..GOLDEN_EXPORT.trim_end().len() {
            let error = parse_records(&GOLDEN_EXPORT.as_bytes()[..length]).unwrap_err();
            assert!(error.starts_with("FILE is truncated"), "{length}: {error}");
        }
    }

    #[test]
    fn export_with_a_missing_line_is_rejected() {
        for missing in GOLDEN_EXPORT.lines() {
            let text = GOLDEN_EXPORT.replace(missing, "");
            assert!(parse_records(text.as_bytes()).is_err(), "{missing}");
            assert!(
                parse_records((text + GOLDEN_EXPORT).as_bytes()).is_err(),
                "{missing}"
            );
        }
    }

    #[test]
    fn input_may_mix_exports_lists_and_plain_records() {
        let text = format!(
            "{GOLDEN_EXPORT}{GOLDEN_EXPORT}{}\r\n{}",
            r#"{"count":1,"kvs":[{"key":"a","lease":null,"value":"1","version":4}],"more":false}"#,
            "{\n  \"value\": \"2\",\n  \"key\": \"b\"\n}"
        );

        let read = parse_records(text.as_bytes()).unwrap();
        assert_eq!(read.len(), 8);
        assert_eq!([&read[6].value, &read[7].value], ["1", "2"]);
    }

    #[test]
    fn parse_error_names_the_problem_and_the_line() {
        let long_key = format!(r#"{{"key":"{}","value":""}}"#, "k".repeat(4097));
        for (line, expected) in [
            ("a\t1", "expected value"),
            ("[]", "expected an object"),
            ("{}", "expected an object"),
            (r#"{"key":"a"}"#, "key \"a\" has no \"value\""),
            (r#"{"key":"","value":""}"#, "must not be empty"),
            (long_key.as_str(), "4096"),
            (r#"{"key":"a","value":1}"#, "expected a string"),
            (r#"{"key":"a","value":{"b":"c"}}"#, "expected a string"),
            (r#"{"key":"a","value":{"base64":"?"}}"#, "expected base64"),
            (r#"{"key":"a","value":"","lease":"x"}"#, "hexadecimal"),
            (r#"{"error":{"code":"unavailable"}}"#, "has failed"),
            (r#"{"header":{},"kvs":[]}"#, "from-etcd"),
            (r#"{"format":"other","version":1}"#, "expected the format"),
            (r#"{"format":"raft-kv-export","version":2}"#, "version 1"),
        ] {
            let error = parse_records(format!("\n{line}\n").as_bytes()).unwrap_err();
            assert!(error.contains(expected), "{line}: {error}");
            assert!(error.contains("at line 2"), "{line}: {error}");
        }
        assert_eq!(parse_records(&b" \n"[..]), Err("FILE is empty".to_owned()));
    }

    #[test]
    fn byte_order_mark_is_skipped_and_gzip_and_utf16_are_rejected() {
        let marked = format!("\u{feff}{GOLDEN_EXPORT}");
        assert_eq!(parse_records(marked.as_bytes()), Ok(golden_records()));

        let error = |start: &[u8]| parse_records(start).unwrap_err();
        assert_eq!(error(b"\x1f\x8b\x08"), "FILE is compressed");
        assert_eq!(error(b"\xff\xfe{\0"), "FILE is UTF-16, not UTF-8");
    }

    #[test]
    #[ignore = "slow; use cargo xtask test"]
    fn size_limit_applies_per_record_and_fits_the_largest_record() {
        let largest = Record {
            key: vec![0; KEY_BYTES_MAX].into(),
            value: vec![0; VALUE_BYTES_MAX].into(),
            lease: 0,
        };
        let line = export_line_of(largest.clone());
        let list = format!(r#"{{"kvs":[{line},{line}]}}"#);
        assert!(parse_records(list.as_bytes()) == Ok(vec![largest; 2]));

        let endless = br#"{"key":""#.chain(io::repeat(b'a'));
        assert!(
            parse_records(endless)
                .unwrap_err()
                .contains("is longer than")
        );
    }
}
