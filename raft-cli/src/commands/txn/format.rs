//! Parses a transaction from JSON.
//!
//! Unknown and repeated fields are errors, which name their position. A condition with a typing
//! mistake must not be ignored, because then the transaction would run without it.

use std::num::NonZeroU64;

use bytes::Bytes;
use raft_kv_api::{
    Condition, Delete, Field, KeyRange, LeaseId, Put, Query, Relation, Step, Transaction,
};
use serde::{Deserialize, Deserializer};

use super::strict::{NonNullOption, StrictObject, bounded_list};
use crate::arg_parsers::{key_range, parse_lease_id};
use crate::export_format::JsonBytes;
use crate::json_errors;

/// Parses a transaction. The error says what is wrong, and where.
pub(crate) fn parse(text: &[u8]) -> Result<Transaction, String> {
    let mut json = serde_json::Deserializer::from_slice(text);
    let parsed = serde_path_to_error::deserialize(&mut json);
    let JsonTransaction(transaction) = parsed.map_err(|error| {
        if error.inner().is_data() {
            let reason = json_errors::describe(error.inner());
            match error.path().iter().next() {
                Some(_) => format!(
                    "{}: {reason}",
                    json_errors::quote_names(&error.path().to_string())
                ),
                None => reason,
            }
        } else {
            invalid_json_message(error.inner())
        }
    })?;

    json.end().map_err(|error| invalid_json_message(&error))?;
    Ok(transaction)
}

fn invalid_json_message(error: &serde_json::Error) -> String {
    format!("the transaction is not valid JSON: {error}")
}

#[derive(Deserialize)]
#[serde(try_from = "StrictObject<TransactionFields>")]
struct JsonTransaction(Transaction);

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct TransactionFields {
    #[serde(rename = "if", deserialize_with = "condition_list")]
    conditions: Vec<JsonCondition>,
    #[serde(deserialize_with = "step_list")]
    then: Vec<JsonStep>,
    #[serde(rename = "else", deserialize_with = "step_list")]
    otherwise: Vec<JsonStep>,
}

fn condition_list<'de, D: Deserializer<'de>>(json: D) -> Result<Vec<JsonCondition>, D::Error> {
    bounded_list(json, |_| 1)
}

fn step_list<'de, D: Deserializer<'de>>(json: D) -> Result<Vec<JsonStep>, D::Error> {
    bounded_list(json, |JsonStep(step)| count_parts(step))
}

/// Counts a step, or the conditions and steps of a nested transaction.
fn count_parts(step: &Step) -> usize {
    let Step::Transaction(nested) = step else {
        return 1;
    };
    let steps = nested.then.iter().chain(&nested.otherwise);
    nested.conditions.len() + steps.map(count_parts).sum::<usize>()
}

impl TryFrom<StrictObject<TransactionFields>> for JsonTransaction {
    type Error = &'static str;

    fn try_from(
        StrictObject(fields): StrictObject<TransactionFields>,
    ) -> Result<Self, Self::Error> {
        let transaction = Transaction {
            conditions: fields
                .conditions
                .into_iter()
                .map(|condition| condition.0)
                .collect(),
            then: fields.then.into_iter().map(|step| step.0).collect(),
            otherwise: fields.otherwise.into_iter().map(|step| step.0).collect(),
        };

        // An empty transaction does nothing, so it is probably a mistake.
        if transaction == Transaction::default() {
            return Err("the transaction is empty");
        }
        Ok(Self(transaction))
    }
}

#[derive(Deserialize)]
#[serde(try_from = "StrictObject<ConditionFields>")]
struct JsonCondition(Condition);

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct ConditionFields {
    key: NonNullOption<JsonBytes>,
    is: NonNullOption<String>,
    value: NonNullOption<JsonBytes>,
    create_revision: NonNullOption<u64>,
    mod_revision: NonNullOption<u64>,
    version: NonNullOption<u64>,
    lease: NonNullOption<JsonLease>,
    exists: NonNullOption<bool>,
}

impl TryFrom<StrictObject<ConditionFields>> for JsonCondition {
    type Error = String;

    fn try_from(StrictObject(mut fields): StrictObject<ConditionFields>) -> Result<Self, String> {
        let JsonBytes(key) = fields.key.take().ok_or("\"key\" is missing")?;
        if key.is_empty() {
            return Err("\"key\" must not be empty".into());
        }

        let relation = match fields.is.take().as_deref() {
            None | Some("=") => Relation::Equal,
            Some("!=") => Relation::NotEqual,
            Some("<") => Relation::Less,
            Some(">") => Relation::Greater,
            Some(_) => return Err("\"is\" must be =, !=, < or >".into()),
        };
        let compared = [
            fields.value.take().map(|value| Field::Value(value.0)),
            fields.create_revision.take().map(Field::CreateRevision),
            fields.mod_revision.take().map(Field::ModRevision),
            fields.version.take().map(Field::Version),
            fields.lease.take().map(|lease| Field::Lease(lease.0)),
        ];
        let compared: Vec<Field> = compared.into_iter().flatten().collect();

        let is_equality = relation == Relation::Equal;
        match (fields.exists.take(), compared.as_slice()) {
            (Some(true), []) if is_equality => Ok(Self(Condition::exists(key))),
            (Some(false), []) if is_equality => Ok(Self(Condition::absent(key))),
            (None, [field]) => Ok(Self(Condition::new(key, relation, field.clone()))),
            _ => Err(ONE_COMPARISON_MESSAGE.into()),
        }
    }
}

const ONE_COMPARISON_MESSAGE: &str = r#"give exactly one of "value", "create_revision", "mod_revision", "version", "lease" and "exists""#;

#[derive(Deserialize)]
#[serde(try_from = "StrictObject<StepFields>")]
struct JsonStep(Step);

/// The fields of all kinds of steps. An untagged enum would not say what is wrong with a step.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct StepFields {
    put: NonNullOption<JsonBytes>,
    delete: NonNullOption<JsonBytes>,
    get: NonNullOption<JsonBytes>,
    txn: NonNullOption<JsonTransaction>,
    value: NonNullOption<JsonBytes>,
    lease: NonNullOption<JsonLease>,
    prev: NonNullOption<bool>,
    prefix: NonNullOption<bool>,
    to: NonNullOption<JsonBytes>,
    limit: NonNullOption<NonZeroU64>,
    keys_only: NonNullOption<bool>,
    count: NonNullOption<bool>,
    reverse: NonNullOption<bool>,
}

impl TryFrom<StrictObject<StepFields>> for JsonStep {
    type Error = String;

    fn try_from(StrictObject(mut fields): StrictObject<StepFields>) -> Result<Self, String> {
        let step = fields.take_step()?;
        match fields.unused_field() {
            None => Ok(Self(step)),
            Some(name) => Err(format!("{name:?} is not allowed here")),
        }
    }
}

impl StepFields {
    fn take_step(&mut self) -> Result<Step, String> {
        if let Some(JsonBytes(key)) = self.put.take() {
            if key.is_empty() {
                return Err("\"put\" must not be empty".into());
            }
            let JsonBytes(value) = self.value.take().ok_or("\"put\" needs a \"value\"")?;
            Ok(Step::Put(Put {
                lease: self.lease.take().map_or(0, |lease| lease.0),
                want_previous: self.prev.take().unwrap_or(false),
                ..Put::new(key, value)
            }))
        } else if let Some(JsonBytes(key)) = self.delete.take() {
            Ok(Step::Delete(Delete {
                keys: self.take_keys(key)?,
                want_previous: self.prev.take().unwrap_or(false),
            }))
        } else if let Some(JsonBytes(key)) = self.get.take() {
            Ok(Step::Get(Query {
                limit: self.limit.take().map_or(0, NonZeroU64::get),
                keys_only: self.keys_only.take().unwrap_or(false),
                count_only: self.count.take().unwrap_or(false),
                reverse: self.reverse.take().unwrap_or(false),
                ..Query::new(self.take_keys(key)?)
            }))
        } else if let Some(JsonTransaction(nested)) = self.txn.take() {
            Ok(Step::Transaction(nested))
        } else {
            Err(r#""put", "delete", "get" or "txn" is missing"#.into())
        }
    }

    /// The keys that a step selects: `key`, all keys with this prefix, or all keys up to another
    /// one.
    fn take_keys(&mut self, key: Bytes) -> Result<KeyRange, String> {
        match (self.prefix.take().unwrap_or(false), self.to.take()) {
            (false, None) if key.is_empty() => {
                Err("a key must not be empty; to select every key, add \"prefix\"".into())
            }
            (false, None) => Ok(KeyRange::Key(key)),
            (true, None) => Ok(KeyRange::Prefix(key)),
            (false, Some(JsonBytes(to))) => {
                key_range(key, Some(to)).map_err(|failure| failure.message)
            }
            (true, Some(_)) => Err("\"prefix\" and \"to\" cannot be combined".into()),
        }
    }

    /// Names a field that is still set after `take_step`, because it belongs to another kind of
    /// step.
    fn unused_field(&self) -> Option<&'static str> {
        let fields = [
            ("delete", self.delete.is_some()),
            ("get", self.get.is_some()),
            ("txn", self.txn.is_some()),
            ("value", self.value.is_some()),
            ("lease", self.lease.is_some()),
            ("prev", self.prev.is_some()),
            ("prefix", self.prefix.is_some()),
            ("to", self.to.is_some()),
            ("limit", self.limit.is_some()),
            ("keys_only", self.keys_only.is_some()),
            ("count", self.count.is_some()),
            ("reverse", self.reverse.is_some()),
        ];
        let (name, _) = fields.into_iter().find(|(_, is_left)| *is_left)?;
        Some(name)
    }
}

/// A lease id in JSON. It must be a string, as the commands print it. A number could be taken for
/// the decimal id of another lease.
#[derive(Deserialize)]
#[serde(try_from = "String")]
struct JsonLease(LeaseId);

impl TryFrom<String> for JsonLease {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let id = parse_lease_id(&text).ok_or("expected a lease id, such as \"1f\"")?;
        Ok(Self(id))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn bytes(text: &'static str) -> Bytes {
        Bytes::from_static(text.as_bytes())
    }

    #[test]
    fn every_kind_of_condition_and_step_is_parsed() {
        let document = json!({
            "if": [
                { "key": "a", "value": "1" },
                { "key": { "base64": "/w==" }, "mod_revision": 3, "is": "<" },
                { "key": "b", "exists": false },
                { "key": "c", "exists": true },
                { "key": "l/7", "create_revision": 9 },
            ],
            "then": [
                { "put": "a", "value": "2", "lease": "1f", "prev": true },
                { "delete": "x/", "prefix": true },
                { "txn": { "then": [{ "put": "b", "value": "3" }] } },
            ],
            "else": [{ "get": "a", "to": "c", "limit": 5, "keys_only": true }],
        });
        let read = parse(document.to_string().as_bytes()).unwrap();
        assert_eq!(
            read.conditions,
            [
                Condition::new(bytes("a"), Relation::Equal, Field::Value(bytes("1"))),
                Condition::new(
                    Bytes::from_static(&[0xff]),
                    Relation::Less,
                    Field::ModRevision(3)
                ),
                Condition::absent(bytes("b")),
                Condition::exists(bytes("c")),
                Condition::create_revision(bytes("l/7"), 9),
            ]
        );
        assert_eq!(
            read.then,
            [
                Step::Put(Put {
                    key: bytes("a"),
                    value: bytes("2"),
                    lease: 31,
                    want_previous: true,
                    ..Put::default()
                }),
                Step::Delete(Delete {
                    keys: KeyRange::Prefix(bytes("x/")),
                    want_previous: false
                }),
                Step::Transaction(Transaction {
                    then: vec![Step::Put(Put::new("b", "3"))],
                    ..Transaction::default()
                }),
            ]
        );
        let [Step::Get(query)] = &read.otherwise[..] else {
            panic!("{:?}", read.otherwise);
        };
        assert_eq!(
            (&query.keys, query.limit, query.keys_only),
            (&KeyRange::Range(bytes("a"), Some(bytes("c"))), 5, true)
        );
    }

    #[test]
    fn a_repeated_field_is_an_error() {
        for twice in [
            r#"{"then": [], "then": []}"#,
            r#"{"then": [{"put": "a", "put": "b"}]}"#,
        ] {
            let error = parse(twice.as_bytes()).unwrap_err();
            assert!(error.contains("duplicate field"), "{error}");
        }
    }

    #[test]
    fn error_in_a_nested_step_names_its_full_path() {
        for (step, message) in [
            (json!({ "put": "b" }), ": \"put\" needs"),
            (
                json!({ "delete": "b", "limit": 1 }),
                ": \"limit\" is not allowed",
            ),
            (json!({ "delete": "b", "to": null }), ".to: invalid type"),
            (json!(["b"]), ": invalid type"),
        ] {
            let document = json!({ "then": [{ "get": "a" }, { "txn": { "then": [step] } }] });

            let error = parse(document.to_string().as_bytes()).unwrap_err();

            let expected = format!("then[1].txn.then[0]{message}");
            assert!(error.starts_with(&expected), "{error}");
        }
    }

    #[test]
    fn parsing_stops_at_the_limit_on_conditions_and_steps() {
        let get = r#"{"get": "a"}"#;
        let nested = format!(r#"{{"txn": {{"then": [{}]}}}}"#, [get; 128].join(","));
        for (step, count) in [(get, 11_000), (&nested, 100)] {
            // The list has no end, so only an early error can be about the limit.
            let document = format!(r#"{{"then": [{}"#, vec![step; count].join(","));
            let error = parse(document.as_bytes()).unwrap_err();
            assert!(error.contains("more than 10240"), "{error}");
        }
    }

    #[test]
    fn trailing_input_after_the_transaction_is_rejected() {
        let error = parse(br#"{"then": [{"get": "a"}]} {}"#).unwrap_err();
        assert!(error.contains("not valid JSON"), "{error}");
    }

    #[test]
    fn parse_error_names_the_json_path() {
        let cases = [
            (json!([]), "expected an object"),
            (
                json!({ "then": [{ "get": "b", "to": "a" }] }),
                "then[0]: there are no keys",
            ),
            (json!({}), "the transaction is empty"),
            (
                json!({ "then": [{ "get": "a", "limit": 0 }] }),
                "then[0].limit: invalid value",
            ),
            (json!({ "iff": [] }), "unknown field `iff`"),
            (json!({ "if": {} }), "if: invalid type"),
            (json!({ "if": [{}] }), "if[0]: \"key\" is missing"),
            (
                json!({ "if": [{ "key": "a" }] }),
                "if[0]: give exactly one of",
            ),
            (
                json!({ "if": [{ "key": "a", "value": "1", "version": 2 }] }),
                "if[0]: give exactly one of",
            ),
            (
                json!({ "if": [{ "key": "a", "exists": true, "is": "<" }] }),
                "if[0]: give exactly one of",
            ),
            (
                json!({ "if": [{ "key": "a", "version": 2, "is": "<=" }] }),
                "if[0]: \"is\" must be",
            ),
            (
                json!({ "if": [{ "key": "a", "exists": true }, { "key": "a", "version": "2" }] }),
                "if[1].version: invalid type",
            ),
            (
                json!({ "then": [{ "put": "a" }] }),
                "then[0]: \"put\" needs a \"value\"",
            ),
            (
                json!({ "then": [{ "put": "a", "value": "1", "lease": 7 }] }),
                "then[0].lease: invalid type",
            ),
            (
                json!({ "then": [{ "put": "a", "value": "1", "lese": 2 }] }),
                "then[0].lese: unknown field",
            ),
            (
                json!({ "else": [{ "value": "a" }] }),
                "else[0]: \"put\", \"delete\", \"get\" or \"txn\" is missing",
            ),
            (
                json!({ "else": [{ "get": { "base64": "?" } }] }),
                "else[0].get: expected base64",
            ),
            (
                json!({ "if": [{ "key": "", "version": 1 }] }),
                "if[0]: \"key\" must not be empty",
            ),
            (
                json!({ "then": [{ "put": "", "value": "1" }] }),
                "then[0]: \"put\" must not be empty",
            ),
            (
                json!({ "then": [{ "delete": "" }] }),
                "then[0]: a key must not be empty",
            ),
            (
                json!({ "then": [{ "get": "a", "to": "b", "prefix": true }] }),
                "then[0]: \"prefix\" and \"to\" cannot be combined",
            ),
        ];
        for (document, message) in cases {
            let error = parse(document.to_string().as_bytes()).unwrap_err();
            assert!(error.contains(message), "{document}: {error}");
        }
    }
}
