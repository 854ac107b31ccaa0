//! Sends the requests in `conformance.txt`, and compares the responses with those of etcd 3.5.1,
//! from which the file was recorded. Only what `docs/guide/etcd.md` lists differs, and the watch
//! from a negative revision, whose response is that of etcd 3.7.
//!
//! A line without indentation names a case. A line with two spaces is a request, and one with four
//! spaces is its response, if it matters. All of them use short forms:
//!
//! - Keys and values are text instead of base64. `~` is the prefix of the case, and `x*N` repeats a
//!   character.
//! - `+N` is the revision N after the start of the case, and `#N` is the lease that was the N-th to
//!   appear.
//! - A key-value is `KEY VALUE CREATE_REVISION MOD_REVISION VERSION LEASE`, and a header is its
//!   revision.
//! - An error is its HTTP status, its code and its text. `*` is any text.
//!
//! `open` starts a stream. `next N` is the next message of the N-th stream, and `events N` collects
//! events.

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Map, Value, json};
use tokio::task::spawn_blocking;

use super::json_client::{Etcd, Stream, b64, number};
use crate::node_harness::{Nodes, WAIT_TIMEOUT};

const CASES: &str = include_str!("conformance.txt");
/// The result of `next` for a stream without a message.
const NO_MESSAGE: &str = "\"nothing\"";
/// Fields with a revision. The last ones are in requests only.
const REVISION_FIELDS: [&str; 10] = [
    "revision",
    "create_revision",
    "mod_revision",
    "compact_revision",
    "rev",
    "start_revision",
    "min_mod_revision",
    "max_mod_revision",
    "min_create_revision",
    "max_create_revision",
];
const BYTE_FIELDS: [&str; 5] = ["key", "keys", "value", "range_end", "name"];
const LEASE_FIELDS: [&str; 2] = ["ID", "lease"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn responses_match_those_recorded_from_etcd() {
    let nodes = Nodes::start(1).await;
    let client = nodes.client();
    client.confirm_quorum().await.unwrap();
    let address = client.endpoints()[0].clone();
    let failed = spawn_blocking(move || run(&Etcd { address }))
        .await
        .unwrap();
    assert_eq!(failed, "");
}

/// Runs all cases, and describes those that fail.
fn run(etcd: &Etcd) -> String {
    let mut failed = String::new();
    let mut lines = CASES.lines().peekable();
    let mut case = Case::begin(etcd, "");
    while let Some(line) = lines.next() {
        let Some(request) = line.strip_prefix("  ") else {
            case.end();
            case = Case::begin(etcd, line);
            continue;
        };
        let expected = lines
            .next_if(|line| line.starts_with("    "))
            .map(str::trim_start);
        let found = case.send(request, expected);
        if let Some(expected) = expected
            && found != expected
        {
            failed += &format!("{}\n  {request}\n  - {expected}\n  + {found}\n", case.name);
        }
    }
    case.end();
    failed
}

struct Case<'a> {
    etcd: &'a Etcd,
    name: &'a str,
    prefix: String,
    /// The revision at the start of the case.
    base: u64,
    leases: Vec<String>,
    streams: Vec<Stream>,
}

impl<'a> Case<'a> {
    fn begin(etcd: &'a Etcd, name: &'a str) -> Self {
        Self {
            etcd,
            name,
            prefix: format!("conformance/{name}/"),
            base: etcd.put("conformance/base", "0"),
            leases: Vec::new(),
            streams: Vec::new(),
        }
    }

    /// Deletes the leases and keys that the case has left.
    fn end(&self) {
        let leases = self.etcd.post_ok("lease/leases", json!({}));
        for lease in leases["leases"].as_array().unwrap_or(&Vec::new()) {
            self.etcd.post_ok("lease/revoke", lease.clone());
        }
        let all = json!({ "key": b64("conformance/"), "range_end": b64("conformance0") });
        self.etcd.post_ok("kv/deleterange", all);
    }

    /// Sends a request, and returns the short form of the response.
    fn send(&mut self, request: &str, expected: Option<&str>) -> String {
        let (path, body) = request.split_once(' ').unwrap_or((request, ""));
        match path {
            "open" => {
                let (path, messages) = body.split_once(' ').unwrap();
                let messages: Vec<Value> = serde_json::from_str(messages).unwrap();
                let messages: Vec<_> = messages
                    .iter()
                    .map(|message| self.expand("", message))
                    .collect();
                let mut stream = self.etcd.stream(path, &messages);
                stream.end_request();
                self.streams.push(stream);
                String::new()
            }
            "next" => {
                let stream = &mut self.streams[body.parse::<usize>().unwrap()];
                let message = stream.next_within(match expected {
                    Some(NO_MESSAGE) => std::time::Duration::from_secs(1),
                    _ => WAIT_TIMEOUT,
                });
                message.map_or(NO_MESSAGE.into(), |message| {
                    self.abbreviate(None, &message).to_string()
                })
            }
            "events" => {
                let (stream, count) = body.split_once(' ').unwrap();
                let stream = &mut self.streams[stream.parse::<usize>().unwrap()];
                let events = stream.events(count.parse().unwrap());
                self.abbreviate(None, &json!(events)).to_string()
            }
            _ => {
                let (status, response) = self.etcd.post(path, &self.expand_body(body));
                match status {
                    200 => self.abbreviate(None, &response).to_string(),
                    _ => self.error(status, &response),
                }
            }
        }
    }

    fn error(&self, status: u16, response: &Value) -> String {
        assert_eq!(response["error"], response["message"]);
        let text = response["error"].as_str().unwrap();
        let is_etcds = text.starts_with("etcdserver: ") || text.starts_with("election: ");
        let text = if is_etcds { text } else { "*" };
        format!("{status} {} {text}", response["code"])
    }

    /// Expands the short form of a request. A body that is not a JSON object is sent unchanged.
    fn expand_body(&self, body: &str) -> String {
        match serde_json::from_str(body) {
            Ok(body @ Value::Object(_)) => self.expand("", &body).to_string(),
            _ => body.to_owned(),
        }
    }

    fn expand(&self, field: &str, value: &Value) -> Value {
        match value {
            Value::Object(fields) => fields
                .iter()
                .map(|(name, value)| (name.clone(), self.expand(name, value)))
                .collect::<Map<_, _>>()
                .into(),
            Value::Array(all) => all.iter().map(|value| self.expand(field, value)).collect(),
            Value::String(text) if BYTE_FIELDS.contains(&field) => match text.split_once('*') {
                Some((repeated, count))
                    if !repeated.is_empty() && count.parse::<usize>().is_ok() =>
                {
                    b64(&repeated.repeat(count.parse().unwrap())).into()
                }
                _ if text.starts_with('!') => text[1..].into(),
                _ if text == "~0" => b64(&format!("{}0", self.prefix.trim_end_matches('/'))).into(),
                _ => {
                    let lease = self
                        .leases
                        .last()
                        .and_then(|lease| lease.parse::<u64>().ok());
                    let lease = format!("{:x}", lease.unwrap_or_default());
                    let text = text.replace('~', &self.prefix).replace("<lease>", &lease);
                    b64(&text).into()
                }
            },
            Value::String(text) if text.starts_with('+') => {
                (self.base + text[1..].parse::<u64>().unwrap()).into()
            }
            Value::String(text) if text.starts_with('#') => {
                let nth: usize = text[1..].parse().unwrap();
                self.leases[nth - 1].clone().into()
            }
            other => other.clone(),
        }
    }

    fn abbreviate(&mut self, field: Option<&str>, value: &Value) -> Value {
        let field = field.unwrap_or_default();
        match value {
            Value::Object(fields) => self.abbreviate_object(field, fields),
            Value::Array(all) => all
                .iter()
                .map(|value| self.abbreviate(Some(field), value))
                .collect(),
            Value::String(_) if REVISION_FIELDS.contains(&field) => match number(value) {
                0 => "0".into(),
                revision => format!("+{}", revision.cast_signed() - self.base.cast_signed()).into(),
            },
            Value::String(lease) if LEASE_FIELDS.contains(&field) => {
                let position = self.leases.iter().position(|known| known == lease);
                let nth = position.unwrap_or_else(|| {
                    self.leases.push(lease.clone());
                    self.leases.len() - 1
                });
                format!("#{}", nth + 1).into()
            }
            Value::String(text) if BYTE_FIELDS.contains(&field) => {
                self.abbreviate_text(text).into()
            }
            other => other.clone(),
        }
    }

    fn abbreviate_object(&mut self, field: &str, fields: &Map<String, Value>) -> Value {
        if field == "header" {
            let revision = fields
                .get("revision")
                .map(|value| self.abbreviate(Some("revision"), value));
            return revision.unwrap_or_else(|| "".into());
        }
        let mut short = Map::new();
        for (name, value) in fields {
            // Omit the remaining time of a lease, because it changes.
            if name != "TTL" || !fields.contains_key("grantedTTL") {
                short.insert(name.clone(), self.abbreviate(Some(name), value));
            }
        }
        if !short.contains_key("mod_revision") {
            return short.into();
        }
        let parts = [
            "key",
            "value",
            "create_revision",
            "mod_revision",
            "version",
            "lease",
        ];
        let parts = parts.map(|part| {
            short
                .get(part)
                .and_then(Value::as_str)
                .unwrap_or("-")
                .to_owned()
        });
        parts.join(" ").into()
    }

    fn abbreviate_text(&self, base64: &str) -> String {
        let bytes = BASE64_STANDARD.decode(base64).expect("standard base64");
        let text: String = match String::from_utf8(bytes) {
            Ok(text) => text.replace(&self.prefix, "~"),
            Err(error) => error.into_bytes().into_iter().map(char::from).collect(),
        };
        // The key of a lock or an election ends with its lease.
        match text.rsplit_once('/') {
            Some((name, lease)) if self.is_lease(lease) => format!("{name}/<lease>"),
            _ if text.len() > 1000 => format!("{}*{}", &text[..1], text.len()),
            _ => text,
        }
    }

    fn is_lease(&self, hex: &str) -> bool {
        let lease = u64::from_str_radix(hex, 16).map(|lease| lease.to_string());
        lease.is_ok_and(|lease| self.leases.contains(&lease))
    }
}
