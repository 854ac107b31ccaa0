//! Parses a transaction from JSON.
//!
//! Unknown and repeated fields are errors, which name their place. A condition with a typing
//! mistake must not be ignored, because then the transaction would run without it.

use std::fmt;

use bytes::Bytes;
use raft_kv_api::{
    Condition, Delete, Field, KeyRange, LeaseId, Put, Query, Relation, Step, Transaction, base64,
};
use serde::de::{Error, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};

use crate::values::{key_range, parse_lease_id};

/// Parses a transaction. The error says what is wrong, and where.
pub(super) fn parse(text: &[u8]) -> Result<Transaction, String> {
    transaction(&json(text)?, "the transaction")
}

fn json(text: &[u8]) -> Result<Value, String> {
    let Unique(value) = serde_json::from_slice(text)
        .map_err(|error| format!("the transaction is not valid JSON: {error}"))?;
    Ok(value)
}

/// A JSON value in which no object has two fields with the same name. `serde_json` alone would keep
/// only the last one.
struct Unique(Value);

impl<'de> Deserialize<'de> for Unique {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Visit).map(Unique)
    }
}

struct Visit;

impl<'de> Visitor<'de> for Visit {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        let mut list = Vec::new();
        while let Some(Unique(item)) = items.next_element()? {
            list.push(item);
        }
        Ok(Value::Array(list))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Value, A::Error> {
        let mut object = Map::new();
        while let Some((name, Unique(value))) = fields.next_entry::<String, Unique>()? {
            if object.contains_key(&name) {
                return Err(A::Error::custom(format!("{name:?} appears twice")));
            }
            object.insert(name, value);
        }
        Ok(Value::Object(object))
    }
}

fn transaction(value: &Value, place: &str) -> Result<Transaction, String> {
    let mut fields = Fields::new(value, place)?;
    let transaction = Transaction {
        conditions: fields.list("if", condition)?,
        then: fields.list("then", step)?,
        otherwise: fields.list("else", step)?,
    };
    fields.end()?;

    // It would do nothing, so it is probably a mistake.
    if transaction == Transaction::default() {
        return Err(format!("{place} is empty"));
    }
    Ok(transaction)
}

fn condition(value: &Value, place: &str) -> Result<Condition, String> {
    let mut fields = Fields::new(value, place)?;
    let key = fields.key("key")?;
    let key = key.ok_or(format!("{place}: \"key\" is missing"))?;

    let relation = match fields.text("is")?.as_deref() {
        None | Some("=") => Relation::Equal,
        Some("!=") => Relation::NotEqual,
        Some("<") => Relation::Less,
        Some(">") => Relation::Greater,
        Some(other) => {
            return Err(format!(
                "{place}: \"is\" must be =, !=, < or >, not {other:?}"
            ));
        }
    };

    let mut compared = Vec::new();
    compared.extend(fields.bytes("value")?.map(Field::Value));
    for (name, field) in [
        ("create_revision", Field::CreateRevision as fn(u64) -> Field),
        ("mod_revision", Field::ModRevision),
        ("version", Field::Version),
    ] {
        compared.extend(fields.number(name)?.map(field));
    }
    compared.extend(fields.lease()?.map(Field::Lease));
    let exists = fields.flag("exists")?;
    // A misspelled field must not be ignored, because that would change the condition.
    fields.end()?;

    let is_plain = relation == Relation::Equal;
    match (exists, compared.as_slice()) {
        (Some(true), []) if is_plain => Ok(Condition::exists(key)),
        (Some(false), []) if is_plain => Ok(Condition::absent(key)),
        (None, [field]) => Ok(Condition::new(key, relation, field.clone())),
        _ => Err(format!(
            "{place}: give exactly one of \"value\", \"create_revision\", \"mod_revision\", \"version\", \"lease\" and \"exists\""
        )),
    }
}

fn step(value: &Value, place: &str) -> Result<Step, String> {
    let mut fields = Fields::new(value, place)?;
    let step = if let Some(key) = fields.key("put")? {
        let value = fields.bytes("value")?;
        Step::Put(Put {
            key,
            value: value.ok_or(format!("{place}: \"put\" needs a \"value\""))?,
            lease: fields.lease()?.unwrap_or(0),
            want_previous: fields.flag("prev")?.unwrap_or(false),
            ..Put::default()
        })
    } else if let Some(key) = fields.bytes("delete")? {
        Step::Delete(Delete {
            // Here, the key may be empty, because with `prefix` that selects every key.
            keys: fields.keys(key)?,
            want_previous: fields.flag("prev")?.unwrap_or(false),
        })
    } else if let Some(key) = fields.bytes("get")? {
        let keys = fields.keys(key)?;
        Step::Get(Query {
            limit: fields.limit()?,
            keys_only: fields.flag("keys_only")?.unwrap_or(false),
            count_only: fields.flag("count")?.unwrap_or(false),
            reverse: fields.flag("reverse")?.unwrap_or(false),
            ..Query::new(keys)
        })
    } else if let Some(nested) = fields.take("txn") {
        Step::Transaction(transaction(nested, &format!("{place}.txn"))?)
    } else {
        return Err(format!(
            "{place}: \"put\", \"delete\", \"get\" or \"txn\" is missing"
        ));
    };

    // A field that is left over is misspelled, or belongs to another kind of step.
    fields.end()?;
    Ok(step)
}

/// The fields of a JSON object. Those that are never taken are unknown.
struct Fields<'a> {
    /// Where the object is, for errors.
    place: String,
    object: &'a Map<String, Value>,
    taken: Vec<&'static str>,
}

impl<'a> Fields<'a> {
    fn new(value: &'a Value, place: &str) -> Result<Fields<'a>, String> {
        let object = value
            .as_object()
            .ok_or(format!("{place} is not an object"))?;
        Ok(Fields {
            place: place.to_owned(),
            object,
            taken: Vec::new(),
        })
    }

    fn take(&mut self, name: &'static str) -> Option<&'a Value> {
        self.taken.push(name);
        self.object.get(name)
    }

    fn wrong_type(&self, name: &str, expected: &str) -> String {
        format!("{}: {name:?} is not {expected}", self.place)
    }

    fn bytes(&mut self, name: &'static str) -> Result<Option<Bytes>, String> {
        let Some(value) = self.take(name) else {
            return Ok(None);
        };

        let bytes = match value {
            Value::String(text) => Some(text.clone().into_bytes()),
            Value::Object(object) if object.len() == 1 => object
                .get("base64")
                .and_then(Value::as_str)
                .and_then(base64::decode),
            _ => None,
        };
        let expected = "a string or {\"base64\": …}";
        let bytes = bytes.ok_or_else(|| self.wrong_type(name, expected))?;
        Ok(Some(bytes.into()))
    }

    /// A key, which must not be empty.
    fn key(&mut self, name: &'static str) -> Result<Option<Bytes>, String> {
        match self.bytes(name)? {
            Some(bytes) if bytes.is_empty() => {
                Err(format!("{}: {name:?} must not be empty", self.place))
            }
            bytes => Ok(bytes),
        }
    }

    fn number(&mut self, name: &'static str) -> Result<Option<u64>, String> {
        let value = self.take(name);
        let number = |value: &Value| {
            value
                .as_u64()
                .ok_or(self.wrong_type(name, "a whole number"))
        };
        value.map(number).transpose()
    }

    /// The limit of a query, in which 0 means that there is none.
    fn limit(&mut self) -> Result<u64, String> {
        match self.number("limit")? {
            Some(0) => Err(self.wrong_type("limit", "a number above 0")),
            limit => Ok(limit.unwrap_or(0)),
        }
    }

    /// A string, because that is how the commands print the ids of leases. A number could be taken
    /// for the decimal id of another lease.
    fn lease(&mut self) -> Result<Option<LeaseId>, String> {
        let value = self.take("lease");
        let id = |value: &Value| {
            let id = value.as_str().and_then(parse_lease_id);
            id.ok_or(self.wrong_type("lease", "a string with a lease id, such as \"1f\""))
        };
        value.map(id).transpose()
    }

    fn flag(&mut self, name: &'static str) -> Result<Option<bool>, String> {
        let value = self.take(name);
        let flag = |value: &Value| {
            value
                .as_bool()
                .ok_or(self.wrong_type(name, "true or false"))
        };
        value.map(flag).transpose()
    }

    fn text(&mut self, name: &'static str) -> Result<Option<String>, String> {
        let value = self.take(name);
        let text = |value: &Value| {
            let text = value.as_str().ok_or(self.wrong_type(name, "a string"));
            text.map(str::to_owned)
        };
        value.map(text).transpose()
    }

    /// The keys that a step selects: `key`, all keys with this prefix, or all keys up to another
    /// one.
    fn keys(&mut self, key: Bytes) -> Result<KeyRange, String> {
        match (self.flag("prefix")?, self.bytes("to")?) {
            (None | Some(false), None) if key.is_empty() => Err(format!(
                "{}: a key must not be empty; to select every key, add \"prefix\"",
                self.place
            )),
            (None | Some(false), None) => Ok(KeyRange::Key(key)),
            (Some(true), None) => Ok(KeyRange::Prefix(key)),
            (None | Some(false), to) => {
                key_range(key, to).map_err(|failure| format!("{}: {}", self.place, failure.message))
            }
            (Some(true), Some(_)) => Err(format!(
                "{}: \"prefix\" and \"to\" cannot be combined",
                self.place
            )),
        }
    }

    fn list<T>(
        &mut self,
        name: &'static str,
        parse: fn(&Value, &str) -> Result<T, String>,
    ) -> Result<Vec<T>, String> {
        let Some(value) = self.take(name) else {
            return Ok(Vec::new());
        };
        let items = value.as_array().ok_or(self.wrong_type(name, "a list"))?;
        let items = items.iter().enumerate();
        items
            .map(|(number, item)| parse(item, &format!("{name}[{number}]")))
            .collect()
    }

    fn end(self) -> Result<(), String> {
        let mut names = self.object.keys();
        match names.find(|name| !self.taken.contains(&name.as_str())) {
            None => Ok(()),
            Some(unknown) => Err(format!("{}: {unknown:?} is not allowed here", self.place)),
        }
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
        let form = json!({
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
        let read = transaction(&form, "the transaction").unwrap();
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
        let good = json(br#"{"a": [1, -1, 1.5, true, null, {"b": "c"}]}"#).unwrap();
        assert_eq!(good, json!({ "a": [1, -1, 1.5, true, null, { "b": "c" }] }));
        for twice in [
            r#"{"then": [], "then": []}"#,
            r#"{"then": [{"put": "a", "put": "b"}]}"#,
        ] {
            let refused = json(twice.as_bytes()).unwrap_err();
            assert!(refused.contains("appears twice"), "{refused}");
        }
    }

    #[test]
    fn an_error_names_its_place() {
        let wrong = [
            (json!([]), "the transaction is not an object"),
            (
                json!({ "then": [{ "get": "b", "to": "a" }] }),
                "then[0]: there are no keys",
            ),
            (json!({}), "the transaction is empty"),
            (
                json!({ "then": [{ "get": "a", "limit": 0 }] }),
                "a number above 0",
            ),
            (
                json!({ "iff": [] }),
                "the transaction: \"iff\" is not allowed here",
            ),
            (json!({ "if": {} }), "\"if\" is not a list"),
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
                "if[1]: \"version\" is not a whole number",
            ),
            (
                json!({ "then": [{ "put": "a" }] }),
                "then[0]: \"put\" needs a \"value\"",
            ),
            (
                json!({ "then": [{ "put": "a", "value": "1", "lease": 7 }] }),
                "then[0]: \"lease\" is not a string with a lease id",
            ),
            (
                json!({ "then": [{ "put": "a", "value": "1", "lese": 2 }] }),
                "then[0]: \"lese\" is not allowed here",
            ),
            (
                json!({ "else": [{ "push": "a" }] }),
                "else[0]: \"put\", \"delete\", \"get\" or \"txn\" is missing",
            ),
            (
                json!({ "else": [{ "get": { "base64": "?" } }] }),
                "else[0]: \"get\" is not a string or",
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
        for (form, message) in wrong {
            let error = transaction(&form, "the transaction").unwrap_err();
            assert!(error.contains(message), "{form}: {error}");
        }
    }
}
