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
//! The reader takes any sequence of JSON objects, with any white space. So it also reads several
//! exports in a row, records without header and trailer, and the JSON of `get`. An object with a
//! list `kvs` of records is the JSON of `range`, and one with `deleted` and then a list `previous`
//! is that of `delete --prev`. The exports of [Consul and etcdctl](crate::foreign_exports) work
//! too. Records may come in any order. A byte order mark at the start is skipped. An unknown field
//! is an error, because it may change the meaning of its record.
//!
//! Input without any object is an error, because a command that fails early leaves empty output.
//! The reader keeps one record in memory, also within `kvs`.

use std::cell::Cell;
use std::fmt;
use std::io::{self, BufReader, Cursor, Read};

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use raft_kv_api::{KEY_BYTES_MAX, VALUE_BYTES_MAX, escape_json, validate_key, validate_size};
use raft_kv_client::api::{KeyValue, LeaseId, Revision};
use raft_kv_command_line::text_file;
use serde::Deserialize;
use serde::de::{self, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::Value;

use crate::arg_parsers::{format_lease_id, parse_lease_id};
use crate::failure::{Exit, Failure, Outcome, read_failure};
use crate::foreign_exports::{self, CONSUL_FIELDS, ETCD_FIELDS};
use crate::ignored_keys::IgnoredKeys;
use crate::json_errors;
use crate::output::{DisplayKey, bytes_json, print_note};

const FORMAT_NAME: &str = "raft-kv-export";
const FORMAT_VERSION: u64 = 1;

/// The maximum size of one record in JSON. An escaped byte takes up to six bytes, as in `\u0000`.
/// The extra MiB is for other fields and the reader's buffer.
const RECORD_BYTES_MAX: usize = 6 * (KEY_BYTES_MAX + VALUE_BYTES_MAX) + (1 << 20);

const HEADER_FIELDS: &[&str] = &["format", "version", "revision", "prefix"];
const TRAILER_FIELDS: &[&str] = &["end", "count"];
/// The fields of a record in an export, and those that `get`, `range` and `watch` add.
const RECORD_FIELDS: &[&str] = &[
    "key",
    "value",
    "lease",
    "create_revision",
    "mod_revision",
    "version",
    "found",
    "revision",
    "type",
    "previous",
];
/// The fields around the records of `range`, `delete --prev` and `etcdctl get`.
const LIST_FIELDS: &[&str] = &[
    "kvs", "count", "more", "revision", "deleted", "previous", "header",
];
/// The most fields of one object. No valid object has as many.
const FIELDS_MAX: usize = 32;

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
    /// Whether the input has a list of keys, as from `range`, that does not say what was selected.
    pub(crate) has_list_of_unknown_range: bool,
    /// The keys of a directory whose files Git ignores.
    pub(crate) ignored: IgnoredKeys,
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
    let source = BufReader::new(SizeLimitedReader {
        source: check_encoding(source, name)?,
        record_bytes_left: &record_bytes_left,
    });

    let mut json = serde_json::Deserializer::from_reader(source);
    let mut reader = RecordReader {
        accept: &mut accept,
        record_bytes_left: &record_bytes_left,
        records_since_header: None,
        coverage: Coverage::default(),
        failure: None,
        has_etcd_value: false,
        has_consul_flags: false,
    };

    let mut is_empty = true;
    loop {
        let parsed = match json.end() {
            Ok(()) => break,
            Err(error) if error.is_io() => Err(error),
            // `end` fails if more than white space is left, so parse the next object.
            Err(_) => ObjectVisitor(&mut reader, Position::TopLevel).deserialize(&mut json),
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
    if reader.has_consul_flags {
        print_note("some keys have flags in Consul, which are not imported");
    }
    Ok(reader.coverage)
}

/// Returns the input without its byte order mark. Fails if the input is gzip or UTF-16.
fn check_encoding(mut source: impl Read, name: &str) -> Result<impl Read, Failure> {
    let mut start = Vec::new();
    let read = source.by_ref().take(4).read_to_end(&mut start);
    read.map_err(|error| read_failure(name, &error))?;

    if start.starts_with(b"\x1f\x8b") {
        let failure = Failure::usage(format!("{name} is compressed"));
        return Err(failure.hint("read it through a pipe from `gzip -dc`"));
    }
    let start = text_file::strip_byte_order_mark(&start).map_err(|error| {
        read_failure(name, &error)
            .hint("Windows PowerShell converts output; export again in cmd.exe")
    })?;
    Ok(Cursor::new(start.to_vec()).chain(source))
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

    let reason = json_errors::describe(error);
    let failure = Failure::usage(format!("{name} is not valid: {reason}"));
    if error.is_syntax() {
        return failure.hint("use the output of `export`, `etcdctl get -w json` or `consul kv export`, or a directory \
             with a file for each key");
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
    /// The names of all fields, including those whose values are not kept.
    names: Vec<String>,
    format: Option<String>,
    version: Option<u64>,
    prefix: Option<JsonBytes>,
    key: Option<JsonBytes>,
    value: Option<JsonBytes>,
    lease: Option<Value>,
    flags: Option<u64>,
    count: Option<u64>,
    has_more: bool,
    is_trailer: bool,
    is_list: bool,
}

impl ObjectFields {
    fn has(&self, name: &str) -> bool {
        self.names.iter().any(|other| other == name)
    }

    fn check_known(&self, known: &[&str]) -> Result<(), String> {
        match self
            .names
            .iter()
            .find(|name| !known.contains(&name.as_str()))
        {
            Some(name) => Err(format!("unknown field \"{name:.64}\"")),
            None => Ok(()),
        }
    }
}

/// Where an object stands in the input, which says whose format it has.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Position {
    TopLevel,
    /// In the list of `range` or `delete --prev`.
    OwnList,
    /// In a list that follows etcd's `header`.
    EtcdList,
    /// In a list at the top level.
    ConsulList,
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
    /// Whether a record of the current list of etcd has had a value.
    has_etcd_value: bool,
    /// Whether a record of Consul has had flags other than 0.
    has_consul_flags: bool,
}

impl RecordReader<'_> {
    fn handle_object(
        &mut self,
        mut fields: ObjectFields,
        position: Position,
    ) -> Result<(), String> {
        self.record_bytes_left.set(RECORD_BYTES_MAX);

        if let Some(JsonBytes(key)) = fields.key.take() {
            self.has_consul_flags |= fields.flags.is_some_and(|flags| flags != 0);
            self.has_etcd_value |= position == Position::EtcdList && fields.value.is_some();
            self.handle_record(build_record(key, fields, position)?)
        } else if let Some(format) = &fields.format {
            // Check the version first, because another version may have other fields.
            self.handle_header(format, fields.version)?;
            fields.check_known(HEADER_FIELDS)?;
            let prefix = fields.prefix.map(|JsonBytes(prefix)| prefix);
            self.coverage.prefixes.push(prefix.unwrap_or_default());
            Ok(())
        } else if fields.is_trailer {
            fields.check_known(TRAILER_FIELDS)?;
            self.handle_trailer(fields.count)
        } else if fields.is_list || fields.has("header") {
            self.handle_end_of_list(&fields)
        } else if fields.has("error") {
            Err("the command that wrote it has failed, and left its error".to_owned())
        } else {
            Err("expected an object with \"key\" and \"value\"".to_owned())
        }
    }

    fn handle_end_of_list(&mut self, fields: &ObjectFields) -> Result<(), String> {
        fields.check_known(LIST_FIELDS)?;
        self.coverage.has_list_of_unknown_range = true;

        if fields.has("header") && fields.has_more {
            return Err("etcd's list is incomplete, as after --limit".to_owned());
        }

        // etcd leaves out an empty value, so a list of keys looks like keys with empty values.
        let has_value = std::mem::take(&mut self.has_etcd_value);
        if fields.has("header") && fields.count.is_some_and(|count| count > 0) && !has_value {
            return Err("etcd's list has no values, as after --keys-only".to_owned());
        }
        Ok(())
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
fn build_record(key: Bytes, fields: ObjectFields, position: Position) -> Result<Record, String> {
    let record = if position == Position::EtcdList {
        fields.check_known(ETCD_FIELDS)?;
        let value = fields.value.map(|JsonBytes(value)| value);
        foreign_exports::etcd_record(&key, &value.unwrap_or_default(), fields.lease)?
    } else if fields.has("flags") {
        fields.check_known(CONSUL_FIELDS)?;
        let value = required_value(&key, fields.value)?;
        foreign_exports::consul_record(key, &value)?
    } else if position == Position::ConsulList {
        let message = "a list must be Consul's export, whose keys have \"flags\"; if the values are text and not base64, unwrap it with `jq '.[]'`";
        return Err(message.to_owned());
    } else if fields.has("mod_revision")
        && foreign_exports::may_be_from_etcd(&key, fields.lease.as_ref())
    {
        let message = "this looks like a key of etcd in base64; import the unchanged output of `etcdctl get -w json`, or add \"lease\": null if it is text";
        return Err(message.to_owned());
    } else {
        fields.check_known(RECORD_FIELDS)?;
        own_record(key, fields)?
    };

    validate_key(&record.key).map_err(|error| error.to_string())?;
    validate_size("the value", record.value.len(), VALUE_BYTES_MAX)
        .map_err(|error| format!("key {}: {error}", DisplayKey(&record.key)))?;
    Ok(record)
}

fn own_record(key: Bytes, fields: ObjectFields) -> Result<Record, String> {
    let value = required_value(&key, fields.value)?;
    let lease = match fields.lease {
        None | Some(Value::Null) => 0,
        Some(id) => id.as_str().and_then(parse_lease_id).ok_or_else(|| {
            let key = DisplayKey(&key);
            format!("the lease of key {key} is not a string with a hexadecimal number")
        })?,
    };
    Ok(Record { key, value, lease })
}

fn required_value(key: &[u8], value: Option<JsonBytes>) -> Result<Bytes, String> {
    match value {
        Some(JsonBytes(value)) => Ok(value),
        None => Err(format!("key {} has no \"value\"", DisplayKey(key))),
    }
}

/// A serde visitor that parses one JSON object, and passes its fields to the [`RecordReader`]. At
/// the top level, it also takes a list.
struct ObjectVisitor<'a, 'b>(&'a mut RecordReader<'b>, Position);

impl<'de> DeserializeSeed<'de> for ObjectVisitor<'_, '_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<(), D::Error> {
        match self.1 {
            Position::TopLevel => json.deserialize_any(self),
            _ => json.deserialize_map(self),
        }
    }
}

impl<'de> Visitor<'de> for ObjectVisitor<'_, '_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object with \"key\" and \"value\"")
    }

    fn visit_seq<S: SeqAccess<'de>>(self, list: S) -> Result<(), S::Error> {
        self.0.coverage.has_list_of_unknown_range = true;
        ListVisitor(self.0, Position::ConsulList).visit_seq(list)
    }

    fn visit_map<M: MapAccess<'de>>(self, mut map: M) -> Result<(), M::Error> {
        let Self(reader, position) = self;
        let mut fields = ObjectFields::default();
        while let Some(name) = map.next_key::<String>()? {
            if fields.has(&name) {
                return Err(de::Error::custom(format!("duplicate field `{name:.64}`")));
            }
            if fields.names.len() == FIELDS_MAX {
                return Err(de::Error::custom(
                    "expected an object with \"key\" and \"value\"",
                ));
            }

            match name.as_str() {
                "format" => fields.format = map.next_value()?,
                "version" => fields.version = map.next_value()?,
                "prefix" => fields.prefix = map.next_value()?,
                "key" => fields.key = map.next_value()?,
                "value" => fields.value = map.next_value()?,
                "lease" => fields.lease = Some(map.next_value()?),
                "flags" => fields.flags = map.next_value()?,
                "count" => fields.count = map.next_value()?,
                "more" => fields.has_more = map.next_value()?,
                "end" => fields.is_trailer = map.next_value()?,
                list if list == "kvs" || (list == "previous" && fields.has("deleted")) => {
                    let position = if fields.has("header") {
                        Position::EtcdList
                    } else {
                        Position::OwnList
                    };
                    map.next_value_seed(ListVisitor(reader, position))?;
                    fields.is_list = true;
                }
                _ => {
                    map.next_value::<IgnoredAny>()?;
                }
            }
            fields.names.push(name);
        }

        // The parser adds the line and the column to the message.
        reader
            .handle_object(fields, position)
            .map_err(de::Error::custom)
    }
}

/// A serde visitor that parses a list of records, and passes each to the [`RecordReader`].
struct ListVisitor<'a, 'b>(&'a mut RecordReader<'b>, Position);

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
        let Self(reader, position) = self;
        while list
            .next_element_seed(ObjectVisitor(reader, position))?
            .is_some()
        {}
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
    fn exports_of_consul_and_etcdctl_are_decoded() {
        let record = |key: &'static str, value: &'static str, lease| Record {
            key: key.into(),
            value: value.into(),
            lease,
        };
        let consul = r#"{"key":"app/","flags":0,"value":""},
            {"key":"app/a","flags":7,"value":"NA==","namespace":"web"}"#;
        let etcd = r#"{"header":{"revision":4},"kvs":[
            {"key":"YXBwLw==","create_revision":2,"mod_revision":2,"version":1},
            {"key":"YXBwL2E=","mod_revision":4,"value":"NA==","lease":31}],"count":2}"#;

        for (text, lease) in [
            (format!("[{consul}]"), 0),
            (consul.replace("},", "}"), 0),
            (etcd.to_owned(), 31),
        ] {
            let expected = vec![record("app/", "", 0), record("app/a", "4", lease)];
            assert_eq!(parse_records(text.as_bytes()), Ok(expected), "{text}");
        }
        for empty in ["[]", r#"{"header":{"revision":4}}"#] {
            assert_eq!(parse_records(empty.as_bytes()), Ok(vec![]));
        }

        // The key of this record of `range` is valid base64 too.
        let own = r#"{"key":"app/","lease":null,"mod_revision":2,"value":"NA=="}"#;
        assert_eq!(
            parse_records(own.as_bytes()),
            Ok(vec![record("app/", "NA==", 0)])
        );
    }

    #[test]
    fn parse_error_names_the_problem_and_the_line() {
        let long_key = format!(r#"{{"key":"{}","value":""}}"#, "k".repeat(4097));
        for (line, expected) in [
            ("a\t1", "expected value"),
            ("[[]]", "expected an object"),
            (r#"[{"key":"a","value":"NA=="}]"#, "Consul's export"),
            (r#"{"key":"a","flags":0,"value":"4"}"#, "not base64"),
            (r#"{"key":"a","value":"","ttl":5}"#, "unknown field \"ttl\""),
            (r#"{"key":"a","value":"","count":5}"#, "unknown field"),
            (r#"{"kvs":[],"next":"a"}"#, "unknown field"),
            (r#"{"key":"YQ==","mod_revision":2,"value":"NA=="}"#, "etcd"),
            ("{}", "expected an object"),
            (r#"{"key":"a"}"#, "key \"a\" has no \"value\""),
            (r#"{"key":"","value":""}"#, "must not be empty"),
            (long_key.as_str(), "4096"),
            (r#"{"key":"a","value":1}"#, "expected a string"),
            (r#"{"key":"a","value":{"b":"c"}}"#, "expected a string"),
            (r#"{"key":"a","value":{"base64":"?"}}"#, "expected base64"),
            (r#"{"key":"a","value":"","lease":"x"}"#, "hexadecimal"),
            (r#"{"error":{"code":"unavailable"}}"#, "has failed"),
            (
                r#"{"header":{},"kvs":[{"key":"YQ=="}],"count":1}"#,
                "--keys-only",
            ),
            (r#"{"header":{},"kvs":[],"more":true}"#, "--limit"),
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
        assert_eq!(
            error(b"\xff\xfe{\0"),
            "cannot read FILE: it is UTF-16; save it as UTF-8"
        );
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
